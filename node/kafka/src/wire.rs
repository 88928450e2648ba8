//! The primitive types of Kafka's protocol, in their classic and flexible encodings.
//!
//! The reader never allocates for a length that the input only claims, so its memory is bounded by the input's size.

use bytes::{Buf as _, BufMut as _, Bytes};
use uuid::Uuid;

use crate::error::{Code, Malformed, Result};

/// The most elements of all arrays in one message.
const MAX_ELEMENTS: usize = 100_000;
/// The largest message that is written. A few requests can ask for far more than they send.
const MAX_WRITTEN_BYTES: usize = 64 << 20;
/// Fewer bytes are copied into a message instead of being sent from their own buffer.
const MIN_SHARED_BYTES: usize = 4 << 10;

const TRUNCATED: Malformed = Malformed("it ends within a field");
const NULL: Malformed = Malformed("a required field is null");

pub(crate) type Decoded<T> = Result<T, Malformed>;

/// Decodes the fields of one message in order.
pub(crate) struct Reader {
    bytes: Bytes,
    pub version: i16,
    pub is_flexible: bool,
    elements_left: usize,
}

macro_rules! integers {
    ($($type:ident: $get:ident, $put:ident;)+) => {
        impl Reader {$(
            pub fn $type(&mut self) -> Decoded<$type> {
                self.bytes.$get().map_err(|_| TRUNCATED)
            }
        )+}

        impl Writer {$(
            pub fn $type(&mut self, value: $type) -> &mut Self {
                self.bytes.$put(value);
                self
            }
        )+}
    };
}

integers! {
    i8: try_get_i8, put_i8;
    i16: try_get_i16, put_i16;
    i32: try_get_i32, put_i32;
    i64: try_get_i64, put_i64;
}

/// Reads an unsigned variable-length integer.
#[inline]
pub(crate) fn varint(from: &mut &[u8]) -> Decoded<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *from.split_off_first().ok_or(TRUNCATED)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(Malformed("a variable-length integer has more than 10 bytes"))
}

