//! The messages of the fast path, on which a member syncs once for each append, and the leader may number an append as
//! soon as one member has it.
//!
//! They travel inside older messages, in values that older nodes ignore, so the wire version is unchanged. A member
//! sends an [`Offer`] before each seal report. The leader sends a [`Notice`] only to members that did, and a member
//! reports no unsynced append before it has a notice. So either side falls back to two syncs with an older peer.

use crate::ids::{Color, Lsn, ReplicaId, SeqNum};
use crate::peer::{ToLeader, ToMember};

/// The round of a [`ToMember::Confirm`] that only tests whether a member is alive. Tail rounds start at 1.
pub const PROBE_ROUND: u64 = 0;

const OPEN_ROUND: u64 = u64::MAX;
const CLOSED_ROUND: u64 = u64::MAX - 1;
/// The first color of a notice's stable marks. It is narrow, and only wide colors have stable marks.
const NOTICE: Color = Color(0);
const EAGER: u64 = 0;
const QUIET: u64 = 1;
const DIGESTS: u64 = 2;

/// Whether a member has space for appends that are numbered before it has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// It has.
    Open,
    /// The leader must wait for its report of each append.
    Closed,
}

impl Offer {
    /// The offer in a message, if it is one.
    #[must_use]
    pub fn of(message: &ToLeader) -> Option<Self> {
        match message {
            ToLeader::Confirmed { round: OPEN_ROUND } => Some(Self::Open),
            ToLeader::Confirmed { round: CLOSED_ROUND } => Some(Self::Closed),
            _ => None,
        }
    }
}

impl From<Offer> for ToLeader {
    fn from(offer: Offer) -> Self {
        Self::Confirmed { round: if offer == Offer::Open { OPEN_ROUND } else { CLOSED_ROUND } }
    }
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

impl Notice {
    /// Whether a message is a notice.
    #[must_use]
    pub fn is_in(message: &ToMember) -> bool {
        matches!(message, ToMember::Stable { upto, .. } if upto.first().is_some_and(|(color, _)| *color == NOTICE))
    }

    /// The notice in a message, if it is one of a known kind.
    #[must_use]
    pub fn of(message: &ToMember) -> Option<Self> {
        let ToMember::Stable { upto, .. } = message else { return None };
        let ((_, kind), pairs) = upto.split_first().filter(|_| Self::is_in(message))?;
        match (kind.to_raw(), pairs) {
            (EAGER, _) => Some(Self::Report(Reporting::Eager)),
            (QUIET, [(anchor, _)]) => {
                Some(Self::Report(Reporting::Quiet { anchor: ReplicaId(anchor.0.try_into().ok()?) }))
            }
            (DIGESTS, _) => Some(Self::Digests(pairs.iter().map(|(lsn, sum)| (Lsn(lsn.0), sum.to_raw())).collect())),
            _ => None,
        }
    }
}

impl From<Notice> for ToMember {
    fn from(notice: Notice) -> Self {
        let head = |kind| (NOTICE, SeqNum::from_raw(kind));
        let upto = match notice {
            Notice::Report(Reporting::Eager) => vec![head(EAGER)],
            Notice::Report(Reporting::Quiet { anchor }) => vec![head(QUIET), (Color(anchor.0.into()), SeqNum::MIN)],
            Notice::Digests(digests) => {
                let pairs = digests.into_iter().map(|(lsn, sum)| (Color(lsn.0), SeqNum::from_raw(sum)));
                [head(DIGESTS)].into_iter().chain(pairs).collect()
            }
        };
        Self::Stable { upto, commit: Lsn(0) }
    }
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
    fn notices_and_offers_round_trip_and_mean_nothing_to_older_nodes() {
        let quiet = Reporting::Quiet { anchor: ReplicaId(u32::MAX) };
        let digests = Notice::Digests(vec![(Lsn(7), u64::MAX), (Lsn(9), 0)]);
        for notice in [Notice::Report(Reporting::Eager), Notice::Report(quiet), digests] {
            let message = ToMember::from(notice.clone());
            assert_eq!(Notice::of(&message), Some(notice));
            let ToMember::Stable { upto, commit: Lsn(0) } = message else { panic!("{message:?}") };
            assert!(upto.iter().all(|(color, _)| !color.is_wide()));
        }
        let stable = ToMember::Stable { upto: vec![(Color(1 << 63), SeqNum::MIN)], commit: Lsn(0) };
        assert_eq!(Notice::of(&stable), None);
        for offer in [Offer::Open, Offer::Closed] {
            assert_eq!(Offer::of(&offer.into()), Some(offer));
        }
        assert_eq!(Offer::of(&ToLeader::Confirmed { round: PROBE_ROUND }), None);
    }

    #[test]
    fn an_entry_digest_depends_on_every_append_and_their_order() {
        let of = |digests: &[u64]| entry_digest(digests.iter().copied().map(Some));
        assert_ne!(of(&[1, 2]), of(&[2, 1]));
        assert_ne!(of(&[1, 2]), of(&[1, 3]));
        assert_eq!(entry_digest([Some(1), None].into_iter()), None);
    }
}
