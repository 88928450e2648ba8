//! The byte layout of the area, and the header of every entry.
//!
//! All numbers are little-endian. The area has two superblock copies ([`crate::superblock`]) in its first
//! [`HEAD_BYTES`], followed by segments of equal size. A segment is a sequence of entries, each aligned to 8 bytes. The
//! bytes after its last entry are undefined: zeros, or earlier contents. [`crate::codec`] describes the bodies.
//!
//! ```text
//! entry header          bytes
//!   kind                 0..1    1 staged, 2 shard-log entry, 3 fence, 4 part of a checkpoint, 5 continue, 6 copied,
//!                                7 truncate, 8 repaired, 9 committed
//!   zero                 1..4
//!   body_len             4..8    bytes of the body; the next entry is at the next multiple of 8
//!   generation           8..12   of the segment
//!   crc                 12..16   CRC32C continued from the store's seed: over the header with this field zero, and
//!                                the body, except for records, which have their own
//!   fenced              16..24   the log address below which all was durable when this was written
//! ```
//!
//! The seed is the CRC32C of the store's id. Clients do not know it, so no payload can look like an entry.

use flexlog_planted::planted_bug;
use flexlog_protocol::StoreId;
use flexlog_protocol::checksum::{crc32c, crc32c_append};
use uuid::Uuid;

/// Bytes before the first segment: one page for each superblock copy.
pub(crate) const HEAD_BYTES: u64 = 8192;
/// Bytes of an entry's header.
pub(crate) const ENTRY_HEADER: usize = 24;
/// The cache line size. Every write to the log ends on a line boundary, so that no line is loaded to be completed.
pub(crate) const LINE: usize = 64;

pub(crate) const CRC_AT: usize = 12;
const FENCED_AT: usize = 16;

const _: () = assert!(ENTRY_HEADER == FENCED_AT + 8 && ENTRY_HEADER.is_multiple_of(8));
const _: () = assert!(HEAD_BYTES.is_multiple_of(4096));

/// Zeros to pad with.
pub(crate) static ZEROS: [u8; LINE] = [0; LINE];

/// An address in the store's log: the generation of a segment, and the byte offset within it. Sorts in log order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct LogAddress {
    /// The segment's generation. Generations increase over the life of the store; 0 precedes the first.
    pub(crate) generation: u32,
    /// The byte offset from the segment's start.
    pub(crate) offset: u32,
}

impl LogAddress {
    pub(crate) fn new(generation: u32, offset: u32) -> Self {
        Self { generation, offset }
    }

    pub(crate) fn to_raw(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.offset)
    }

    pub(crate) fn from_raw(raw: u64) -> Self {
        Self { generation: (raw >> 32) as u32, offset: raw as u32 }
    }
}

/// The type of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    /// The records of an append.
    Staged = 1,
    /// An entry of the shard log.
    Entry = 2,
    /// A `Fence`.
    Fence = 3,
    /// A part of a checkpoint.
    Part = 4,
    /// The first entry of every segment, with the end address of the previous one.
    Continue = 5,
    /// Records copied from another member, with their numbers.
    Copied = 6,
    /// Cancels earlier shard-log entries.
    Truncate = 7,
    /// A record that replaces a damaged one.
    Repaired = 8,
    /// A commit mark: the highest lsn known to be committed.
    Committed = 9,
}

impl Kind {
    fn from_raw(raw: u8) -> Option<Self> {
        Some(match raw {
            1 => Self::Staged,
            2 => Self::Entry,
            3 => Self::Fence,
            4 => Self::Part,
            5 => Self::Continue,
            6 => Self::Copied,
            7 => Self::Truncate,
            8 => Self::Repaired,
            9 => Self::Committed,
            _ => return None,
        })
    }

    /// Whether the body holds records, which have their own checksums.
    #[inline]
    pub(crate) fn has_records(self) -> bool {
        matches!(self, Self::Staged | Self::Copied | Self::Repaired)
    }
}

/// The header of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) body_len: u32,
    pub(crate) generation: u32,
    pub(crate) crc: u32,
    pub(crate) fenced: LogAddress,
}

impl Header {
    /// Parses a header without verifying its checksum. `None` if the bytes cannot be a header.
    pub(crate) fn peek(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; ENTRY_HEADER] = bytes.get(..ENTRY_HEADER)?.try_into().ok()?;
        if bytes[1..4] != [0; 3] {
            return None;
        }
        let kind = Kind::from_raw(bytes[0])?;
        let body_len = u32_at(bytes, 4);
        let generation = u32_at(bytes, 8);
        let crc = u32_at(bytes, CRC_AT);
        Some(Self { kind, body_len, generation, crc, fenced: LogAddress::from_raw(u64_at(bytes, FENCED_AT)) })
    }

    /// Bytes from this entry to the next.
    pub(crate) fn stride(&self) -> usize {
        padded(ENTRY_HEADER + self.body_len as usize)
    }
}

