//! The rows of a file's tables, and their layout in format 2.
//!
//! One type describes a block, a page of the block index and a run, since each is a range of keys with sums. A table is
//! a sequence of rows in ascending order. All fields are varints (LEB128), and differences wrap.
//!
//! ```text
//! first color      less the previous row's last color
//! first number     less the previous row's last number, if the color is the same
//! last color       less the first color
//! last number      less the first number, if the color is the same
//! offset, len, crc
//! records, encoded, payload, tagged, max_time
//! has_duplicates   0 or 1
//! ```

use std::ops::Range;

use flexlog_protocol::record::headers;
use flexlog_protocol::{Attributes, Color, SeqNum, UnixNanos, limits};

/// What records are sorted by.
pub(crate) type Key = (Color, SeqNum);

/// The keys that records can have.
pub(crate) const ALL_KEYS: Range<Key> = (Color(0), SeqNum::MIN)..(Color(u64::MAX), SeqNum::MAX);

/// The smallest bound above a key.
pub(crate) fn above((color, number): Key) -> Key {
    (color, number.above())
}

/// The part of a color's `numbers` that is within `keys`, unless it is empty.
pub(crate) fn clip(keys: &Range<Key>, color: Color, numbers: Range<SeqNum>) -> Option<Range<SeqNum>> {
    let start = keys.start.max((color, numbers.start));
    let end = keys.end.min((color, numbers.end));
    (start < end).then_some(start.1..end.1)
}

/// Sums over records. Format 1 stores only `records`, and `encoded` for runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sums {
    pub(crate) records: u64,
    /// Bytes of the encoded forms, before compression.
    pub(crate) encoded: u64,
    /// Bytes of payloads and headers, as users count them.
    pub(crate) payload: u64,
    /// The number of records with tags.
    pub(crate) tagged: u64,
    pub(crate) max_time: Option<UnixNanos>,
}

impl Sums {
    /// The sums of one encoded record, and its tags. `None` if it is malformed.
    #[inline]
    pub(crate) fn of(encoded: &[u8]) -> Option<(Self, Tags<'_>)> {
        let (attributes, rest) = Attributes::split(encoded);
        let (headers, rest) = headers::split_section(rest)?;
        let (&count, rest) = rest.split_first().filter(|(count, _)| usize::from(**count) <= limits::MAX_TAGS)?;
        let mut payload = Tags(rest);
        for _ in 0..count {
            payload.next().filter(|tag| tag.len() <= limits::MAX_TAG_BYTES)?;
        }
        let sums = Self {
            records: 1,
            encoded: encoded.len() as u64,
            payload: (headers.len() + payload.0.len()) as u64,
            tagged: u64::from(count > 0),
            max_time: Attributes::decode(attributes)?.time,
        };
        Some((sums, Tags(&rest[..rest.len() - payload.0.len()])))
    }

    #[inline]
    pub(crate) fn add(&mut self, other: &Self) {
        self.records = self.records.saturating_add(other.records);
        self.encoded = self.encoded.saturating_add(other.encoded);
        self.payload = self.payload.saturating_add(other.payload);
        self.tagged = self.tagged.saturating_add(other.tagged);
        self.max_time = self.max_time.max(other.max_time);
    }

    pub(crate) fn total(rows: &[Row]) -> Self {
        let mut total = Self::default();
        for row in rows {
            total.add(&row.sums);
        }
        total
    }
}

/// Iterates over the tags of an encoded record.
pub(crate) struct Tags<'a>(&'a [u8]);

impl<'a> Iterator for Tags<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let (len, rest) = self.0.split_first()?;
        let (tag, rest) = rest.split_at_checked(usize::from(*len))?;
        self.0 = rest;
        Some(tag)
    }
}

/// Describes a block, a page of the block index, or a *run*: a file's records of one color in a range of numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub(crate) first: Key,
    pub(crate) last: Key,
    /// The offset of the block or page in the file.
    pub(crate) offset: u64,
    /// Bytes of the block or page. For a run, its share of the blocks.
    pub(crate) len: u64,
    /// The checksum of the page, or of the block's head.
    pub(crate) crc: u32,
    pub(crate) sums: Sums,
    /// Another file may have some records of this run too. Of two runs with the same record, one has this flag.
    pub(crate) has_duplicates: bool,
}

impl Row {
    pub(crate) fn new(first: Key, last: Key, sums: Sums) -> Self {
        Self { first, last, offset: 0, len: 0, crc: 0, sums, has_duplicates: false }
    }

    pub(crate) fn end(&self) -> u64 {
        self.offset.saturating_add(self.len)
    }

    pub(crate) fn keys(&self) -> Range<Key> {
        self.first..above(self.last)
    }

    pub(crate) fn has_one_color(&self) -> bool {
        self.first.0 == self.last.0
    }
}

