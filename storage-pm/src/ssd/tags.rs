//! The tag index of a file of format 1: which numbers of a color carry a tag.
//!
//! The index is sorted and may be large, so only the offsets of its parts stay in memory. They are computed at the
//! first lookup. After that, one read of about [`PART_BYTES`] finds the numbers.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::checksum::crc32c_append;
use flexlog_protocol::{Color, SeqNum, Tag, limits};

use super::format::TAG_HEADER;
use crate::layout::{u32_at, u64_at};

/// The maximum size of a part.
const PART_BYTES: usize = 8 << 10;

/// Encodes a tag index. It keeps the tags of one color in a map.
#[derive(Default)]
pub(super) struct TagsBuilder {
    pub(super) bytes: Vec<u8>,
    tags: BTreeMap<Vec<u8>, Vec<SeqNum>>,
}

impl TagsBuilder {
    pub(super) fn add(&mut self, tag: &[u8], number: SeqNum) {
        match self.tags.get_mut(tag) {
            // A record may carry a tag twice.
            Some(numbers) if numbers.last() == Some(&number) => {}
            Some(numbers) => numbers.push(number),
            None => drop(self.tags.insert(tag.to_vec(), vec![number])),
        }
    }

    pub(super) fn end_color(&mut self, color: Color) {
        for (tag, numbers) in std::mem::take(&mut self.tags) {
            put(&mut self.bytes, color.0, &tag, &numbers);
        }
    }
}

fn put(into: &mut Vec<u8>, color: u64, tag: &[u8], numbers: &[SeqNum]) {
    into.extend_from_slice(&color.to_le_bytes());
    into.extend_from_slice(&numbers[numbers.len() - 1].to_raw().to_le_bytes());
    into.extend_from_slice(&(numbers.len() as u32).to_le_bytes());
    into.extend_from_slice(&(tag.len() as u32).to_le_bytes());
    into.extend_from_slice(tag);
    into.resize(into.len().next_multiple_of(8), 0);
    numbers.iter().for_each(|number| into.extend_from_slice(&number.to_raw().to_le_bytes()));
}

/// A tag's entry in the tag index.
pub(super) struct TagEntry<'a> {
    pub(super) color: Color,
    pub(super) tag: &'a [u8],
    numbers: &'a [u8],
}

impl TagEntry<'_> {
    pub(super) fn numbers(&self) -> impl DoubleEndedIterator<Item = SeqNum> {
        numbers(self.numbers)
    }
}

fn numbers(bytes: &[u8]) -> impl DoubleEndedIterator<Item = SeqNum> {
    bytes.as_chunks::<8>().0.iter().map(|word| SeqNum::from_raw(u64_at(word, 0)))
}

/// Iterates over a tag index. Yields `None` for a malformed entry, and then ends.
pub(super) struct TagEntries<'a>(pub(super) &'a [u8]);

impl<'a> TagEntries<'a> {
    fn entry(bytes: &'a [u8]) -> Option<(TagEntry<'a>, &'a [u8])> {
        let (head, rest) = bytes.split_at_checked(TAG_HEADER)?;
        let count = u32_at(head, 16) as usize;
        let len = u32_at(head, 20) as usize;
        if len > limits::MAX_TAG_BYTES || count == 0 {
            return None;
        }
        let (tag, rest) = rest.split_at_checked(len.next_multiple_of(8))?;
        let (numbers, rest) = rest.split_at_checked(count.checked_mul(8)?)?;
        let last = u64_at(numbers, numbers.len() - 8);
        (last == u64_at(head, 8))
            .then_some((TagEntry { color: Color(u64_at(head, 0)), tag: &tag[..len], numbers }, rest))
    }
}

impl<'a> Iterator for TagEntries<'a> {
    type Item = Option<TagEntry<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let found = Self::entry(self.0);
        self.0 = found.as_ref().map_or(&[], |(_, rest)| rest);
        Some(found.map(|(entry, _)| entry))
    }
}

/// A part of a tag index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Part {
    /// The part's first key: color, tag and number.
    color: Color,
    tag: Tag,
    first: SeqNum,
    /// The part's byte range in the index.
    pub(super) bytes: Range<usize>,
    /// The checksum, continued from the file's seed.
    pub(super) crc: u32,
    /// The part holds only numbers of that tag, without an entry header.
    is_bare: bool,
}

impl Part {
    fn key(&self) -> (Color, &[u8], SeqNum) {
        (self.color, self.tag.as_bytes(), self.first)
    }

    /// The numbers of a tag in the bytes of this part.
    fn numbers_of(&self, bytes: &[u8], color: Color, tag: &Tag) -> Vec<SeqNum> {
        if self.is_bare {
            let is_same_tag = (self.color, &self.tag) == (color, tag);
            return if is_same_tag { numbers(bytes).collect() } else { Vec::new() };
        }
        let mut entries = TagEntries(bytes).flatten();
        let entry = entries.find(|entry| (entry.color, entry.tag) == (color, &tag.as_bytes()[..]));
        entry.map_or(Vec::new(), |entry| entry.numbers().collect())
    }
}

/// The directory of the parts of a file's tag index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TagParts(Vec<Part>);

