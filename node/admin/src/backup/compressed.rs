//! The layout of a compressed chunk. Integers are little-endian.
//!
//! ```text
//! chunk     length of the content 4 | zstd(content)
//! content   CRC32C of the records' full checksums 4 | records
//! record    its number minus the preceding one 8 | its fields after the checksum, as in an uncompressed chunk
//! ```
//!
//! A checksum for each record would be a quarter of a chunk of log lines.

use bytes::{Buf, Bytes};
use flexlog_protocol::SeqNum;
use flexlog_protocol::checksum::crc32c;

use super::format;
use crate::snapshot::Records;

const LEVEL: i32 = 3;
/// The bounds of a chunk's content, which also bound the memory for decoding it.
const MAX_BYTES: usize = 4 << 20;
pub(super) const MAX_RECORDS: usize = 1 << 15;

fn checksum(records: &Records) -> u32 {
    crc32c(&Vec::from_iter(records.iter().flat_map(|(_, record)| record.full_crc().to_le_bytes())))
}

/// Returns `None` if the records exceed a bound.
pub(super) fn encode(records: &Records) -> Option<Vec<u8>> {
    let content = encode_content(records);
    if content.len() > MAX_BYTES || records.len() > MAX_RECORDS {
        return None;
    }
    compress(&content)
}

pub(super) fn encode_content(records: &Records) -> Vec<u8> {
    let mut content = checksum(records).to_le_bytes().to_vec();
    let mut previous = 0;
    for (number, record) in records {
        content.extend(number.to_raw().wrapping_sub(previous).to_le_bytes());
        format::put_fields(&mut content, record);
        previous = number.to_raw();
    }
    content
}

fn compress(content: &[u8]) -> Option<Vec<u8>> {
    Some([&(content.len() as u32).to_le_bytes()[..], &zstd::bulk::compress(content, LEVEL).ok()?].concat())
}

/// The length that a chunk claims for its content.
pub(super) fn content_len(mut chunk: &[u8]) -> Option<usize> {
    Some(chunk.try_get_u32_le().ok()? as usize)
}

/// Decodes a chunk. Returns `None` unless its records match their writers' checksums.
pub(super) fn records(mut chunk: Bytes) -> Option<Records> {
    let len = chunk.try_get_u32_le().ok()? as usize;
    if len > MAX_BYTES {
        return None;
    }
    let content = zstd::bulk::decompress(&chunk, len).ok().filter(|content| content.len() == len)?;
    decode_content(content.into())
}

pub(super) fn decode_content(mut content: Bytes) -> Option<Records> {
    let expected = content.try_get_u32_le().ok()?;
    let mut records = Records::new();
    let mut number = 0_u64;
    while !content.is_empty() && records.len() < MAX_RECORDS {
        number = number.checked_add(content.try_get_u64_le().ok()?)?;
        records.push((SeqNum::from_raw(number), format::take_fields(&mut content)?));
    }
    (content.is_empty() && checksum(&records) == expected).then_some(records)
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Record;

    use super::*;

    fn numbered(count: usize, payload: &[u8]) -> Records {
        let record = Record::new(payload.to_vec()).unwrap();
        (0..count as u64).map(|nth| (SeqNum::from_raw(5 + 2 * nth), record.clone())).collect()
    }

    #[test]
    fn a_chunk_keeps_its_layout_and_shows_changed_records() {
        let two = numbered(2, b"a");
        let chunk = Bytes::from(encode(&two).unwrap());
        assert_eq!(chunk[..4], [34, 0, 0, 0]);
        let mut content = zstd::decode_all(&chunk[4..]).unwrap();
        assert_eq!(content[..4], crc32c(&two[0].1.full_crc().to_le_bytes().repeat(2)).to_le_bytes());
        assert_eq!(content[4..], *b"\x05\0\0\0\0\0\0\0\0\0\x01\0\0\0a\x02\0\0\0\0\0\0\0\0\0\x01\0\0\0a");
        assert_eq!(records(chunk.clone()), Some(two));
        assert!((0..chunk.len()).all(|len| records(chunk.slice(..len)).is_none()));
        content[33] = b'b';
        assert_eq!(decode_content(content.into()), None);
    }

    #[test]
    fn content_beyond_a_bound_is_refused() {
        for large in [numbered(MAX_RECORDS + 1, b""), numbered(5, &vec![0; 1_000_000])] {
            assert!(encode(&large).is_none());
            let mut chunk = compress(&encode_content(&large)).unwrap();
            assert!(records(chunk.clone().into()).is_none());
            for claimed in [0, 100, u32::MAX] {
                chunk[..4].copy_from_slice(&claimed.to_le_bytes());
                assert!(records(chunk.clone().into()).is_none());
            }
            let within = large[1..].to_vec();
            assert!(records(encode(&within).unwrap().into()) == Some(within));
        }
    }
}
