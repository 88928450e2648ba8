//! The records of a large append as one field, which is quicker to encode and decode, and compresses better.
//!
//! ```text
//! packed      count u32 | a row for each record | each record's headers and payload
//! row         time u64 | full checksum u32 | length of the headers u32 | length of the payload u32
//! compressed  length of `packed` u32 | length of the frame u32 | a zstd frame of `packed` | padding
//! ```
//!
//! Integers are little-endian. Only leading records are packed, up to the first that has a tag or a trace context, or
//! no time. A compressed field has a minimum size, so that a small frame cannot cause a large allocation.

use bytes::{Bytes, BytesMut};

use super::convert::ensure;
use super::{WireError, scan};
use crate::limits::MAX_RECORDS_PER_TOKEN;
use crate::record::{Record, RecordError, UnixNanos};

const COUNT_BYTES: usize = 4;
const ROW_BYTES: usize = 20;
const SHORT: WireError = WireError::Malformed("packed records do not match their lengths");

/// Leading records of an append that can be packed.
pub(super) struct Packed<'a> {
    pub records: &'a [Record],
    /// The encoded size.
    pub bytes: usize,
}

impl<'a> Packed<'a> {
    pub(super) fn leading(records: &'a [Record]) -> Self {
        let (mut count, mut bytes) = (0, COUNT_BYTES);
        for record in records {
            let attributes = record.attributes();
            if !record.tags().is_empty() || attributes.trace.is_some() || attributes.time.is_none() {
                break;
            }
            count += 1;
            bytes += ROW_BYTES + record.encoded_headers().len() + record.payload().len();
        }
        Self { records: &records[..count], bytes }
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.extend_from_slice(&(self.records.len() as u32).to_le_bytes());
        let start = out.len();
        out.resize(start + self.records.len() * ROW_BYTES, 0);
        for (row, record) in out[start..].as_chunks_mut::<ROW_BYTES>().0.iter_mut().zip(self.records) {
            row[..8].copy_from_slice(&UnixNanos::to_raw(record.attributes().time).to_le_bytes());
            row[8..12].copy_from_slice(&record.full_crc().to_le_bytes());
            row[12..16].copy_from_slice(&(record.encoded_headers().len() as u32).to_le_bytes());
            row[16..].copy_from_slice(&(record.payload().len() as u32).to_le_bytes());
        }
        for record in self.records {
            if !record.encoded_headers().is_empty() {
                out.extend_from_slice(record.encoded_headers());
            }
            out.extend_from_slice(record.payload());
        }
    }
}

/// Decodes and verifies packed records. The result has capacity for `more`.
pub(super) fn decode(packed: &Bytes, more: usize) -> Result<Vec<Record>, WireError> {
    let (count, rest) = packed.split_first_chunk::<COUNT_BYTES>().ok_or(SHORT)?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > MAX_RECORDS_PER_TOKEN {
        return Err(RecordError::RecordCount { records: count }.into());
    }
    let (rows, mut rest) = rest.split_at_checked(count * ROW_BYTES).ok_or(SHORT)?;
    let mut records = Vec::with_capacity(count + more);
    for row in rows.as_chunks::<ROW_BYTES>().0 {
        let word = |at: usize| u32::from_le_bytes([row[at], row[at + 1], row[at + 2], row[at + 3]]);
        let time = UnixNanos::from_raw(u64::from(word(4)) << 32 | u64::from(word(0)));
        let Some(headers) = rest.split_off(..word(12) as usize) else { return Err(SHORT) };
        let Some(payload) = rest.split_off(..word(16) as usize) else { return Err(SHORT) };
        let headers = (!headers.is_empty()).then(|| packed.slice_ref(headers));
        let record = Record::untagged(scan::share(packed, payload), headers, time)?;
        if record.full_crc() != word(8) {
            return Err(RecordError::Damaged.into());
        }
        records.push(record);
    }
    ensure(rest.is_empty(), "packed records are followed by other bytes")?;
    Ok(records)
}

#[cfg(feature = "zstd")]
pub(super) mod compression {
    use std::cell::RefCell;

    use zstd::zstd_safe::{CCtx, DCtx};

    use super::{Bytes, BytesMut, COUNT_BYTES, MAX_RECORDS_PER_TOKEN, Packed, ROW_BYTES, Record, WireError, ensure};
    use crate::limits::MAX_TOKEN_BYTES;
    use crate::record::Compressed;

    const LEVEL: i32 = 1;
    /// Less than this fits into one packet anyway.
    const MIN_PLAIN_BYTES: usize = 1400;
    const MAX_PLAIN_BYTES: usize = COUNT_BYTES + MAX_RECORDS_PER_TOKEN * ROW_BYTES + MAX_TOKEN_BYTES;
    /// With these, decoding takes about as much memory for each received byte as for empty plain records.
    const MAX_RATIO: usize = 16;
    const MIN_RECORD_BYTES: usize = 8;
    const DAMAGED: WireError = WireError::Malformed("compressed records are damaged");

    thread_local! {
        static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
        static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    }

    /// Compresses the leading records of an append, once for all members. `None` if that saves less than an eighth.
    #[must_use]
    pub fn compress(records: &[Record]) -> Option<Compressed> {
        let packed = Packed::leading(records);
        if packed.bytes < MIN_PLAIN_BYTES {
            return None;
        }
        let mut plain = BytesMut::with_capacity(packed.bytes);
        packed.put(&mut plain);
        let mut frame = Vec::<u8>::with_capacity(plain.len() - plain.len() / 8);
        COMPRESSOR.with_borrow_mut(|context| context.compress(&mut frame, &plain, LEVEL)).ok()?;
        let lengths = [plain.len(), frame.len()].map(|length| (length as u32).to_le_bytes());
        let mut field = [lengths.as_flattened(), frame.as_slice()].concat();
        let least = plain.len().div_ceil(MAX_RATIO).max(packed.records.len() * MIN_RECORD_BYTES);
        field.resize(field.len().max(least), 0);
        Some(Compressed { count: packed.records.len(), field: field.into() })
    }

