//! The byte layout of objects and their records. Integers are little-endian.
//!
//! ```text
//! object    "FLEXBKUP" 8 | format 4 | body | CRC32C of all before it 4
//! pack      a body of chunks, each a sequence of records of one color
//! record    number 8 | full checksum 4 | length of the attributes 1 | attributes
//!           | the section of headers, if any | tags 1 | each: length 1, tag | length 4 | payload
//! ```
//!
//! Objects are written in format 5, with [compressed](super::compressed) chunks. Formats 1 to 4 have the same layout
//! with fewer kinds of content, and only uncompressed chunks, whose records are laid out as above.

use bytes::{Buf, Bytes};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::record::headers;
use flexlog_protocol::{Attributes, Record, SeqNum, Tag, Versions};

use super::Error;
use crate::snapshot::Records;

const MAGIC: &[u8; 8] = b"FLEXBKUP";
const FORMAT: u32 = 5;
const FORMATS: Versions = Versions::new(1, FORMAT);
/// The sizes of an object's header and trailer.
pub(super) const HEAD: usize = MAGIC.len() + 4;
pub(super) const TAIL: usize = 4;

/// Starts an object with its header.
pub(super) fn begin() -> Vec<u8> {
    [&MAGIC[..], &FORMAT.to_le_bytes()].concat()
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

/// Decodes an uncompressed chunk. Returns `None` unless each record matches its writer's checksum.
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
