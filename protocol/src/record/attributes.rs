//! A record's optional attributes: a time and a trace context.
//!
//! Attributes are not part of a record's identity. They affect neither its checksum, length and equality nor an
//! append's digest, so older programs can ignore them and still agree on everything else. The *full checksum* continues
//! the record's checksum over the encoded attributes, which binds them to their record.
//!
//! ```text
//! flags            1 byte     0x80, + 1 with a time, + 2 with a trace context
//! time             8 bytes    nanoseconds since 1970, little-endian, not 0
//! trace context   25 bytes    trace id 16, parent id 8, trace flags 1
//! ```
//!
//! Without attributes this is empty. A store puts it before the record's encoded form, whose first byte is below 0x80.

use std::num::NonZeroU64;

use super::TraceContext;
use crate::checksum::{crc32c, crc32c_append};

const PRESENT: u8 = 0x80;
const TIME: u8 = 1;
const TRACE: u8 = 2;

/// A time of the wall clock, in nanoseconds since 1970. It orders nothing (I11).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UnixNanos(pub NonZeroU64);

impl UnixNanos {
    /// Decodes the stored and sent form, in which 0 means no time.
    #[must_use]
    #[inline]
    pub fn from_raw(raw: u64) -> Option<Self> {
        NonZeroU64::new(raw).map(Self)
    }

    /// Returns the stored and sent form.
    #[must_use]
    #[inline]
    pub fn to_raw(time: Option<Self>) -> u64 {
        time.map_or(0, |time| time.0.get())
    }
}

/// The optional timestamp and trace context of a record. They are not part of its identity.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Attributes {
    /// The record's timestamp; see [`Record::time`](super::Record::time).
    pub time: Option<UnixNanos>,
    /// The trace context. Boxed, since few records have one.
    pub trace: Option<Box<TraceContext>>,
}

/// Bytes of the encoded form that begins with this byte.
#[inline]
const fn len_of(flags: u8) -> usize {
    if flags & !(TIME | TRACE) != PRESENT || flags == PRESENT {
        return 0;
    }
    1 + if flags & TIME != 0 { 8 } else { 0 } + if flags & TRACE != 0 { TraceContext::BYTES } else { 0 }
}

impl Attributes {
    /// The most bytes of the encoded form.
    pub const MAX_BYTES: usize = len_of(PRESENT | TIME | TRACE);

    /// Whether there is neither a time nor a trace context.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.time.is_none() && self.trace.is_none()
    }

    #[inline]
    fn flags(&self) -> u8 {
        PRESENT | if self.time.is_some() { TIME } else { 0 } | if self.trace.is_some() { TRACE } else { 0 }
    }

    /// Bytes of the encoded form.
    #[must_use]
    #[inline]
    pub fn encoded_len(&self) -> usize {
        len_of(self.flags())
    }

    /// Passes the encoded form to `put`, in pieces.
    #[inline]
    pub fn encode(&self, mut put: impl FnMut(&[u8])) {
        let mut head = [self.flags(); 9];
        match self.time {
            Some(time) => {
                head[1..].copy_from_slice(&time.0.get().to_le_bytes());
                put(&head);
            }
            None if self.trace.is_some() => put(&head[..1]),
            None => {}
        }
        if let Some(trace) = &self.trace {
            put(&trace.to_bytes());
        }
    }

    /// Decodes a complete encoded form. Returns `None` if it is invalid.
    #[must_use]
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut attributes = Self::default();
        let Some((flags, mut rest)) = bytes.split_first() else { return Some(attributes) };
        if flags & TIME != 0 {
            let (time, after_time) = rest.split_first_chunk()?;
            attributes.time = Some(UnixNanos::from_raw(u64::from_le_bytes(*time))?);
            rest = after_time;
        }
        if flags & TRACE != 0 {
            attributes.trace = Some(Box::new(TraceContext::from_bytes(rest)?));
        }
        (len_of(*flags) == bytes.len()).then_some(attributes)
    }

    /// The time of a stored record whose attributes are known to be valid.
    #[inline]
    pub(super) fn time_in(stored: &[u8]) -> Option<UnixNanos> {
        let (&flags, rest) = stored.split_first()?;
        if flags & !TRACE != (PRESENT | TIME) {
            return None;
        }
        UnixNanos::from_raw(u64::from_le_bytes(*rest.first_chunk()?))
    }

    /// Splits a stored record into its encoded attributes and its own encoded form.
    #[must_use]
    #[inline]
    pub fn split(stored: &[u8]) -> (&[u8], &[u8]) {
        stored.split_at_checked(stored.first().map_or(0, |flags| len_of(*flags))).unwrap_or((&[], stored))
    }

    /// The full checksum of a record that has these attributes and the checksum `crc`.
    #[inline]
    pub(super) fn extend_checksum(&self, mut crc: u32) -> u32 {
        self.encode(|bytes| crc = crc32c_append(crc, bytes));
        crc
    }
}

