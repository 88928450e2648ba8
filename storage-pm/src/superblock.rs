//! The superblock: the store's owner, its number of openings, and the generations reserved so far.
//!
//! There are two copies, at 0 and at 4096. They are written alternately with a memory fence in between, so that one is
//! always intact. The valid copy with the higher sequence is used.
//!
//! The version covers the whole store: the superblock, the area's entries and checkpoints with the replica's state, and
//! the SSD files. Each opening raises it to the newest, before anything is written in a new form, so that an older
//! program refuses the store. Data in an old form stays readable: a new form of entry has a new kind, and SSD files
//! have their own versions. The magic, the version and the checksum never move.
//!
//! ```text
//!   magic             0..8     "FLEXLOGS"
//!   version           8..12    13
//!   zero             12..16
//!   sequence         16..24    writes of the superblock; even ones go to copy 0
//!   cluster          24..40
//!   store            40..56
//!   replica          56..60
//!   intent           60..64    1: an opening is in progress
//!   opened           64..72    how many times the store was opened
//!   nonce            72..88    of the opening in progress, else of the last one
//!   segment_bytes    88..96
//!   generation_limit 96..100   no segment has this generation or one above it
//!   tiered          100..104   1: there is a manifest of SSD files
//!   segments        104..108   the area durably had at least this many segments: a shorter file lost some
//!   zero            108..124
//!   crc             124..128   CRC32C over the preceding bytes
//! ```

use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::{ClusterId, ReplicaId, StoreId, UnknownVersion, Versions};
use uuid::Uuid;

use crate::layout::{is_zero, u32_at, u64_at, uuid_at};

/// Bytes of a copy.
pub(crate) const BYTES: usize = 128;
/// Bytes from one copy to the next.
pub(crate) const STRIDE: u64 = 4096;
/// The store versions that this code reads. Each adds forms to the one before, and changes none.
pub(crate) const VERSIONS: Versions = Versions::new(5, 13);
const MAGIC: [u8; 8] = *b"FLEXLOGS";
const CRC_AT: usize = BYTES - 4;

const _: () = assert!(BYTES as u64 <= STRIDE && 2 * STRIDE == crate::layout::HEAD_BYTES);

/// The decoded contents of a superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// The format's version.
    pub version: u32,
    pub(crate) sequence: u64,
    /// The cluster that the store belongs to.
    pub cluster: ClusterId,
    /// The store's id.
    pub store: StoreId,
    /// The replica that the store belongs to.
    pub replica: ReplicaId,
    /// An opening began and was not counted.
    pub intent: bool,
    /// The number of openings.
    pub opened: u64,
    /// The nonce of the opening in progress, or else of the last one.
    pub nonce: Uuid,
    /// Bytes of a segment.
    pub segment_bytes: u64,
    /// No segment has this generation or one above it.
    pub generation_limit: u32,
    /// There is a manifest of SSD files, without which the store cannot open.
    pub tiered: bool,
    /// The number of segments that the area is known to have had durably.
    pub(crate) segments: u32,
}

/// The result of examining both copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    /// The newest valid copy.
    Superblock(Superblock),
    /// The area is unused: all zero, or with a torn first write.
    Nothing,
    /// The file is not a store.
    Foreign,
    /// A store in a format that this code does not know.
    Version(UnknownVersion),
    /// The file is a store, but neither copy is intact.
    Damaged,
}

/// The version of a copy, known or not. `None` if the copy is damaged.
fn version(copy: &[u8; BYTES]) -> Option<u32> {
    (copy[..8] == MAGIC && u32_at(copy, CRC_AT) == crc32c(&copy[..CRC_AT])).then(|| u32_at(copy, 8))
}

