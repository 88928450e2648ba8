//! Bugs planted to test the crash enumeration, the tests of rewrites and the simulator.

/// A bug that a test can switch on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Bug {
    /// An entry's checksum covers only a fixed-size prefix, without the length field.
    ChecksumWithoutLength,
    /// An opening continues the generations from the recovered log instead of the durable limit.
    GenerationReuse,
    /// Recovery ignores truncations.
    TruncationIgnored,
    /// Recovery takes an intact head segment as proof that the segment before it is intact.
    OnlyHeadChecked,
    /// Files are merged while their source segments exist, under the highest `upto`.
    MergeForgetsSources,
    /// A rewrite deletes its inputs before the manifest lists its outputs.
    InputsRemovedBeforeManifest,
    /// A rewrite drops the record after a trim point.
    RewriteDropsFirstLiveRecord,
    /// A rewrite drops damaged records that are not repaired.
    RewriteHidesDamage,
    /// A rewrite is completed although a trim has removed one of its inputs.
    RewriteOutlivesInput,
    /// A rewrite uses the space that is kept for appends.
    RewriteTakesReserve,
    /// A tag file lacks the tags of a file that it covers.
    TagFileOmitsInput,
    /// A checkpoint lists a file of the tag journal whose name is not durable.
    JournalNameNotSynced,
    /// Files of the tag journal are removed before the checkpoint that omits them is durable.
    JournalRemovedBeforeCheckpoint,
    /// The segment of a restaged append is freed before that of its dropped copy.
    RestagedCopyFreedFirst,
    /// A removal drops the repair of a record whose damaged copy is in a file.
    RemovalUncoversDamage,
    /// An opening prefers a damaged record in the area to its repair in a file.
    RepairedDamageReturns,
    /// A full store writes checkpoints that only replace each other.
    CheckpointsNeverEnd,
}

/// [`Bug::ChecksumWithoutLength`]: leaves out the length and all but 16 bytes of the body.
#[cfg(all(debug_assertions, any(test, feature = "planted-bugs")))]
pub(crate) fn crc_without_length(entry: &[u8], covered: usize, seed: u32) -> u32 {
    use crate::layout::{CRC_AT, ENTRY_HEADER};

    let mut head = entry[..covered.min(ENTRY_HEADER + 16)].to_vec();
    head[4..8].fill(0);
    head[CRC_AT..CRC_AT + 4].fill(0);
    flexlog_protocol::checksum::crc32c_append(seed, &head)
}