impl TagParts {
    /// Splits a whole index into parts. `None` if it is malformed.
    pub(super) fn of(index: &[u8], seed: u32) -> Option<Self> {
        let mut parts: Vec<Part> = Vec::new();
        let mut entries = TagEntries(index);
        let mut at = 0;
        while let Some(entry) = entries.next() {
            let TagEntry { color, tag, numbers: bytes } = entry?;
            let start = at;
            let end = index.len() - entries.0.len();
            at = end;
            let tag = || Tag::new(Bytes::copy_from_slice(tag)).ok();
            let first = SeqNum::from_raw(u64_at(bytes, 0));
            if end - start <= PART_BYTES {
                match parts.last_mut().filter(|part| !part.is_bare && end - part.bytes.start <= PART_BYTES) {
                    Some(part) => part.bytes.end = end,
                    None => {
                        parts.push(Part { color, tag: tag()?, first, bytes: start..end, crc: 0, is_bare: false });
                    }
                }
                continue;
            }
            let mut from = end - bytes.len();
            for piece in bytes.chunks(PART_BYTES) {
                let first = SeqNum::from_raw(u64_at(piece, 0));
                let bytes = from..from + piece.len();
                from = bytes.end;
                parts.push(Part { color, tag: tag()?, first, bytes, crc: 0, is_bare: true });
            }
        }
        for part in &mut parts {
            part.crc = crc32c_append(seed, &index[part.bytes.clone()]);
        }
        parts.is_sorted_by(|a, b| a.key() < b.key()).then_some(Self(parts))
    }

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let tags: usize = self.0.iter().map(|part| part.tag.as_bytes().len()).sum();
        (size_of::<Self>() + tags + self.0.capacity() * size_of::<Part>()) as u64
    }

    /// The first `limit` numbers of a tag in `from..upto`. `load` reads a part.
    pub(super) fn first<E>(
        &self,
        (color, tag): (Color, &Tag),
        (from, upto): (SeqNum, SeqNum),
        limit: usize,
        load: impl Fn(&Part) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<SeqNum>, E> {
        let start = self.0.partition_point(|part| part.key() <= (color, tag.as_bytes(), from)).saturating_sub(1);
        let mut found = Vec::new();
        for part in self.0[start..].iter().take_while(|part| part.key() < (color, tag.as_bytes(), upto)) {
            let numbers = part.numbers_of(&load(part)?, color, tag).into_iter();
            found.extend(numbers.filter(|number| (from..upto).contains(number)).take(limit - found.len()));
            if found.len() == limit {
                break;
            }
        }
        Ok(found)
    }

    /// The last number of a tag in `from..upto`.
    pub(super) fn last<E>(
        &self,
        (color, tag): (Color, &Tag),
        (from, upto): (SeqNum, SeqNum),
        load: impl Fn(&Part) -> Result<Vec<u8>, E>,
    ) -> Result<Option<SeqNum>, E> {
        let end = self.0.partition_point(|part| part.key() < (color, tag.as_bytes(), upto));
        for part in self.0[..end].iter().rev() {
            let numbers = part.numbers_of(&load(part)?, color, tag);
            if let Some(last) = numbers.into_iter().rfind(|number| *number < upto) {
                return Ok(Some(last).filter(|last| *last >= from));
            }
            // Earlier parts have smaller tags or smaller numbers.
            if part.key() <= (color, tag.as_bytes(), from) {
                break;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {

    use flexlog_protocol::Epoch;

    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn lookups_by_part_match_the_whole_index() {
        let mut index = Vec::new();
        let tags: Vec<(u64, Vec<u8>, Vec<SeqNum>)> = (0..300_u32)
            .map(|nth| {
                let color = u64::from(nth / 100);
                let name = format!("{:03}", nth % 100).into_bytes();
                let count = if nth % 90 == 7 { 5000 } else { 1 + nth % 40 };
                (color, name, (0..count).map(|i| n(nth + 3 * i)).collect())
            })
            .collect();
        tags.iter().for_each(|(color, tag, numbers)| put(&mut index, *color, tag, numbers));
        let parts = TagParts::of(&index, 7).unwrap();
        assert!(parts.0.len() > 20 && parts.bytes() < index.len() as u64 / 20);
        let load = |part: &Part| {
            let bytes = index[part.bytes.clone()].to_vec();
            assert!(bytes.len() <= PART_BYTES && crc32c_append(7, &bytes) == part.crc);
            Ok::<_, !>(bytes)
        };
        for (color, name, numbers) in &tags {
            let tag = Tag::new(name.clone()).unwrap();
            let of = (Color(*color), &tag);
            for (from, upto) in
                [(n(0), n(u32::MAX)), (numbers[0], numbers[0]), (n(100), n(3100)), (n(14_000), n(14_500))]
            {
                let within: Vec<SeqNum> = numbers.iter().copied().filter(|m| (from..upto).contains(m)).collect();
                assert_eq!(parts.first(of, (from, upto), usize::MAX, load).unwrap(), within);
                assert_eq!(parts.first(of, (from, upto), 2, load).unwrap(), within[..within.len().min(2)]);
                assert_eq!(parts.last(of, (from, upto), load).unwrap(), within.last().copied());
            }
        }
        let none = Tag::new("0505").unwrap();
        assert_eq!(parts.last((Color(1), &none), (n(0), n(u32::MAX)), load).unwrap(), None);
        assert_eq!(TagParts::of(&index[..index.len() - 8], 7), None);
        assert_eq!(TagParts::of(&[], 7).unwrap().first((Color(1), &none), (n(0), n(9)), 9, load).unwrap(), []);
    }
}