/// The parts of `runs` that are within `keys`.
pub(crate) fn runs_in(runs: &[Row], keys: Range<Key>) -> impl Iterator<Item = (Color, Range<SeqNum>)> {
    let from = runs.partition_point(|run| run.last < keys.start);
    runs[from..].iter().map_while(move |run| {
        let color = run.first.0;
        Some((color, clip(&keys, color, run.first.1..run.last.1.above())?))
    })
}

/// Whether the rows are ascending, disjoint and not empty, and small enough that sums of their sizes cannot overflow.
pub(crate) fn is_table(rows: &[Row]) -> bool {
    /// 256 TiB, which no file approaches.
    const MAX_TOTAL: u64 = 1 << 48;
    let Sums { records, encoded, payload, tagged, .. } = Sums::total(rows);
    let len = rows.iter().map(|row| row.len).fold(0, u64::saturating_add);
    [len, records, encoded, payload, tagged].iter().all(|total| *total <= MAX_TOTAL)
        && rows.is_sorted_by(|a, b| a.last < b.first)
        && rows.iter().all(|row| row.first <= row.last && row.sums.records > 0)
}

pub(crate) fn encode_table(rows: &[Row]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut previous = ALL_KEYS.start;
    for row in rows {
        put_key(&mut bytes, previous, row.first);
        put_key(&mut bytes, row.first, row.last);
        let Sums { records, encoded, payload, tagged, max_time } = row.sums;
        let (crc, time, flag) = (row.crc.into(), UnixNanos::to_raw(max_time), row.has_duplicates.into());
        for value in [row.offset, row.len, crc, records, encoded, payload, tagged, time, flag] {
            put_varint(&mut bytes, value);
        }
        previous = row.last;
    }
    bytes
}

pub(crate) fn decode_table(mut bytes: &[u8]) -> Option<Vec<Row>> {
    // A row with a time takes about this much. Growing a long list would copy it again and again.
    let mut rows: Vec<Row> = Vec::with_capacity(bytes.len() / 22);
    while !bytes.is_empty() {
        let first = take_key(&mut bytes, rows.last().map_or(ALL_KEYS.start, |row| row.last))?;
        let last = take_key(&mut bytes, first)?;
        let mut values = [0; 9];
        for value in &mut values {
            *value = take_varint(&mut bytes)?;
        }
        let [offset, len, crc, records, encoded, payload, tagged, time, flag] = values;
        let sums = Sums { records, encoded, payload, tagged, max_time: UnixNanos::from_raw(time) };
        rows.push(Row { first, last, offset, len, crc: crc.try_into().ok()?, sums, has_duplicates: flag != 0 });
    }
    Some(rows)
}

/// Encodes a pair as its difference from the previous one. The second part restarts when the first changes.
pub(crate) fn put_pair(into: &mut Vec<u8>, previous: (u64, u64), pair: (u64, u64)) {
    put_varint(into, pair.0.wrapping_sub(previous.0));
    put_varint(into, if pair.0 == previous.0 { pair.1.wrapping_sub(previous.1) } else { pair.1 });
}

pub(crate) fn take_pair(bytes: &mut &[u8], previous: (u64, u64)) -> Option<(u64, u64)> {
    Some(match (take_varint(bytes)?, take_varint(bytes)?) {
        (0, step) => (previous.0, previous.1.wrapping_add(step)),
        (step, second) => (previous.0.wrapping_add(step), second),
    })
}

pub(crate) fn put_key(into: &mut Vec<u8>, previous: Key, key: Key) {
    put_pair(into, (previous.0.0, previous.1.to_raw()), (key.0.0, key.1.to_raw()));
}

pub(crate) fn take_key(bytes: &mut &[u8], previous: Key) -> Option<Key> {
    let (color, number) = take_pair(bytes, (previous.0.0, previous.1.to_raw()))?;
    Some((Color(color), SeqNum::from_raw(number)))
}

#[inline]
pub(crate) fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push(value as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for nth in 0..10 {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * nth);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_with_impossible_sizes_is_refused() {
        let row = |key| Row::new(key, key, Sums { records: 1, ..Sums::default() });
        let sizes: [fn(&mut Row) -> &mut u64; 5] = [
            |row| &mut row.len,
            |row| &mut row.sums.records,
            |row| &mut row.sums.encoded,
            |row| &mut row.sums.payload,
            |row| &mut row.sums.tagged,
        ];
        for size in sizes {
            for (value, is_valid) in [(1 << 40, true), (1 << 48, false), (1 << 63, false), (u64::MAX, false)] {
                let mut rows = [ALL_KEYS.start, above(ALL_KEYS.start)].map(row);
                for row in &mut rows {
                    *size(row) = value;
                }
                assert_eq!(is_table(&rows), is_valid, "{rows:?}");
            }
        }
    }
}
