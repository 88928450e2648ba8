//! Encodes blocks of the log as the batches that consumers fetch, in one pass and with one copy.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use flexlog_client::{Block, Compaction, RecordRef, SeqNum};
use flexlog_protocol::checksum::crc32c;

use super::codec::{Codec, NOTE_EVERY_BYTES, Sent};
use super::compression::Compression;
use super::{CRC_END, FORMAT, FORMAT_AT, HEADER_BYTES, LENGTH_END};
use crate::record::{KafkaRecord, NO_TIMESTAMP};
use crate::wire::put_varint;

/// The most bytes of a record besides its payload and its headers, which are shorter than in the log.
const RECORD_OVERHEAD_BYTES: usize = 26;
/// Runs share a batch up to this size.
const BATCH_BYTES: usize = 512 << 10;
/// A smaller batch is not compressed.
const MIN_COMPRESSED_BYTES: usize = 2 << 10;
/// About how much longer a batch takes with compression.
const COMPRESSION_COST: usize = 8;
/// The attributes of a transactional control batch.
const CONTROL: i16 = 0x30;
/// The record that commits a transaction: its key has version 0 and type 1, and its value is zeros.
const COMMIT_RECORD: &[u8] = b"\x20\0\0\0\x08\0\0\0\x01\x0c\0\0\0\0\0\0\0";

/// Records whose offsets follow the counters of their numbers, and fit into one batch.
pub(crate) struct Run {
    block: Block,
    /// What is added to a counter.
    shift: i64,
    first_offset: i64,
    pub last: SeqNum,
}

impl Run {
    /// Takes the longest run of up to `max_bytes` from a block whose first record has `first_offset`, but at least one
    /// record.
    pub fn take(from: &mut Block, first_offset: i64, max_bytes: usize) -> Option<Self> {
        let first = from.first()?;
        let is_near =
            |number: SeqNum| number.epoch() == first.epoch() && number.counter() - first.counter() <= i32::MAX as u32;
        let block = if is_near(from.last()?) && Self::size_of(from) <= max_bytes {
            std::mem::take(from)
        } else {
            let mut bytes = HEADER_BYTES;
            let fitting = from.iter().take_while(|(number, record)| {
                bytes += record_size(*record);
                is_near(*number) && bytes <= max_bytes
            });
            let count = fitting.count();
            from.split_to(count.max(1))
        };
        Some(Self { last: block.last()?, block, shift: first_offset - i64::from(first.counter()), first_offset })
    }

    /// An upper bound of the bytes of a batch with these records.
    pub fn size_of(block: &Block) -> usize {
        HEADER_BYTES + block.stored_len() + block.len() * RECORD_OVERHEAD_BYTES
    }

    /// The same for the first record alone.
    pub fn least_size_of(block: &Block) -> usize {
        HEADER_BYTES + block.iter().next().map_or(0, |(_, record)| record_size(record))
    }

    pub fn size(&self) -> usize {
        Self::size_of(&self.block)
    }

    pub fn last_offset(&self) -> i64 {
        self.shift + i64::from(self.last.counter())
    }

    /// The records with their offsets.
    #[inline]
    pub fn records(&self) -> impl Iterator<Item = (i64, RecordRef<'_>)> {
        let shift = self.shift;
        self.block.iter().map(move |(number, record)| (shift + i64::from(number.counter()), record))
    }
}

/// An upper bound of the bytes that a record adds to a batch, apart from a key that it has as a header too.
pub(crate) fn record_size(record: RecordRef<'_>) -> usize {
    record.payload().len() + record.encoded_headers().len() + RECORD_OVERHEAD_BYTES
}

/// A batch that is yet to be encoded.
pub(crate) struct Draft {
    base_offset: i64,
    /// None for a [marker](Draft::marker).
    runs: Vec<Run>,
    size: usize,
    codec: Codec,
    /// See [`KafkaRecord::mapped_by`].
    policy: Option<Arc<Compaction>>,
}

impl Draft {
    pub const MARKER_BYTES: usize = HEADER_BYTES + COMMIT_RECORD.len();

    /// A batch that only moves a consumer past `offset`. An empty one would not move librdkafka's position.
    pub fn marker(offset: i64) -> Self {
        Self {
            base_offset: offset,
            runs: Vec::new(),
            size: Self::MARKER_BYTES,
            codec: Codec::Fixed(None),
            policy: None,
        }
    }

    /// Adds a run to a partition's batches. Offsets must ascend.
    pub fn add(drafts: &mut Vec<Self>, run: Run, codec: Codec, policy: Option<&Arc<Compaction>>) {
        let size = run.size();
        if let Some(last) = drafts.last_mut()
            && !last.runs.is_empty()
            && last.size + size <= BATCH_BYTES
            && run.last_offset() - last.base_offset <= i64::from(i32::MAX)
        {
            last.size += size;
            last.runs.push(run);
        } else {
            drafts.push(Self { base_offset: run.first_offset, runs: vec![run], size, codec, policy: policy.cloned() });
        }
    }

