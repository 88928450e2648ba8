//! Planted bugs. The cleaner's seeded test must find those in the cleaner, and the simulator those in the jobs.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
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
    /// Retention applies a bound on size to a compacted color as to any other, and so deletes live keys.
    RetentionIgnoresCompaction,
    /// Compaction removes the records that tags need.
    CompactionIgnoresTags,
    /// An idempotency key expires at a quarter of its lifetime.
    KeysExpireEarly,
    /// A wide color's tombstone is removed when its first shard has forgotten it.
    ForgottenByOneShard,
    /// Servers still pass on requests for a moved color when its shard forgets it.
    ForgottenWhileForwarded,
}
