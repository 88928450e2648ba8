//! Decodes the batches that producers send.

use bytes::Bytes;
use flexlog_client::{Compaction, Record};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::transaction::NOTE_BYTES;

use super::compression::Compression;
use super::{CRC_END, FORMAT, FORMAT_AT, HEADER_BYTES, LENGTH_END, MAX_BATCH_BYTES, batch_too_large};
use crate::error::{Code, Error, Malformed, Result};
use crate::producer::{MARK_HEADER_BYTES, Sequence};
use crate::record::{RecordBuilder, with_policy_headers};
use crate::wire::{Decoded, Reader, varint};

/// The most records of a batch.
const MAX_BATCH_RECORDS: usize = 200_000;
/// The memory that a decoded record takes besides its bytes, with the headers that the gateway adds.
const RECORD_OVERHEAD_BYTES: usize = 192 + ADDED_HEADER_BYTES;
const ADDED_HEADER_BYTES: usize = 80;
const COMPRESSION_BITS: i16 = 0x07;
const TRANSACTIONAL_BIT: i16 = 0x10;
const CONTROL_BIT: i16 = 0x20;

/// A batch whose header and checksum are verified.
pub(crate) struct Batch {
    /// Set for an idempotent producer.
    pub sequence: Option<Sequence>,
    pub is_transactional: bool,
    pub compression: Option<Compression>,
    base_timestamp: i64,
    count: usize,
    body: Bytes,
}

impl Batch {
    pub fn parse(bytes: Bytes) -> Result<Self> {
        if bytes.get(FORMAT_AT).is_some_and(|format| *format != FORMAT) {
            let advice = "only record batches of format 2 are supported: use a client for Kafka 0.11 or later";
            return Err(Code::UNSUPPORTED_FOR_MESSAGE_FORMAT.because(advice));
        }
        let mut header = Reader::new(bytes.clone(), 0, false);
        let (_base_offset, length, _leader_epoch) = (header.i64()?, header.i32()?, header.i32()?);
        if usize::try_from(length) != Ok(bytes.len() - LENGTH_END) {
            return Err(Malformed("a partition must have exactly one whole batch").into());
        }
        let (_format, crc) = (header.i8()?, header.i32()?);
        if crc as u32 != crc32c(&bytes[CRC_END..]) {
            return Err(Code::CORRUPT_MESSAGE.because("the record batch does not match its checksum: send it again"));
        }
        let (attributes, last_delta) = (header.i16()?, header.i32()?);
        let (base_timestamp, _largest_timestamp) = (header.i64()?, header.i64()?);
        let (producer, epoch, first, count) = (header.i64()?, header.i16()?, header.i32()?, header.i32()?);
        let is_transactional = attributes & TRANSACTIONAL_BIT != 0;
        if attributes & CONTROL_BIT != 0 || is_transactional && producer < 0 {
            return Err(Malformed("it is a control batch, or is transactional without a producer id").into());
        }
        if count < 1 || last_delta != count - 1 {
            return Err(Malformed("its count of records is zero, or does not match its last offset").into());
        }
        if count as usize > MAX_BATCH_RECORDS {
            let why = format_args!("the batch has {count} records: send at most {MAX_BATCH_RECORDS} in one");
            return Err(Code::MESSAGE_TOO_LARGE.because(why));
        }
        if producer >= 0 && (epoch < 0 || first < 0) {
            return Err(Malformed("it has a producer id, but no epoch or sequence number").into());
        }
        Ok(Self {
            sequence: (producer >= 0).then_some(Sequence { producer, epoch, first, count: count as u32 }),
            is_transactional,
            compression: Compression::of(attributes & COMPRESSION_BITS)?,
            base_timestamp,
            count: count as usize,
            body: bytes.slice(HEADER_BYTES..),
        })
    }

    pub fn is_compressed(&self) -> bool {
        self.compression.is_some()
    }

    /// The largest record that has space for the headers of its producer.
    pub fn max_marked_bytes(&self) -> usize {
        MAX_RECORD_BYTES - MARK_HEADER_BYTES - if self.is_transactional { NOTE_BYTES } else { 0 }
    }

    fn max_record_bytes(&self) -> usize {
        if self.sequence.is_some() { self.max_marked_bytes() } else { MAX_RECORD_BYTES }
    }

