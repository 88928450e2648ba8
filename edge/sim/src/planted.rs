//! All bugs that the simulator can plant.

use crate::Bug;

/// A planted bug. The core's [`Bug`] has the executions 1 to 29 of the protocol's documentation, and cannot grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Planted {
    /// One of the executions 1 to 29.
    Core(Bug),
    /// A listing is validated by the keys that it has found.
    Phantom,
    /// A run of the primary commits although an open intent may write into a range that it has listed.
    UnlockedRange,
    /// An expired key is read until it is deleted.
    ExpiredRead,
    /// An alarm is not deleted in the commit of its function.
    AlarmTwice,
    /// A reply is found only by the exact bytes of its request.
    ReencodedRetry,
    /// A kept reply goes to any caller.
    OtherCaller,
    /// The log does not record that a call has found a key expired.
    UnloggedExpiry,
    /// An operator's retry also resets an alarm that is pending by then.
    StaleAlarmRetry,
    /// A primary finishes an intent with random bits of its own.
    LocalRandom,
}

impl Planted {
    /// All bugs, in the order of their executions.
    pub fn all() -> impl Iterator<Item = Self> {
        let later = [
            Self::Phantom,
            Self::UnlockedRange,
            Self::ExpiredRead,
            Self::AlarmTwice,
            Self::ReencodedRetry,
            Self::OtherCaller,
            Self::UnloggedExpiry,
            Self::StaleAlarmRetry,
            Self::LocalRandom,
        ];
        Bug::ALL.into_iter().map(Self::Core).chain(later)
    }

    /// The core's bug, if it is one of those.
    #[must_use]
    pub fn core(self) -> Option<Bug> {
        if let Self::Core(bug) = self { Some(bug) } else { None }
    }
}

impl From<Bug> for Planted {
    fn from(bug: Bug) -> Self {
        Self::Core(bug)
    }
}
