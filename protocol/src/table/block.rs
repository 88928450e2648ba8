//! A block: sorted entries, each without the prefix that its key shares with the previous one.
//!
//! ```text
//! entry   shared length, suffix length, value length (varints) | suffix | value
//! ```

use std::cmp::Ordering;
use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use crate::limit;

/// A block is full with this many entries, or this many bytes.
const BLOCK_ENTRIES: usize = 48;
const BLOCK_BYTES: usize = 4096;
/// The spare bytes of a block that has grown. Doubling would waste a third of the memory.
const GROWTH: usize = 48;

/// An entry as it is stored.
struct Stored<'a> {
    shared: usize,
    suffix: &'a [u8],
    value: &'a [u8],
    /// The offset of the next entry.
    end: usize,
}

#[inline]
fn read(bytes: &[u8], at: usize) -> Option<Stored<'_>> {
    let mut rest = bytes.get(at..)?;
    let [shared, suffix, value] = match *rest {
        [] => return None,
        [shared, suffix, value, ..] if shared | suffix | value < 0x80 => {
            rest = &rest[3..];
            [shared.into(), suffix.into(), value.into()]
        }
        _ => {
            let mut length = || usize::try_from(decode_varint(&mut rest).ok()?).ok();
            [length()?, length()?, length()?]
        }
    };
    let (suffix, rest) = rest.split_at_checked(suffix)?;
    let (value, rest) = rest.split_at_checked(value)?;
    Some(Stored { shared, suffix, value, end: bytes.len() - rest.len() })
}

fn write(into: &mut Vec<u8>, shared: usize, suffix: &[u8], value: &[u8]) {
    for length in [shared, suffix.len(), value.len()] {
        encode_varint(length as u64, into);
    }
    into.extend_from_slice(suffix);
    into.extend_from_slice(value);
}

#[inline]
pub(super) fn common_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

/// Where a key is, or would be.
struct Place<'a> {
    at: usize,
    /// The bytes that the key shares with the entry before `at`.
    shared: usize,
    /// The entry at `at`, and the bytes that the key shares with it.
    next: Option<(Stored<'a>, usize)>,
    is_found: bool,
}

/// Sorted entries in their stored form.
#[derive(Clone, Debug, Default)]
pub struct Block {
    bytes: Vec<u8>,
    len: usize,
}

impl Block {
    /// Copies a block from its [bytes](Self::as_bytes). `None` if they are empty, malformed or unsorted.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (mut key, mut at, mut len) = (Vec::new(), 0, 0);
        while at < bytes.len() {
            let entry = read(bytes, at)?;
            // A search relies on `shared` being all that two keys share.
            if key.get(entry.shared..)?.first() >= entry.suffix.first() && len > 0 {
                return None;
            }
            key.truncate(entry.shared);
            key.extend_from_slice(entry.suffix);
            (at, len) = (entry.end, len + 1);
        }
        (len > 0).then(|| Self { bytes: bytes.to_vec(), len })
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The share of a full block that it takes, in quarters.
    pub(super) fn quarters(&self) -> usize {
        (4 * self.len / limit!(BLOCK_ENTRIES)).max(4 * self.bytes.len() / BLOCK_BYTES)
    }

    pub(super) fn first_key(&self) -> &[u8] {
        read(&self.bytes, 0).map_or(&[], |entry| entry.suffix)
    }

    /// Returns the value of the entry at the offset `at`, turns `key` from the previous key into its own, and advances.
    #[inline]
    pub fn step(&self, at: &mut usize, key: &mut Vec<u8>) -> Option<Range<usize>> {
        let entry = read(&self.bytes, *at)?;
        key.truncate(entry.shared);
        key.extend_from_slice(entry.suffix);
        *at = entry.end;
        Some(entry.end - entry.value.len()..entry.end)
    }

    /// Calls `visit` with each key and its value.
    pub fn for_each(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        let (mut at, mut key) = (0, Vec::new());
        while let Some(value) = self.step(&mut at, &mut key) {
            visit(&key, &self.bytes[value]);
        }
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &[u8]> {
        let entries = std::iter::successors(read(&self.bytes, 0), |entry| read(&self.bytes, entry.end));
        entries.map(|entry| entry.value)
    }

    #[inline]
    fn find(&self, key: &[u8]) -> Place<'_> {
        // Each entry's place depends on the previous one. These loads do not, so their cache misses overlap.
        std::hint::black_box(self.bytes.iter().step_by(64).fold(0, |all, byte| all | byte));
        let (mut at, mut shared) = (0, 0);
        while let Some(entry) = read(&self.bytes, at) {
            if entry.shared < shared {
                let common = entry.shared;
                return Place { at, shared, next: Some((entry, common)), is_found: false };
            }
            if entry.shared == shared {
                let more = common_len(entry.suffix, &key[shared..]);
                let order = entry.suffix.get(more).cmp(&key.get(shared + more));
                if order != Ordering::Less {
                    return Place { at, shared, next: Some((entry, shared + more)), is_found: order.is_eq() };
                }
                shared += more;
            }
            at = entry.end;
        }
        Place { at, shared, next: None, is_found: false }
    }

