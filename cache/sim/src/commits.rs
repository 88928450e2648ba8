//! Sets of commits. A commit is a transaction, a call or an answer, and is identified by its index among those of its
//! seed.

use std::fmt;
use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

pub(crate) const MAX_COMMITS: usize = 128;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitSet(u128);

impl CommitSet {
    pub(crate) const NONE: Self = Self(0);

    pub(crate) fn only(commit: usize) -> Self {
        Self(1 << commit)
    }

    pub(crate) fn has(self, commit: usize) -> bool {
        !(self & Self::only(commit)).is_empty()
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let commit = (!self.is_empty()).then(|| self.0.trailing_zeros() as usize)?;
            self.0 &= self.0 - 1;
            Some(commit)
        })
    }
}

impl FromIterator<usize> for CommitSet {
    fn from_iter<I: IntoIterator<Item = usize>>(commits: I) -> Self {
        commits.into_iter().fold(Self::NONE, |all, commit| all | Self::only(commit))
    }
}

impl BitOr for CommitSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for CommitSet {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl BitAnd for CommitSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for CommitSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl fmt::Debug for CommitSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
