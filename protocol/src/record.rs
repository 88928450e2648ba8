//! Records and the appends that carry them.

mod attributes;
pub mod block;
pub mod headers;
mod hints;
mod time;
mod trace;

use std::sync::Arc;

use bytes::Bytes;

use crate::checksum::crc32c_append;
use crate::conditions::Guard;
use crate::ids::{Color, SeqNum, Token};
use crate::limits;

pub use attributes::{Attributes, UnixNanos, stored_checksum};
pub use headers::Headers;
pub use hints::{AppendHints, Compressed};
pub use trace::{ParseTraceContextError, TraceContext};

/// What each tag beyond [`limits::BASE_TAGS`] adds to a record's size besides its own bytes. A store keeps tags twice,
/// and this keeps the largest append within the smallest segment.
const EXTRA_TAG_BYTES: usize = 64;

/// What this many tags add to [`Record::read_len`].
#[inline]
fn extra_tags_read_len(tags: usize) -> usize {
    tags.saturating_sub(limits::BASE_TAGS) * (1 + limits::MAX_TAG_BYTES + EXTRA_TAG_BYTES)
}

/// Names a sub-stream of a color: at most [`limits::MAX_TAG_BYTES`] bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Tag(Bytes);

impl Tag {
    /// A tag of these bytes.
    ///
    /// # Errors
    /// `TagTooLong` above [`limits::MAX_TAG_BYTES`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, RecordError> {
        let bytes = bytes.into();
        if bytes.len() > limits::MAX_TAG_BYTES {
            return Err(RecordError::TagTooLong { bytes: bytes.len() });
        }
        Ok(Self(bytes))
    }

    /// The tag's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Copies the tag into its own allocation. A slice of a larger buffer keeps that whole buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }
}

/// An invalid record or append, which no node accepts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The payload and the headers together are above [`limits::MAX_RECORD_BYTES`].
    #[error(
        "the record has {bytes} bytes, the limit is {}: split it, or store it elsewhere and append its name",
        limits::MAX_RECORD_BYTES
    )]
    RecordTooLarge {
        /// Bytes of the payload and the headers.
        bytes: usize,
    },
    /// A tag is above [`limits::MAX_TAG_BYTES`].
    #[error("a tag has {bytes} bytes, the limit is {}", limits::MAX_TAG_BYTES)]
    TagTooLong {
        /// Bytes of the tag.
        bytes: usize,
    },
    /// A record has more than [`limits::MAX_TAGS`] tags.
    #[error("a record has {tags} tags, the limit is {}", limits::MAX_TAGS)]
    TooManyTags {
        /// Tags of the record.
        tags: usize,
    },
    /// An append has no record, or more than [`limits::MAX_RECORDS_PER_TOKEN`].
    #[error("an append has {records} records, expected 1 to {}", limits::MAX_RECORDS_PER_TOKEN)]
    RecordCount {
        /// Records of the append.
        records: usize,
    },
    /// An append's records together are above [`limits::MAX_TOKEN_BYTES`].
    #[error(
        "an append's records have {bytes} bytes together, the limit is {}: use several appends",
        limits::MAX_TOKEN_BYTES
    )]
    AppendTooLarge {
        /// Bytes of the records, tags included.
        bytes: usize,
    },
    /// A condition is about [`SeqNum::MAX`], which no record has.
    #[error("a condition refers to the number {}, which no record can have", SeqNum::MAX)]
    NoSuchNumber,
    /// The checksum that came with a record is not that of its bytes.
    #[error("a record's checksum does not match its bytes: it was damaged in transit, send it again")]
    Damaged,
}

