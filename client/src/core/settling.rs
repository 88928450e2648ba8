//! Resolves records in doubt: parts of an atomic append whose decision has blocked a reader for too long.
//!
//! Their client may have died. So the reader proposes an abort at the decision's shard, records the resulting decision
//! (which may be a commit) in its own color, and reads again. Each step is in flight at most once, however many readers
//! wait, and is repeated while any do. If no lookup has named the decision's shard, a node's status provides its
//! addresses. A shard is removed only after all its commits are resolved, so a decision on a removed shard is an abort.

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
    /// The color's shard.
    pub shard: ShardId,
}

/// The call in flight for a record in doubt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Find the addresses of the decision's shard.
    Find,
    /// Abort it, unless it is decided.
    Decide,
    /// Record the decision in the color.
    Resolve { commit: bool },
}

impl<A, C, S: Clone> Core<A, C, S> {
    /// Starts to resolve a record, unless that is already in progress.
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
            // Readers that still wait encounter the record again, which restarts the resolution.
            _ => self.subscriptions.streams.restart_blocked(now, record.decision, &mut self.routing),
        }
        self.in_doubt.retain(|other| *other != record);
    }

    /// Learns from a status the addresses of shards that no color lookup provides.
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
