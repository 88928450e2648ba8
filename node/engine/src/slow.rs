//! Reports the replica that a shard's leader has found slow.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{ReplicaId, ShardId, Time};

use crate::Engine;

/// A member that is consistently slower than the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slow {
    /// The slow member.
    pub replica: ReplicaId,
    /// Its longest recent time to respond, in microseconds.
    pub micros: u64,
    /// The same for the next slowest member.
    pub others_micros: u64,
}

impl<S: LogStore> Engine<S> {
    /// Has the shard leaders look for absent members. Call it about once a second, and [`Engine::run`] next.
    pub fn probe_members(&mut self, now: Time) {
        self.for_each_leader(|leader, out| leader.probe_members(now, out));
    }

    /// The member that delays the appends of a shard led by this process, or is kept out for that.
    #[must_use]
    pub fn slow_member(&self, shard: ShardId, now: Time) -> Option<Slow> {
        let (replica, micros, others_micros) = self.leader(shard)?.slow_replica(now)?;
        self.reached.contains(&replica).then_some(Slow { replica, micros, others_micros })
    }
}