/// The next multiple of 8.
pub(crate) const fn padded(len: usize) -> usize {
    (len + 7) & !7
}

/// The u32 at `at`, which is within `bytes`.
#[inline]
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// The u64 at `at`, which is within `bytes`.
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// The id at `at`, which is within `bytes`.
pub(crate) fn uuid_at(bytes: &[u8], at: usize) -> Uuid {
    let mut id = [0; 16];
    id.copy_from_slice(&bytes[at..at + 16]);
    Uuid::from_bytes(id)
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Without a branch for each byte, the compiler vectorizes the loop.
    bytes.chunks(1024).all(|chunk| chunk.iter().fold(0, |any, byte| any | byte) == 0)
}

/// The area offset of a segment.
#[inline]
pub(crate) fn start_of(slot: usize, segment_bytes: u64) -> u64 {
    HEAD_BYTES + slot as u64 * segment_bytes
}

/// The slot of the segment that contains an area offset.
#[inline]
pub(crate) fn slot_of(at: u64, segment_bytes: u64) -> usize {
    ((at - HEAD_BYTES) / segment_bytes) as usize
}

/// The seed of a store's entry checksums.
pub(crate) fn seed(store: StoreId) -> u32 {
    crc32c(store.0.as_bytes())
}

/// Writes the header into the start of `head`. The checksum covers the first `covered` bytes.
#[inline]
pub(crate) fn finish_head(
    head: &mut [u8],
    kind: Kind,
    body_len: u32,
    address: LogAddress,
    fenced: LogAddress,
    seed: u32,
    covered: usize,
) {
    head[..8].copy_from_slice(&(u64::from(body_len) << 32 | kind as u64).to_le_bytes());
    head[8..16].copy_from_slice(&u64::from(address.generation).to_le_bytes());
    head[FENCED_AT..ENTRY_HEADER].copy_from_slice(&fenced.to_raw().to_le_bytes());
    let crc = crc32c_append(seed, &head[..covered]);
    planted_bug!(ChecksumWithoutLength => let crc = crate::planted::crc_without_length(head, covered, seed));
    head[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
}

/// The checksum that the first `covered` bytes of `entry` should have.
pub(crate) fn entry_crc(entry: &[u8], covered: usize, seed: u32) -> u32 {
    planted_bug!(ChecksumWithoutLength => return crate::planted::crc_without_length(entry, covered, seed));
    let mut header = [0; ENTRY_HEADER];
    header.copy_from_slice(&entry[..ENTRY_HEADER]);
    header[CRC_AT..CRC_AT + 4].fill(0);
    crc32c_append(crc32c_append(seed, &header), &entry[ENTRY_HEADER..covered])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_ordered_as_the_log_is_and_round_trip() {
        let a = LogAddress::new(1, u32::MAX);
        let b = LogAddress::new(2, 0);
        let c = LogAddress::new(2, 8);
        assert!(a < b && b < c);
        for address in [a, b, c] {
            assert_eq!(LogAddress::from_raw(address.to_raw()), address);
        }
        assert!(a.to_raw() < b.to_raw() && b.to_raw() < c.to_raw());
    }

    #[test]
    fn a_header_round_trips_and_its_checksum_covers_each_bit() {
        let mut head = vec![0; ENTRY_HEADER + 8];
        head[ENTRY_HEADER..].copy_from_slice(b"the body");
        let fenced = LogAddress::new(6, 64);
        finish_head(&mut head, Kind::Fence, 8, LogAddress::new(7, 128), fenced, 99, ENTRY_HEADER + 8);
        let header = Header::peek(&head).unwrap();
        assert_eq!((header.kind, header.body_len, header.generation, header.fenced), (Kind::Fence, 8, 7, fenced));
        assert_eq!(header.crc, entry_crc(&head, head.len(), 99));
        assert_ne!(header.crc, entry_crc(&head, head.len(), 98));
        for bit in 0..head.len() * 8 {
            let mut bad = head.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let is_accepted = Header::peek(&bad).is_some_and(|h| h.crc == entry_crc(&bad, bad.len(), 99));
            assert!(!is_accepted, "bit {bit}");
        }
    }
}
