//! The messages of the fast path, on which a member syncs once for each append, and the leader may number an append as
//! soon as one member has it.
//!
//! A member sends an [`Offer`] before each seal report. The leader sends a [`Notice`] only to members that did, and a
//! member reports no unsynced append before it has a notice.

use crate::ids::{Lsn, ReplicaId};

/// The round of a `Confirm` that only tests whether a member is alive. Tail rounds start at 1.
pub const PROBE_ROUND: u64 = 0;

/// Whether a member has space for appends that are numbered before it has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// It has.
    Open,
    /// The leader must wait for its report of each append.
    Closed,
}

/// When a member reports an append to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reporting {
    /// As soon as its store has accepted the append.
    Eager,
    /// Only if the append is synced before its entry arrives, or the leader asks.
    Quiet {
        /// The member whose reports the leader numbers. Missing records are pulled from it.
        anchor: ReplicaId,
    },
}

/// From a leader to a member that has sent an [`Offer`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// Sets when the member reports.
    Report(Reporting),
    /// The [`entry_digest`] of entries that follow.
    Digests(Vec<(Lsn, u64)>),
}

/// Combines the digests of the appends that an entry numbers, in order. `None` if one is unknown.
#[must_use]
pub fn entry_digest(mut appends: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    appends.try_fold(0, |hash, digest| Some(crate::record::mix_word(hash, digest?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_digest_depends_on_every_append_and_their_order() {
        let of = |digests: &[u64]| entry_digest(digests.iter().copied().map(Some));
        assert_ne!(of(&[1, 2]), of(&[2, 1]));
        assert_ne!(of(&[1, 2]), of(&[1, 3]));
        assert_eq!(entry_digest([Some(1), None].into_iter()), None);
    }
}
