//! Finds the members that delay the shard, and decides when a replica that was dropped for that may return.
//!
//! A replica is *awaited alone* while it lacks an entry, or owes a confirmation, that `min_view` other members have
//! acknowledged. That time makes up its [`Lateness`]. At a limit the member is *late*, and the leader drops it, also in
//! the middle of a wait. Silence counts fivefold, since a slow disk does not keep a member from answering a probe.
//!
//! A dropped replica is on *probation*: it follows as a learner under the same measure, and joins once its lateness has
//! drained. All of this decides only when the view changes, and never affects safety (I11).

use flexlog_protocol::lateness::{DRAIN_RATIO, Lateness, MIN_FREE_MICROS, MIN_LIMIT_MICROS, Peak};
use flexlog_protocol::{Lsn, Time, mark};

use super::members::{MAX_MEMBERS, MemberSet};

/// The limit is this many times the longest recent response time of the other members, up to a maximum in microseconds.
const LIMIT_PER_PEAK: u64 = 20;
const MAX_LIMIT_MICROS: u64 = 1_500_000;
const SILENCE_WEIGHT: u64 = 5;
/// How often an overdue wait is counted, before and after the replica has reached the limit, in microseconds. Of a longer
/// interval only two of these count, and the first time nothing: the leader was paused, and has messages to read.
const TICK_MICROS: u64 = 10_000;
const LATE_TICK_MICROS: u64 = 50_000;
/// The first and the longest probation of a replica that is never late during it, in microseconds.
const MIN_PROBATION_MICROS: u64 = 2_000_000;
const MAX_PROBATION_MICROS: u64 = 300_000_000;
/// A member that is dropped within this time and its last probation after it has joined gets twice that probation.
const RELAPSE_MICROS: u64 = 60_000_000;
/// The extra time for a learner's first wait, in which it replays the entries after its copy, in microseconds.
const REPLAY_MICROS: u64 = 1_000_000;
/// The interval between the entries that test a learner on an idle shard, and the same near the limit, in microseconds.
const TEST_ENTRY_MICROS: u64 = 100_000;
const RARE_TEST_ENTRY_MICROS: u64 = 1_200_000;

/// The replicas to measure, and how far each has acknowledged the log.
pub(super) struct Progress<'a> {
    pub(super) members: MemberSet,
    /// The members that are being sealed again, which only the timeout limits.
    pub(super) unsynced: MemberSet,
    /// The learner, if it gets every entry.
    pub(super) learner: Option<usize>,
    /// Whether the members are near their capacity, so that no learner could keep up with them.
    pub(super) is_saturated: bool,
    /// Whether a view change awaits its outcome. A late member stays late until then, or it would get no probation.
    pub(super) is_changing: bool,
    pub(super) min_view: usize,
    pub(super) acked: &'a [Lsn; MAX_MEMBERS],
    pub(super) last: Lsn,
}

#[derive(Debug, Default)]
pub(super) struct LateMembers {
    replicas: [Replica; MAX_MEMBERS],
    /// The replicas that the last update has measured.
    measured: MemberSet,
    /// The members that have reached the limit, and have not drained half of it since.
    late: MemberSet,
    /// The end of the log, and since when it is that.
    last_entry: (Lsn, Time),
}

#[derive(Clone, Copy, Debug, Default)]
struct Replica {
    lateness: Lateness,
    /// The limit as of its last overdue wait, in microseconds.
    limit: u64,
    wait: Option<Wait>,
    /// The entry whose acknowledgement is being timed, and since when.
    timed: Option<(Lsn, Time)>,
    /// When it was sent a request to confirm, if it has sent nothing since.
    asked: Option<Time>,
    /// The same, until it has confirmed.
    unconfirmed_since: Option<Time>,
    round_trip: u64,
    /// Its response times decide the free part of the others' waits, and their limits.
    usual: Peak<1_000_000>,
    longest: Peak<10_000_000>,
    probation: Option<Probation>,
    /// The length of its last probation in microseconds, and until when a drop counts as a relapse.
    history: (u64, Time),
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// It ends when the replica has acknowledged this entry, and has sent something.
    upto: Lsn,
    is_heard: bool,
    /// The time up to which it is free, or has been counted.
    counted: Time,
    /// The overdue time since a probe that is still unanswered, in microseconds.
    silence: u64,
    next_probe: Time,
    has_paused: bool,
}

#[derive(Clone, Copy, Debug)]
struct Probation {
    /// The lateness that remains while the replica does not follow the log, in microseconds.
    remaining: u64,
    /// Whether it has had its first wait since it began to follow.
    has_replayed: bool,
    /// Whether it was late during this probation, or has relapsed twice.
    is_confirmed: bool,
}

