//! A hand-written codec for deliveries, which are most of a subscriber's input.

use bytes::{BufMut, Bytes, BytesMut};

use super::append::{put_record, record, record_len};
use super::convert::{MAX_ITEMS, TOO_MANY, ensure};
use super::scan::{self, Fields, Value};
use super::{Frames, WireError};
use crate::api::Answer;
use crate::ids::SeqNum;
use crate::record::Record;

/// The field of an `Answer` that holds a `Delivered`, and its key, which takes two bytes.
const DELIVERED: u32 = 16;
const DELIVERED_KEY: u64 = (DELIVERED as u64) << 3 | 2;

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

/// Puts one `Answer` that delivers these records.
pub(super) fn put(
    frames: &mut Frames<'_>,
    id: u64,
    records: &[(SeqNum, Record)],
    upto: SeqNum,
) -> Result<(), WireError> {
    let len = records.iter().map(|it| scan::field_bytes_len(numbered_len(it))).sum::<usize>() + number_len(upto);
    let whole = scan::field_varint_len(id) + scan::varint_len(DELIVERED_KEY) + scan::varint_len(len as u64) + len;
    frames.message(whole, |out| {
        scan::put_field_varint(out, 1, id);
        scan::put_varint(out, DELIVERED_KEY);
        scan::put_varint(out, len as u64);
        for numbered @ (number, record) in records {
            scan::put_field_head(out, 1, numbered_len(numbered));
            put_number(out, 1, *number);
            scan::put_field_head(out, 2, record_len(record));
            put_record(record, out);
        }
        put_number(out, 2, upto);
    })
}

/// Decodes the `Answer` in `message` if it consists of exactly an id and a delivery. The records' order is not checked.
pub(super) fn decode(frame: &Bytes, message: &[u8]) -> Result<Option<Answer>, WireError> {
    let mut fields = Fields::new(message);
    let Ok(Some((1, Value::Varint(id)))) = fields.next() else { return Ok(None) };
    let (Ok(Some((DELIVERED, Value::Bytes(delivered)))), Ok(None)) = (fields.next(), fields.next()) else {
        return Ok(None);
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
    Ok(Some(Answer::Delivered { id, records, upto: SeqNum::from_raw(upto) }))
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