#[inline]
pub(crate) fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push(value as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

impl Reader {
    pub fn new(bytes: Bytes, version: i16, is_flexible: bool) -> Self {
        Self { bytes, version, is_flexible, elements_left: MAX_ELEMENTS }
    }

    /// Lifts the limit on elements, for input that the gateway has written itself.
    pub fn unlimited(self) -> Self {
        Self { elements_left: usize::MAX, ..self }
    }

    pub fn bool(&mut self) -> Decoded<bool> {
        Ok(self.i8()? != 0)
    }

    /// The nil id stands for none.
    pub fn uuid(&mut self) -> Decoded<Uuid> {
        self.bytes.try_get_u128().map(Uuid::from_u128).map_err(|_| TRUNCATED)
    }

    /// Reads a field that exists from `version` on.
    pub fn since<T>(&mut self, version: i16, read: impl FnOnce(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        if self.version >= version { read(self).map(Some) } else { Ok(None) }
    }

    fn varint(&mut self) -> Decoded<u64> {
        let mut rest = &self.bytes[..];
        let value = varint(&mut rest)?;
        self.bytes.advance(self.bytes.len() - rest.len());
        Ok(value)
    }

    /// Reads a length, or `None` for null. Every element takes a byte at least, so it cannot exceed the input.
    fn length(&mut self, classic: impl FnOnce(&mut Self) -> Decoded<i32>) -> Decoded<Option<usize>> {
        let length = if self.is_flexible { self.varint()?.checked_sub(1) } else { classic(self)?.try_into().ok() };
        match length {
            Some(length) if length > self.bytes.len() as u64 => Err(TRUNCATED),
            length => Ok(length.map(|length| length as usize)),
        }
    }

    pub fn nullable_string(&mut self) -> Decoded<Option<String>> {
        let Some(length) = self.length(|reader| reader.i16().map(i32::from))? else { return Ok(None) };
        if length > i16::MAX as usize {
            return Err(Malformed("a string has more than 32,767 bytes"));
        }
        let text = str::from_utf8(&self.bytes[..length]).map_err(|_| Malformed("a string is not UTF-8"))?.to_owned();
        self.bytes.advance(length);
        Ok(Some(text))
    }

    pub fn string(&mut self) -> Decoded<String> {
        self.nullable_string()?.ok_or(NULL)
    }

    /// Reads bytes as a slice of the message; null counts as empty.
    pub fn bytes(&mut self) -> Decoded<Bytes> {
        let length = self.length(Self::i32)?.unwrap_or(0);
        Ok(self.bytes.split_to(length))
    }

    /// Reads bytes that will be kept for longer than the message.
    pub fn owned_bytes(&mut self) -> Decoded<Bytes> {
        Ok(Bytes::copy_from_slice(&self.bytes()?))
    }

    /// Skips the tagged fields that end each structure of a flexible version.
    pub fn tagged_fields(&mut self) -> Decoded<()> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                self.varint()?;
                let length = usize::try_from(self.varint()?).ok().filter(|length| *length <= self.bytes.len());
                self.bytes.advance(length.ok_or(TRUNCATED)?);
            }
        }
        Ok(())
    }

    /// Reads an array of primitive values.
    pub fn nullable_values<T>(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Option<Vec<T>>> {
        let Some(length) = self.length(Self::i32)? else { return Ok(None) };
        self.elements_left = (self.elements_left.checked_sub(length))
            .ok_or(Malformed("its arrays have more than 100,000 elements: send several requests"))?;
        (0..length).map(|_| read(self)).collect::<Decoded<_>>().map(Some)
    }

    pub fn values<T>(&mut self, read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        self.nullable_values(read).map(Option::unwrap_or_default)
    }

    /// Reads an array of structures.
    pub fn nullable_array<T>(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Option<Vec<T>>> {
        self.nullable_values(|reader| {
            let element = read(reader)?;
            reader.tagged_fields().map(|()| element)
        })
    }

    pub fn array<T>(&mut self, read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        self.nullable_array(read).map(Option::unwrap_or_default)
    }

    /// Reads the array of topics, each with an array of partitions, that most requests have.
    pub fn topics<T>(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<ByTopic<T>> {
        self.array(|reader| Ok((reader.string()?, reader.array(&mut read)?)))
    }
}

/// Names of topics, each with something for some of its partitions.
pub(crate) type ByTopic<T> = Vec<(String, Vec<T>)>;

/// Encodes the fields of one message in order.
pub(crate) struct Writer {
    bytes: Vec<u8>,
    pub version: i16,
    pub is_flexible: bool,
    /// Bytes that were not copied, each with its place among the others.
    pub shared: Vec<(usize, Bytes)>,
}

impl Writer {
    pub fn new(version: i16, is_flexible: bool) -> Self {
        Self { bytes: Vec::with_capacity(128), version, is_flexible, shared: Vec::new() }
    }

    pub fn finish(self) -> Decoded<Vec<u8>> {
        if self.bytes.len() > MAX_WRITTEN_BYTES {
            return Err(Malformed("its response would exceed 64 MiB: ask for less at once"));
        }
        Ok(self.bytes)
    }

    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.i8(value.into())
    }

    pub fn uuid(&mut self, id: Uuid) -> &mut Self {
        self.raw(id.as_bytes())
    }

    /// Writes fields that exist from `version` on.
    pub fn since(&mut self, version: i16, write: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        if self.version >= version { write(self) } else { self }
    }

    /// Writes the field `throttle_time_ms`, which exists from `version` on. Rate limits delay the response instead.
    pub fn throttle(&mut self, version: i16) -> &mut Self {
        self.since(version, |writer| writer.i32(0))
    }

    pub fn code<T>(&mut self, outcome: &Result<T>) -> &mut Self {
        if let Err(error) = outcome {
            crate::metrics::count_error(error);
        }
        self.i16(Code::of(outcome).0)
    }

    pub fn message<T>(&mut self, outcome: &Result<T>) -> &mut Self {
        self.nullable_string(outcome.as_ref().err().map(|error| &*error.message).filter(|text| !text.is_empty()))
    }

    /// Writes the length of bytes or of an array.
    pub fn length(&mut self, length: Option<usize>) -> &mut Self {
        if self.is_flexible {
            put_varint(&mut self.bytes, length.map_or(0, |length| length as u64 + 1));
            return self;
        }
        self.i32(length.map_or(-1, |length| length as i32))
    }

    /// Only an error's message can be too long, and is then cut.
    pub fn nullable_string(&mut self, text: Option<&str>) -> &mut Self {
        let text = text.map(|text| &text[..text.floor_char_boundary(i16::MAX as usize)]);
        match self.is_flexible {
            true => self.length(text.map(str::len)),
            false => self.i16(text.map_or(-1, |text| text.len() as i16)),
        };
        self.raw(text.unwrap_or_default().as_bytes())
    }

    pub fn string(&mut self, text: &str) -> &mut Self {
        self.nullable_string(Some(text))
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.length(Some(bytes.len())).raw(bytes)
    }

    /// Writes one field of bytes without copying its large pieces. Only for a response.
    pub fn shared_bytes(&mut self, pieces: Vec<Bytes>) -> &mut Self {
        self.length(Some(pieces.iter().map(Bytes::len).sum()));
        for piece in pieces {
            if piece.len() < MIN_SHARED_BYTES {
                self.raw(&piece);
            } else {
                self.shared.push((self.bytes.len(), piece));
            }
        }
        self
    }

    fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Ends a structure.
    pub fn tagged_fields(&mut self) -> &mut Self {
        if self.is_flexible {
            self.bytes.push(0);
        }
        self
    }

    /// Writes an array of primitive values.
    pub fn values<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        let items = items.into_iter();
        self.length(Some(items.len()));
        for item in items {
            if self.bytes.len() > MAX_WRITTEN_BYTES {
                break;
            }
            write(self, item);
        }
        self
    }

    /// Writes an array of structures.
    pub fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Self, T) -> &mut Self,
    ) -> &mut Self {
        self.values(items, |writer, item| write(writer, item).tagged_fields())
    }

    /// Writes an array of topics, each with an array of partitions.
    pub fn topics<T>(&mut self, topics: ByTopic<T>, mut write: impl FnMut(&mut Self, T) -> &mut Self) -> &mut Self {
        self.array(topics, |writer, (name, partitions)| writer.string(&name).array(partitions, &mut write))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip_in_both_encodings() {
        for is_flexible in [false, true] {
            let mut writer = Writer::new(0, is_flexible);
            writer.nullable_string(None).bytes(&[7; 300]).topics(vec![("é".into(), vec![1, -2])], Writer::i32);
            let mut reader = Reader::new(writer.finish().unwrap().into(), 0, is_flexible);
            assert_eq!((reader.nullable_string(), reader.bytes()), (Ok(None), Ok(vec![7; 300].into())));
            assert_eq!(reader.topics(Reader::i32), Ok(vec![("é".into(), vec![1, -2])]));
            assert_eq!(reader.i8(), Err(TRUNCATED));
        }
    }

    #[test]
    fn claimed_lengths_are_refused_before_anything_is_allocated() {
        let reader = |bytes: &[u8], is_flexible| Reader::new(Bytes::copy_from_slice(bytes), 0, is_flexible);
        assert_eq!(reader(b"\x7f\xff\xff\xff\0", false).array(Reader::string), Err(TRUNCATED));
        assert_eq!(reader(b"\xff\xff\xff\xff\x0f\0", true).bytes(), Err(TRUNCATED));
        assert_eq!(reader(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", true).tagged_fields(), Err(TRUNCATED));
        let many = [&100_001_i32.to_be_bytes()[..], &[0; 100_001]].concat();
        assert!(reader(&many, false).values(Reader::i8).unwrap_err().0.contains("100,000"));
    }
}
