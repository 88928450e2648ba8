//! Encodes the batches that consumers fetch.

use bytes::BufMut as _;
use flexlog_client::Record;
use flexlog_protocol::checksum::crc32c;

use super::{CRC_END, FORMAT, FORMAT_AT, HEADER_BYTES, LENGTH_END};
use crate::record::KafkaRecord;
use crate::wire::put_varint;

#[inline]
fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

#[inline]
fn signed_len(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

#[inline]
fn field_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| signed_len(bytes.len() as i64) + bytes.len())
}

#[inline]
fn put_field(into: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(into, zigzag(bytes.map_or(-1, |bytes| bytes.len() as i64)));
    into.extend_from_slice(bytes.unwrap_or_default());
}

/// The header fields of the batch that is being written.
struct OpenBatch {
    start: usize,
    base_offset: i64,
    last_delta: i32,
    base_timestamp: i64,
    largest_timestamp: i64,
    count: i32,
}

/// Encodes records as uncompressed batches.
#[derive(Default)]
pub(crate) struct BatchWriter {
    bytes: Vec<u8>,
    open: Option<OpenBatch>,
}

impl BatchWriter {
    /// An upper bound of the bytes that a record adds.
    pub fn size_of(record: &Record) -> usize {
        record.read_len() + 32
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a record. Offsets must ascend.
    pub fn push(&mut self, offset: i64, record: &Record) {
        let record = KafkaRecord::of(record);
        if self.open.as_ref().is_some_and(|open| offset - open.base_offset > i32::MAX.into()) {
            self.close();
        }
        let bytes = &mut self.bytes;
        let open = self.open.get_or_insert_with(|| {
            let start = bytes.len();
            bytes.resize(start + HEADER_BYTES, 0);
            let base_timestamp = record.timestamp;
            OpenBatch { start, base_offset: offset, last_delta: 0, base_timestamp, largest_timestamp: -1, count: 0 }
        });
        let (time_delta, offset_delta) =
            (record.timestamp.wrapping_sub(open.base_timestamp), offset - open.base_offset);
        open.last_delta = offset_delta as i32;
        open.largest_timestamp = open.largest_timestamp.max(record.timestamp);
        open.count += 1;

        let (headers, headers_len) = record.headers().fold((0, 0), |(count, len), (name, value)| {
            (count + 1, len + field_len(Some(name.as_bytes())) + field_len(value))
        });
        let numbers_len = 1 + signed_len(time_delta) + signed_len(offset_delta) + signed_len(headers);
        put_varint(bytes, zigzag((numbers_len + field_len(record.key) + field_len(record.value) + headers_len) as i64));
        bytes.push(0);
        put_varint(bytes, zigzag(time_delta));
        put_varint(bytes, zigzag(offset_delta));
        put_field(bytes, record.key);
        put_field(bytes, record.value);
        put_varint(bytes, zigzag(headers));
        for (name, value) in record.headers() {
            put_field(bytes, Some(name.as_bytes()));
            put_field(bytes, value);
        }
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        let batch = &mut self.bytes[open.start..];
        let length = (batch.len() - LENGTH_END) as i32;
        let mut header = &mut batch[..HEADER_BYTES];
        header.put_i64(open.base_offset);
        header.put_i32(length);
        header.put_i32(-1);
        header.put_u8(FORMAT);
        // The checksum, and the attributes.
        header.put_bytes(0, 6);
        header.put_i32(open.last_delta);
        header.put_i64(open.base_timestamp);
        header.put_i64(open.largest_timestamp);
        // No producer id, epoch or sequence.
        header.put_bytes(0xff, 14);
        header.put_i32(open.count);
        let crc = crc32c(&batch[CRC_END..]);
        batch[FORMAT_AT + 1..CRC_END].copy_from_slice(&crc.to_be_bytes());
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.close();
        self.bytes
    }
}
