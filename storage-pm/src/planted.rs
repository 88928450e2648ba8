//! Bugs planted to test the crash enumeration, which must find each of them.

/// A bug with a switch beside its rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// The checksum of an entry covers a fixed part of it: neither its length nor what that spans.
    ChecksumWithoutLength,
    /// An opening counts generations on from the log that it finds, not from the counter that was durable before their use.
    GenerationReuse,
    /// An opening does not heed what was taken back.
    TakenBackComesBack,
}

/// [`Bug::ChecksumWithoutLength`]: leaves out the length and all but 16 bytes of the body.
#[cfg(debug_assertions)]
pub(crate) fn crc_without_length(entry: &[u8], covered: usize, seed: u32) -> u32 {
    use crate::layout::{CRC_AT, ENTRY_HEADER};

    let mut head = entry[..covered.min(ENTRY_HEADER + 16)].to_vec();
    head[4..8].fill(0);
    head[CRC_AT..CRC_AT + 4].fill(0);
    flexlog_protocol::checksum::crc32c_append(seed, &head)
}