/// A payload, its [headers](Record::headers), and the tags under which it can be found.
///
/// The producer computes the checksum once. It stays with the record on the wire, on the media and back to the reader,
/// so corruption anywhere on that path is detected.
///
/// It may also carry a [time](Record::time) and a [trace context](Record::trace_context). They count neither for
/// equality nor for the bounds on sizes: a record that is read equals the one that was appended.
#[derive(Clone, Eq, Debug)]
pub struct Record {
    tags: Vec<Tag>,
    payload: Bytes,
    /// Encoded, and never empty. Boxed, since most records have none.
    headers: Option<Box<Bytes>>,
    crc: u32,
    attributes: Attributes,
    full_crc: u32,
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        (self.crc, &self.tags, &self.payload, &self.headers) == (other.crc, &other.tags, &other.payload, &other.headers)
    }
}

impl Record {
    /// A record of this payload, without tags.
    ///
    /// # Errors
    /// `RecordTooLarge` above [`limits::MAX_RECORD_BYTES`].
    #[inline]
    pub fn new(payload: impl Into<Bytes>) -> Result<Self, RecordError> {
        Self::with_tags(payload, Vec::new())
    }

    /// A record of this payload, found under `tags` too.
    ///
    /// # Errors
    /// `RecordTooLarge` or `TooManyTags` above [`limits::MAX_RECORD_BYTES`] and [`limits::MAX_TAGS`].
    #[inline]
    pub fn with_tags(payload: impl Into<Bytes>, tags: Vec<Tag>) -> Result<Self, RecordError> {
        Self::from_parts(payload.into(), tags, Bytes::new())
    }

    /// A record with encoded headers, from the wire or from the media.
    ///
    /// # Errors
    /// As [`Record::with_tags`], and `Damaged` if the headers are malformed.
    #[doc(hidden)]
    #[inline]
    pub fn from_parts(payload: Bytes, tags: Vec<Tag>, headers: Bytes) -> Result<Self, RecordError> {
        let bytes = payload.len() + headers.len();
        if bytes > limits::MAX_RECORD_BYTES {
            return Err(RecordError::RecordTooLarge { bytes });
        }
        if tags.len() > limits::MAX_TAGS {
            return Err(RecordError::TooManyTags { tags: tags.len() });
        }
        if !headers.is_empty() && !headers::is_valid(&headers) {
            return Err(RecordError::Damaged);
        }
        let crc = Self::checksum(&headers, &tags, &payload);
        let headers = (!headers.is_empty()).then(|| Box::new(headers));
        Ok(Self { tags, payload, headers, crc, attributes: Attributes::default(), full_crc: crc })
    }

    /// Like [`Record::from_parts`] without tags, for loops that build many records with times.
    #[doc(hidden)]
    #[inline(always)]
    pub fn untagged(payload: Bytes, headers: Option<Bytes>, time: Option<UnixNanos>) -> Result<Self, RecordError> {
        let attributes = Attributes { time, trace: None };
        if headers.is_some() || payload.len() > limits::MAX_RECORD_BYTES {
            return Ok(Self::from_parts(payload, Vec::new(), headers.unwrap_or_default())?.with_attributes(attributes));
        }
        let crc = Self::checksum(&[], &[], &payload);
        let full_crc = attributes.extend_checksum(crc);
        Ok(Self { tags: Vec::new(), payload, headers: None, crc, attributes, full_crc })
    }

    /// Adds a tag, and keeps everything else.
    ///
    /// # Errors
    /// `TooManyTags` above [`limits::MAX_TAGS`].
    pub fn with_tag(mut self, tag: Tag) -> Result<Self, RecordError> {
        if self.tags.len() >= limits::MAX_TAGS {
            return Err(RecordError::TooManyTags { tags: self.tags.len() + 1 });
        }
        self.tags.push(tag);
        self.update_checksums();
        Ok(self)
    }

    /// A record that came with a checksum, from the wire or from the media.
    ///
    /// # Errors
    /// As [`Record::with_tags`], and `Damaged` when `crc` is not the checksum of these bytes.
    pub fn checked(payload: Bytes, tags: Vec<Tag>, crc: u32) -> Result<Self, RecordError> {
        Self::with_tags(payload, tags)?.verified(crc)
    }

