//! [`Block`]: numbered records in their stored form, which travel from a store to a subscriber without being decoded.
//!
//! ```text
//! stored form    attributes | section of headers | count of tags u8 | each tag: length u8, bytes | payload
//! ```
//!
//! All before the payload is the record's *head*. A record enters a block either as a [`Record`] or with a matching
//! checksum, so nothing that reads a block checks it again.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use super::{Attributes, Headers, Record, Tag, TraceContext, UnixNanos, extra_tags_read_len, headers};
use crate::api::DELIVERY_OVERHEAD;
use crate::checksum::crc32c_append;
use crate::ids::SeqNum;
use crate::limits::{MAX_RECORD_BYTES, MAX_TAG_BYTES, MAX_TAGS};

/// A range in one of a block's buffers, each of which is far below 4 GiB.
#[derive(Clone, Copy)]
struct Span {
    buffer: u32,
    start: u32,
    len: u32,
}

impl Span {
    #[inline]
    fn new(buffer: usize, range: Range<usize>) -> Self {
        Self { buffer: buffer as u32, start: range.start as u32, len: range.len() as u32 }
    }

    #[inline]
    fn range(self) -> Range<usize> {
        self.start as usize..self.start as usize + self.len as usize
    }

    #[inline]
    fn of(self, buffers: &[Bytes]) -> &[u8] {
        &buffers[self.buffer as usize][self.range()]
    }
}

/// The place and the layout of a record.
#[derive(Clone, Copy)]
struct Row {
    number: SeqNum,
    head: Span,
    payload: Span,
    crc: u32,
    full_crc: u32,
    headers_len: u32,
    attributes_len: u8,
    tags: u8,
}

impl Row {
    /// Parses the stored form at `range` of `bytes`. `None` if it is malformed or fails its full checksum.
    #[inline]
    fn parse(buffer: usize, bytes: &[u8], (number, range, full_crc): StoredRecord) -> Option<Self> {
        let (attributes, form) = Attributes::split(bytes.get(range.clone())?);
        let crc = crc32c_append(0, form);
        if crc32c_append(crc, attributes) != full_crc {
            return None;
        }
        Attributes::decode(attributes)?;
        let (encoded, rest) = headers::split_section(form)?;
        let has_empty_section = encoded.is_empty() && rest.len() < form.len();
        let (&tags, mut payload) = rest.split_first()?;
        for _ in 0..tags {
            take_tag(&mut payload)?;
        }
        if has_empty_section || usize::from(tags) > MAX_TAGS || payload.len() + encoded.len() > MAX_RECORD_BYTES {
            return None;
        }
        let middle = range.end - payload.len();
        Some(Self {
            number,
            head: Span::new(buffer, range.start..middle),
            payload: Span::new(buffer, middle..range.end),
            crc,
            full_crc,
            headers_len: encoded.len() as u32,
            attributes_len: attributes.len() as u8,
            tags,
        })
    }

    #[inline]
    fn read_len(&self) -> usize {
        self.payload.len as usize + self.headers_len as usize + extra_tags_read_len(usize::from(self.tags))
    }

    #[inline]
    fn stored_len(&self) -> usize {
        self.head.len as usize + self.payload.len as usize
    }

    /// The encoded headers within the head. The count of tags follows them.
    #[inline]
    fn headers(&self) -> Range<usize> {
        let section_head = if self.headers_len == 0 { 0 } else { headers::SECTION_HEAD_BYTES };
        let start = usize::from(self.attributes_len) + section_head;
        start..start + self.headers_len as usize
    }
}

#[inline]
fn take_tag<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::from(*bytes.split_off_first()?);
    if len > MAX_TAG_BYTES { None } else { bytes.split_off(..len) }
}

/// A record's number, the range of its stored form in a buffer, and its full checksum.
pub type StoredRecord = (SeqNum, Range<usize>, u32);

/// A record of a [`Block`]. Its methods mean the same as those of [`Record`].
#[derive(Clone, Copy)]
pub struct RecordRef<'a> {
    row: &'a Row,
    buffers: &'a [Bytes],
}