impl Replica {
    fn note_time(&mut self, now: Time, since: Time) {
        let micros = now.0.saturating_sub(since.0);
        self.usual.note(now, micros);
        self.longest.note(now, micros);
    }

    fn is_near_limit(&self, now: Time) -> bool {
        self.limit > 0 && self.lateness.micros(now) >= self.limit / 10 * 9
    }

    fn tick_micros(&self, now: Time, is_late: bool) -> u64 {
        if is_late || self.probation.is_some() && self.is_near_limit(now) { LATE_TICK_MICROS } else { TICK_MICROS }
    }
}

impl Progress<'_> {
    fn others(&self, slot: usize) -> MemberSet {
        self.members - MemberSet::from_iter([slot])
    }

    /// How many of the others must be done before a replica is awaited alone.
    fn quorum(&self, slot: usize) -> usize {
        self.min_view.min(self.others(slot).len()).max(1)
    }

    /// The last entry that this replica lacks, and a quorum of the others has.
    fn lacking(&self, slot: usize) -> Option<Lsn> {
        let ahead = || self.others(slot).iter().map(|other| self.acked[other]).filter(|lsn| *lsn > self.acked[slot]);
        ahead().filter(|lsn| ahead().filter(|other| other >= lsn).count() >= self.quorum(slot)).max()
    }
}

impl LateMembers {
    /// The members that are to leave the view.
    pub(super) fn late(&self) -> MemberSet {
        self.late
    }

    /// The late members that have not answered a probe.
    fn silent(&self) -> MemberSet {
        self.silent_for(MIN_LIMIT_MICROS / SILENCE_WEIGHT / 2)
    }

    /// The members that have been silent for so long that not even the highest limit excuses it.
    pub(super) fn absent(&self) -> MemberSet {
        self.silent_for(MAX_LIMIT_MICROS / SILENCE_WEIGHT)
    }

    fn silent_for(&self, micros: u64) -> MemberSet {
        self.late.iter().filter(|slot| self.replicas[*slot].wait.is_some_and(|wait| wait.silence >= micros)).collect()
    }

    /// Records that a replica was sent a request to confirm, which something waits for.
    pub(super) fn note_request(&mut self, now: Time, slot: usize) {
        self.replicas[slot].asked.get_or_insert(now);
        self.replicas[slot].unconfirmed_since.get_or_insert(now);
    }

    /// Records any message from a replica.
    pub(super) fn note_message(&mut self, now: Time, slot: usize, is_confirmation: bool) {
        let replica = &mut self.replicas[slot];
        if let Some(since) = replica.unconfirmed_since.take_if(|_| is_confirmation) {
            replica.round_trip = now.0.saturating_sub(since.0);
        }
        if let Some(asked) = replica.asked.take()
            && is_confirmation
        {
            replica.note_time(now, asked);
        }
        if let Some(wait) = &mut replica.wait {
            wait.is_heard = true;
            wait.silence = 0;
        }
    }

    /// Forgets what was usual during recovery. Members may have waited for a slow one then, which would excuse it now.
    pub(super) fn on_recovered(&mut self) {
        for replica in &mut self.replicas {
            replica.usual = Peak::default();
            replica.timed = None;
        }
    }

    /// Measures the replicas. Returns the members to send a probe to.
    pub(super) fn update(&mut self, now: Time, progress: &Progress<'_>) -> MemberSet {
        if self.last_entry.0 != progress.last {
            self.last_entry = (progress.last, now);
        }
        let learner = progress.learner.filter(|slot| self.replicas[*slot].probation.is_some());
        self.measure_only(
            now,
            (progress.members - progress.unsynced) | learner.into_iter().collect(),
            progress.members,
        );

        // The response times come first, since the acknowledgement that starts a wait also sets its free part.
        for slot in self.measured.iter() {
            let replica = &mut self.replicas[slot];
            if let Some((_, since)) = replica.timed.take_if(|(lsn, _)| *lsn <= progress.acked[slot]) {
                replica.note_time(now, since);
            }
            if progress.acked[slot] < progress.last {
                replica.timed.get_or_insert((progress.last, now));
            }
        }

        let mut probes = MemberSet::default();
        for slot in self.measured.iter() {
            let is_member = progress.members.contains(slot);
            let is_overdue = self.count_wait(now, slot, progress);
            let replica = &mut self.replicas[slot];
            let is_excused = !is_member && progress.is_saturated;
            replica.wait.take_if(|wait| is_excused || wait.is_heard && wait.upto <= progress.acked[slot]);
            if let Some(wait) = &mut replica.wait {
                if is_overdue && is_member && replica.asked.is_none() && wait.next_probe <= now {
                    wait.next_probe = now.after(TICK_MICROS);
                    probes.insert(slot);
                }
            } else if !is_excused {
                if self.late.contains(slot) && !progress.is_changing && replica.lateness.micros(now) < replica.limit / 2
                {
                    self.late.remove(slot);
                }
                self.start_wait(now, slot, progress);
            }
        }
        probes
    }

