//! The failure detector: it finds members that owe the leader a response and make no progress. Its clock decides only
//! when to give up on a member, and never affects safety (I11).
//!
//! A member that owes a response is *stalled* after the timeout without progress. With the default timeout or a shorter
//! one, a member whose address refuses connections is stalled at once, and one that is slower than the others is
//! [late](super::lateness) much earlier. So the timeout is for members that fail together.
//!
//! Slowness is relative. While other members need long for their writes too, the timeout grows with their times.

use flexlog_planted::planted_bug;
use flexlog_protocol::Time;
use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;

use super::members::{MAX_MEMBERS, MemberSet};

const CHECKS_PER_TIMEOUT: u64 = 20;
/// The number of timeouts for which a leader waits for a member that it cannot drop, before it has the position claimed
/// again. A new claim briefly stalls all shards of the position, and does not help if all members are slow.
const TIMEOUTS_UNTIL_RECLAIM: u64 = 2;
/// The timeout of a leader with a fixed view.
const DISABLED: u64 = u64::MAX;
/// The interval between checks while a suspected member is not known to be stalled, in microseconds.
const SUSPECT_CHECK_MICROS: u64 = 1_000;
/// A write may take this many times as long as the slowest recent one of another member, up to this many timeouts.
const WRITE_TIMES: u64 = 4;
const MAX_TIMEOUTS: u64 = 10;
/// After this many timeouts, a member's next write time replaces a longer one. An idle shard keeps what it knows.
const WRITE_TIME_TTL_TIMEOUTS: u64 = 10;
/// A member that has sent nothing is probed in this round of [`Detector::next_round`], and is absent from the next on.
const PROBED_IN_ROUND: u8 = 2;

#[derive(Debug)]
pub(super) struct Detector {
    /// The time without progress after which a member is stalled, in microseconds.
    pub(super) timeout: u64,
    /// By slot: one timer for writes and one for confirmations. A member whose store has failed still confirms, so a
    /// confirmation does not count as write progress.
    timers: [[Timer; 2]; MAX_MEMBERS],
    pub(super) next_check: Option<Time>,
    /// The members that the last check found stalled.
    pub(super) stalled: MemberSet,
    /// Whether a refused connection or lateness counts before the timeout.
    pub(super) is_quick: bool,
    /// The replicas that were found unreachable after their last message.
    suspected: MemberSet,
    contacts: [Contact; MAX_MEMBERS],
    /// By slot: the longest recent wait for progress with a write in microseconds, and when it ended.
    write_times: [(u64, Time); MAX_MEMBERS],
    /// The end of the leader's last pause.
    resumed: Time,
}

#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    heard: Time,
    /// When the probe was sent that has had no answer yet.
    probed: Option<Time>,
    /// The calls of [`Detector::next_round`] since its last message.
    silent_rounds: u8,
}

#[derive(Clone, Copy, Debug, Default)]
struct Timer {
    owing_since: Option<Time>,
    progress: Time,
}

impl Timer {
    fn has_expired(&self, now: Time, timeout: u64) -> bool {
        self.owing_since.is_some_and(|since| since.max(self.progress).after(timeout) <= now)
    }
}

impl Detector {
    pub(super) fn new() -> Self {
        Self {
            timeout: DISABLED,
            timers: Default::default(),
            next_check: None,
            stalled: MemberSet::default(),
            is_quick: false,
            suspected: MemberSet::default(),
            contacts: Default::default(),
            write_times: Default::default(),
            resumed: Time(0),
        }
    }

    /// Whether members may be dropped before the timeout. An operator who raises the timeout wants to wait.
    pub(super) fn acts_early(&self) -> bool {
        self.is_quick && self.timeout <= REPLICA_TIMEOUT_MICROS
    }

    pub(super) fn suspect(&mut self, now: Time, slot: usize) {
        if self.acts_early() && self.suspected.insert(slot) {
            self.check_at_once(now);
        }
    }

    /// Records any message from a replica.
    pub(super) fn note_message(&mut self, now: Time, slot: usize) {
        self.suspected.remove(slot);
        self.contacts[slot] = Contact { heard: now, probed: None, silent_rounds: 0 };
    }