    /// Like [`Batch::decode`], and gives each record the headers of a policy.
    pub fn decode_for(self, policy: &Compaction) -> Result<(Vec<Record>, usize)> {
        let limit = self.max_record_bytes();
        let (mut records, mut memory) = self.decode()?;
        let mut added_bytes = 0;
        for record in &mut records {
            let mapped = with_policy_headers(record, policy).ok().filter(|it| it.read_len() <= limit);
            let mapped = mapped.ok_or_else(|| record_too_large(limit))?;
            added_bytes += mapped.read_len() - record.read_len();
            if added_bytes > MAX_BATCH_BYTES {
                return Err(batch_too_large());
            }
            *record = mapped;
        }
        memory += added_bytes;
        Ok((records, memory))
    }

    /// An upper bound of the memory that decoding takes, in bytes.
    pub fn memory_bound(&self) -> usize {
        // A decompressor keeps a window beside its output. Headers are copied, and grow up to fourfold.
        let bytes =
            if self.is_compressed() { 2 * MAX_BATCH_BYTES } else { (5 * self.body.len()).min(2 * MAX_BATCH_BYTES) };
        bytes + self.count * RECORD_OVERHEAD_BYTES
    }

    /// Decodes the records, and returns them with the memory that they take.
    pub fn decode(self) -> Result<(Vec<Record>, usize)> {
        let body = match self.compression {
            Some(compression) => compression.decompress(&self.body)?.into(),
            None => self.body.clone(),
        };
        let limit = self.max_record_bytes();
        let mut rest = &body[..];
        let mut builder = RecordBuilder::default();
        let mut records = Vec::with_capacity(self.count.min(body.len()));
        let mut header_bytes = 0;
        for index in 0..self.count {
            let fields = &mut required(&mut rest)?;
            fields.split_off_first().ok_or(Malformed("a record is empty"))?;
            let timestamp = self.base_timestamp.wrapping_add(signed(fields)?);
            if signed(fields)? != index as i64 {
                return Err(Malformed("its records' offsets are not consecutive").into());
            }
            nullable(fields)?.into_iter().for_each(|key| builder.key(key));
            let value = nullable(fields)?;
            for _ in 0..usize::try_from(signed(fields)?).map_err(|_| Malformed("a count of headers is negative"))? {
                let name = str::from_utf8(required(fields)?).map_err(|_| Malformed("a header's name is not UTF-8"))?;
                builder.header(name, nullable(fields)?);
                if builder.header_bytes() > limit {
                    return Err(record_too_large(limit));
                }
            }
            if !fields.is_empty() {
                return Err(Malformed("a record is longer than its fields").into());
            }
            // Headers grow by their lengths, which take more bytes in the log.
            header_bytes += builder.header_bytes();
            if body.len() + header_bytes > 2 * MAX_BATCH_BYTES {
                return Err(batch_too_large());
            }
            let record = builder.finish(value.map(|value| body.slice_ref(value)), timestamp);
            records.push(record.ok().filter(|it| it.read_len() <= limit).ok_or_else(|| record_too_large(limit))?);
        }
        if !rest.is_empty() {
            return Err(Malformed("it is longer than its records").into());
        }
        Ok((records, body.len() + header_bytes + self.count * (RECORD_OVERHEAD_BYTES - ADDED_HEADER_BYTES)))
    }
}

fn record_too_large(limit: usize) -> Error {
    Code::MESSAGE_TOO_LARGE.because(format_args!(
        "a record's key, value and headers exceed {limit} bytes: split it, or store it elsewhere and send its name"
    ))
}

#[inline]
fn signed(from: &mut &[u8]) -> Decoded<i64> {
    // Nearly all of a record's integers have one or two bytes.
    let (zigzag, rest) = match *from {
        [byte @ 0..=0x7f, rest @ ..] => (u64::from(*byte), rest),
        [low, high @ 0..=0x7f, rest @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, rest),
        _ => (varint(from)?, *from),
    };
    *from = rest;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

#[inline]
fn nullable<'a>(from: &mut &'a [u8]) -> Decoded<Option<&'a [u8]>> {
    let Ok(length) = usize::try_from(signed(from)?) else { return Ok(None) };
    from.split_off(..length).map(Some).ok_or(Malformed("a field exceeds its record"))
}

#[inline]
fn required<'a>(from: &mut &'a [u8]) -> Decoded<&'a [u8]> {
    nullable(from)?.ok_or(Malformed("a length is negative"))
}