    #[inline]
    pub(crate) fn verified(self, crc: u32) -> Result<Self, RecordError> {
        if self.crc == crc { Ok(self) } else { Err(RecordError::Damaged) }
    }

    /// CRC32C over the record's encoded form: the section of headers, the number of tags, each tag's length and bytes,
    /// then the payload.
    #[inline]
    fn checksum(headers: &[u8], tags: &[Tag], payload: &[u8]) -> u32 {
        /// The checksum of a single zero byte.
        const NO_TAGS_CRC: u32 = 0x527d_5351;
        let is_plain = tags.is_empty() && headers.is_empty();
        crc32c_append(if is_plain { NO_TAGS_CRC } else { Self::checksum_before_payload(headers, tags) }, payload)
    }

    fn update_checksums(&mut self) {
        self.crc = Self::checksum(self.encoded_headers(), &self.tags, &self.payload);
        self.full_crc = self.attributes.extend_checksum(self.crc);
    }

    fn checksum_before_payload(headers: &[u8], tags: &[Tag]) -> u32 {
        let mut crc = 0;
        headers::encode_section(headers, |bytes| crc = crc32c_append(crc, bytes));
        crc = crc32c_append(crc, &[tags.len() as u8]);
        for tag in tags {
            crc = crc32c_append(crc, &[tag.0.len() as u8]);
            crc = crc32c_append(crc, &tag.0);
        }
        crc
    }

    /// The record's payload.
    #[must_use]
    #[inline]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The payload by value.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.payload
    }

    /// The sub-streams that the record belongs to.
    #[must_use]
    #[inline]
    pub fn tags(&self) -> &[Tag] {
        &self.tags
    }

    /// Whether the record has this tag.
    #[must_use]
    pub fn has_tag(&self, tag: &Tag) -> bool {
        self.tags.contains(tag)
    }

    /// The trace context of the span that appended the record, if the writer set one.
    #[must_use]
    pub fn trace_context(&self) -> Option<TraceContext> {
        self.attributes.trace.as_deref().copied()
    }

    /// Sets the trace context, which is stored with the record and returned to its readers.
    #[must_use]
    pub fn with_trace_context(mut self, context: TraceContext) -> Self {
        self.change_attributes(|attributes| attributes.trace = Some(Box::new(context)));
        self
    }

    /// Empties the payload if the record has one of these tags.
    pub fn omit_payload_of(&mut self, tags: &[Tag]) {
        if tags.iter().any(|tag| self.has_tag(tag)) {
            self.payload = Bytes::new();
            self.update_checksums();
        }
    }

    /// CRC32C of the record's encoded form.
    #[must_use]
    #[inline]
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// Copies the record into its own allocation. A slice of a larger buffer keeps that whole buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        let tags = self.tags.iter().map(Tag::detached).collect();
        let headers = self.headers.as_ref().map(|headers| Box::new(Bytes::copy_from_slice(headers)));
        let payload = Bytes::copy_from_slice(&self.payload);
        Self { tags, payload, headers, attributes: self.attributes.clone(), ..*self }
    }

    /// The size that counts against the limits of an append: 1, then 1 + length for each tag, the payload, and 5 +
    /// their size for any headers. Each tag beyond the eighth counts 64 bytes more.
    #[must_use]
    #[inline]
    pub fn encoded_len(&self) -> usize {
        self.form_len() + self.extra_tags() * EXTRA_TAG_BYTES
    }

    /// Bytes of the encoded form.
    #[inline]
    fn form_len(&self) -> usize {
        let headers = self.headers.as_ref().map_or(0, |headers| headers::SECTION_HEAD_BYTES + headers.len());
        headers + 1 + if self.tags.is_empty() { 0 } else { self.tags_len() } + self.payload.len()
    }

    #[inline]
    fn extra_tags(&self) -> usize {
        self.tags.len().saturating_sub(limits::BASE_TAGS)
    }

    // Inlined, the vectorised sum would cost every record its set-up, though few have tags.
    #[inline(never)]
    fn tags_len(&self) -> usize {
        self.tags.iter().map(|tag| 1 + tag.0.len()).sum()
    }
}