    /// A learner's lateness drains only while it is measured.
    fn measure_only(&mut self, now: Time, measured: MemberSet, members: MemberSet) {
        let before = std::mem::replace(&mut self.measured, measured);
        self.late = self.late & members;
        for slot in ((before - measured) | (measured - before)).iter() {
            let replica = &mut self.replicas[slot];
            replica.wait = None;
            replica.timed = None;
            replica.asked = None;
            replica.unconfirmed_since = None;
            match &mut replica.probation {
                Some(probation) if measured.contains(slot) => {
                    replica.lateness = Lateness::new(now, probation.remaining);
                    probation.has_replayed = false;
                }
                Some(probation) => probation.remaining = replica.lateness.micros(now),
                None => {}
            }
        }
    }

    fn start_wait(&mut self, now: Time, slot: usize, progress: &Progress<'_>) {
        let others = || progress.others(slot).iter().map(|other| &self.replicas[other]);
        let is_member = progress.members.contains(slot);
        let owes_alone = || {
            let confirmed = others().filter(|other| other.asked.is_none());
            is_member && self.replicas[slot].asked.is_some() && confirmed.count() >= progress.quorum(slot)
        };
        let Some(upto) = progress.lacking(slot).or_else(|| owes_alone().then_some(Lsn(0))) else { return };
        let mut free = others().map(|other| other.usual.micros()).fold(MIN_FREE_MICROS, u64::max);
        if !is_member {
            // No client sends to a learner, so it pulls each record.
            free += others().map(|other| other.round_trip).max().unwrap_or(0);
            let probation = self.replicas[slot].probation.as_mut();
            if probation.is_some_and(|probation| !std::mem::replace(&mut probation.has_replayed, true)) {
                free += REPLAY_MICROS;
            }
        } else if others().count() < progress.min_view {
            // The only other member may be in the leader's process, so distance says nothing.
            free += self.replicas[slot].round_trip;
        }
        self.replicas[slot].wait = Some(Wait {
            upto,
            is_heard: false,
            counted: now.after(free),
            silence: 0,
            next_probe: now,
            has_paused: false,
        });
    }

    /// Adds the overdue part of a replica's wait to its lateness. Returns whether the wait is overdue.
    fn count_wait(&mut self, now: Time, slot: usize, progress: &Progress<'_>) -> bool {
        let Some(mut wait) = self.replicas[slot].wait.filter(|wait| wait.counted <= now) else { return false };
        let longest = progress.others(slot).iter().map(|other| self.replicas[other].longest.micros()).max();
        let limit = longest.unwrap_or(0).saturating_mul(LIMIT_PER_PEAK).clamp(MIN_LIMIT_MICROS, MAX_LIMIT_MICROS);
        let replica = &mut self.replicas[slot];
        let mut overdue = now.0 - wait.counted.0;
        let max_overdue = 2 * replica.tick_micros(now, self.late.contains(slot));
        if overdue > max_overdue {
            overdue = if std::mem::replace(&mut wait.has_paused, true) { max_overdue } else { 0 };
        }
        if replica.asked.is_some_and(|asked| asked <= wait.counted) {
            wait.silence += overdue;
        }
        wait.counted = now;
        replica.wait = Some(wait);

        if progress.members.contains(slot) {
            replica.limit = limit;
            replica.lateness.add(now, overdue, limit);
            let weighted = replica.lateness.micros(now).max(wait.silence) + (SILENCE_WEIGHT - 1) * wait.silence;
            if weighted >= limit && self.late.insert(slot) {
                mark!("a member is late");
            }
            // Members that are late in turn are equally slow.
            for other in (progress.others(slot) - self.late).iter() {
                self.replicas[other].lateness.forgive(overdue);
            }
        } else {
            replica.limit = MIN_LIMIT_MICROS;
            replica.lateness.add(now, overdue, MIN_LIMIT_MICROS);
            let is_near_limit = replica.is_near_limit(now);
            if let Some(probation) = &mut replica.probation
                && overdue > 0
            {
                mark!("a learner is late on probation");
                probation.is_confirmed |= is_near_limit;
            }
        }
        true
    }

