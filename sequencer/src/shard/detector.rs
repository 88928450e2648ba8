//! The failure detector: it finds members that owe the leader a response and make no progress. Its clock decides only
//! when to give up on a member, and never affects safety (I11).

use flexlog_protocol::Time;
use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;

use super::members::{MAX_MEMBERS, MemberSet};

const CHECKS_PER_TIMEOUT: u64 = 20;
/// The number of timeouts for which a leader waits for a member that it cannot drop, before it has the position claimed
/// again. A new claim briefly stalls all shards of the position, and does not help if all members are slow.
const TIMEOUTS_UNTIL_RECLAIM: u64 = 2;
/// The timeout of a leader with a fixed view.
const DISABLED: u64 = u64::MAX;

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
        Self { timeout: DISABLED, timers: Default::default(), next_check: None, stalled: MemberSet::default() }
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
            self.next_check.get_or_insert(now.after(self.timeout / CHECKS_PER_TIMEOUT));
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
            self.timers.as_flattened_mut().iter_mut().for_each(|timer| timer.progress = now);
        }
        true
    }

    pub(super) fn note_progress(&mut self, now: Time, slot: usize) {
        self.timers[slot].iter_mut().for_each(|timer| timer.progress = now);
    }

    pub(super) fn note_confirmation(&mut self, now: Time, slot: usize) {
        let [_, confirmation] = &mut self.timers[slot];
        confirmation.progress = now;
    }

    /// Gives all members the full timeout again, for a new view.
    pub(super) fn restart(&mut self) {
        self.timers.as_flattened_mut().iter_mut().for_each(|timer| timer.owing_since = None);
    }

    /// Takes the members that owe a write (an entry, a record, a seal report) and those that owe a confirmation.
    /// Returns the ones that have made no progress for a timeout.
    pub(super) fn check(&mut self, now: Time, writes: MemberSet, confirmations: MemberSet) -> MemberSet {
        for (slot, timers) in self.timers.iter_mut().enumerate() {
            for (timer, owing) in timers.iter_mut().zip([writes, confirmations]) {
                timer.owing_since = owing.contains(slot).then(|| timer.owing_since.unwrap_or(now));
            }
        }
        self.stalled = self.expired(now, self.timeout);
        self.stalled
    }

    /// Whether a member has been stalled for so long that a new leader should recover without it.
    pub(super) fn is_reclaim_due(&self, now: Time) -> bool {
        !self.expired(now, self.timeout.saturating_mul(TIMEOUTS_UNTIL_RECLAIM)).is_empty()
    }

    fn expired(&self, now: Time, timeout: u64) -> MemberSet {
        (0..MAX_MEMBERS).filter(|slot| self.timers[*slot].iter().any(|timer| timer.has_expired(now, timeout))).collect()
    }
}