/// Access to attributes and sizes for the client, the wire format and stores.
#[doc(hidden)]
impl Record {
    #[must_use]
    #[inline]
    pub fn attributes(&self) -> &Attributes {
        &self.attributes
    }

    #[inline]
    pub fn change_attributes(&mut self, change: impl FnOnce(&mut Attributes)) {
        change(&mut self.attributes);
        self.full_crc = self.attributes.extend_checksum(self.crc);
    }

    #[must_use]
    #[inline]
    pub fn with_attributes(mut self, attributes: Attributes) -> Self {
        self.change_attributes(|own| *own = attributes);
        self
    }

    /// Adds attributes that came with a full checksum, from the wire or from the media.
    ///
    /// # Errors
    /// `Damaged` if `full_crc` does not match the record and its attributes.
    #[inline]
    pub fn with_checked_attributes(self, attributes: Attributes, full_crc: u32) -> Result<Self, RecordError> {
        let record = self.with_attributes(attributes);
        if record.full_crc == full_crc { Ok(record) } else { Err(RecordError::Damaged) }
    }

    /// The checksum that covers the attributes too; [`Record::crc`] without any.
    #[must_use]
    #[inline]
    pub fn full_crc(&self) -> u32 {
        self.full_crc
    }

    /// The encoded size of the record and its attributes, in bytes.
    #[must_use]
    #[inline]
    pub fn stored_len(&self) -> usize {
        self.attributes.encoded_len() + self.form_len()
    }

    /// The size that counts against the limits of a read: the payload, the headers, and an upper bound for the tags
    /// beyond the eighth.
    #[must_use]
    #[inline]
    pub fn read_len(&self) -> usize {
        self.payload.len() + self.encoded_headers().len() + extra_tags_read_len(self.tags.len())
    }

    /// Whether it has headers or more than [`limits::BASE_TAGS`] tags.
    #[must_use]
    #[inline]
    pub fn is_extended(&self) -> bool {
        self.headers.is_some() || self.tags.len() > limits::BASE_TAGS
    }
}

/// A condition that must hold when an append is numbered. Otherwise the append is *void*, and its numbers are holes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The last number of `tag` in the color is still `last`. Colors on one shard only.
    Tag {
        /// The tag to check.
        tag: Tag,
        /// The tag's last number as the client knows it; `None` for a tag never used.
        last: Option<SeqNum>,
    },
    /// The append's first number must be this one: nothing was appended since the client read the color's tail.
    Tail(SeqNum),
    /// The append is part of an atomic append, and waits for this decision. Its records become visible once the
    /// decision commits. Colors on one shard only.
    #[doc(hidden)]
    Decided(Token),
}

impl Condition {
    /// Checks that the condition refers to a number that a record can have.
    ///
    /// # Errors
    /// [`RecordError::NoSuchNumber`].
    pub fn check(&self) -> Result<(), RecordError> {
        match self {
            Self::Tag { last: Some(SeqNum::MAX), .. } | Self::Tail(SeqNum::MAX) => Err(RecordError::NoSuchNumber),
            Self::Tag { .. } | Self::Tail(_) | Self::Decided(_) => Ok(()),
        }
    }
}

/// The parts of an append that matter when it is numbered: its condition and its records' tags, without payloads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Marks {
    /// The append's guard.
    pub condition: Option<Guard>,
    /// Each tag with the index of its record, in record order.
    pub tags: Vec<(u32, Tag)>,
}

impl Marks {
    /// Whether the append has neither a condition nor tags.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.condition.is_none() && self.tags.is_empty()
    }
}

