//! Detects a member that consistently delays a shard's appends, whether its disk, processor or network is slow, and has
//! the leader drop it.
//!
//! At most ten times a second, a probe times one entry of the shard log until every member has acknowledged it.

use std::collections::VecDeque;

use flexlog_protocol::limits::MAX_ADD_PAUSE_MICROS;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Lsn, ReplicaId, ShardId, Time, ViewNumber};

use crate::Engine;

/// The interval between probes, and how long a finding stays valid without a new probe, in microseconds.
const PROBE_INTERVAL_MICROS: u64 = 100_000;
const FINDING_TTL_MICROS: u64 = 60_000_000;
/// The smallest lag that counts as late: twice the time that an acknowledgement may wait to be piggybacked.
const LATE_MICROS: u64 = 10_000;
/// How long a member must be slow before it is dropped, in microseconds.
const DROP_AFTER_MICROS: u64 = 5_000_000;
/// A member is slow if it was late in this many of the last [`PROBES`] probes.
const MIN_LATE_PROBES: usize = 12;
const PROBES: usize = 16;

/// A member that is consistently slower than the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slow {
    /// The slow member.
    pub replica: ReplicaId,
    /// Its median time to acknowledge an entry, in microseconds.
    pub micros: u64,
    /// The time of the next slowest member in the same probe, in microseconds.
    pub others_micros: u64,
}

/// The probes of one shard.
#[derive(Default, Debug)]
pub(crate) struct Probes {
    /// Start of the latest probe, and the entry that it times.
    began: Time,
    entry: Lsn,
    /// The end of the leader's log at the last update.
    seen: Lsn,
    /// Each member's time to acknowledge in the running probe; empty between probes.
    times: Vec<(ReplicaId, Option<u64>)>,
    /// The late member, if any, of each recent probe, oldest first.
    late: VecDeque<Option<Slow>>,
    /// The member that has been slow without a break, in which view, and since when.
    suspect: Option<(ReplicaId, ViewNumber, Time)>,
    /// The member that was last dropped for being slow, and when.
    dropped: Option<(Slow, Time)>,
}

impl Probes {
    /// The member that has been slow for [`DROP_AFTER_MICROS`] in this view. One that has just joined is still busy.
    fn persistently_slow(&mut self, now: Time, view: ViewNumber) -> Option<Slow> {
        let slow = self.slow(now);
        let known =
            self.suspect.take().filter(|(replica, of, _)| Some(*replica) == slow.map(|it| it.replica) && *of == view);
        let (_, _, since) = *self.suspect.insert(known.unwrap_or((slow?.replica, view, now)));
        slow.filter(|_| since.after(DROP_AFTER_MICROS) <= now)
    }

    /// Starts or continues a probe, and returns whether one ran. `last` is the end of the leader's log.
    fn update(
        &mut self,
        now: Time,
        last: Lsn,
        members: &[ReplicaId],
        acked: impl Fn(ReplicaId) -> Option<Lsn>,
    ) -> bool {
        // An older entry may be acknowledged already, which would make every member look fast.
        let is_new = std::mem::replace(&mut self.seen, last) != last;
        if !self.times.iter().map(|(member, _)| member).eq(members) {
            self.times.clear();
            if !is_new || now < self.began.after(PROBE_INTERVAL_MICROS) {
                return false;
            }
            self.began = now;
            self.entry = last;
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
        true
    }

    fn slow(&self, now: Time) -> Option<Slow> {
        let mut late: Vec<Slow> = self.late.iter().flatten().copied().collect();
        // A member that is late in most probes occupies the middle of the sorted list.
        late.sort_unstable_by_key(|it| (it.replica, it.micros));
        let replica = late.get(late.len() / 2)?.replica;
        late.retain(|it| it.replica == replica);
        (late.len() >= MIN_LATE_PROBES && now < self.began.after(FINDING_TTL_MICROS)).then(|| late[late.len() / 2])
    }
}

impl<S: LogStore> Engine<S> {
    /// Has the shard leaders look for absent members. Call it about once a second, and [`Engine::run`] next.
    #[doc(hidden)]
    pub fn probe_members(&mut self, now: Time) {
        self.for_each_leader(|leader, out| leader.probe_members(now, out));
    }

