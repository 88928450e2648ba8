//! The invariants of `docs/internals/cache-protocol.md`, one in each file.

pub(crate) mod closed;
pub(crate) mod convergent;
pub(crate) mod erased;
pub(crate) mod forward;
pub(crate) mod gapless;
pub(crate) mod k_safe;
pub(crate) mod kept;
pub(crate) mod live;
pub(crate) mod notified;
pub(crate) mod once;
pub(crate) mod present;
pub(crate) mod rights;
pub(crate) mod snapshot;

use std::fmt;

/// An invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// Each transaction and each call takes effect once.
    Once,
    /// A site's dots and a run's counts enter each history in order.
    Gapless,
    /// The records that preceded a record at its origin precede it everywhere.
    Closed,
    /// A transaction sees whole transactions, their dependencies, and its cache's own.
    Snapshot,
    /// A cache keeps seeing what it has seen, and its writes that were not refused.
    Forward,
    /// Losing one site loses nothing that was durable or seen by others.
    KSafe,
    /// Equal vectors mean equal objects.
    Convergent,
    /// Users read and write only what they may.
    Rights,
    /// Transactions that were reported as saved survive a crash.
    Kept,
    /// Every change is reported to users, and every reported refusal has a cause.
    Notified,
    /// No process ends without a cause, and once faults end, everything converges.
    Live,
    /// Erased values leave every history.
    Erased,
    /// A cache shows the presences of the other caches at its site, and no others.
    Present,
}

/// An invariant that does not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// The details.
    pub detail: String,
}

pub(crate) type Check = Result<(), Violation>;

impl Invariant {
    pub(crate) fn broken<T>(self, detail: String) -> Result<T, Violation> {
        Err(Violation { invariant: self, detail })
    }

    fn require(self, holds: bool, detail: impl FnOnce() -> String) -> Check {
        if holds { Ok(()) } else { self.broken(detail()) }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.detail)
    }
}
