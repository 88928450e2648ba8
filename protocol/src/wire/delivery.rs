//! A hand-written codec for deliveries, which are most of a subscriber's input.

use bytes::{BufMut, Bytes, BytesMut};

use super::append::{put_record, record, record_len};
use super::convert::{MAX_ITEMS, TOO_MANY, ensure};
use super::scan::{self, Fields, Value};
use super::values::ascend_below;
use super::{Frames, TARGET_FRAME_BYTES, WireError, proto};
use crate::api::Answer;
use crate::block::Block;
use crate::ids::SeqNum;
use crate::record::{Record, RecordError};

/// The field of an `Answer` that holds a `Delivered`, and its key, which takes two bytes.
const DELIVERED: u32 = 16;
const DELIVERED_KEY: u64 = (DELIVERED as u64) << 3 | 2;
/// The key of the field that holds a `DeliveredBlock`, and the bytes of a row of its table.
const BLOCK_KEY: u64 = 40 << 3 | 2;
const ROW_BYTES: usize = 16;

/// The field `committed` of an `Answer`, and its bytes when it is set.
const COMMITTED: u32 = 25;
const COMMITTED_BYTES: &[u8] = &[0xc8, 0x01, 0x01];

/// The fields of an `Answer` around its delivery.
#[derive(Clone, Copy)]
pub(super) struct Envelope {
    pub(super) id: u64,
    pub(super) is_committed: bool,
}

const NOT_ASCENDING: &str = "delivered records are not in ascending order below their end";

fn number_len(number: SeqNum) -> usize {
    if number.to_raw() == 0 { 0 } else { 9 }
}

fn put_number(out: &mut BytesMut, field: u8, number: SeqNum) {
    if number.to_raw() != 0 {
        out.put_u8(scan::key_fixed64(field));
        out.put_u64_le(number.to_raw());
    }
}

/// Bytes of a `NumberedRecord`.
fn numbered_len((number, record): &(SeqNum, Record)) -> usize {
    number_len(*number) + scan::field_bytes_len(record_len(record))
}

/// Puts an `Answer` whose kind has this key, and the `len` bytes that `write` appends.
fn put_answer(
    frames: &mut Frames<'_>,
    Envelope { id, is_committed }: Envelope,
    key: u64,
    len: usize,
    write: impl FnOnce(&mut BytesMut),
) -> Result<(), WireError> {
    let whole = scan::field_varint_len(id) + scan::varint_len(key) + scan::varint_len(len as u64) + len;
    let committed = if is_committed { COMMITTED_BYTES } else { &[] };
    frames.message(whole + committed.len(), |out| {
        scan::put_field_varint(out, 1, id);
        scan::put_varint(out, key);
        scan::put_varint(out, len as u64);
        write(out);
        out.extend_from_slice(committed);
    })
}

/// Puts one `Answer` that delivers these records.
pub(super) fn put(
    frames: &mut Frames<'_>,
    envelope: Envelope,
    records: &[(SeqNum, Record)],
    upto: SeqNum,
) -> Result<(), WireError> {
    let len = records.iter().map(|it| scan::field_bytes_len(numbered_len(it))).sum::<usize>() + number_len(upto);
    put_answer(frames, envelope, DELIVERED_KEY, len, |out| {
        for numbered @ (number, record) in records {
            scan::put_field_head(out, 1, numbered_len(numbered));
            put_number(out, 1, *number);
            scan::put_field_head(out, 2, record_len(record));
            put_record(record, out);
        }
        put_number(out, 2, upto);
    })
}