/// The full checksum of a stored record, from its bytes.
#[must_use]
#[inline]
pub fn stored_checksum(stored: &[u8]) -> u32 {
    match Attributes::split(stored) {
        ([], record) => crc32c(record),
        (attributes, record) => crc32c_append(crc32c(record), attributes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Append, Color, Record, RecordError, Tag, Token};

    fn all() -> [Attributes; 4] {
        let (time, trace) = (UnixNanos::from_raw(0x0102), TraceContext::new([3; 16], [4; 8], 1).map(Box::new));
        [(None, None), (time, None), (None, trace.clone()), (time, trace)]
            .map(|(time, trace)| Attributes { time, trace })
    }

    fn stored(record: &Record) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.attributes().encode(|piece| bytes.extend_from_slice(piece));
        [&bytes[..], b"\0", record.payload()].concat()
    }

    #[test]
    fn the_time_is_found_without_decoding() {
        for attributes in all() {
            let record = Record::new("longer than a time").unwrap().with_attributes(attributes);
            assert_eq!(Attributes::time_in(&stored(&record)), record.attributes().time);
        }
    }

    #[test]
    fn the_stored_form_is_as_documented() {
        let [_, timed, ..] = all().map(|attributes| Record::new("ab").unwrap().with_attributes(attributes));
        assert_eq!(stored(&timed), b"\x81\x02\x01\0\0\0\0\0\0\0ab");
        assert_eq!(timed.full_crc(), crc32c(b"\0ab\x81\x02\x01\0\0\0\0\0\0"));
        assert_eq!(all().map(|attributes| attributes.encoded_len()), [0, 9, 26, Attributes::MAX_BYTES]);
    }

    #[test]
    fn attributes_round_trip_and_bit_flips_are_detected() {
        for attributes in all() {
            let record = Record::new("payload").unwrap().with_attributes(attributes.clone());
            let mut bytes = stored(&record);
            assert_eq!((bytes.len(), stored_checksum(&bytes)), (record.stored_len(), record.full_crc()));
            assert_eq!(Attributes::decode(Attributes::split(&bytes).0), Some(attributes));
            for bit in 0..8 * bytes.len() {
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_ne!(stored_checksum(&bytes), record.full_crc(), "bit {bit}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        }
    }

    #[test]
    fn attributes_of_another_record_are_refused() {
        let [.., both] = all();
        let full_crc = Record::new("one").unwrap().with_attributes(both.clone()).full_crc();
        let check =
            |payload: &'static str| Record::new(payload).unwrap().with_checked_attributes(both.clone(), full_crc);
        assert_eq!((check("one").err(), check("two").err()), (None, Some(RecordError::Damaged)));
    }

    #[test]
    fn attributes_do_not_affect_identity() {
        let tags = vec![Tag::new("t").unwrap()];
        let plain = Record::with_tags("payload", tags.clone()).unwrap();
        let digest =
            |record: &Record| Append::new(Token::default(), Color(1), None, vec![record.clone()]).unwrap().digest();
        for attributes in all() {
            let mut record = plain.clone().with_attributes(attributes.clone());
            assert_eq!(record, plain);
            assert_eq!((record.crc(), record.encoded_len()), (plain.crc(), plain.encoded_len()));
            assert_eq!(digest(&record), digest(&plain));
            record.omit_payload_of(&tags);
            let empty = Record::with_tags("", tags.clone()).unwrap();
            assert!(empty.with_checked_attributes(attributes, record.detached().full_crc()).is_ok());
        }
    }
}
