//! Reclaims the space of deleted colors: trims all their records and forgets their tags, as a client would.
//!
//! It has no persistent state. The tombstones are in the metadata and the remains of a color are in the shard log, so
//! it finds its work again after a restart. Every replica runs it, because any of them may be the only survivor.

use std::collections::BTreeSet;

use flexlog_engine::OWN;
use flexlog_protocol::api::{Answer, Request, RequestId, SpentTags};
use flexlog_protocol::transfer::{Ask, Command, Phase, PhaseChange, ShardRequest};
use flexlog_protocol::{Color, Note};
use flexlog_replica::{Miss, Replica};
use rustc_hash::FxHashSet;

use crate::engine::Engine;
use crate::logging;

/// The id of the reaper's requests. The enforcer uses color ids, which are never 0.
const ID: RequestId = 0;
/// The most requests in flight: a quarter of the notes that a member can queue.
const MAX_IN_FLIGHT: usize = 1024;
/// The most colors checked in one call.
const MAX_CHECKS: usize = 8192;

/// The deleted colors whose records and tags are still to be removed.
#[derive(Debug, Default)]
pub(crate) struct Reaper {
    deleted: FxHashSet<Color>,
    /// Deleted colors that may still have records or tags.
    pending: BTreeSet<Color>,
    /// Number of requests in flight.
    in_flight: usize,
}

impl Reaper {
    /// Registers a deleted color.
    pub(crate) fn add(&mut self, color: Color) {
        if self.deleted.insert(color) {
            self.pending.insert(color);
        }
    }

    /// Unregisters a color that its shards have forgotten.
    pub(crate) fn remove(&mut self, color: Color) {
        self.deleted.remove(&color);
        self.pending.remove(&color);
    }

    /// Reports that a color was assigned numbers. An append staged before the deletion may get its numbers much later.
    pub(super) fn has_moved(&mut self, color: Color) {
        self.pending.extend(self.deleted.get(&color));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Sends the next batch of trims, once the previous batch is answered.
    pub(crate) fn reap(&mut self, engine: &mut Engine) {
        let Some(member) = engine.current_member().filter(|_| self.in_flight == 0) else { return };
        let mut requests = Vec::new();
        let mut done = Vec::new();
        for &color in self.pending.iter().take(MAX_CHECKS) {
            let before = requests.len();
            let Ok(steps) = next_steps(member, color) else { continue };
            requests.extend(steps.into_iter().take(MAX_IN_FLIGHT - before));
            if requests.len() == MAX_IN_FLIGHT {
                break;
            }
            done.extend((requests.len() == before).then_some(color));
        }
        done.iter().for_each(|color| _ = self.pending.remove(color));
        self.in_flight = requests.len();
        requests.into_iter().for_each(|request| engine.request(OWN, request));
    }

    /// Consumes an answer to one of the reaper's requests, and returns any other.
    pub(super) fn answered(&mut self, answer: Answer) -> Option<Answer> {
        match answer {
            Answer::TrimDone { id: ID, .. } | Answer::Noted { id: ID, .. } => {}
            // The color stays pending.
            Answer::Failed { id: ID, why, .. } => {
                logging::debug!(%why, "cannot reclaim a deleted color's space now; will retry")
            }
            other => return Some(other),
        }
        self.in_flight = self.in_flight.saturating_sub(1);
        None
    }
}

/// The next requests that remove a color's remains from a member.
fn next_steps(member: &Replica, color: Color) -> Result<Vec<Request>, Miss> {
    match member.phase(color) {
        Phase::Open => {}
        Phase::Dropped if member.last_number(color) <= member.trim_point(color) => return Ok(Vec::new()),
        Phase::Importing | Phase::Closing | Phase::Closed | Phase::Dropped => {
            let ask = Ask::Command(Command::Enter(PhaseChange { color, attempt: 0, phase: Phase::Dropped }));
            return Ok(vec![Request::Shard { id: ID, request: Box::new(ShardRequest { shard: member.shard(), ask }) }]);
        }
    }
    if let Some(upto) = member.last_number(color).filter(|last| Some(*last) > member.trim_point(color)) {
        return Ok(vec![Request::Trim { id: ID, color, upto }]);
    }
    let SpentTags { point: upto, tags } = member.spent_tags(color)?;
    let forget =
        |tag| Request::Note { id: ID, shard: member.shard(), note: Note::TrimTag { color, tag, upto, forget: true } };
    Ok(tags.into_iter().map(forget).collect())
}
