//! Frees the tag slots of idempotency keys whose records are trimmed, as a client would.
//!
//! It has no persistent state: after a restart it scans each color with keys once, and then whenever its trim point has
//! moved. Colors take turns.

use std::collections::VecDeque;
use std::mem;

use flexlog_engine::OWN;
use flexlog_protocol::api::RequestId;
use flexlog_protocol::internal::{Answer, Request};
use flexlog_protocol::tag_map::TagId;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, Note, SeqNum};
use flexlog_replica::Replica;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::engine::Engine;
use crate::logging;

/// The id of the sweeper's requests. The enforcer uses color ids, which never get this high.
const ID: RequestId = RequestId::MAX;
/// The most keys forgotten, and the most slots scanned, in one batch.
const MAX_KEYS: usize = 1024;
const MAX_SLOTS: usize = 32_768;

/// The progress of the scans for spent keys.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// Each color's trim point when its last scan was planned.
    planned: FxHashMap<Color, SeqNum>,
    /// The commit index of the last plan, unless that may have left a color out.
    planned_at: Option<Lsn>,
    /// Unfinished scans, each with its next slot.
    scans: VecDeque<(Color, TagId)>,
    unanswered: usize,
}

impl Sweeper {
    pub(crate) fn is_idle(&self) -> bool {
        self.scans.is_empty()
    }

    /// Plans a scan of each color that was trimmed since its last one. `member` is `None` if another server sweeps.
    pub(crate) fn plan(&mut self, member: Option<&Replica>) {
        let Some(member) = member else {
            *self = Self { unanswered: self.unanswered, ..Self::default() };
            return;
        };
        let open = member.keyed_colors().filter(|color| member.phase(*color) == Phase::Open);
        self.plan_at(member.commit(), open.map(|color| (color, member.trim_point(color))));
    }

    fn plan_at(&mut self, commit: Lsn, trim_points: impl Iterator<Item = (Color, Option<SeqNum>)>) {
        // Trim points and phases change only when an entry commits.
        if self.planned_at == Some(commit) {
            return;
        }
        self.planned_at = self.is_idle().then_some(commit);
        let before = mem::take(&mut self.planned);
        let scanning: FxHashSet<Color> = self.scans.iter().map(|(color, _)| *color).collect();
        for (color, trim_point) in trim_points {
            let mut planned = before.get(&color).copied();
            if planned != trim_point && !scanning.contains(&color) {
                planned = trim_point;
                self.scans.push_back((color, 0));
            }
            self.planned.extend(planned.map(|point| (color, point)));
        }
    }

    /// Forgets the next batch of keys, once the previous batch is answered.
    pub(crate) fn sweep(&mut self, engine: &mut Engine) {
        let Some(member) = engine.current_member().filter(|_| self.unanswered == 0) else { return };
        let shard = member.shard();
        let mut notes = Vec::new();
        let mut scanned = 0;
        'batch: while let Some((color, from)) = self.scans.pop_front() {
            let Some(upto) = member.trim_point(color) else { continue };
            for (slot, key) in (from..).zip(member.spent_keys(color, from)) {
                if notes.len() == MAX_KEYS || scanned == MAX_SLOTS {
                    self.scans.push_back((color, slot));
                    break 'batch;
                }
                scanned += 1;
                notes.extend(key.map(|tag| Note::TrimTag { color, tag, upto, forget: true }));
            }
        }
        self.unanswered = notes.len();
        notes.into_iter().for_each(|note| engine.decoded_request(OWN, Request::Note { id: ID, shard, note }));
    }

    /// Consumes an answer to one of the sweeper's requests, and returns any other.
    pub(super) fn answered(&mut self, answer: Answer) -> Option<Answer> {
        match answer {
            Answer::Noted { id: ID, .. } => {}
            Answer::Failed { id: ID, why, .. } => {
                logging::debug!(%why, "cannot free an idempotency key now; will retry");
                self.planned.clear();
                self.planned_at = None;
            }
            other => return Some(other),
        }
        self.unanswered = self.unanswered.saturating_sub(1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for `count` colors that are trimmed up to the commit index, and returns how many were visited.
    fn plan(sweeper: &mut Sweeper, commit: u64, count: usize) -> usize {
        let mut points = (0..count).map(|color| (Color(color as u64), Some(SeqNum::from_raw(commit))));
        sweeper.plan_at(Lsn(commit), &mut points);
        count - points.len()
    }

    #[test]
    fn an_idle_shard_visits_no_color_and_misses_no_trim() {
        for count in [100, 1000] {
            let mut sweeper = Sweeper::default();
            assert_eq!([1, 1, 2].map(|commit| plan(&mut sweeper, commit, count)), [count, 0, count]);
            // The second trim came during the scans, so they are repeated when they have ended.
            for expected in [count, 0] {
                sweeper.scans.clear();
                assert_eq!(plan(&mut sweeper, 2, count), expected);
                assert_eq!(sweeper.scans.len(), expected);
            }
        }
    }
}