/// Records that a client sends under one token; they get contiguous numbers of one epoch.
#[derive(Clone, Eq, Debug)]
pub struct Append {
    token: Token,
    color: Color,
    guard: Option<Guard>,
    records: Vec<Record>,
    totals: Totals,
    merged: u32,
    hints: Option<Arc<AppendHints>>,
}

impl PartialEq for Append {
    fn eq(&self, other: &Self) -> bool {
        (self.token, self.color, &self.guard, &self.records, self.merged)
            == (other.token, other.color, &other.guard, &other.records, other.merged)
    }
}

impl Append {
    /// Creates an append of these records under one token.
    ///
    /// # Errors
    /// `RecordCount` or `AppendTooLarge` outside [`limits::MAX_RECORDS_PER_TOKEN`] and [`limits::MAX_TOKEN_BYTES`].
    #[inline]
    pub fn new(
        token: Token,
        color: Color,
        condition: Option<Condition>,
        records: Vec<Record>,
    ) -> Result<Self, RecordError> {
        Self::guarded(token, color, condition.map(Guard::One), records)
    }

    /// Like [`Append::new`], with any guard.
    ///
    /// # Errors
    /// `RecordCount` or `AppendTooLarge`, as for [`Append::new`].
    #[inline(always)]
    pub fn guarded(
        token: Token,
        color: Color,
        guard: Option<Guard>,
        records: Vec<Record>,
    ) -> Result<Self, RecordError> {
        if records.is_empty() || records.len() > limits::MAX_RECORDS_PER_TOKEN {
            return Err(RecordError::RecordCount { records: records.len() });
        }
        let totals = Totals::of(color, guard.as_ref(), &records);
        let bytes = totals.encoded_len;
        if bytes > limits::MAX_TOKEN_BYTES {
            return Err(RecordError::AppendTooLarge { bytes });
        }
        if let Some(guard) = &guard {
            guard.conditions().iter().try_for_each(Condition::check)?;
        }
        Ok(Self { token, color, guard, records, totals, merged: 0, hints: None })
    }

    #[must_use]
    #[inline]
    pub fn with_hints(self, hints: Option<Arc<AppendHints>>) -> Self {
        Self { hints, ..self }
    }

    #[must_use]
    #[inline]
    pub fn hints(&self) -> Option<&Arc<AppendHints>> {
        self.hints.as_ref()
    }

    /// [`AppendHints::batch`].
    #[must_use]
    #[inline]
    pub fn batch(&self) -> u64 {
        self.hints().map_or(0, |hints| hints.batch)
    }

    /// The records from the first that has a tag on. There are none in most appends.
    #[must_use]
    #[inline]
    pub fn tagged_records(&self) -> &[Record] {
        &self.records[self.totals.untagged as usize..]
    }

    /// Notes how many later appends the client has merged into this one. Each has a record at least.
    #[must_use]
    pub fn with_merged(self, merged: u32) -> Self {
        Self { merged: merged.min(self.count() - 1), ..self }
    }

    /// How many later appends the client has merged into this one. Only counters use this, and it is not stored.
    #[must_use]
    pub fn merged(&self) -> u32 {
        self.merged
    }

    /// The token that identifies this append.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// The color that the records are appended to.
    #[must_use]
    pub fn color(&self) -> Color {
        self.color
    }

    /// The conditions that must hold for the append to commit.
    #[must_use]
    pub fn guard(&self) -> Option<&Guard> {
        self.guard.as_ref()
    }

    /// The append's guard, if that is a single condition.
    #[must_use]
    pub fn condition(&self) -> Option<&Condition> {
        if let Some(Guard::One(condition)) = &self.guard { Some(condition) } else { None }
    }