    /// When [`LateMembers::update`] is due, if no message arrives first.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let deadline = |slot: usize| {
            let replica = &self.replicas[slot];
            let counted = replica.wait?.counted;
            Some(if now < counted {
                counted
            } else {
                counted.after(replica.tick_micros(now, self.late.contains(slot)))
            })
        };
        self.measured.iter().filter_map(deadline).min()
    }

    /// Makes a member late, whatever its times.
    pub(super) fn declare_late(&mut self, now: Time, slot: usize) {
        self.replicas[slot].limit = MIN_LIMIT_MICROS;
        self.replicas[slot].lateness = Lateness::new(now, MIN_LIMIT_MICROS);
        self.late.insert(slot);
    }

    // ---- probation ----

    /// Puts a replica outside the view on probation, unless it is already.
    pub(super) fn start_probation(&mut self, now: Time, slot: usize) {
        if !self.is_on_probation(slot) {
            self.set_probation(now, slot, now < self.replicas[slot].history.1);
        }
    }

    /// Starts a learner's probation over, because writes have paused for it in vain.
    pub(super) fn extend_probation(&mut self, now: Time, slot: usize) {
        if self.is_on_probation(slot) {
            self.set_probation(now, slot, true);
        }
    }

    fn set_probation(&mut self, now: Time, slot: usize, is_relapse: bool) {
        let replica = &mut self.replicas[slot];
        let (previous, relapse_until) = replica.history;
        let micros = (u64::from(is_relapse) * 2 * previous).clamp(MIN_PROBATION_MICROS, MAX_PROBATION_MICROS);
        if let Some((_, since)) = replica.timed.take() {
            replica.note_time(now, since);
        }
        let is_confirmed = micros > 2 * MIN_PROBATION_MICROS;
        *replica = Replica {
            limit: MIN_LIMIT_MICROS,
            wait: None,
            asked: None,
            unconfirmed_since: None,
            probation: Some(Probation { remaining: micros / DRAIN_RATIO, has_replayed: false, is_confirmed }),
            history: (micros, relapse_until),
            ..*replica
        };
        self.measured.remove(slot);
    }

    /// Starts the measure of a new member, and that of the others anew, since they now have one more to be compared with.
    pub(super) fn on_joined(&mut self, now: Time, slot: usize) {
        for other in std::mem::take(&mut self.late).iter() {
            self.replicas[other].lateness = Lateness::default();
            self.replicas[other].wait = None;
        }
        let replica = &mut self.replicas[slot];
        let (micros, relapse_until) = replica.history;
        let until = if replica.probation.is_some() { now.after(RELAPSE_MICROS + micros) } else { relapse_until };
        *replica = Replica { history: (micros, until), ..Replica::default() };
        self.measured.remove(slot);
    }

    /// Handles a replica that has lost messages. A restart may have removed the cause, but its link may also have
    /// overflowed because it is slow. So a probation is shortened, but not cleared.
    pub(super) fn on_lost(&mut self, slot: usize) {
        let Replica { probation, history, .. } = self.replicas[slot];
        let remaining = MIN_PROBATION_MICROS / DRAIN_RATIO;
        let probation = probation.map(|probation| Probation { remaining, ..probation });
        self.replicas[slot] = Replica { probation, history, ..Replica::default() };
        self.measured.remove(slot);
        self.late.remove(slot);
    }

    pub(super) fn end_unconfirmed_probation(&mut self, slot: usize) {
        self.replicas[slot].probation.take_if(|probation| !probation.is_confirmed);
    }

    pub(super) fn is_on_probation(&self, slot: usize) -> bool {
        self.replicas[slot].probation.is_some()
    }

    /// Whether a learner has served its probation, or has none.
    pub(super) fn may_join(&self, now: Time, slot: usize) -> bool {
        !self.is_on_probation(slot) || self.measured.contains(slot) && self.replicas[slot].lateness.micros(now) == 0
    }

    /// Whether the learner needs an entry to be measured by. One that is far from joining gets few.
    pub(super) fn needs_entry(&self, now: Time, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        let interval = if replica.is_near_limit(now) { RARE_TEST_ENTRY_MICROS } else { TEST_ENTRY_MICROS };
        let is_idle = replica.timed.is_none() && self.last_entry.1.after(interval) <= now;
        self.is_on_probation(slot) && self.measured.contains(slot) && is_idle
    }

    /// The replicas that are known to be slow: late members that answer, and those that were late again on probation.
    pub(super) fn slow(&self, now: Time) -> MemberSet {
        let is_slow = |slot: &usize| match &self.replicas[*slot] {
            Replica { probation: Some(probation), .. } => probation.is_confirmed,
            member => self.late.contains(*slot) && member.lateness.micros(now) >= member.limit / 2,
        };
        (0..MAX_MEMBERS).filter(is_slow).collect::<MemberSet>() - self.silent()
    }

    /// The longest recent response time of a replica, in microseconds.
    pub(super) fn response_micros(&self, now: Time, slot: usize) -> u64 {
        let replica = &self.replicas[slot];
        replica.timed.map_or(0, |(_, since)| now.0.saturating_sub(since.0)).max(replica.usual.micros())
    }
}
