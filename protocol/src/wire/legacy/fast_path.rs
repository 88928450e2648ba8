//! Offers and notices for a peer without their capability: values of older messages that a node without the fast path
//! ignores.

use crate::fast_path::{Notice, Offer, Reporting};
use crate::ids::{Color, Lsn, ReplicaId, SeqNum};
use crate::internal::{self, NodeMessage};
use crate::peer::{LeaderEnvelope, ToLeader, ToMember};
use crate::wire::MAX_SEQ;

const OPEN_ROUND: u64 = u64::MAX;
const CLOSED_ROUND: u64 = u64::MAX - 1;
/// The first color of a notice's stable marks. It is narrow, and only wide colors have stable marks.
const NOTICE: Color = Color(0);
const EAGER: u64 = 0;
const QUIET: u64 = 1;
const DIGESTS: u64 = 2;

/// The older message that a peer without the capability gets in place of `outer`, if there is one.
pub(crate) fn encode(mut outer: NodeMessage) -> Option<NodeMessage> {
    match &mut outer {
        NodeMessage::ToLeader { message: LeaderEnvelope { message, .. }, .. } => {
            let internal::ToLeader::Offer(offer) = message else { return None };
            *message = internal::ToLeader::Confirmed { round: offer.to_round() };
        }
        NodeMessage::ToMember { message: LeaderEnvelope { message, .. }, .. } => {
            let internal::ToMember::Notice(notice) = message else { return None };
            *message = internal::ToMember::Stable { upto: notice.to_marks(), commit: Lsn(0) };
        }
        _ => return None,
    }
    Some(outer)
}

/// Inverts [`encode`], and leaves other messages as they are.
#[inline]
pub(crate) fn decode(outer: &mut NodeMessage) {
    match outer {
        NodeMessage::ToLeader { message: LeaderEnvelope { message, .. }, .. } => {
            if let internal::ToLeader::Confirmed { round } = *message {
                *message = ToLeader::Confirmed { round }.into();
            }
        }
        NodeMessage::ToMember { message: LeaderEnvelope { message, .. }, .. } => {
            if let internal::ToMember::Stable { upto, commit } = message {
                *message = ToMember::Stable { upto: std::mem::take(upto), commit: *commit }.into();
            }
        }
        _ => {}
    }
}

impl Offer {
    fn to_round(self) -> u64 {
        if self == Self::Open { OPEN_ROUND } else { CLOSED_ROUND }
    }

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
        Self::Confirmed { round: offer.to_round() }
    }
}

impl Notice {
    fn to_marks(&self) -> Vec<(Color, SeqNum)> {
        let head = |kind| (NOTICE, SeqNum::from_raw(kind));
        match self {
            Self::Report(Reporting::Eager) => vec![head(EAGER)],
            Self::Report(Reporting::Quiet { anchor }) => vec![head(QUIET), (Color(anchor.0.into()), SeqNum::MIN)],
            Self::Digests(digests) => {
                let pairs = digests.iter().map(|&(lsn, sum)| (Color(lsn.0), SeqNum::from_raw(sum)));
                [head(DIGESTS)].into_iter().chain(pairs).collect()
            }
        }
    }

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
            (DIGESTS, _) if pairs.iter().all(|(lsn, _)| lsn.0 <= MAX_SEQ) => {
                Some(Self::Digests(pairs.iter().map(|(lsn, sum)| (Lsn(lsn.0), sum.to_raw())).collect()))
            }
            _ => None,
        }
    }
}

impl From<Notice> for ToMember {
    fn from(notice: Notice) -> Self {
        Self::Stable { upto: notice.to_marks(), commit: Lsn(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fast_path::PROBE_ROUND;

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
    fn the_lsns_of_digests_have_the_same_bound_as_in_their_own_message() {
        for lsn in [MAX_SEQ, MAX_SEQ + 1] {
            let message = ToMember::from(Notice::Digests(vec![(Lsn(lsn), 0)]));
            assert_eq!(matches!(message.into(), internal::ToMember::Notice(_)), lsn == MAX_SEQ);
        }
    }
}
