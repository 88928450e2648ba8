//! Bugs planted in the cleaner. Its seeded test must find each of them.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A sweep skips the records of earlier rounds.
    SweepsOnlyItsRound,
    /// A range of removed records continues over a kept one.
    RunsSpanKeptRecords,
    /// A tombstone goes although a tag pins an earlier value of its key.
    PinnedValuesAreForgotten,
    /// A tombstone goes before its delete retention is over.
    TombstonesDoNotWait,
    /// Readers cannot learn that a tombstone has gone.
    HorizonIsNotAnnounced,
    /// The cleaner compacts a topic's newest segment.
    SegmentIsNotSpared,
    /// A bound on size counts records that no pass has seen.
    BoundDoesNotWait,
}