    pub(crate) fn probe(&mut self, now: Time) {
        for (shard, leader) in self.cores.iter_mut().flat_map(|cores| &mut cores.leaders) {
            let probes = self.probes.entry(*shard).or_default();
            if probes.update(now, leader.last_lsn(), &leader.view().members, |member| leader.acked(member)) {
                let slow = probes.persistently_slow(now, leader.view().number);
                if let Some(slow) = slow.filter(|slow| leader.drop_slow(now, slow.replica)) {
                    let Slow { replica, micros, others_micros } = slow;
                    tracing::warn!(%shard, %replica, micros, others_micros, "dropping a slow replica from the view");
                    probes.dropped = Some((slow, now));
                    probes.late.clear();
                }
            }
        }
    }

    /// The member that has recently delayed the appends of a shard led by this process, or is kept out for that.
    #[must_use]
    pub fn slow_member(&self, shard: ShardId, now: Time) -> Option<Slow> {
        let (probes, leader) = (self.probes.get(&shard)?, self.leader(shard)?);
        let dropped = probes.dropped.filter(|(_, at)| now < at.after(MAX_ADD_PAUSE_MICROS)).map(|(slow, _)| slow);
        probes.slow(now).filter(|slow| leader.view().members.contains(&slow.replica)).or(dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

    /// Probes one entry per second, which each member acknowledges after the given milliseconds.
    fn after(entries: impl IntoIterator<Item = [u64; 3]>) -> (Probes, Time) {
        let mut probes = Probes::default();
        let mut now = Time(0);
        for (entry, millis) in (1..).zip(entries) {
            for passed in 0..1000 {
                now = Time((entry * 1000 + passed) * 1000);
                let acked = |member: ReplicaId| Some(Lsn(entry - u64::from(passed < millis[member.0 as usize - 1])));
                probes.update(now, Lsn(entry), &MEMBERS, acked);
            }
        }
        (probes, now)
    }

    fn slow(entries: impl IntoIterator<Item = [u64; 3]>) -> Option<Slow> {
        let (probes, now) = after(entries);
        probes.slow(now)
    }

    #[test]
    fn a_repeatedly_late_member_is_reported_until_the_finding_expires() {
        let (probes, now) = after([[1, 30, 2]; 12]);
        assert_eq!(probes.slow(now), Some(Slow { replica: ReplicaId(2), micros: 30_000, others_micros: 2000 }));
        assert_eq!(probes.slow(now.after(FINDING_TTL_MICROS)), None);
        assert_eq!(slow([[1, 30, 2]; 11]), None);
        assert_eq!(slow([[1, 30, 2]; 20].into_iter().chain([[1, 1, 1]; 5])), None);
    }

    #[test]
    fn entries_that_were_acknowledged_between_probes_do_not_hide_a_late_member() {
        // Two entries a second, 40 ms apart.
        let last = |millis: u64| Lsn(millis / 1000 * 2 + u64::from(millis % 1000 >= 40));
        let mut probes = Probes::default();
        for millis in 1000..20_000 {
            let acked = |member| Some(last(millis - if member == ReplicaId(2) { 30 } else { 1 }));
            probes.update(Time(millis * 1000), last(millis), &MEMBERS, acked);
        }
        let expected = Slow { replica: ReplicaId(2), micros: 30_000, others_micros: 1000 };
        assert_eq!(probes.slow(Time(20_000_000)), Some(expected));
    }

    #[test]
    fn a_member_is_dropped_only_after_being_slow_for_a_while_in_one_view() {
        let (mut probes, now) = after([[1, 30, 2]; 12]);
        let later = now.after(DROP_AFTER_MICROS);
        assert_eq!(probes.persistently_slow(now, ViewNumber(1)), None);
        assert_eq!(probes.persistently_slow(later, ViewNumber(1)), probes.slow(now));
        assert_eq!(probes.persistently_slow(later, ViewNumber(2)), None);
    }

    #[test]
    fn no_member_is_reported_if_all_are_slow_alternate_or_differ_little() {
        assert_eq!(slow([[40, 60, 50]; 20]), None);
        assert_eq!(slow([[30, 1, 1], [1, 30, 1]].repeat(10)), None);
        assert_eq!(slow([[0, 5, 0]; 20]), None);
    }
}