    /// Returns the packed records of a compressed field.
    pub(in crate::wire) fn decompress(field: &[u8]) -> Result<Bytes, WireError> {
        const TOO_LARGE: &str = "compressed records exceed the limits of an append, or lack their padding";
        let (plain_len, rest) = split_length(field)?;
        let (frame_len, rest) = split_length(rest)?;
        let frame = rest.get(..frame_len).ok_or(DAMAGED)?;
        ensure(plain_len <= MAX_PLAIN_BYTES.min(field.len() * MAX_RATIO), TOO_LARGE)?;
        let mut plain = Vec::<u8>::with_capacity(plain_len);
        if DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut plain, frame)) != Ok(plain_len) {
            return Err(DAMAGED);
        }
        ensure(split_length(&plain)?.0 <= field.len() / MIN_RECORD_BYTES, TOO_LARGE)?;
        Ok(plain.into())
    }

    fn split_length(bytes: &[u8]) -> Result<(usize, &[u8]), WireError> {
        bytes.split_first_chunk().map(|(length, rest)| (u32::from_le_bytes(*length) as usize, rest)).ok_or(DAMAGED)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::{AppendRequest, Request};
    use crate::record::{Append, AppendHints, Tag};
    use crate::wire::{Capabilities, HEADER_BYTES, Message, proto};
    use crate::{Color, Token};

    fn timed(payload: impl Into<Bytes>) -> Record {
        Record::untagged(payload.into(), None, UnixNanos::from_raw(7)).unwrap()
    }

    /// Each has a header, and the last one a tag.
    fn events(count: usize) -> Vec<Record> {
        let event = |n| timed(format!("{n:0400}")).with_headers([("key", Some("k"))]).unwrap();
        (1..count).map(event).chain([event(count).with_tag(Tag::new("t").unwrap()).unwrap()]).collect()
    }

    /// Checks that an append arrives unchanged, and returns its frame.
    fn sent(records: &[Record], hints: AppendHints, agreed: Capabilities) -> Bytes {
        let token = Token { seq: 1, ..Token::default() };
        let append = Append::new(token, Color(1), None, records.to_vec()).unwrap().with_hints(hints.shared());
        let (appends, members) = (vec![Arc::new(append.clone())], Vec::new());
        let request = AppendRequest { shard: token.shard, session: token.session, low: 1, members, appends };
        let (mut out, mut received) = (BytesMut::new(), Vec::new());
        Request::encode_for(&[Request::Append(Arc::new(request))], agreed, &mut out).unwrap();
        let frame = out.freeze().slice(HEADER_BYTES..);
        Request::decode(frame.clone(), &mut received).unwrap();
        let [Request::Append(request)] = &received[..] else { panic!("{received:?}") };
        let copy = &request.appends[0];
        assert_eq!((copy.records(), copy.stamp(), copy.batch()), (records, append.stamp(), append.batch()));
        frame
    }

    #[test]
    fn only_large_appends_are_packed() {
        for (count, is_packed) in [(1, false), (40, true), (400, true)] {
            let frame = sent(&events(count), AppendHints { batch: 5, compressed: None }, Capabilities::REQUIRED);
            let requests = <proto::Requests as prost::Message>::decode(frame).unwrap().requests;
            let Some(proto::request::Kind::Append(append)) = &requests[0].kind else { panic!("{requests:?}") };
            assert_eq!(append.appends[0].records.len() < count, is_packed, "{count} records");
        }
    }

    #[test]
    fn the_layout_is_stable_and_any_damage_is_refused() {
        let records = [timed("ab")];
        let mut out = BytesMut::new();
        Packed::leading(&records).put(&mut out);
        let crc = crate::checksum::crc32c(b"\0ab\x81\x07\0\0\0\0\0\0\0").to_le_bytes();
        let fields: [&[u8]; 3] = [b"\x01\0\0\0\x07\0\0\0\0\0\0\0", &crc, b"\0\0\0\0\x02\0\0\0ab"];
        assert_eq!(out.to_vec(), fields.concat());
        for at in 0..out.len() {
            let mut damaged = out.clone();
            damaged[at] ^= 1;
            assert!(decode(&damaged.freeze(), 0).is_err(), "byte {at}");
            assert!(decode(&Bytes::copy_from_slice(&out[..at]), 0).is_err(), "{at} bytes");
        }
    }

    #[cfg(feature = "zstd")]
    #[test]
    fn compressed_records_are_small_and_their_expansion_is_bounded() {
        use super::compression::{compress, decompress};

        for records in [events(40), events(400)] {
            let hints = || AppendHints { batch: 0, compressed: compress(&records) };
            let [old, new] = [Capabilities::REQUIRED, Capabilities::ALL].map(|it| sent(&records, hints(), it));
            assert!(new.len() < old.len() / 5, "{} of {} bytes", new.len(), old.len());
        }
        for records in [vec![timed(vec![0_u8; 1 << 20])], vec![timed(""); 4096]] {
            let field = compress(&records).unwrap().field;
            assert_eq!(decode(&decompress(&field).unwrap(), 0), Ok(records));
            assert!(decompress(&field[..field.len() - 1]).is_err(), "without all of its padding");
        }
        let noise = (1..2000).scan(1, |hash, word| {
            *hash = crate::record::mix_word(*hash, word);
            Some(u64::to_le_bytes(*hash))
        });
        assert_eq!(compress(&[timed(Vec::from_iter(noise.flatten()))]), None);
    }
}
