//! A set of numbers of any colors.

use std::collections::BTreeMap;
use std::ops::Range;

use flexlog_protocol::SeqNum;
use flexlog_protocol::refill::CopyRange;

use crate::ssd::rows::{ALL_KEYS, Key, clip, put_key, put_varint, take_key, take_varint};

/// The exclusive end of each range, by its start. Ranges are not empty, and neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Ranges(BTreeMap<Key, SeqNum>);

impl Ranges {
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = CopyRange> {
        self.0.iter().map(|(&(color, from), &upto)| (color, from, upto))
    }

    /// The parts that are within `keys`.
    pub(super) fn within(&self, keys: Range<Key>) -> impl Iterator<Item = CopyRange> {
        let before = self.0.range(..keys.start).next_back();
        let candidates = before.into_iter().chain(self.0.range(keys.start..keys.end.max(keys.start)));
        candidates.filter_map(move |(&(color, from), &upto)| {
            clip(&keys, color, from..upto).map(|part| (color, part.start, part.end))
        })
    }

    pub(super) fn insert(&mut self, range @ (color, from, upto): CopyRange) {
        if from >= upto {
            return;
        }
        self.remove(range);
        let upto = self.0.remove(&(color, upto)).unwrap_or(upto);
        match self.0.range_mut((color, SeqNum::MIN)..(color, from)).next_back() {
            Some((_, end)) if *end == from => *end = upto,
            _ => _ = self.0.insert((color, from), upto),
        }
    }

    pub(super) fn remove(&mut self, (color, from, upto): CopyRange) {
        while from < upto
            && let Some((&start, &end)) = self.0.range((color, SeqNum::MIN)..(color, upto)).next_back()
            && from < end
        {
            if start.1 < from {
                self.0.insert(start, from);
            } else {
                self.0.remove(&start);
            }
            if upto < end {
                self.0.insert((color, upto), end);
            }
        }
    }

    /// Appends the count, and then each range's start and end as a difference from the key before it.
    pub(super) fn put(&self, into: &mut Vec<u8>) {
        put_varint(into, self.0.len() as u64);
        let mut previous = ALL_KEYS.start;
        for key in self.iter().flat_map(|(color, from, upto)| [(color, from), (color, upto)]) {
            put_key(into, previous, key);
            previous = key;
        }
    }

    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut ranges = Self::default();
        let mut end = ALL_KEYS.start;
        for _ in 0..take_varint(bytes)? {
            let (color, from) = take_key(bytes, end)?;
            end = take_key(bytes, (color, from)).filter(|end| end.0 == color)?;
            ranges.insert((color, from, end.1));
        }
        Some(ranges)
    }
}

impl Extend<CopyRange> for Ranges {
    fn extend<I: IntoIterator<Item = CopyRange>>(&mut self, ranges: I) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl From<&[CopyRange]> for Ranges {
    fn from(list: &[CopyRange]) -> Self {
        let mut ranges = Self::default();
        ranges.extend(list.iter().copied());
        ranges
    }
}