    /// Copies the append's condition and tags, which are kept for longer than the records.
    #[must_use]
    pub fn marks(&self) -> Marks {
        let tagged = (self.totals.untagged..).zip(self.tagged_records());
        let tags = tagged.flat_map(|(at, record)| record.tags().iter().map(move |tag| (at, tag.detached())));
        let condition = match &self.guard {
            Some(Guard::One(Condition::Tag { tag, last })) => {
                Some(Guard::One(Condition::Tag { tag: tag.detached(), last: *last }))
            }
            other => other.clone(),
        };
        Marks { condition, tags: tags.collect() }
    }

    /// The append's records, 1 to [`limits::MAX_RECORDS_PER_TOKEN`].
    #[must_use]
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// The number of records.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.records.len() as u32
    }

    /// A hash of the color, the guard, and each record's length and checksum. It distinguishes appends that reuse a
    /// token.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.totals.digest
    }

    /// A hash of the records' times, or 0 if none has one. It distinguishes clones that append equal records.
    #[must_use]
    #[inline]
    pub fn stamp(&self) -> u64 {
        self.totals.stamp
    }

    /// The encoded size of all records, in bytes.
    #[must_use]
    #[inline]
    pub fn encoded_len(&self) -> usize {
        self.totals.encoded_len
    }

    /// The encoded size of all records and their attributes, in bytes.
    #[must_use]
    #[inline]
    pub fn stored_len(&self) -> usize {
        self.totals.stored_len
    }
}

/// What follows from all records of an append. One pass computes it, since each layer asks for some of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Totals {
    digest: u64,
    stamp: u64,
    encoded_len: usize,
    stored_len: usize,
    /// The number of leading records without tags.
    untagged: u32,
}

impl Totals {
    #[inline]
    fn of(color: Color, guard: Option<&Guard>, records: &[Record]) -> Self {
        let digest = mix_word(0xcbf2_9ce4_8422_2325, color.0);
        let digest = guard.map_or(digest, |guard| mix_guard(digest, guard));
        let mut totals = Self { digest, stamp: 0, encoded_len: 0, stored_len: 0, untagged: 0 };
        let mut has_no_tags = true;
        for record in records {
            let encoded_len = record.encoded_len();
            totals.digest = mix_word(totals.digest, (encoded_len as u64) << 32 | u64::from(record.crc));
            totals.stamp = mix_word(totals.stamp, UnixNanos::to_raw(record.attributes.time));
            totals.encoded_len += encoded_len;
            totals.stored_len += record.stored_len();
            has_no_tags &= record.tags.is_empty();
            totals.untagged += u32::from(has_no_tags);
        }
        totals
    }
}

/// Mixes in one word with the 64-bit FNV-1a multiplier. That is cheap, and the digest only has to detect accidents, not
/// forgery.
#[inline]
pub(crate) fn mix_word(hash: u64, word: u64) -> u64 {
    let hash = (hash ^ word).wrapping_mul(0x0000_0100_0000_01b3);
    hash ^ hash >> 32
}

