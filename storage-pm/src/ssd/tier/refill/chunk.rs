//! The bytes of a chunk. They travel between nodes, so another layout needs another capability.
//!
//! ```text
//! version    4        9: the oldest version of a store that holds any of today's records
//! ranges              those that it completes; see `Ranges::put`
//! pieces, in ascending order
//!   0, key, crc 4, len, bytes       a record. The key is a difference from the previous record's
//!   1, len, row, bytes              a block of format 2. The row has its length
//!   2, count, hashes                of all tags in the block before it. Optional
//! crc        4        CRC32C of all before it
//! ```

use bytes::{Buf, Bytes};
use flexlog_protocol::checksum::crc32c_append;

use super::Ranges;
use crate::ssd::block::is_intact;
use crate::ssd::format::MAX_BLOCK;
use crate::ssd::postings::MAX_HASH;
use crate::ssd::rows::{
    ALL_KEYS, Row, decode_table, encode_table, is_table, put_key, put_varint, take_key, take_varint,
};
use crate::ssd::tier::merge::Piece;

pub(super) const VERSION: u32 = 9;
const RECORD: u8 = 0;
const BLOCK: u8 = 1;
const TAGS: u8 = 2;

/// All records that the donor has in `ranges`.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    pub(super) ranges: Ranges,
    pub(super) pieces: Vec<Piece>,
}

pub(super) fn append_checksum(seed: u32, bytes: &mut Vec<u8>) {
    let crc = crc32c_append(seed, bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
}

/// Inverts [`append_checksum`], if the checksum matches.
pub(super) fn strip_checksum(seed: u32, bytes: &[u8]) -> Option<&[u8]> {
    let (rest, crc) = bytes.split_last_chunk()?;
    (crc32c_append(seed, rest) == u32::from_le_bytes(*crc)).then_some(rest)
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(rest)?;
    rest.split_off(..len as usize)
}

fn take_tags(rest: &mut &[u8]) -> Option<Vec<u64>> {
    let Some(after) = rest.strip_prefix(&[TAGS]) else { return Some(Vec::new()) };
    *rest = after;
    (0..take_varint(rest)?).map(|_| take_varint(rest).filter(|hash| (1..=MAX_HASH).contains(hash))).collect()
}

impl Chunk {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        self.ranges.put(&mut bytes);
        bytes.reserve(self.pieces.iter().map(|(Piece::Record(.., it) | Piece::Block(_, it, _))| it.len() + 128).sum());
        let mut previous = ALL_KEYS.start;
        for piece in &self.pieces {
            match piece {
                Piece::Record(key, crc, encoded) => {
                    bytes.push(RECORD);
                    put_key(&mut bytes, previous, *key);
                    bytes.extend_from_slice(&crc.to_le_bytes());
                    put_varint(&mut bytes, encoded.len() as u64);
                    bytes.extend_from_slice(encoded);
                    previous = *key;
                }
                Piece::Block(row, stored, tags) => {
                    let row = encode_table(&[Row { offset: 0, ..*row }]);
                    bytes.push(BLOCK);
                    put_varint(&mut bytes, row.len() as u64);
                    bytes.extend_from_slice(&row);
                    bytes.extend_from_slice(stored);
                    if !tags.is_empty() {
                        bytes.push(TAGS);
                        put_varint(&mut bytes, tags.len() as u64);
                        for hash in tags {
                            put_varint(&mut bytes, *hash);
                        }
                    }
                }
            }
        }
        append_checksum(0, &mut bytes);
        bytes.into()
    }

    /// Returns `None` if it is damaged. The file's writer checks the order, and the checksums of single records.
    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let mut rest = strip_checksum(0, bytes)?.get(4..)?;
        let ranges = Ranges::take(&mut rest)?;
        let mut pieces = Vec::new();
        let mut key = ALL_KEYS.start;
        while let Some(&kind) = rest.split_off_first() {
            pieces.push(match kind {
                RECORD => {
                    key = take_key(&mut rest, key)?;
                    Piece::Record(key, rest.try_get_u32_le().ok()?, bytes.slice_ref(take_bytes(&mut rest)?))
                }
                BLOCK => {
                    let row = decode_table(take_bytes(&mut rest)?).filter(|rows| is_table(rows))?.pop()?;
                    let is_valid = |stored: &&[u8]| stored.len() <= MAX_BLOCK && is_intact(&row, stored);
                    let stored = bytes.slice_ref(rest.split_off(..row.len as usize).filter(is_valid)?);
                    Piece::Block(row, stored, take_tags(&mut rest)?)
                }
                _ => return None,
            });
        }
        Some(Self { ranges, pieces })
    }
}
