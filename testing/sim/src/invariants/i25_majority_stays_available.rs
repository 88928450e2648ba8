//! I25: while a majority of the nodes reach one another and the client, appends succeed within a bound, and failovers
//! stop. The fault need not end for that.

use flexlog_protocol::{Incarnation, Time};

use super::{Checked, Invariant, Violation, check};
use crate::metadata::Metadata;

/// The most times that a position changes its holder under one controller after one link has failed.
const MAX_FAILOVERS: u32 = 3;
/// Claims have stopped after this long without one. For the planner, whose clock is faster, it is over a minute.
const QUIET_MICROS: u64 = 1_600_000;

/// The bound in microseconds, for a members' `timeout`. The constant covers retries whose intervals are fixed.
fn bound(timeout: u64) -> u64 {
    3_000_000 + 20 * timeout
}

/// A client that started at `start` may still be waiting.
pub(crate) fn append_is_in_time(start: Time, now: Time, timeout: u64, state: impl FnOnce() -> String) -> Checked {
    check(now <= start.after(bound(timeout)), Invariant::MajorityStaysAvailable, || {
        format!("a new client cannot append for {} ms: {}", bound(timeout) / 1000, state())
    })
}

/// Adds the fault to a violation's description.
pub(crate) fn during(fault: &str, violation: Violation) -> Violation {
    Violation { what: format!("during {fault}: {}", violation.what), ..violation }
}

/// The claims of positions since a fault began.
pub(crate) struct Claims {
    start: Time,
    last: Time,
    /// By place, like `failovers`.
    holders: Vec<Option<Incarnation>>,
    failovers: Vec<u32>,
    /// The node of the controller in office.
    controller: Option<usize>,
}

impl Claims {
    pub(crate) fn new(start: Time, metadata: &Metadata) -> Self {
        Self {
            start,
            last: start,
            holders: metadata.holders.clone(),
            failovers: vec![0; metadata.holders.len()],
            controller: None,
        }
    }

    pub(crate) fn update(&mut self, now: Time, metadata: &Metadata, controller: Option<usize>) {
        // A controller replaces a node that it cannot reach. The next one may reach it, and hands its positions back.
        if std::mem::replace(&mut self.controller, controller) != controller {
            self.failovers.fill(0);
        }
        for ((known, failovers), current) in self.holders.iter_mut().zip(&mut self.failovers).zip(&metadata.holders) {
            if known != current {
                *failovers += u32::from(known.map(|holder| holder.uuid) != current.map(|holder| holder.uuid));
                *known = *current;
                self.last = now;
            }
        }
    }

    /// The planner balances the leaders anew after each removal of a replica, which may hand a position over once more.
    pub(crate) fn allow_rebalancing(&mut self, removed_replicas: usize) {
        self.failovers.iter_mut().for_each(|count| *count = count.saturating_sub(removed_replicas as u32));
    }

    pub(crate) fn had_stopped_by(&self, time: Time) -> bool {
        self.last.after(QUIET_MICROS) <= time
    }

    /// No position is claimed after the bound, not even by its own holder.
    pub(crate) fn stop_in_time(&self, timeout: u64) -> Checked {
        check(self.last <= self.start.after(bound(timeout)), Invariant::MajorityStaysAvailable, || {
            format!("claims continue after {} ms; failovers by position: {:?}", bound(timeout) / 1000, self.failovers)
        })
    }

    pub(crate) fn failovers_are_few(&self) -> Checked {
        check(self.failovers.iter().all(|count| *count <= MAX_FAILOVERS), Invariant::MajorityStaysAvailable, || {
            format!("a position has more than {MAX_FAILOVERS} failovers: {:?}", self.failovers)
        })
    }
}
