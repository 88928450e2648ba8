//! Timers that keep a lasting fault from causing a stream of actions.

use std::collections::BTreeMap;

use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{Position, ReplicaId, ShardId, Time};
use uuid::Uuid;

use super::SECOND;
use super::survey::{NodeInfo, Survey};

/// A leader forgets a drain when it fails over, so the request is repeated at this interval.
const DRAIN_EVERY: u64 = 2 * SECOND;
/// How long a running replica may seem to be under a forgotten drain before that is cancelled.
const READMIT_AFTER: u64 = 30 * SECOND;
/// The longest delay before a node that keeps losing a shard's replica gets another.
const MAX_REFILL_DELAY: u64 = 600 * SECOND;
/// The longest delay before a position is handed to the same process again.
const MAX_HANDOVER_DELAY: u64 = 300 * SECOND;

/// The earliest time of the next attempt, and the count of the earlier ones.
#[derive(Debug, Default)]
struct Retries {
    until: Time,
    count: u32,
}

impl Retries {
    fn extend(&mut self, now: Time, max_delay: u64) {
        self.until = now.after(Backoff::from_micros(2 * SECOND, max_delay).micros(self.count));
        self.count += 1;
    }
}

/// The replicas of one shard that one process has lost, since it last had a good one.
#[derive(Debug)]
struct Losses {
    newest: ReplicaId,
    backoff: Retries,
}

#[derive(Debug, Default)]
pub(super) struct Pacing {
    now: Time,
    losses: BTreeMap<(ShardId, Uuid), Losses>,
    handovers: BTreeMap<(Position, Uuid), Retries>,
    /// When each replica may be drained again.
    drains: BTreeMap<ReplicaId, Time>,
    /// When each replica that may be under a forgotten drain is due to be readmitted.
    readmissions: BTreeMap<ReplicaId, Time>,
}

impl Pacing {
    pub(super) fn observe(&mut self, now: Time, survey: &Survey) {
        self.now = now;
        let mut readmissions = BTreeMap::new();
        for shard in &survey.shards {
            // A leader drops all drained members or none, so a forgotten drain may block that of another member.
            let is_draining = shard.replicas.iter().any(|it| it.is_member && self.drains.contains_key(&it.id));
            for replica in &shard.replicas {
                let Some(state) = survey.nodes[replica.node].state else { continue };
                let key = (shard.id(), state.process);
                if replica.is_lost {
                    // The first loss is repaired at once.
                    let first = Losses { newest: replica.id, backoff: Retries { until: now, count: 0 } };
                    let losses = self.losses.entry(key).or_insert(first);
                    if replica.id > losses.newest {
                        losses.newest = replica.id;
                        losses.backoff.extend(now, MAX_REFILL_DELAY);
                    }
                    continue;
                }
                if replica.is_good() && self.losses.get(&key).is_some_and(|losses| losses.newest < replica.id) {
                    self.losses.remove(&key);
                }
                if replica.is_running && replica.is_kept && (!replica.is_good() || is_draining) {
                    let due = self.readmissions.get(&replica.id).copied();
                    readmissions.insert(replica.id, due.unwrap_or(now.after(READMIT_AFTER)));
                }
            }
        }
        self.readmissions = readmissions;
        self.drains.retain(|_, due| now < *due);
        self.losses.retain(|_, losses| now < losses.backoff.until.after(MAX_REFILL_DELAY));
        self.handovers.retain(|_, backoff| now < backoff.until.after(MAX_HANDOVER_DELAY));
    }

    /// Whether a node may get a new replica of a shard. A failing disk would otherwise use up ids at every poll.
    pub(super) fn may_fill(&self, shard: ShardId, node: &NodeInfo) -> bool {
        let losses = node.state.and_then(|state| self.losses.get(&(shard, state.process)));
        losses.is_none_or(|losses| losses.backoff.until <= self.now)
    }

    /// Whether a position may be handed to a node now. If so, the next attempt is delayed.
    pub(super) fn try_hand_over(&mut self, position: Position, to: &NodeInfo) -> bool {
        let Some(state) = to.state else { return false };
        let backoff = self.handovers.entry((position, state.process)).or_default();
        let is_due = backoff.until <= self.now;
        if is_due {
            backoff.extend(self.now, MAX_HANDOVER_DELAY);
        }
        is_due
    }

    /// Whether to request a replica's drain now.
    pub(super) fn try_drain(&mut self, replica: ReplicaId) -> bool {
        let is_due = !self.drains.contains_key(&replica);
        if is_due {
            self.drains.insert(replica, self.now.after(DRAIN_EVERY));
        }
        is_due
    }

    /// Whether to cancel a replica's drain now.
    pub(super) fn try_readmit(&mut self, replica: ReplicaId) -> bool {
        let Some(due) = self.readmissions.get_mut(&replica).filter(|due| **due <= self.now) else { return false };
        *due = self.now.after(READMIT_AFTER);
        true
    }
}