impl<'a> RecordRef<'a> {
    #[inline]
    pub(crate) fn head(self) -> &'a [u8] {
        self.row.head.of(self.buffers)
    }

    #[inline]
    fn attributes(self) -> Attributes {
        Attributes::decode(&self.head()[..usize::from(self.row.attributes_len)]).unwrap_or_default()
    }

    #[must_use]
    #[inline]
    pub fn payload(self) -> &'a [u8] {
        self.row.payload.of(self.buffers)
    }

    #[must_use]
    #[inline]
    pub fn time(self) -> Option<UnixNanos> {
        Attributes::time_in(self.head())
    }

    #[must_use]
    pub fn trace_context(self) -> Option<TraceContext> {
        self.attributes().trace.as_deref().copied()
    }

    #[must_use]
    #[inline]
    pub fn encoded_headers(self) -> &'a [u8] {
        &self.head()[self.row.headers()]
    }

    #[must_use]
    #[inline]
    pub fn headers(self) -> Headers<'a> {
        Headers(self.encoded_headers())
    }

    #[inline]
    pub(crate) fn has_valid_headers(self) -> bool {
        self.row.headers_len == 0 || headers::is_valid(self.encoded_headers())
    }

    #[must_use]
    #[inline]
    pub fn has_tags(self) -> bool {
        self.row.tags > 0
    }

    #[inline]
    pub fn tags(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = &self.head()[self.row.headers().end + 1..];
        std::iter::from_fn(move || take_tag(&mut rest))
    }

    #[must_use]
    #[inline]
    pub fn read_len(self) -> usize {
        self.row.read_len()
    }

    #[must_use]
    #[inline]
    pub fn stored_len(self) -> usize {
        self.row.stored_len()
    }

    #[must_use]
    #[inline]
    pub fn full_crc(self) -> u32 {
        self.row.full_crc
    }

    /// The record, which shares the block's buffers.
    #[must_use]
    #[inline]
    pub fn to_record(self) -> Record {
        let Row { head, payload, crc, full_crc, headers_len, .. } = *self.row;
        let share = |part: &[u8]| self.buffers[head.buffer as usize].slice_ref(part);
        Record {
            tags: if self.has_tags() { self.tags().map(|tag| Tag(share(tag))).collect() } else { Vec::new() },
            payload: self.buffers[payload.buffer as usize].slice(payload.range()),
            headers: (headers_len > 0).then(|| Box::new(share(self.encoded_headers()))),
            crc,
            attributes: self.attributes(),
            full_crc,
        }
    }
}

/// Records with their numbers, in the order in which they were added.
#[derive(Clone, Default)]
pub struct Block {
    buffers: Vec<Bytes>,
    rows: VecDeque<Row>,
    /// Sums over `rows`.
    read_len: usize,
    stored_len: usize,
}

impl Block {
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    #[must_use]
    #[inline]
    pub fn first(&self) -> Option<SeqNum> {
        self.rows.front().map(|row| row.number)
    }

    #[must_use]
    #[inline]
    pub fn last(&self) -> Option<SeqNum> {
        self.rows.back().map(|row| row.number)
    }

    /// The sum of [`Record::read_len`].
    #[must_use]
    pub fn read_len(&self) -> usize {
        self.read_len
    }

    /// The sum of [`Record::stored_len`].
    #[must_use]
    pub fn stored_len(&self) -> usize {
        self.stored_len
    }

    /// Bytes of all payloads.
    #[must_use]
    pub fn payload_len(&self) -> u64 {
        self.rows.iter().map(|row| u64::from(row.payload.len)).sum()
    }