fn mix_guard(mut hash: u64, guard: &Guard) -> u64 {
    let mut mix = |word: u64| hash = mix_word(hash, word);
    match guard {
        Guard::Extended(guard) => guard.for_each_part(|kind, number, tag| {
            mix(4 << 32 | u64::from(crc32c_append(kind.into(), tag)));
            mix(number.to_raw());
        }),
        Guard::One(Condition::Tag { tag, last }) => {
            mix(u64::from(crc32c_append(1, tag.as_bytes())));
            mix(last.map_or(u64::MAX, SeqNum::to_raw));
        }
        Guard::One(Condition::Tail(number)) => {
            mix(2);
            mix(number.to_raw());
        }
        Guard::One(Condition::Decided(decision)) => {
            mix(3 << 32 | u64::from(decision.shard.0));
            mix(u64::from(decision.session.epoch.0));
            mix(decision.session.lsn.0);
            mix(decision.seq);
        }
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Lsn, SessionId, ShardId};

    fn token() -> Token {
        Token { shard: ShardId(0), session: SessionId { epoch: Epoch(1), lsn: Lsn(2) }, seq: 3 }
    }

    fn append(color: u64, payloads: &[&'static [u8]]) -> Append {
        let records = payloads.iter().map(|p| Record::new(*p).unwrap()).collect();
        Append::new(token(), Color(color), None, records).unwrap()
    }

    #[test]
    fn a_condition_is_about_a_number_that_a_record_can_have() {
        let tag = Tag::new("a").unwrap();
        for number in [SeqNum::MAX, SeqNum::MIN] {
            for condition in [Condition::Tail(number), Condition::Tag { tag: tag.clone(), last: Some(number) }] {
                let append = Append::new(Token::default(), Color(1), Some(condition), vec![Record::new("x").unwrap()]);
                assert_eq!(append.err(), (number == SeqNum::MAX).then_some(RecordError::NoSuchNumber));
            }
        }
    }

    #[test]
    fn sizes_are_bounded_and_empty_payloads_are_not_refused() {
        assert!(Record::new(Bytes::new()).is_ok());
        assert!(Record::new(vec![0; limits::MAX_RECORD_BYTES]).is_ok());
        assert_eq!(
            Record::new(vec![0; limits::MAX_RECORD_BYTES + 1]),
            Err(RecordError::RecordTooLarge { bytes: limits::MAX_RECORD_BYTES + 1 })
        );
        assert_eq!(Append::new(token(), Color(1), None, vec![]), Err(RecordError::RecordCount { records: 0 }));
        let big = Record::new(vec![0; limits::MAX_RECORD_BYTES]).unwrap();
        assert!(matches!(Append::new(token(), Color(1), None, vec![big; 4]), Err(RecordError::AppendTooLarge { .. })));
    }

    #[test]
    fn the_checksum_is_that_of_the_encoded_form() {
        assert_eq!(Record::new("ab").unwrap().crc(), crc32c_append(0, b"\0ab"));
        let tagged = Record::with_tags("ab", vec![Tag::new("t").unwrap()]).unwrap();
        assert_eq!(tagged.crc(), crc32c_append(0, b"\x01\x01tab"));
    }

    #[test]
    fn a_damaged_record_is_refused() {
        let tags = vec![Tag::new("a").unwrap()];
        let record = Record::with_tags("payload", tags.clone()).unwrap();
        assert!(Record::checked("payload".into(), tags.clone(), record.crc()).is_ok());
        assert_eq!(Record::checked("Payload".into(), tags, record.crc()), Err(RecordError::Damaged));
        assert_eq!(Record::checked("payload".into(), vec![], record.crc()), Err(RecordError::Damaged));
    }

    #[test]
    fn marks_do_not_keep_the_buffer_that_their_append_came_in() {
        let buffer = Bytes::from(vec![b'a'; 64]);
        let tag = || Tag::new(buffer.slice(3..5)).unwrap();
        let record = Record::with_tags(buffer.slice(8..), vec![tag()]).unwrap();
        let condition = Some(Condition::Tag { tag: tag(), last: None });
        let append = Append::new(token(), Color(1), condition, vec![record]).unwrap();
        let marks = append.marks();
        assert_eq!(marks, Marks { condition: append.guard().cloned(), tags: vec![(0, tag())] });
        drop(append);
        assert!(buffer.is_unique(), "{marks:?} holds it");
    }

    #[test]
    fn the_digest_tells_appends_apart() {
        let one = append(1, &[b"a", b"b"]).digest();
        assert_eq!(one, append(1, &[b"a", b"b"]).digest());
        for other in [append(2, &[b"a", b"b"]), append(1, &[b"b", b"a"]), append(1, &[b"ab"]), append(1, &[b"a"])] {
            assert_ne!(one, other.digest());
        }
        let condition = Some(Condition::Tag { tag: Tag::new("t").unwrap(), last: None });
        let records = vec![Record::new("a").unwrap(), Record::new("b").unwrap()];
        assert_ne!(one, Append::new(token(), Color(1), condition, records).unwrap().digest());
    }
}
