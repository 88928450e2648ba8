//! Sets of replicas, by slot.
//!
//! Three rules need *all* members of the views in force: a token's completion, an entry's commit, a tail's
//! confirmation. A replica gets the next free slot when this incarnation first sees it, and keeps it.

use std::ops::{BitAnd, BitOr, Sub};

/// The capacity of a [`MemberSet`].
pub(super) const MAX_MEMBERS: usize = 32;
const _: () = assert!(flexlog_protocol::limits::MAX_VIEW_MEMBERS <= MAX_MEMBERS);

/// A set of slots, with `|`, `&` and `-` for union, intersection and difference.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct MemberSet(u32);

impl MemberSet {
    /// Adds the slot and returns whether it was not in the set before.
    pub(super) fn insert(&mut self, slot: usize) -> bool {
        let is_new = !self.contains(slot);
        self.0 |= 1 << slot;
        is_new
    }

    pub(super) fn remove(&mut self, slot: usize) {
        self.0 &= !(1 << slot);
    }

    pub(super) fn contains(self, slot: usize) -> bool {
        self.0 & 1 << slot != 0
    }

    pub(super) fn is_subset(self, other: Self) -> bool {
        (self - other).is_empty()
    }

    pub(super) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The slots in ascending order.
    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..MAX_MEMBERS - self.0.leading_zeros() as usize).filter(move |slot| self.contains(*slot))
    }
}

impl FromIterator<usize> for MemberSet {
    fn from_iter<I: IntoIterator<Item = usize>>(slots: I) -> Self {
        Self(slots.into_iter().fold(0, |bits, slot| bits | 1 << slot))
    }
}

impl BitOr for MemberSet {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for MemberSet {
    type Output = Self;
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for MemberSet {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl MemberSet {
        pub(in crate::shard) fn first(count: usize) -> Self {
            (0..count).collect()
        }
    }

    #[test]
    fn sets_count_members_once() {
        let mut set = MemberSet::default();
        assert!(set.is_empty() && set.insert(2) && !set.insert(2) && set.insert(0));
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 2]);
        assert_eq!((MemberSet::first(3) - set).iter().collect::<Vec<_>>(), [1]);
        assert_eq!(MemberSet::first(MAX_MEMBERS).iter().count(), MAX_MEMBERS);
    }
}