/// Decodes the `Answer` in `message` if it consists of exactly an envelope and a delivery.
pub(super) fn decode(frame: &Bytes, message: &[u8]) -> Result<Option<Answer>, WireError> {
    let mut fields = Fields::new(message);
    let Ok(Some((1, Value::Varint(id)))) = fields.next() else { return Ok(None) };
    let Ok(Some((DELIVERED, Value::Bytes(delivered)))) = fields.next() else { return Ok(None) };
    let is_committed = match (fields.next(), fields.next()) {
        (Ok(None), _) => false,
        (Ok(Some((COMMITTED, Value::Varint(1)))), Ok(None)) => true,
        _ => return Ok(None),
    };
    let (mut fields, mut records, mut upto) = (Fields::new(delivered), Vec::new(), 0);
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => {
                ensure(records.len() < MAX_ITEMS, TOO_MANY)?;
                records.push(numbered(frame, value.bytes()?)?);
            }
            2 => upto = value.fixed64()?,
            _ => {}
        }
    }
    checked(Envelope { id, is_committed }, records, SeqNum::from_raw(upto)).map(Some)
}

/// The delivery of these records, if they are in order.
pub(super) fn checked(
    Envelope { id, is_committed }: Envelope,
    records: Vec<(SeqNum, Record)>,
    upto: SeqNum,
) -> Result<Answer, WireError> {
    ensure(ascend_below(&records, upto), NOT_ASCENDING)?;
    Ok(Answer::Delivered { id, records: Block::from_iter(records), upto, is_committed })
}

fn numbered(frame: &Bytes, message: &[u8]) -> Result<(SeqNum, Record), WireError> {
    let (mut fields, mut number, mut found) = (Fields::new(message), 0, None);
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => number = value.fixed64()?,
            2 => found = Some(value.bytes()?),
            _ => {}
        }
    }
    let found = found.ok_or(WireError::Malformed("a log number has no record"))?;
    Ok((SeqNum::from_raw(number), record(frame, found)?))
}

/// Whether a block has records, and need not be split over frames.
pub(super) fn fits(block: &Block) -> bool {
    !block.is_empty() && block.stored_len() + ROW_BYTES * block.len() <= 2 * TARGET_FRAME_BYTES
}

/// Puts one `Answer` that delivers this block.
pub(super) fn put_block(
    frames: &mut Frames<'_>,
    envelope: Envelope,
    block: &Block,
    upto: SeqNum,
) -> Result<(), WireError> {
    let table_len = ROW_BYTES * block.len();
    let len = scan::field_bytes_len(table_len) + scan::field_bytes_len(block.stored_len()) + number_len(upto);
    put_answer(frames, envelope, BLOCK_KEY, len, |out| {
        scan::put_field_head(out, 1, table_len);
        for (number, record) in block.iter() {
            let row = u128::from(number.to_raw())
                | ((record.stored_len() as u128) << 64)
                | (u128::from(record.full_crc()) << 96);
            out.extend_from_slice(&row.to_le_bytes());
        }
        scan::put_field_head(out, 2, block.stored_len());
        for (_, record) in block.iter() {
            out.extend_from_slice(record.head());
            out.extend_from_slice(record.payload());
        }
        put_number(out, 3, upto);
    })
}

/// Checks each record, and leaves it in its frame.
pub(super) fn decode_block(id: u64, wire: proto::DeliveredBlock) -> Result<Answer, WireError> {
    let (rows, rest) = wire.table.as_chunks::<ROW_BYTES>();
    let stored_len = wire.records.len();
    let mut end: usize = 0;
    let places = rows.iter().map(|row| {
        let row = u128::from_le_bytes(*row);
        let start = end;
        end = end.saturating_add((row >> 64) as u32 as usize);
        (SeqNum::from_raw(row as u64), start..end, (row >> 96) as u32)
    });
    let mut records = Block::default();
    let count = records.push_stored(wire.records, places, usize::MAX);
    if count < rows.len() || !records.iter().all(|(_, record)| record.has_valid_headers()) {
        return Err(RecordError::Damaged.into());
    }
    ensure(rest.is_empty() && end == stored_len, "a block's table does not match its records")?;
    let upto = SeqNum::from_raw(wire.upto);
    ensure(records.iter().map(|(number, _)| number).chain([upto]).is_sorted_by(|a, b| a < b), NOT_ASCENDING)?;
    Ok(Answer::Delivered { id, records, upto, is_committed: false })
}