    /// The offset of the first entry at or above `key`. [`Self::step`] may take `key` for the previous one there.
    #[must_use]
    pub fn offset_of(&self, key: &[u8]) -> usize {
        self.find(key).at
    }

    #[inline]
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let place = self.find(key);
        place.next.filter(|_| place.is_found).map(|(entry, _)| entry.value)
    }

    pub(super) fn ceiling(&self, key: &[u8]) -> Option<&[u8]> {
        self.find(key).next.map(|(entry, _)| entry.value)
    }

    /// Sets or removes a key's value. Passes the previous one to `on_previous`.
    pub(super) fn put(&mut self, key: &[u8], value: Option<&[u8]>, on_previous: impl FnOnce(&[u8])) {
        let Place { at, shared, next, is_found } = self.find(key);
        let mut patch = Vec::new();
        let end = match (next, value) {
            (Some((entry, _)), Some(value)) if is_found => {
                on_previous(entry.value);
                let end = entry.end;
                if entry.value.len() == value.len() {
                    return self.bytes[end - value.len()..end].copy_from_slice(value);
                }
                write(&mut patch, shared, entry.suffix, value);
                end
            }
            (Some((entry, _)), None) if is_found => {
                on_previous(entry.value);
                let after = read(&self.bytes, entry.end).filter(|after| after.shared > shared);
                if let Some(after) = &after {
                    write(&mut patch, shared, &[&key[shared..after.shared], after.suffix].concat(), after.value);
                }
                let end = after.map_or(entry.end, |after| after.end);
                self.len -= 1;
                end
            }
            (next, Some(value)) => {
                patch.reserve(key.len() + value.len() + GROWTH);
                write(&mut patch, shared, &key[shared..], value);
                let next = next.filter(|(entry, common)| *common > entry.shared);
                if let Some((entry, common)) = &next {
                    write(&mut patch, *common, &entry.suffix[common - entry.shared..], entry.value);
                }
                let end = next.map_or(at, |(entry, _)| entry.end);
                self.len += 1;
                end
            }
            (_, None) => return,
        };
        self.replace(at..end, &patch);
    }

    fn replace(&mut self, range: Range<usize>, patch: &[u8]) {
        let old_len = self.bytes.len();
        let len = old_len + patch.len() - range.len();
        if len > self.bytes.capacity() {
            self.bytes.reserve_exact(len - old_len + GROWTH);
        }
        self.bytes.resize(len.max(old_len), 0);
        self.bytes.copy_within(range.end..old_len, range.start + patch.len());
        self.bytes[range.start..][..patch.len()].copy_from_slice(patch);
        self.bytes.truncate(len);
        if self.bytes.capacity() > len + 2 * GROWTH {
            self.bytes.shrink_to_fit();
        }
    }

    /// Keeps the first half of the entries. Returns the shortest key that separates it from the second, and that half.
    pub(super) fn split(&mut self) -> (Vec<u8>, Self) {
        let (mut at, mut key, mut right) = (0, Vec::new(), Builder::default());
        let half = self.len / 2;
        for _ in 0..half {
            self.step(&mut at, &mut key);
        }
        let (end, last) = (at, key.clone());
        while let Some(value) = self.step(&mut at, &mut key) {
            right.push(&key, &self.bytes[value]);
        }
        self.bytes.truncate(end);
        self.bytes.shrink_to_fit();
        self.len = half;
        let right = right.take();
        // Short bounds keep the inner nodes in the processor's cache.
        (right.first_key()[..=common_len(&last, right.first_key())].to_vec(), right)
    }

    /// Appends the entries of a block with higher keys.
    pub(super) fn append(&mut self, higher: &Self) {
        let mut both = Builder::default();
        self.for_each(|key, value| both.push(key, value));
        higher.for_each(|key, value| both.push(key, value));
        *self = both.take();
    }
}

/// Builds blocks from ascending keys.
#[derive(Debug, Default)]
pub struct Builder {
    block: Block,
    last: Vec<u8>,
}

impl Builder {
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        debug_assert!(self.is_empty() || *self.last < *key, "keys must ascend");
        let shared = common_len(&self.last, key);
        write(&mut self.block.bytes, shared, &key[shared..], value);
        self.block.len += 1;
        self.last.truncate(shared);
        self.last.extend_from_slice(&key[shared..]);
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.block.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.block.len == 0
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.block.quarters() >= 4
    }

    #[must_use]
    pub fn last_key(&self) -> &[u8] {
        &self.last
    }

    /// Returns the block so far, and starts the next.
    pub fn take(&mut self) -> Block {
        let block = self.block.clone();
        self.block.bytes.clear();
        self.block.len = 0;
        self.last.clear();
        block
    }
}
