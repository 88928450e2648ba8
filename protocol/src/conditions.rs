//! The conditions of a conditional append ([`Guard`]): one [`Condition`], several, or a chain to the previous append.
//!
//! The last two need version 6 of the protocol and of the store. Their encoding is the same on the wire, in the store's
//! area and in checkpoints:
//!
//! ```text
//! each part   kind u8 (1 tag, 2 tail, 3 chained), number u64 little-endian (all ones for none), length u8, tag
//! ```

use bytes::Bytes;

use crate::ids::SeqNum;
use crate::limits::{MAX_CONDITIONS, MAX_TAG_BYTES};
use crate::record::{Condition, Tag};

const TAG: u8 = 1;
const TAIL: u8 = 2;
const CHAINED: u8 = 3;
/// Bytes of a part before its tag.
const PART_HEADER_BYTES: usize = 10;

/// The conditions that must hold when an append is numbered; otherwise it is void.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Guard {
    /// A single condition.
    One(Condition),
    /// Several conditions, or a chain.
    Extended(Extended),
}

/// A guard that is more than one [`Condition`]. Colors on one shard only.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Extended {
    /// All of these conditions must hold: 2 to [`MAX_CONDITIONS`], none of them [`Condition::Decided`].
    All(Vec<Condition>),
    /// Holds if the session's previous append was numbered directly before this one, and its last record is the tag's
    /// last.
    Chained(Tag),
}

impl Guard {
    /// Returns the conjunction of `conditions`. `None` if there are none or too many, or if a decision is among
    /// several.
    #[must_use]
    pub fn all(mut conditions: Vec<Condition>) -> Option<Self> {
        if conditions.len() < 2 {
            return conditions.pop().map(Self::One);
        }
        let has_decision = conditions.iter().any(|condition| matches!(condition, Condition::Decided(_)));
        (conditions.len() <= MAX_CONDITIONS && !has_decision).then_some(Self::Extended(Extended::All(conditions)))
    }

    /// The guard's conditions.
    #[must_use]
    pub fn conditions(&self) -> &[Condition] {
        match self {
            Self::One(condition) => std::slice::from_ref(condition),
            Self::Extended(Extended::All(conditions)) => conditions,
            Self::Extended(Extended::Chained(_)) => &[],
        }
    }

    /// Returns whether evaluating the guard requires all of the color's records, and therefore a narrow color.
    #[must_use]
    pub fn needs_one_shard(&self) -> bool {
        !matches!(self, Self::One(Condition::Tail(_)))
    }
}

impl Extended {
    /// The most bytes that [`Extended::put`] writes.
    pub const MAX_BYTES: usize = MAX_CONDITIONS * (PART_HEADER_BYTES + MAX_TAG_BYTES);

    /// Calls `part` with each part's kind, number and tag.
    pub(crate) fn for_each_part(&self, mut part: impl FnMut(u8, SeqNum, &[u8])) {
        match self {
            Self::Chained(tag) => part(CHAINED, SeqNum::MAX, tag.as_bytes()),
            Self::All(conditions) => conditions.iter().for_each(|condition| match condition {
                Condition::Tag { tag, last } => part(TAG, last.unwrap_or(SeqNum::MAX), tag.as_bytes()),
                Condition::Tail(tail) => part(TAIL, *tail, &[]),
                // Kind 0 is invalid, so decoders refuse it.
                Condition::Decided(_) => part(0, SeqNum::MAX, &[]),
            }),
        }
    }

    /// Bytes that [`Extended::put`] writes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let mut len = 0;
        self.for_each_part(|_, _, tag| len += PART_HEADER_BYTES + tag.len());
        len
    }

    /// Appends the guard's encoding to `into`.
    pub fn put(&self, into: &mut Vec<u8>) {
        self.for_each_part(|kind, number, tag| {
            into.push(kind);
            into.extend_from_slice(&number.to_raw().to_le_bytes());
            into.push(tag.len() as u8);
            into.extend_from_slice(tag);
        });
    }

    /// Returns the guard's encoding.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.put(&mut bytes);
        bytes
    }

    /// Decodes the output of [`Extended::put`], copying the tags.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut conditions = Vec::new();
        while !bytes.is_empty() && conditions.len() < MAX_CONDITIONS {
            let (&[kind, number @ .., len], rest) = bytes.split_first_chunk::<PART_HEADER_BYTES>()?;
            let (tag, rest) = rest.split_at_checked(len.into())?;
            let tag = Tag::new(Bytes::copy_from_slice(tag)).ok()?;
            let number = Some(SeqNum::from_raw(u64::from_le_bytes(number))).filter(|number| *number != SeqNum::MAX);
            conditions.push(match (kind, number) {
                (CHAINED, None) if conditions.is_empty() && rest.is_empty() => return Some(Self::Chained(tag)),
                (TAG, last) => Condition::Tag { tag, last },
                (TAIL, Some(tail)) if len == 0 => Condition::Tail(tail),
                _ => return None,
            });
            bytes = rest;
        }
        (bytes.is_empty() && conditions.len() >= 2).then_some(Self::All(conditions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Token;

    #[test]
    fn encoding_is_stable_and_invalid_input_is_refused() {
        let tag = Tag::new("ab").unwrap();
        let tail = Condition::Tail(SeqNum::from_raw(7));
        let all = Extended::All(vec![Condition::Tag { tag: tag.clone(), last: None }, tail.clone()]);
        let written: [(_, &[u8]); 2] = [
            (all, b"\x01\xff\xff\xff\xff\xff\xff\xff\xff\x02ab\x02\x07\0\0\0\0\0\0\0\0"),
            (Extended::Chained(tag), b"\x03\xff\xff\xff\xff\xff\xff\xff\xff\x02ab"),
        ];
        for (guard, bytes) in written {
            assert_eq!((&*guard.to_vec(), guard.encoded_len()), (bytes, bytes.len()));
            assert_eq!(Extended::decode(bytes), Some(guard));
            assert!((0..bytes.len()).all(|len| Extended::decode(&bytes[..len]).is_none()));
        }
        for refused in [vec![tail.clone(); MAX_CONDITIONS + 1], vec![tail, Condition::Decided(Token::default())]] {
            assert_eq!(Extended::decode(&Extended::All(refused.clone()).to_vec()), None);
            assert_eq!(Guard::all(refused), None);
        }
    }
}
