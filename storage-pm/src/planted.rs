//! Bugs planted to test the crash enumeration, which must find each of them.

use std::cell::Cell;

/// A mistake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// The checksum of an entry covers a fixed part of it: neither its length nor what that spans.
    ChecksumWithoutLength,
    /// An opening counts generations on from the log that it finds, not from the counter that was durable before their use.
    GenerationReuse,
    /// An opening believes what a cache has, though the medium may not.
    CacheBelieved,
    /// An opening does not heed what was taken back.
    TakenBackComesBack,
}

thread_local! {
    static BUG: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Makes this mistake from now on in this thread; none where it is `None`.
pub(crate) fn plant(bug: Option<Bug>) {
    BUG.set(bug);
}

pub(crate) fn is(bug: Bug) -> bool {
    BUG.get() == Some(bug)
}
