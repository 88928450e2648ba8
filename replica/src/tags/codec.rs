//! The encoding of tags: a sequence of changes, which are applied in order. Each is one protobuf field of a checkpoint.
//!
//! ```text
//! key of the field, length | 0x08, color (varint) | 0x12, length, tag | 0x19, number (8 bytes)
//! ```
//!
//! A whole state needs only the first three fields below. The others occur only among changes. [`TOTALS`] has a form of
//! its own: a color's id in big-endian order, and its totals.

use std::collections::BTreeSet;

use bytes::Bytes;
use flexlog_protocol::limits::MAX_TAG_BYTES;
use flexlog_protocol::{Color, SeqNum};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::committed::{Change, Committed};
use crate::message::RestoreError;

const LAST: u32 = 7;
const TRIM_POINT: u32 = 8;
const RELEASED: u32 = 20;
const FORGOTTEN: u32 = 21;
const COLOR_TRIMMED: u32 = 22;
const COLOR_DROPPED: u32 = 23;
pub(crate) const TOTALS: u32 = 29;

#[derive(Clone, PartialEq, Message)]
struct ChangeBytes {
    #[prost(uint64, tag = "1")]
    color: u64,
    #[prost(bytes = "bytes", tag = "2")]
    tag: Bytes,
    #[prost(fixed64, tag = "3")]
    number: u64,
}

/// The bytes of a last number or trim point besides its tag.
pub(super) fn overhead(color: Color) -> usize {
    14 + encoded_len_varint(color.0)
}

pub(crate) fn put(into: &mut Vec<u8>, color: Color, change: Change<'_>) {
    const { assert!(11 + 2 + MAX_TAG_BYTES + 9 < 0x80, "each length is one byte") };
    let (field, tag, number): (_, &[u8], _) = match change {
        Change::Last(tag, Some(last)) => (LAST, tag, last),
        Change::Last(tag, None) => (FORGOTTEN, tag, SeqNum::MIN),
        Change::TrimPoint(tag, point) => (TRIM_POINT, tag, point),
        Change::Released(upto) => (RELEASED, &[], upto),
        Change::ColorTrimmed(upto) => (COLOR_TRIMMED, &[], upto),
        Change::ColorDropped => (COLOR_DROPPED, &[], SeqNum::MIN),
    };
    encode_key(field, WireType::LengthDelimited, into);
    into.extend_from_slice(&[(overhead(color) - 2 + tag.len()) as u8, 0x08]);
    encode_varint(color.0, into);
    into.extend_from_slice(&[0x12, tag.len() as u8]);
    into.extend_from_slice(tag);
    into.push(0x19);
    into.extend_from_slice(&number.to_raw().to_le_bytes());
}

pub(crate) fn put_field(into: &mut Vec<u8>, field: u32, parts: &[&[u8]]) {
    encode_key(field, WireType::LengthDelimited, into);
    encode_varint(parts.iter().map(|part| part.len() as u64).sum(), into);
    parts.iter().for_each(|part| into.extend_from_slice(part));
}

pub(crate) fn is_change(field: u32) -> bool {
    matches!(field, LAST | TRIM_POINT | RELEASED..=COLOR_DROPPED)
}

/// The most changes of last numbers that are sorted together.
const MAX_SORTED: usize = 1 << 20;

/// Applies encoded changes. It sorts those of last numbers, since in a large table random ones miss the cache at every
/// level.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// Whether the totals come with the changes. Otherwise they are counted.
    pub(crate) has_totals: bool,
    lasts: Vec<(Color, Bytes, Option<SeqNum>)>,
}

impl Replay {
    /// Takes a field that [is a change](is_change). `value` starts at its length.
    pub(crate) fn add(&mut self, field: u32, value: Bytes, to: &mut Committed) -> Result<(), RestoreError> {
        let ChangeBytes { color, tag, number } =
            ChangeBytes::decode_length_delimited(value).map_err(|error| RestoreError(error.to_string()))?;
        if tag.len() > MAX_TAG_BYTES {
            return Err(RestoreError(format!("its checkpoint has a tag of {} bytes", tag.len())));
        }
        let number = SeqNum::from_raw(number);
        let color = Color(color);
        match field {
            LAST | FORGOTTEN => self.lasts.push((color, tag, (field == LAST).then_some(number))),
            TRIM_POINT => to.apply(color, Change::TrimPoint(&tag, number), false),
            RELEASED => to.apply(color, Change::Released(number), false),
            COLOR_TRIMMED => to.apply(color, Change::ColorTrimmed(number), false),
            // The only other change that affects last numbers.
            _ => {
                self.flush(to);
                to.apply(color, Change::ColorDropped, false);
            }
        }
        if self.lasts.len() >= MAX_SORTED {
            self.flush(to);
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self, to: &mut Committed) {
        // The sort is stable, so a tag's changes keep their order.
        self.lasts.sort_by(|(color, tag, _), (other, other_tag, _)| (color, tag).cmp(&(other, other_tag)));
        self.lasts.drain(..).for_each(|(color, tag, last)| to.apply(color, Change::Last(&tag, last), !self.has_totals));
    }
}

/// Encoded changes that are not in the journal yet.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) bytes: Vec<u8>,
    /// The colors whose totals may have changed.
    recounted: BTreeSet<Color>,
}

impl Changes {
    /// The totals that follow `bytes` in a journal with blocks. A replay cannot count tags that are in pages.
    pub(crate) fn totals(&self, of: &Committed) -> Vec<u8> {
        let mut bytes = Vec::new();
        for color in &self.recounted {
            put_field(&mut bytes, TOTALS, &[&color.0.to_be_bytes(), &of.totals(*color).encode()]);
        }
        bytes
    }

    /// The length of `bytes`, with an estimate for the totals. Each takes as long to encode as several changes.
    pub(crate) fn weight(&self) -> usize {
        self.bytes.len() + 64 * self.recounted.len().saturating_sub(1)
    }

    pub(super) fn recount(&mut self, color: Color) {
        self.recounted.insert(color);
    }

    pub(super) fn push(&mut self, color: Color, change: Change<'_>) {
        put(&mut self.bytes, color, change);
        if !matches!(change, Change::TrimPoint(..)) {
            self.recount(color);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_keep_their_bytes() {
        let number = SeqNum::from_raw(5);
        for (change, head) in [
            (Change::Last(b"a", Some(number)), &b"\x3a\x0f\x08\xac\x02\x12\x01a\x19\x05"[..]),
            (Change::TrimPoint(b"a", number), b"\x42\x0f\x08\xac\x02\x12\x01a\x19\x05"),
            (Change::Released(number), b"\xa2\x01\x0e\x08\xac\x02\x12\0\x19\x05"),
            (Change::Last(b"a", None), b"\xaa\x01\x0f\x08\xac\x02\x12\x01a\x19\0"),
            (Change::ColorTrimmed(number), b"\xb2\x01\x0e\x08\xac\x02\x12\0\x19\x05"),
            (Change::ColorDropped, b"\xba\x01\x0e\x08\xac\x02\x12\0\x19\0"),
        ] {
            let mut bytes = Vec::new();
            put(&mut bytes, Color(300), change);
            assert_eq!(bytes, [head, &[0; 7]].concat());
        }
    }
}
