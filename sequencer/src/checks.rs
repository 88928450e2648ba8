//! What both cores check: bad input is counted and ignored, while a broken invariant is a bug in the core.

/// Messages and reports that changed nothing, by cause.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Ignored {
    /// From or for an incarnation, a member or a session that is gone. Normal after a failover.
    pub(crate) stale: u64,
    /// Such as no correct peer sends: an unknown child, a color without an owner, counts that do not fit.
    pub(crate) malformed: u64,
    /// From the right peer, but not expected now: a duplicate, an answer without a request, a request before the seal.
    pub(crate) out_of_turn: u64,
}

impl Ignored {
    /// Of all causes.
    pub(crate) fn total(self) -> u64 {
        self.stale + self.malformed + self.out_of_turn
    }
}

/// Fails with the text of an invariant that does not hold.
pub(crate) fn ensure(holds: bool, invariant: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(invariant) }
}