    /// The work to encode it, in bytes without compression. Its first records stand for all.
    pub(super) fn cost(&self) -> usize {
        let (mut sent, mut bytes) = (Sent::default(), 0);
        for (offset, record) in self.runs.iter().flat_map(Run::records) {
            sent.add(offset, KafkaRecord::of(record).producer);
            if self.codec.choose(&sent).is_some() {
                return self.size * COMPRESSION_COST;
            }
            bytes += record_size(record);
            if bytes > NOTE_EVERY_BYTES.min(self.size / 16) {
                break;
            }
        }
        self.size
    }

    pub fn encode(&self) -> Bytes {
        let first = self.runs.first().and_then(|run| run.records().next());
        let base_timestamp = first.map_or(NO_TIMESTAMP, |(_, record)| KafkaRecord::of(record).timestamp);
        let mut largest_timestamp = base_timestamp;
        let mut sent = Sent::default();
        let mut batch = Vec::with_capacity(self.size);
        batch.resize(HEADER_BYTES, 0);
        for run in &self.runs {
            for (offset, record) in run.records() {
                let mut record = KafkaRecord::of(record);
                if let Some(policy) = &self.policy {
                    record = record.mapped_by(policy);
                }
                sent.add(offset, record.producer);
                largest_timestamp = largest_timestamp.max(record.timestamp);
                let time_delta = record.timestamp.wrapping_sub(base_timestamp);
                put_record(&mut batch, &record, time_delta, offset - self.base_offset);
            }
        }
        let mut count: usize = self.runs.iter().map(|run| run.block.len()).sum();
        let mut attributes = 0;
        if self.runs.is_empty() {
            batch.extend_from_slice(COMMIT_RECORD);
            (count, attributes) = (1, CONTROL);
        } else if let Some(compression) = self.codec.choose(&sent)
            && let Some(smaller) = compressed(&batch[HEADER_BYTES..], compression)
        {
            batch.truncate(HEADER_BYTES);
            batch.extend_from_slice(&smaller);
            attributes = compression as i16;
        }

        let length = (batch.len() - LENGTH_END) as i32;
        let mut header = &mut batch[..HEADER_BYTES];
        header.put_i64(self.base_offset);
        header.put_i32(length);
        // No leader epoch: a log is never truncated, so consumers need not validate their positions.
        header.put_i32(-1);
        header.put_u8(FORMAT);
        // The checksum.
        header.put_u32(0);
        header.put_i16(attributes);
        header.put_i32(self.runs.last().map_or(0, |run| (run.last_offset() - self.base_offset) as i32));
        header.put_i64(base_timestamp);
        header.put_i64(largest_timestamp);
        // No producer id, epoch or sequence.
        header.put_bytes(0xff, 14);
        header.put_i32(count as i32);
        let crc = crc32c(&batch[CRC_END..]);
        batch[FORMAT_AT + 1..CRC_END].copy_from_slice(&crc.to_be_bytes());
        batch.into()
    }
}

/// `None` unless it saves an eighth. Every consumer reads the plain form too.
fn compressed(plain: &[u8], compression: Compression) -> Option<Vec<u8>> {
    if plain.len() < MIN_COMPRESSED_BYTES {
        return None;
    }
    // No codec's output is larger than Snappy's.
    let mut output = Vec::with_capacity(snap::raw::max_compress_len(plain.len()));
    compression.compress(plain, &mut output).ok()?;
    (output.len() <= plain.len() / 8 * 7).then_some(output)
}

#[inline]
fn put_record(into: &mut Vec<u8>, record: &KafkaRecord<'_>, time_delta: i64, offset_delta: i64) {
    let (mut headers, mut length) = (0, field_len(record.key) + field_len(record.value));
    for (name, value) in record.headers() {
        headers += 1;
        length += field_len(Some(name)) + field_len(value);
    }
    length += 1 + signed_len(time_delta) + signed_len(offset_delta) + signed_len(headers);
    put_varint(into, zigzag(length as i64));
    into.push(0);
    put_varint(into, zigzag(time_delta));
    put_varint(into, zigzag(offset_delta));
    put_field(into, record.key);
    put_field(into, record.value);
    put_varint(into, zigzag(headers));
    for (name, value) in record.headers() {
        put_field(into, Some(name));
        put_field(into, value);
    }
}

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
    if let Some(bytes) = bytes {
        into.extend_from_slice(bytes);
    }
}
