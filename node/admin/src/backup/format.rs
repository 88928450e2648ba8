//! The byte layout of objects and their records. Integers are little-endian.
//!
//! ```text
//! object    "FLEXBKUP" 8 | format 4 | body | CRC32C of all before it 4
//! pack      a body of chunks, each a sequence of records of one color
//! record    number 8 | full checksum 4 | length of the attributes 1 | attributes
//!           | the section of headers, if any | tags 1 | each: length 1, tag | length 4 | payload
//! ```
//!
//! An object has format 2 if it has or refers to labels, headers or more than eight tags, and otherwise format 1.
//! A manifest whose records have released tags has format 3, and one with a compacted color format 4. An object
//! that has or refers to a [compressed](super::compressed) chunk has format 5.

use bytes::{Buf, Bytes};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::record::headers;
use flexlog_protocol::{Attributes, Record, SeqNum, Tag, Versions};

use super::Error;
use crate::snapshot::Records;

const MAGIC: &[u8; 8] = b"FLEXBKUP";
const FORMATS: Versions = Versions::new(1, COMPRESSED);
pub(super) const EXTENDED: u32 = 2;
pub(super) const WITH_RELEASED_TAGS: u32 = 3;
pub(super) const WITH_PACKED_HOLES: u32 = 4;
pub(super) const COMPRESSED: u32 = 5;
/// The sizes of an object's header and trailer.
pub(super) const HEAD: usize = MAGIC.len() + 4;
pub(super) const TAIL: usize = 4;

/// Starts an object with its header.
pub(super) fn begin() -> Vec<u8> {
    [&MAGIC[..], &FORMATS.oldest.to_le_bytes()].concat()
}

/// Raises the format of an object that was begun, so that an older release refuses it.
pub(super) fn raise(object: &mut [u8], format: u32) {
    let field = &mut object[MAGIC.len()..HEAD];
    let highest = format.max((&*field).get_u32_le());
    field.copy_from_slice(&highest.to_le_bytes());
}

pub(super) fn seal(mut object: Vec<u8>) -> Vec<u8> {
    object.extend(crc32c(&object).to_le_bytes());
    object
}

/// Verifies the object at `address`, and returns its body.
pub(super) fn open(address: &str, object: &Bytes) -> Result<Bytes, Error> {
    let damaged = |why| Error::Damaged { object: address.to_owned(), why };
    let (mut rest, crc) = object.split_last_chunk::<TAIL>().ok_or_else(|| damaged("it is truncated"))?;
    if crc32c(rest) != u32::from_le_bytes(*crc) {
        return Err(damaged("its checksum does not match"));
    }
    rest = rest.strip_prefix(MAGIC).ok_or_else(|| damaged("it lacks the header of a backup object"))?;
    let format = rest.try_get_u32_le().map_err(|_| damaged("it is truncated"))?;
    FORMATS.check(format).map_err(|version| Error::Version { object: address.to_owned(), version })?;
    Ok(object.slice_ref(rest))
}

/// Encodes a chunk without compression.
pub(super) fn encode(records: &Records) -> Vec<u8> {
    let mut chunk = Vec::new();
    for (number, record) in records {
        chunk.extend(number.to_raw().to_le_bytes());
        chunk.extend(record.full_crc().to_le_bytes());
        put_fields(&mut chunk, record);
    }
    chunk
}

/// Writes the part of a record that follows its checksum.
pub(super) fn put_fields(into: &mut Vec<u8>, record: &Record) {
    into.push(record.attributes().encoded_len() as u8);
    record.attributes().encode(|piece| into.extend_from_slice(piece));
    headers::encode_section(record.encoded_headers(), |piece| into.extend_from_slice(piece));
    into.push(record.tags().len() as u8);
    for tag in record.tags() {
        into.push(tag.as_bytes().len() as u8);
        into.extend_from_slice(tag.as_bytes());
    }
    into.extend((record.payload().len() as u32).to_le_bytes());
    into.extend_from_slice(record.payload());
}

/// Decodes a chunk. Returns `None` unless each record matches its writer's checksum.
pub(super) fn records(mut chunk: Bytes) -> Option<Records> {
    let mut records = Records::new();
    while !chunk.is_empty() {
        let (number, crc) = (SeqNum::from_raw(chunk.try_get_u64_le().ok()?), chunk.try_get_u32_le().ok()?);
        records.push((number, take_fields(&mut chunk).filter(|record| record.full_crc() == crc)?));
    }
    Some(records)
}

/// Reads what [`put_fields`] writes.
pub(super) fn take_fields(chunk: &mut Bytes) -> Option<Record> {
    let attributes = Attributes::decode(&short(chunk)?)?;
    let (headers, rest) = headers::split_section(chunk)?;
    let headers = chunk.slice_ref(headers);
    *chunk = chunk.slice_ref(rest);
    let tags = (0..chunk.try_get_u8().ok()?).map(|_| Tag::new(short(chunk)?).ok()).collect::<Option<_>>()?;
    Some(Record::from_parts(long(chunk)?, tags, headers).ok()?.with_attributes(attributes))
}

/// Reads a field with a one-byte length prefix.
fn short(from: &mut Bytes) -> Option<Bytes> {
    let len = from.try_get_u8().ok()?.into();
    (len <= from.len()).then(|| from.split_to(len))
}

/// Reads a field with a four-byte length prefix.
pub(super) fn long(from: &mut Bytes) -> Option<Bytes> {
    let len = from.try_get_u32_le().ok()? as usize;
    (len <= from.len()).then(|| from.split_to(len))
}