    /// The sum of [`delivered_cost`](crate::api::delivered_cost).
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.read_len as u64 + DELIVERY_OVERHEAD * self.len() as u64
    }

    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (SeqNum, RecordRef<'_>)> + ExactSizeIterator + Clone {
        let buffers = &self.buffers[..];
        self.rows.iter().map(move |row| (row.number, RecordRef { row, buffers }))
    }

    #[must_use]
    pub fn to_records(&self) -> Vec<(SeqNum, Record)> {
        self.iter().map(|(number, record)| (number, record.to_record())).collect()
    }

    #[inline]
    fn push_row(&mut self, row: Row) {
        self.read_len += row.read_len();
        self.stored_len += row.stored_len();
        self.rows.push_back(row);
    }

    /// Adds records that lie in `bytes` in ascending order, and returns their count. Stops before one that is damaged,
    /// or that is not the block's first and would bring [`Block::read_len`] above `max_bytes`.
    pub fn push_stored(
        &mut self,
        bytes: Bytes,
        records: impl Iterator<Item = StoredRecord>,
        max_bytes: usize,
    ) -> usize {
        let before = self.len();
        self.rows.reserve(records.size_hint().1.unwrap_or_default());
        let mut end = 0;
        for record in records {
            let Some(row) = Row::parse(self.buffers.len(), &bytes, record) else { break };
            if row.head.range().start < end || !self.is_empty() && self.read_len + row.read_len() > max_bytes {
                break;
            }
            end = row.payload.range().end;
            self.push_row(row);
        }
        let Some(start) = self.rows.get(before).map(|row| row.head.start) else { return 0 };
        let used = &bytes[start as usize..end];
        // Windows count only the records, so a few of them must not keep a large buffer alive.
        if used.len() < bytes.len() / 2 {
            self.buffers.push(Bytes::copy_from_slice(used));
            for row in self.rows.range_mut(before..) {
                row.head.start -= start;
                row.payload.start -= start;
            }
        } else {
            self.buffers.push(bytes);
        }
        self.len() - before
    }

    /// Removes the first record. The last one frees the block's memory.
    #[inline]
    pub fn pop_front(&mut self) -> Option<(SeqNum, Record)> {
        let row = self.rows.pop_front()?;
        let record = RecordRef { row: &row, buffers: &self.buffers }.to_record();
        self.read_len -= row.read_len();
        self.stored_len -= row.stored_len();
        if self.is_empty() {
            *self = Self::default();
        }
        Some((row.number, record))
    }

    /// Removes and returns the first `count` records, or all if there are fewer.
    pub fn split_to(&mut self, count: usize) -> Self {
        if count >= self.len() {
            return std::mem::take(self);
        }
        let mut front = Self { buffers: self.buffers.clone(), rows: VecDeque::with_capacity(count), ..Self::default() };
        for row in self.rows.drain(..count) {
            front.push_row(row);
        }
        self.read_len -= front.read_len;
        self.stored_len -= front.stored_len;
        front
    }

    /// Keeps the records that `keep` accepts, which it sees in order.
    pub fn retain(&mut self, mut keep: impl FnMut(SeqNum, RecordRef<'_>) -> bool) {
        let before = self.stored_len;
        self.rows.retain(|row| {
            let is_kept = keep(row.number, RecordRef { row, buffers: &self.buffers });
            if !is_kept {
                self.read_len -= row.read_len();
                self.stored_len -= row.stored_len();
            }
            is_kept
        });
        if self.stored_len < before / 2 {
            self.repack();
        }
    }

    /// Copies the records into a buffer of their size, and frees the others.
    fn repack(&mut self) {
        let mut packed = Vec::with_capacity(self.stored_len);
        for span in self.rows.iter_mut().flat_map(|row| [&mut row.head, &mut row.payload]) {
            let start = packed.len();
            packed.extend_from_slice(span.of(&self.buffers));
            *span = Span::new(0, start..packed.len());
        }
        self.buffers = vec![packed.into()];
        self.rows.shrink_to_fit();
    }
}

/// Copies no payload: each becomes a buffer, after one for all heads.
impl FromIterator<(SeqNum, Record)> for Block {
    fn from_iter<I: IntoIterator<Item = (SeqNum, Record)>>(records: I) -> Self {
        let records = records.into_iter();
        let mut block = Self::default();
        block.rows.reserve_exact(records.size_hint().0);
        let mut heads = Vec::new();
        for (number, record) in records {
            let start = heads.len();
            record.encode_head(&mut heads);
            block.push_row(Row {
                number,
                head: Span::new(0, start..heads.len()),
                payload: Span::new(block.buffers.len() + 1, 0..record.payload.len()),
                crc: record.crc,
                full_crc: record.full_crc,
                headers_len: record.encoded_headers().len() as u32,
                attributes_len: record.attributes.encoded_len() as u8,
                tags: record.tags.len() as u8,
            });
            block.buffers.push(record.payload);
        }
        if !block.is_empty() {
            block.buffers.insert(0, heads.into());
        }
        block
    }
}

impl Record {
    /// Appends the attributes, headers and tags that precede the payload in the stored form.
    #[doc(hidden)]
    #[inline]
    pub fn encode_head(&self, into: &mut Vec<u8>) {
        self.attributes.encode(|bytes| into.extend_from_slice(bytes));
        headers::encode_section(self.encoded_headers(), |bytes| into.extend_from_slice(bytes));
        into.push(self.tags.len() as u8);
        for Tag(tag) in &self.tags {
            into.push(tag.len() as u8);
            into.extend_from_slice(tag);
        }
    }
}

impl PartialEq for Block {
    fn eq(&self, other: &Self) -> bool {
        self.to_records() == other.to_records()
    }
}

impl Eq for Block {}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.to_records()).finish()
    }
}

#[cfg(test)]
mod tests;
