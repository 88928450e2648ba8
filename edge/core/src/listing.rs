//! Listing keys by prefix.
//!
//! A page is read like one key. That key, `~range/…`, describes a [`Scan`]; its value has the page's entries, and its
//! version is a digest of their keys and versions. So validating the key validates the range: a key that was added to
//! the page, changed or removed gives another version.

use std::ops::Bound;

use crate::data::{Key, Place, Value, Versioned, Writes, bytes_of};
use crate::limits::{KEYS, PAGE_BYTES, PAGE_KEYS};
use crate::reserved::RANGE;
use crate::system;

/// The reserved keys lie between these two strings, in the middle of the users' keys.
const RESERVED_START: &str = "~";
const RESERVED_END: &str = "\x7f";

/// A request for one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing<'a> {
    /// The key prefix; may be empty.
    pub prefix: &'a str,
    /// The page begins after this key, in the order of the listing. A run takes an empty one as `None`.
    pub after: Option<&'a str>,
    /// The maximum number of entries in the page: 1 to [`PAGE_KEYS`].
    pub limit: usize,
    /// Whether the keys descend. They are ordered by their UTF-8 bytes.
    pub is_reverse: bool,
}

impl<'a> Listing<'a> {
    /// The first page, in ascending order.
    #[must_use]
    pub fn new(prefix: &'a str, limit: usize) -> Self {
        Self { prefix, after: None, limit, is_reverse: false }
    }
}

/// The result of a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// Keys and values, in the order of the listing.
    pub entries: Vec<(Key, Value)>,
    /// The [`Listing::after`] of the next page; `None` on the last.
    pub next: Option<Key>,
}

/// A range of keys, and how many are read from which of its ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scan {
    /// Inclusive. Unless it is a reserved key, the range leaves out all reserved keys.
    start: String,
    /// Exclusive.
    end: Option<String>,
    limit: usize,
    is_reverse: bool,
}

pub(crate) type Interval<'a> = (Bound<&'a str>, Bound<&'a str>);

/// The least string above `key`.
fn successor(key: &str) -> String {
    format!("{key}\0")
}

/// The least string above all that begin with `prefix`.
fn prefix_end(prefix: &str) -> Option<String> {
    prefix.char_indices().rev().find_map(|(at, last)| {
        let next = (last..=char::MAX).nth(1)?;
        Some(format!("{}{next}", &prefix[..at]))
    })
}

impl Scan {
    /// The scan for a listing's page, if the run has not written into the range.
    pub(crate) fn new(listing: &Listing<'_>) -> Self {
        let Listing { prefix, after, limit, is_reverse } = *listing;
        // One extra entry shows whether another page follows.
        let mut scan = Self { start: prefix.to_owned(), end: prefix_end(prefix), limit: limit + 1, is_reverse };
        match after {
            Some(after) if is_reverse => scan.lower_end(after.to_owned()),
            Some(after) => scan.raise_start(successor(after)),
            None => {}
        }
        scan
    }

    fn is_reserved(&self) -> bool {
        self.start.starts_with(RESERVED_START)
    }

    fn raise_start(&mut self, start: String) {
        if start > self.start {
            let is_skipped = start.starts_with(RESERVED_START) && !self.is_reserved();
            self.start = if is_skipped { RESERVED_END.to_owned() } else { start };
        }
    }

    fn lower_end(&mut self, end: String) {
        if self.end.as_ref().is_none_or(|own| end < *own) {
            self.end = Some(end);
        }
    }

    /// `~range/START\0END/LENGTH OF START/LIMIT/FLAGS`, so that the keys of scans are ordered by their starts.
    pub(crate) fn key(&self) -> Key {
        let flags = u8::from(self.is_reverse) | u8::from(self.end.is_some()) << 1;
        let end = self.end.as_deref().unwrap_or_default();
        format!("{RANGE}{}\0{end}/{}/{}/{flags}", self.start, self.start.len(), self.limit).into()
    }