    /// Counts a round of the search for absent members, and returns those to send a probe to.
    pub(super) fn next_round(&mut self, now: Time, members: MemberSet) -> MemberSet {
        let mut probes = MemberSet::default();
        if self.timeout == DISABLED {
            return probes;
        }
        for slot in members.iter() {
            let rounds = &mut self.contacts[slot].silent_rounds;
            *rounds = rounds.saturating_add(1);
            if *rounds == PROBED_IN_ROUND {
                probes.insert(slot);
            }
        }
        if !self.absent(members).is_empty() {
            self.arm(now);
        }
        probes
    }

    /// The members that have left a probe unanswered for a whole round. They owe a confirmation.
    pub(super) fn absent(&self, members: MemberSet) -> MemberSet {
        members.iter().filter(|slot| self.contacts[*slot].silent_rounds > PROBED_IN_ROUND).collect()
    }

    /// Those of `members` that have sent nothing for half a timeout.
    pub(super) fn unheard(&self, now: Time, members: MemberSet) -> MemberSet {
        members.iter().filter(|slot| self.contacts[*slot].heard.after(self.timeout / 2) <= now).collect()
    }

    /// Returns the stalled members that have no probe to answer. The caller sends them one.
    pub(super) fn probe_stalled(&mut self, now: Time) -> MemberSet {
        let probes: MemberSet = self.stalled.iter().filter(|slot| self.contacts[*slot].probed.is_none()).collect();
        probes.iter().for_each(|slot| self.contacts[slot].probed = Some(now));
        probes
    }

    /// The stalled members that have left a probe unanswered for a timeout.
    pub(super) fn unresponsive(&self, now: Time) -> MemberSet {
        let is_overdue = |sent: Time| sent.after(self.timeout) <= now;
        self.stalled.iter().filter(|slot| self.contacts[*slot].probed.is_some_and(is_overdue)).collect()
    }

    /// The stalled members whose processes seem to run.
    pub(super) fn lagging(&self) -> MemberSet {
        if self.acts_early() { self.stalled - self.suspected } else { MemberSet::default() }
    }

    /// The timeout as lengthened by the members' write times, in microseconds. A member cannot excuse itself, so the
    /// one that is judged is left out.
    pub(super) fn adaptive_timeout(&self, judged: Option<usize>) -> u64 {
        let others = (0..MAX_MEMBERS).filter(|slot| Some(*slot) != judged);
        let slowest = others.map(|slot| self.write_times[slot].0).max().unwrap_or(0);
        slowest.saturating_mul(WRITE_TIMES).clamp(self.timeout, self.timeout.saturating_mul(MAX_TIMEOUTS))
    }

    /// Returns those of `members` that owe a response, and have sent nothing since the previous check. The caller sends
    /// them a probe: an append that a member lacks may be its client's fault, but silence is its own.
    pub(super) fn probe_quiet(&mut self, now: Time, members: MemberSet) -> MemberSet {
        let mut probes = MemberSet::default();
        if !self.acts_early() {
            return probes;
        }
        for slot in members.iter() {
            let Some(owing_since) = self.timers[slot].iter().filter_map(|timer| timer.owing_since).min() else {
                continue;
            };
            let contact = &mut self.contacts[slot];
            let since = owing_since.max(contact.heard);
            if contact.probed.is_none() && since.after(self.timeout / CHECKS_PER_TIMEOUT) <= now {
                contact.probed = Some(now);
                probes.insert(slot);
            }
        }
        probes
    }

    /// Turns the detector on when the view must change, even if the leader was not configured for view changes.
    pub(super) fn enable(&mut self) {
        if self.timeout == DISABLED {
            self.timeout = REPLICA_TIMEOUT_MICROS;
        }
    }

    /// Schedules a check, unless one is scheduled.
    pub(super) fn arm(&mut self, now: Time) {
        if self.timeout != DISABLED {
            let is_urgent = !self.suspected.is_subset(self.stalled);
            let delay = if is_urgent { SUSPECT_CHECK_MICROS } else { self.timeout / CHECKS_PER_TIMEOUT };
            self.next_check.get_or_insert(now.after(delay));
        }
    }

    pub(super) fn check_at_once(&mut self, now: Time) {
        if self.timeout != DISABLED {
            self.next_check = Some(now);
        }
    }

