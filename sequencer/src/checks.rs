//! Checks shared by both cores: bad input is counted and ignored, while a broken invariant is a bug in the core.

/// Counts of ignored messages and reports, by cause.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Ignored {
    /// From or for an incarnation, a member or a session that is gone. Normal after a failover.
    pub(crate) stale: u64,
    /// Input that no correct peer sends: an unknown child, a color without an owner, counts that overflow.
    pub(crate) malformed: u64,
    /// From the right peer, but not expected now: a duplicate, an answer without a request, a request before the seal.
    pub(crate) out_of_turn: u64,
}

impl Ignored {
    /// The sum over all causes.
    pub(crate) fn total(self) -> u64 {
        self.stale + self.malformed + self.out_of_turn
    }
}

/// Returns the invariant's description as an error if it does not hold.
pub(crate) fn ensure(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(invariant) }
}
