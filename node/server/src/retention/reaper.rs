//! Gives back the room of deleted colors: it trims all of their records and has their tags forgotten, as a client would.
//!
//! It keeps nothing that must outlive the process. The tombstones are in the metadata, and what is left of a color is in the
//! shard's log, so after a restart it finds its work again. Every replica does it, since any may be the one that is left.

use std::collections::BTreeSet;

use flexlog_engine::OWN;
use flexlog_protocol::api::{Answer, Request, RequestId, SpentTags};
use flexlog_protocol::transfer::{Ask, Command, Phase, PhaseChange, ShardRequest};
use flexlog_protocol::{Color, Note};
use flexlog_replica::Replica;
use rustc_hash::FxHashSet;

use crate::engine::Engine;
use crate::logging;

/// The id of its requests. Those of the enforcer have the id of their color, which is not 0.
const ID: RequestId = 0;
/// The most requests under way at once: a quarter of the notes that may wait at a member.
const MAX_ASKED: usize = 1024;
/// The most colors that are looked at in one call.
const MAX_CHECKS: usize = 8192;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Reaper {
    deleted: FxHashSet<Color>,
    /// Those of which something may be left.
    pending: BTreeSet<Color>,
    /// Requests without an answer.
    asked: usize,
}

impl Reaper {
    /// A color is deleted.
    pub(crate) fn add(&mut self, color: Color) {
        if self.deleted.insert(color) {
            self.pending.insert(color);
        }
    }

    /// A color has got numbers. An append that was staged before its color was deleted may get them long after.
    pub(super) fn has_moved(&mut self, color: Color) {
        self.pending.extend(self.deleted.get(&color));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Asks for the next trims, once the last ones are answered.
    pub(crate) fn reap(&mut self, engine: &mut Engine) {
        let Some(member) = engine.current_member().filter(|_| self.asked == 0) else { return };
        let (mut requests, mut done) = (Vec::new(), Vec::new());
        for &color in self.pending.iter().take(MAX_CHECKS) {
            let before = requests.len();
            requests.extend(next_steps(member, color).into_iter().take(MAX_ASKED - before));
            if requests.len() == MAX_ASKED {
                break;
            }
            done.extend((requests.len() == before).then_some(color));
        }
        done.iter().for_each(|color| _ = self.pending.remove(color));
        self.asked = requests.len();
        requests.into_iter().for_each(|request| engine.request(OWN, request));
    }

    /// Takes an answer. Returns it if it is to another's request.
    pub(super) fn answered(&mut self, answer: Answer) -> Option<Answer> {
        match answer {
            Answer::TrimDone { id: ID, .. } | Answer::Noted { id: ID, .. } => {}
            // The color stays pending.
            Answer::Failed { id: ID, why } => logging::debug!(%why, "the room of a deleted color is given back later"),
            other => return Some(other),
        }
        self.asked = self.asked.saturating_sub(1);
        None
    }
}

/// What to ask for next, so that a member has nothing of a color.
fn next_steps(member: &Replica, color: Color) -> Vec<Request> {
    match member.phase(color) {
        Phase::Open => {}
        Phase::Dropped if member.last_number(color) <= member.trim_point(color) => return Vec::new(),
        Phase::Importing | Phase::Closing | Phase::Closed | Phase::Dropped => {
            let ask = Ask::Command(Command::Enter(PhaseChange { color, attempt: 0, phase: Phase::Dropped }));
            return vec![ShardRequest { shard: member.shard(), ask }.to_request(ID)];
        }
    }
    if let Some(upto) = member.last_number(color).filter(|last| Some(*last) > member.trim_point(color)) {
        return vec![Request::Trim { id: ID, color, upto }];
    }
    let SpentTags { point: upto, tags } = member.spent_tags(color);
    let forget =
        |tag| Request::Note { id: ID, shard: member.shard(), note: Note::TrimTag { color, tag, upto, forget: true } };
    tags.into_iter().map(forget).collect()
}