    /// The scan that a key of a run's reads describes; `None` for an ordinary key.
    #[must_use]
    pub fn from_key(key: &str) -> Option<Self> {
        let mut fields = key.strip_prefix(RANGE)?.rsplitn(4, '/');
        let mut number = || fields.next()?.parse::<usize>().ok();
        let flags = number()?;
        let limit = number().filter(|limit| *limit <= PAGE_KEYS + 1 + KEYS)?;
        let start_bytes = number()?;
        let (start, end) = fields.next()?.split_at_checked(start_bytes)?;
        let end = end.strip_prefix('\0')?;
        Some(Self {
            start: start.to_owned(),
            end: (flags & 2 != 0).then(|| end.to_owned()),
            limit,
            is_reverse: flags & 1 != 0,
        })
    }

    /// Whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        *key >= *self.start
            && self.end.as_deref().is_none_or(|end| key < end)
            && key.starts_with(RESERVED_START) == self.is_reserved()
    }

    /// The range, as up to two intervals that are not empty.
    fn intervals(&self) -> impl DoubleEndedIterator<Item = Interval<'_>> {
        let start = self.start.as_str();
        let end = self.end.as_deref();
        let end_before = |bound: &'static str| Some(end.map_or(bound, |end| end.min(bound)));
        let parts = if self.is_reserved() {
            [Some((start, end_before(RESERVED_END))), None]
        } else {
            [Some((start, end_before(RESERVED_START))), Some((start.max(RESERVED_END), end))]
        };
        let parts = parts.into_iter().flatten().filter(|(start, end)| end.is_none_or(|end| *start < end));
        parts.map(|(start, end)| (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded)))
    }

    /// The items of an ordered collection that are in the range, in the scan's order. `range` looks up an interval.
    pub(crate) fn walk<'a, I: DoubleEndedIterator>(
        &'a self,
        range: impl FnMut(Interval<'a>) -> I,
    ) -> impl Iterator<Item = I::Item> {
        let mut items = self.intervals().flat_map(range);
        std::iter::from_fn(move || if self.is_reverse { items.next_back() } else { items.next() })
    }

    /// The first page of `entries`, which are those of the range in the scan's order.
    pub(crate) fn take_page<'a>(
        &self,
        entries: impl Iterator<Item = (&'a Key, &'a Versioned)>,
    ) -> Vec<(Key, Versioned)> {
        let mut page = Vec::new();
        let mut bytes = 0;
        for (key, entry) in entries.take(self.limit) {
            page.push((key.clone(), entry.clone()));
            bytes += bytes_of(key, entry.value.as_ref());
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        page
    }

    /// The last key of a page that a limit has ended; `None` if the page has the whole range.
    fn truncated_at<'a>(&self, page: &'a [(Key, Versioned)]) -> Option<&'a Key> {
        let bytes: usize = page.iter().map(|(key, entry)| bytes_of(key, entry.value.as_ref())).sum();
        let (last, _) = page.last()?;
        (page.len() >= self.limit || bytes >= PAGE_BYTES).then_some(last)
    }

    /// The part of the range of which this page has all keys.
    #[must_use]
    pub fn covered_by(&self, page: &[(Key, Versioned)]) -> Self {
        let mut covered = self.clone();
        match self.truncated_at(page) {
            Some(last) if self.is_reverse => covered.raise_start(last.to_string()),
            Some(last) => covered.lower_end(successor(last)),
            None => {}
        }
        covered
    }

    /// Reads one more entry for each that the run has deleted, so that its page is still full.
    pub(crate) fn extend_for_deletions(&mut self, writes: &Writes) {
        self.limit += writes.iter().filter(|(key, value)| value.is_none() && self.contains(key)).count().min(KEYS);
    }

    /// The page of at most `limit` entries that a run sees: the stored one with the run's own writes.
    pub(crate) fn merge(&self, stored: Vec<(Key, Versioned)>, writes: &Writes, limit: usize) -> Page {
        let covered = self.covered_by(&stored);
        let mut next = self.truncated_at(&stored).cloned();
        let mut merged: Writes = stored.into_iter().map(|(key, entry)| (key, entry.value)).collect();
        let own = writes.iter().filter(|(key, _)| covered.contains(key));
        merged.extend(own.map(|(key, value)| (key.clone(), value.clone())));
        let mut entries: Vec<_> = merged.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        if self.is_reverse {
            entries.reverse();
        }
        if entries.len() > limit {
            entries.truncate(limit);
            next = entries.last().map(|(key, _)| key.clone());
        }
        Page { entries, next }
    }
}