    /// Whether a check is due. The next one has to be armed again.
    pub(super) fn take_due_check(&mut self, now: Time) -> bool {
        let Some(at) = self.next_check.take_if(|at| *at <= now) else { return false };
        // A leader that was suspended could not receive messages, so it suspects no member.
        if at.after(self.timeout / 2) < now {
            self.resumed = now;
            // Only the pause is discounted, or frequent pauses would hide a silence and keep a timeout from expiring.
            let discount = |since: Time| since.after(now.0 - at.0).min(now);
            self.contacts.iter_mut().for_each(|contact| contact.heard = discount(contact.heard));
            for timer in self.timers.as_flattened_mut() {
                timer.progress = discount(timer.owing_since.map_or(now, |since| since.max(timer.progress)));
                planted_bug!(PauseRestartsTimeout => timer.progress = now);
            }
        }
        true
    }

    pub(super) fn note_progress(&mut self, now: Time, slot: usize) {
        let [write, _] = self.timers[slot];
        let micros = write.owing_since.map_or(0, |since| now.0.saturating_sub(since.max(write.progress).0));
        let (longest, at) = self.write_times[slot];
        let is_outdated = at.after(self.timeout.saturating_mul(WRITE_TIME_TTL_TIMEOUTS)) <= now;
        if self.is_quick && (micros >= longest || is_outdated) {
            self.write_times[slot] = (micros, now);
        }
        self.timers[slot].iter_mut().for_each(|timer| timer.progress = now);
    }

    pub(super) fn note_confirmation(&mut self, now: Time, slot: usize) {
        let [_, confirmation] = &mut self.timers[slot];
        confirmation.progress = now;
    }

    /// Gives the `members` of a new view the full timeout again.
    pub(super) fn restart(&mut self, members: MemberSet) {
        self.suspected = self.suspected & members;
        for slot in (0..MAX_MEMBERS).filter(|slot| !members.contains(*slot)) {
            self.write_times[slot] = (0, Time(0));
        }
        self.contacts.iter_mut().for_each(|contact| contact.probed = None);
        self.timers.as_flattened_mut().iter_mut().for_each(|timer| timer.owing_since = None);
    }

    /// Takes the members that owe a write (an entry, a record, a seal report) and those that owe a confirmation.
    /// Returns the ones that are suspected, or have made no progress for a timeout.
    pub(super) fn check(&mut self, now: Time, writes: MemberSet, confirmations: MemberSet) -> MemberSet {
        for (slot, timers) in self.timers.iter_mut().enumerate() {
            for (timer, owing) in timers.iter_mut().zip([writes, confirmations]) {
                timer.owing_since = owing.contains(slot).then(|| timer.owing_since.unwrap_or(now));
            }
        }
        let is_late = |slot: &usize| self.has_expired(now, *slot, self.adaptive_timeout(Some(*slot)), 1);
        let late: MemberSet = (writes | confirmations).iter().filter(is_late).collect();
        self.stalled = late | (self.suspected & (writes | confirmations));
        self.stalled
    }

    /// Whether a member has been stalled for so long that a new leader should recover without it.
    pub(super) fn is_reclaim_due(&self, now: Time) -> bool {
        let timeout = self.adaptive_timeout(None);
        (0..MAX_MEMBERS).any(|slot| self.has_expired(now, slot, timeout, TIMEOUTS_UNTIL_RECLAIM))
    }

    /// Whether the member has used up its `timeout` so many `times`, and as many configured ones since a pause.
    fn has_expired(&self, now: Time, slot: usize, timeout: u64, times: u64) -> bool {
        self.resumed.after(self.timeout.saturating_mul(times)) <= now
            && self.timers[slot].iter().any(|timer| timer.has_expired(now, timeout.saturating_mul(times)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lengthened_timeout_expires_although_the_leader_keeps_pausing() {
        let mut detector = Detector { timeout: 100, ..Detector::new() };
        detector.write_times[1].0 = 1000;
        let mut now = Time(0);
        let stalled_at = (0..400).find(|check| {
            detector.arm(now);
            now = now.after(if check % 60 == 0 { 5000 } else { 100 / CHECKS_PER_TIMEOUT });
            assert!(detector.take_due_check(now));
            detector.check(now, [0].into_iter().collect(), MemberSet::default()).contains(0)
        });
        assert_eq!(stalled_at, Some(MAX_TIMEOUTS * CHECKS_PER_TIMEOUT));
    }
}
