//! A record's headers: names and values beside the payload. Names may repeat, and values may be null.
//!
//! ```text
//! header     name's length u32 | name, UTF-8 | value's length u32, all ones for null | value
//! section    0x7f | length of all headers u32 | headers
//! ```
//!
//! Integers are little-endian. The section begins a record's encoded form, and is absent without headers. So the
//! record's checksum covers it, and a program that does not know headers refuses the record instead of dropping them.

use bytes::{BufMut, Bytes};

use super::{Record, RecordError};

/// The first byte of the section. No record has this many tags.
const MARKER: u8 = 0x7f;
const NULL: u32 = u32::MAX;
/// Bytes of the section before its headers.
pub const SECTION_HEAD_BYTES: usize = 5;

const _: () = assert!(crate::limits::MAX_TAGS < MARKER as usize);

/// An iterator over the names and values of a record's headers, in the order in which they were given.
#[derive(Clone, Debug)]
pub struct Headers<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a str, Option<&'a [u8]>);

    /// Also returns `None` at a malformed header, which no record has.
    fn next(&mut self) -> Option<Self::Item> {
        let (len, rest) = self.0.split_first_chunk()?;
        let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let (len, rest) = rest.split_first_chunk()?;
        let (value, rest) = match u32::from_le_bytes(*len) {
            NULL => (None, rest),
            len => rest.split_at_checked(len as usize).map(|(value, rest)| (Some(value), rest))?,
        };
        let name = str::from_utf8(name).ok()?;
        self.0 = rest;
        Some((name, value))
    }
}

/// Whether these bytes are a sequence of whole headers.
pub(super) fn is_valid(encoded: &[u8]) -> bool {
    let mut headers = Headers(encoded);
    headers.by_ref().for_each(drop);
    headers.0.is_empty()
}

/// Passes the section for these encoded headers to `put`, in pieces.
#[inline]
pub fn encode_section(encoded: &[u8], mut put: impl FnMut(&[u8])) {
    if !encoded.is_empty() {
        let [a, b, c, d] = (encoded.len() as u32).to_le_bytes();
        put(&[MARKER, a, b, c, d]);
        put(encoded);
    }
}

/// Splits bytes that may begin with a section into its headers and the rest. Returns `None` if it is truncated.
#[must_use]
#[inline]
pub fn split_section(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let [MARKER, rest @ ..] = bytes else { return Some((&[], bytes)) };
    let (len, rest) = rest.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

impl Record {
    /// The record's headers.
    #[must_use]
    pub fn headers(&self) -> Headers<'_> {
        Headers(self.encoded_headers())
    }

    /// The value of the last header with this name. `None` if there is no such header, or its value is null.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers().filter(|(own, _)| *own == name).last()?.1
    }

    /// Replaces the record's headers. Each is a name and a value, which may be null.
    ///
    /// ```
    /// # use flexlog_protocol::Record;
    /// let record = Record::new("{}")?.with_headers([("content-type", Some("application/json")), ("draft", None)])?;
    /// assert_eq!(record.header("content-type"), Some(&b"application/json"[..]));
    /// # Ok::<(), flexlog_protocol::RecordError>(())
    /// ```
    ///
    /// # Errors
    /// `RecordTooLarge` if the payload and the headers together exceed
    /// [`MAX_RECORD_BYTES`](crate::limits::MAX_RECORD_BYTES). Each header counts 8 bytes besides its name and value.
    pub fn with_headers<N: AsRef<str>, V: AsRef<[u8]>>(
        self,
        headers: impl IntoIterator<Item = (N, Option<V>)>,
    ) -> Result<Self, RecordError> {
        let mut encoded = Vec::new();
        for (name, value) in headers {
            put_header(&mut encoded, name.as_ref(), value.as_ref().map(AsRef::as_ref));
        }
        Ok(Self::from_parts(self.payload, self.tags, encoded.into())?.with_attributes(self.attributes))
    }

    /// The headers as they are stored and sent; empty without any.
    #[must_use]
    #[inline]
    pub fn encoded_headers(&self) -> &[u8] {
        self.headers.as_deref().map_or(&[], Bytes::as_ref)
    }
}

/// Appends one encoded header. A length above 4 GiB wraps, but such a record is refused for its size.
#[inline]
pub fn put_header(into: &mut impl BufMut, name: &str, value: Option<&[u8]>) {
    into.put_u32_le(name.len() as u32);
    into.put_slice(name.as_bytes());
    into.put_u32_le(value.map_or(NULL, |value| value.len() as u32));
    into.put_slice(value.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::crc32c;
    use crate::limits::{MAX_RECORD_BYTES, MAX_TAGS};
    use crate::{Append, Attributes, Color, Tag, Token, UnixNanos};

    fn timed() -> Attributes {
        Attributes { time: UnixNanos::from_raw(7), trace: None }
    }

    fn tags(count: usize) -> Vec<Tag> {
        (0..count).map(|n| Tag::new(format!("{n:02}")).unwrap()).collect()
    }

    #[test]
    fn repeats_nulls_and_empty_values_keep_their_order() {
        let given = [("a", Some(&b"1"[..])), ("", Some(b"")), ("a", None), ("é", Some(b"\xff"))];
        let record = Record::new("x").unwrap().with_attributes(timed()).with_headers(given).unwrap();
        assert_eq!(Vec::from_iter(record.headers()), given);
        assert_eq!([record.header("a"), record.header(""), record.header("b")], [None, Some(&b""[..]), None]);
        assert!(record.time().is_some());
        assert_eq!(record.detached(), record);
    }

    #[test]
    fn the_encoded_form_is_as_documented() {
        let record = Record::new("ab").unwrap().with_headers([("k", Some("v"))]).unwrap();
        let form = b"\x7f\x0a\0\0\0\x01\0\0\0k\x01\0\0\0v\0ab";
        assert_eq!((record.crc(), record.encoded_len(), record.stored_len()), (crc32c(form), form.len(), form.len()));
        assert_eq!(split_section(form), Some((record.encoded_headers(), &b"\0ab"[..])));
        assert_eq!(split_section(&form[..14]), None);
    }

    #[test]
    fn headers_are_part_of_identity_and_size() {
        let with = |value: &str| Record::new("x").unwrap().with_headers([("k", Some(value))]);
        let digest = |record| Append::new(Token::default(), Color(1), None, vec![record]).unwrap().digest();
        assert_ne!(with("1"), with("2"));
        assert_ne!(digest(with("1").unwrap()), digest(with("2").unwrap()));
        assert!(with(&"v".repeat(MAX_RECORD_BYTES - 10)).is_ok());
        let bytes = MAX_RECORD_BYTES + 1;
        assert_eq!(with(&"v".repeat(MAX_RECORD_BYTES - 9)), Err(RecordError::RecordTooLarge { bytes }));
    }

    #[test]
    fn malformed_headers_are_refused() {
        for encoded in [&b"\x01"[..], b"\x01\0\0\0k", b"\x01\0\0\0\xff\0\0\0\0", b"\0\0\0\0\x02\0\0\0v"] {
            assert_eq!(Record::from_parts(Bytes::new(), Vec::new(), encoded.into()), Err(RecordError::Damaged));
        }
    }

    #[test]
    fn older_readers_get_a_valid_record_without_headers_and_with_eight_tags() {
        let full = Record::with_tags("x", tags(MAX_TAGS)).unwrap().with_attributes(timed());
        let record = full.with_headers([("k", Some("v"))]).unwrap();
        assert!(record.is_extended());
        assert_eq!(Record::with_tags("", tags(65)), Err(RecordError::TooManyTags { tags: 65 }));
    }
}