/// 63 bits of a hash. The highest bit is set, so a primary that does not know ranges, and finds the key absent, never
/// validates a page.
pub(crate) fn page_version(page: &[(Key, Versioned)]) -> Place {
    let versions: Vec<_> = page.iter().map(|(key, entry)| (key, entry.version)).collect();
    let mut bytes = [0; 8];
    blake3::Hasher::new().update(&system::encode(&versions)).finalize_xof().fill(&mut bytes);
    Place(u64::from_le_bytes(bytes) | 1 << 63)
}

pub(crate) fn encode_page(page: &[(Key, Versioned)]) -> Versioned {
    Versioned { version: page_version(page), value: Some(system::encode(&page)) }
}

/// The entries in the value of a [`Scan`]'s key.
#[must_use]
pub fn decode_page(value: &[u8]) -> Option<Vec<(Key, Versioned)>> {
    postcard::from_bytes(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Data;
    use crate::view::View;

    const STORED: [&str; 12] =
        ["a", "a\0", "a/1", "a/2", "a0", "}", "~code", "\x7f", "é", "\u{d7ff}x", "\u{e000}", "\u{10ffff}a"];

    fn data(value: &Value) -> Data {
        let mut data = Data::default();
        STORED.iter().for_each(|key| data.set((*key).into(), Versioned::written(Some(value.clone()), Place(1))));
        data
    }

    fn all_pages(data: &Data, writes: &Writes, first: Listing<'_>) -> Vec<Vec<String>> {
        let mut pages = Vec::new();
        let mut after = first.after.map(Key::from);
        loop {
            let mut scan = Scan::new(&Listing { after: after.as_deref(), ..first });
            scan.extend_for_deletions(writes);
            assert_eq!(Scan::from_key(&scan.key()).as_ref(), Some(&scan));
            let page = scan.merge(View { data, date: 0 }.page(&scan), writes, first.limit);
            pages.push(page.entries.iter().map(|(key, _)| key.to_string()).collect());
            after = page.next;
            if after.is_none() {
                return pages;
            }
        }
    }

    #[test]
    fn pages_equal_a_filter_of_all_keys() {
        let data = data(&Value::default());
        let writes = Writes::from([("a/1".into(), None), ("a".into(), None), ("a/3".into(), Some(Value::default()))]);
        let mut visible: Vec<_> = STORED.into_iter().filter(|key| !["a", "a/1", "~code"].contains(key)).collect();
        visible.push("a/3");
        visible.sort_unstable();
        for prefix in ["", "a", "a/", "b", "}", "\u{d7ff}", "\u{10ffff}"] {
            for after in STORED.into_iter().chain(["", "~", "~zz"]).map(Some).chain([None]) {
                for (limit, is_reverse) in [(1, false), (1, true), (3, false), (3, true)] {
                    let follows =
                        |key: &str| after.is_none_or(|after| if is_reverse { key < after } else { key > after });
                    let mut keys = visible.clone();
                    keys.retain(|key| key.starts_with(prefix) && follows(key));
                    if is_reverse {
                        keys.reverse();
                    }
                    let expected: Vec<&[&str]> = if keys.is_empty() { vec![&[]] } else { keys.chunks(limit).collect() };
                    let listing = Listing { prefix, after, limit, is_reverse };
                    assert_eq!(all_pages(&data, &writes, listing), expected, "{listing:?}");
                }
            }
        }
    }

    #[test]
    fn large_values_shorten_pages_and_none_is_lost() {
        let data = data(&vec![0; PAGE_BYTES / 4].into());
        let pages = all_pages(&data, &Writes::new(), Listing::new("", PAGE_KEYS));
        assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 3]);
    }
}
