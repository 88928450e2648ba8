//! Finds the member that a shard's appends keep waiting for, whether its disk, its processor or its network is slow.
//!
//! Ten times a second at most, one entry of the shard log is timed until each member has acknowledged it.

use std::collections::VecDeque;

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Lsn, ReplicaId, ShardId, Time};

use crate::Engine;

/// In microseconds: between two probes, and how long a finding holds without a new one.
const PROBE_EVERY: u64 = 100_000;
const HOLDS_FOR: u64 = 60_000_000;
/// A member is late by at least this, which is twice the time for which an acknowledgement may wait for another message.
const LATE_MICROS: u64 = 10_000;
/// It is slow if it was late in so many of the last probes.
const LATE_IN: usize = 12;
const PROBES: usize = 16;

/// A member that the others wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slow {
    /// Which.
    pub replica: ReplicaId,
    /// How long it takes to acknowledge an entry, at the median, in microseconds.
    pub micros: u64,
    /// The same of the next slowest.
    pub others_micros: u64,
}

/// The probes of one shard.
#[derive(Default, Debug)]
pub(crate) struct Probes {
    /// When the last one began, and its entry.
    began: Time,
    entry: Lsn,
    /// While it is under way: how long each member has taken.
    times: Vec<(ReplicaId, Option<u64>)>,
    /// Who was late in each, oldest first.
    late: VecDeque<Option<Slow>>,
}

impl Probes {
    fn is_due(&self, now: Time) -> bool {
        !self.times.is_empty() || now >= self.began.after(PROBE_EVERY)
    }

    /// `last`: the end of the leader's log.
    fn look(&mut self, now: Time, last: Lsn, members: &[ReplicaId], acked: impl Fn(ReplicaId) -> Option<Lsn>) {
        if !self.times.iter().map(|(member, _)| member).eq(members) {
            self.times.clear();
            if last == self.entry {
                return;
            }
            (self.began, self.entry) = (now, last);
            self.times.extend(members.iter().map(|member| (*member, None)));
        }
        for (member, time) in &mut self.times {
            if acked(*member) >= Some(self.entry) {
                time.get_or_insert(now.0.saturating_sub(self.began.0));
            }
        }
        if self.times.iter().all(|(_, time)| time.is_some()) {
            self.times.sort_unstable_by_key(|(_, time)| *time);
            let late = match self.times[..] {
                [.., (_, Some(others_micros)), (replica, Some(micros))] => {
                    Some(Slow { replica, micros, others_micros })
                }
                _ => None,
            };
            self.times.clear();
            self.late.drain(..usize::from(self.late.len() == PROBES));
            self.late
                .push_back(late.filter(|it| it.micros >= (2 * it.others_micros).max(it.others_micros + LATE_MICROS)));
        }
    }

    fn slow(&self, now: Time) -> Option<Slow> {
        let mut late: Vec<Slow> = self.late.iter().flatten().copied().collect();
        // One that is late so often is in the middle.
        late.sort_unstable_by_key(|it| (it.replica, it.micros));
        let replica = late.get(late.len() / 2)?.replica;
        late.retain(|it| it.replica == replica);
        (late.len() >= LATE_IN && now < self.began.after(HOLDS_FOR)).then(|| late[late.len() / 2])
    }
}

impl<S: LogStore> Engine<S> {
    pub(crate) fn probe(&mut self, now: Time) {
        for (shard, leader) in self.cores.iter().flat_map(|cores| &cores.leaders) {
            let probes = self.probes.entry(*shard).or_default();
            if probes.is_due(now) {
                probes.look(now, leader.status().last, &leader.view().members, |member| leader.acked(member));
            }
        }
    }

    /// The member of a shard that is led here which its appends have lately waited for, if there is one.
    #[must_use]
    pub fn slow_member(&self, shard: ShardId, now: Time) -> Option<Slow> {
        let slow = self.probes.get(&shard)?.slow(now)?;
        self.leader(shard)?.view().members.contains(&slow.replica).then_some(slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

    /// After one entry a second, which each member acknowledges after its number of milliseconds.
    fn after(entries: impl IntoIterator<Item = [u64; 3]>) -> (Probes, Time) {
        let (mut probes, mut now) = (Probes::default(), Time(0));
        for (entry, millis) in (1..).zip(entries) {
            for passed in 0..1000 {
                now = Time((entry * 1000 + passed) * 1000);
                let acked = |member: ReplicaId| Some(Lsn(entry - u64::from(passed < millis[member.0 as usize - 1])));
                if probes.is_due(now) {
                    probes.look(now, Lsn(entry), &MEMBERS, acked);
                }
            }
        }
        (probes, now)
    }

    fn slow(entries: impl IntoIterator<Item = [u64; 3]>) -> Option<Slow> {
        let (probes, now) = after(entries);
        probes.slow(now)
    }

    #[test]
    fn the_one_that_is_late_again_and_again_is_named_for_a_while() {
        let (probes, now) = after([[1, 30, 2]; 12]);
        assert_eq!(probes.slow(now), Some(Slow { replica: ReplicaId(2), micros: 30_000, others_micros: 2000 }));
        assert_eq!(probes.slow(now.after(HOLDS_FOR)), None);
        assert_eq!(slow([[1, 30, 2]; 11]), None);
        assert_eq!(slow([[1, 30, 2]; 20].into_iter().chain([[1, 1, 1]; 5])), None);
    }

    #[test]
    fn none_is_named_where_all_are_slow_or_take_turns_or_differ_little() {
        assert_eq!(slow([[40, 60, 50]; 20]), None);
        assert_eq!(slow([[30, 1, 1], [1, 30, 1]].repeat(10)), None);
        assert_eq!(slow([[0, 5, 0]; 20]), None);
    }
}
