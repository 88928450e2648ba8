//! Resolves records in doubt: parts of an atomic append whose decision a reader here has waited for for too long.
//!
//! The client that appended them may be gone. So the reader proposes an abort at the decision's shard, has the decision that stands
//! there, which may be a commit, noted in its own color, and reads again. Each step is under way once at a time, however many
//! readers wait for it, and is repeated as long as some do. If no color has led to the decision's shard, a node's status says where
//! it is. A shard is removed only once all of its commits are resolved, so a decision of one that is gone is an abort.

use flexlog_protocol::api::{Answer, Request, ShardInfo, Status};
use flexlog_protocol::{Color, Note, ReplicaId, ShardId, Time, Token};

use super::moves::is_removed;
use super::nodes::{NodeId, To};
use super::{CallFailure, Caller, Core, LOOKUP_MICROS};

/// A record that waits for a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct InDoubt {
    pub decision: Token,
    pub color: Color,
    /// Of the color.
    pub shard: ShardId,
}

/// The call that is under way for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Where is the decision's shard?
    Find,
    /// Abort it, unless it is decided.
    Decide,
    /// Note the decision in the color.
    Resolve { commit: bool },
}

impl<A, C, S: Clone> Core<A, C, S> {
    /// Begins to resolve a record, unless that is under way.
    pub(super) fn resolve(&mut self, now: Time, record: InDoubt) {
        if !self.in_doubt.contains(&record) {
            self.in_doubt.push(record);
            let is_known = self.routing.location(record.decision.shard).is_some();
            self.take_step(now, record, if is_known { Step::Decide } else { Step::Find });
        }
    }

    fn take_step(&mut self, now: Time, record: InDoubt, step: Step) {
        let InDoubt { decision, color, shard } = record;
        let (until, caller) = (now.after(LOOKUP_MICROS), Caller::Resolver(record, step));
        let (shard, note) = match step {
            Step::Find => return self.ask(until, To::Home, caller, |id| Request::Status { id }),
            Step::Decide => (decision.shard, Note::Decide { decision, commit: false }),
            Step::Resolve { commit } => (shard, Note::Resolve { color, decision, commit }),
        };
        self.ask(until, To::Shard(shard), caller, |id| Request::Note { id, shard, note });
    }

    pub(super) fn step_done(&mut self, now: Time, record: InDoubt, step: Step, outcome: Result<Answer, CallFailure>) {
        match (step, outcome) {
            (Step::Find, Ok(Answer::Status { .. })) if self.routing.location(record.decision.shard).is_some() => {
                return self.take_step(now, record, Step::Decide);
            }
            (Step::Find, Ok(Answer::Status { status, .. })) if is_removed(&status, record.decision.shard) => {
                return self.take_step(now, record, Step::Resolve { commit: false });
            }
            (Step::Decide, Err(_)) if self.routing.is_removed(record.decision.shard) => {
                return self.take_step(now, record, Step::Resolve { commit: false });
            }
            (Step::Decide, Ok(Answer::Noted { commit, .. })) => {
                return self.take_step(now, record, Step::Resolve { commit });
            }
            (Step::Resolve { .. }, Ok(Answer::Noted { .. })) => self.calls.retry_now(now),
            // Readers that still wait meet the record again, and it begins anew.
            _ => self.subscriptions.streams.restart_blocked(now, record.decision, &mut self.routing),
        }
        self.in_doubt.retain(|other| *other != record);
    }

    /// Takes in where the shards are that no color led to.
    pub(super) fn learn_from_status(&mut self, from: NodeId, status: &Status) {
        for place in &status.tree.shards {
            let is_new = self.routing.location(place.shard).is_none();
            let is_wanted = is_new && self.in_doubt.iter().any(|record| record.decision.shard == place.shard);
            if !is_wanted && !self.routing.is_nameless(place.shard) {
                continue;
            }
            let address = |member: &ReplicaId| {
                let replica = place.replicas.iter().find(|replica| replica.replica == *member)?;
                Some(replica.address.clone())
            };
            if let Some(addresses) = place.view.members.iter().map(address).collect() {
                let info = ShardInfo { shard: place.shard, view: place.view.clone(), addresses };
                self.learn_shards(from, std::slice::from_ref(&info), "");
            }
        }
    }
}