impl Superblock {
    pub(crate) fn encode(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..40].copy_from_slice(self.cluster.0.as_bytes());
        bytes[40..56].copy_from_slice(self.store.0.as_bytes());
        bytes[56..60].copy_from_slice(&self.replica.0.to_le_bytes());
        bytes[60..64].copy_from_slice(&u32::from(self.intent).to_le_bytes());
        bytes[64..72].copy_from_slice(&self.opened.to_le_bytes());
        bytes[72..88].copy_from_slice(self.nonce.as_bytes());
        bytes[88..96].copy_from_slice(&self.segment_bytes.to_le_bytes());
        bytes[96..100].copy_from_slice(&self.generation_limit.to_le_bytes());
        bytes[100..104].copy_from_slice(&u32::from(self.tiered).to_le_bytes());
        bytes[104..108].copy_from_slice(&self.segments.to_le_bytes());
        let crc = crc32c(&bytes[..CRC_AT]);
        bytes[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a copy. `None` if it is damaged or has an unknown version.
    pub(crate) fn decode(bytes: &[u8; BYTES]) -> Option<Self> {
        Some(Self {
            version: version(bytes).filter(|version| VERSIONS.has(*version))?,
            sequence: u64_at(bytes, 16),
            cluster: ClusterId(uuid_at(bytes, 24)),
            store: StoreId(uuid_at(bytes, 40)),
            replica: ReplicaId(u32_at(bytes, 56)),
            intent: u32_at(bytes, 60) != 0,
            opened: u64_at(bytes, 64),
            nonce: uuid_at(bytes, 72),
            segment_bytes: u64_at(bytes, 88),
            generation_limit: u32_at(bytes, 96),
            tiered: u32_at(bytes, 100) != 0,
            segments: u32_at(bytes, 104),
        })
    }

    /// The area offset of the copy that this sequence number is written to.
    pub(crate) fn offset(&self) -> u64 {
        self.sequence % 2 * STRIDE
    }

    /// Examines both copies. `rest_is_zero` says whether the area after them is all zeros, and is called only if that
    /// matters.
    pub(crate) fn find(copies: [&[u8; BYTES]; 2], rest_is_zero: impl FnOnce() -> bool) -> Found {
        for copy in copies {
            if let Some(Err(unknown)) = version(copy).map(|version| VERSIONS.check(version)) {
                return Found::Version(unknown);
            }
        }
        let good = copies.iter().filter_map(|copy| Self::decode(copy)).max_by_key(|found| found.sequence);
        if let Some(good) = good {
            return Found::Superblock(good);
        }
        let has_our_magic = copies.iter().all(|copy| copy[..8] == MAGIC || is_zero(&copy[..8]));
        if !has_our_magic {
            return Found::Foreign;
        }
        // The second copy is written after a fence over the first, and before the store accepts anything. If it is zero
        // the store is unused, so a torn first copy may be overwritten.
        if is_zero(copies[1]) && rest_is_zero() { Found::Nothing } else { Found::Damaged }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(sequence: u64) -> Superblock {
        Superblock {
            sequence,
            cluster: ClusterId(Uuid::from_u128(1)),
            store: StoreId(Uuid::from_u128(2)),
            replica: ReplicaId(3),
            version: 5,
            intent: true,
            opened: 4,
            nonce: Uuid::from_u128(5),
            segment_bytes: 6,
            generation_limit: 7,
            tiered: true,
            segments: 8,
        }
    }

    #[test]
    fn the_newer_valid_copy_is_used() {
        let a = sample(8);
        let b = sample(7);
        let zero = [0; BYTES];
        assert_eq!(Superblock::find([&a.encode(), &b.encode()], || false), Found::Superblock(a));
        assert_eq!(Superblock::find([&zero, &b.encode()], || false), Found::Superblock(b));
        let mut torn = a.encode();
        torn[64..72].fill(9);
        assert_eq!(Superblock::find([&torn, &b.encode()], || false), Found::Superblock(b));
        assert_eq!(Superblock::find([&torn, &torn], || true), Found::Damaged);
        assert_eq!((a.offset(), b.offset()), (0, STRIDE));
    }

    #[test]
    fn only_an_unused_area_is_treated_as_new() {
        let zero = [0; BYTES];
        let mut torn = sample(0).encode();
        torn[32..40].fill(0);
        assert_eq!(Superblock::find([&zero, &zero], || true), Found::Nothing);
        assert_eq!(Superblock::find([&zero, &zero], || false), Found::Damaged);
        assert_eq!(Superblock::find([&torn, &zero], || true), Found::Nothing);
        assert_eq!(Superblock::find([&torn, &zero], || false), Found::Damaged);
        let mut foreign = zero;
        foreign[..8].copy_from_slice(b"\x7fELF0000");
        assert_eq!(Superblock::find([&foreign, &zero], || true), Found::Foreign);
    }

    #[test]
    fn an_unknown_version_is_distinguished_from_damage() {
        let good = sample(1);
        let mut copy = sample(2).encode();
        for found in [4, VERSIONS.newest + 1] {
            copy[8] = found as u8;
            assert_eq!(
                Superblock::find([&copy, &good.encode()], || false),
                Found::Superblock(good),
                "a corrupt version is damage"
            );
            let crc = crc32c(&copy[..CRC_AT]);
            copy[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
            let unknown = UnknownVersion { found, known: VERSIONS };
            assert_eq!(Superblock::find([&copy, &good.encode()], || false), Found::Version(unknown));
            assert_eq!(Superblock::find([&good.encode(), &copy], || false), Found::Version(unknown));
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        let bytes = sample(8).encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "464c45584c4f475305000000000000000800000000000000\
             0000000000000000000000000000000100000000000000000000000000000002\
             03000000010000000400000000000000\
             00000000000000000000000000000005060000000000000007000000\
             010000000800000000000000000000000000000000000000"
                .to_owned()
                + &format!("{:08x}", crc32c(&bytes[..124]).swap_bytes())
        );
    }
}
