//! A set of sequence numbers in about a byte for each run of consecutive ones.
//!
//! ```text
//! chunk   its first number (8 bytes, little-endian) | up to 256 runs
//! run     varint: 2 · (length − 1) + whether a gap follows | varint: the gap, if it is not 0
//! ```
//!
//! A run's *gap* is the count of numbers between it and the run before it, minus one.

use std::collections::BTreeMap;
use std::fmt;
use std::iter::Peekable;
use std::ops::{Bound, Range};
use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use crate::SeqNum;

/// The most runs of a chunk. A lookup decodes one chunk, and an insertion encodes it again.
const MAX_RUNS: usize = 256;
/// An upper bound on the encoded bytes around a chunk's runs.
const CHUNK_OVERHEAD: usize = 24;

type Run = Range<SeqNum>;

#[derive(Clone, PartialEq, Eq, Default)]
struct Chunk {
    first: SeqNum,
    end: SeqNum,
    runs: usize,
    bytes: Vec<u8>,
}

impl Chunk {
    /// Appends a run that lies above the others, and touches none.
    fn push(&mut self, run: &Run) {
        let mut gap = 0;
        if self.runs == 0 {
            self.first = run.start;
        } else {
            gap = run.start.to_raw() - self.end.to_raw() - 1;
        }
        encode_varint(2 * (length(run) - 1) + u64::from(gap > 0), &mut self.bytes);
        if gap > 0 {
            encode_varint(gap, &mut self.bytes);
        }
        self.end = run.end;
        self.runs += 1;
    }

    fn iter(&self) -> Runs<'_> {
        Runs { next: self.first.to_raw(), bytes: &self.bytes }
    }
}

/// Decodes the runs of a chunk.
struct Runs<'a> {
    next: u64,
    bytes: &'a [u8],
}

impl Runs<'_> {
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        match *self.bytes {
            [] => None,
            [byte @ 0..0x80, ..] => {
                self.bytes = &self.bytes[1..];
                Some(byte.into())
            }
            _ => decode_varint(&mut self.bytes).ok(),
        }
    }
}

impl Iterator for Runs<'_> {
    type Item = Run;

    #[inline]
    fn next(&mut self) -> Option<Run> {
        let head = self.varint()?;
        let gap = if head & 1 == 1 { self.varint()? } else { 0 };
        let start = self.next.checked_add(gap)?;
        let end = start.checked_add(head / 2 + 1)?;
        self.next = end.saturating_add(1);
        Some(SeqNum::from_raw(start)..SeqNum::from_raw(end))
    }
}

fn length(run: &Run) -> u64 {
    run.end.to_raw() - run.start.to_raw()
}

/// Whether a range has numbers, and its end is in their epoch.
#[must_use]
pub fn is_run(numbers: &Range<SeqNum>) -> bool {
    numbers.start < numbers.end && numbers.start.epoch() == numbers.end.epoch()
}

/// A set of numbers, as maximal runs within epochs. A clone shares their memory.
#[derive(Clone, Default)]
pub struct NumberSet {
    /// By their exclusive ends.
    chunks: BTreeMap<SeqNum, Arc<Chunk>>,
    runs: usize,
    bytes: usize,
}

impl NumberSet {
    #[must_use]
    pub const fn new() -> Self {
        Self { chunks: BTreeMap::new(), runs: 0, bytes: 0 }
    }

    /// The number of runs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.runs
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs == 0
    }

    /// An upper bound on the length of its encoding.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.bytes + CHUNK_OVERHEAD * self.chunks.len()
    }

    /// The shortest range that contains the set.
    #[must_use]
    pub fn hull(&self) -> Run {
        let ends = self.chunks.values().next().zip(self.chunks.keys().next_back());
        ends.map_or(SeqNum::MIN..SeqNum::MIN, |(lowest, end)| lowest.first..*end)
    }

    pub fn iter(&self) -> impl Iterator<Item = Run> {
        self.runs_from(SeqNum::MIN)
    }

    fn chunks_from(&self, from: SeqNum) -> impl Iterator<Item = &Chunk> {
        self.chunks.range((Bound::Excluded(from), Bound::Unbounded)).map(|(_, chunk)| &**chunk)
    }

    /// The whole runs that have a number at or above `from`.
    pub fn runs_from(&self, from: SeqNum) -> impl Iterator<Item = Run> {
        self.chunks_from(from).flat_map(Chunk::iter).skip_while(move |run| run.end <= from)
    }

    /// The whole runs that have one of `numbers`.
    pub fn overlapping(&self, numbers: Run) -> impl Iterator<Item = Run> {
        self.runs_from(numbers.start).take_while(move |run| run.start.max(numbers.start) < numbers.end)
    }

    /// How many of `numbers` it has.
    #[must_use]
    pub fn count_in(&self, numbers: Run) -> u64 {
        let Range { start, end } = numbers;
        self.overlapping(start..end).map(|run| length(&(run.start.max(start)..run.end.min(end)))).sum()
    }

    /// The run that contains `number`.
    #[must_use]
    pub fn run_at(&self, number: SeqNum) -> Option<Run> {
        self.runs_from(number).next().filter(|run| run.start <= number)
    }

    #[must_use]
    pub fn contains(&self, number: SeqNum) -> bool {
        self.run_at(number).is_some()
    }

    /// The first number from `from` on that it lacks.
    #[must_use]
    pub fn skip(&self, from: SeqNum) -> SeqNum {
        self.run_at(from).map_or(from, |run| run.end)
    }

    /// Looks up ascending numbers faster than [`Self::contains`].
    #[must_use]
    pub fn probe(&self) -> Probe<'_> {
        Probe { set: self, valid: SeqNum::MIN..SeqNum::MIN, runs: Runs { next: 0, bytes: &[] }.peekable() }
    }

    fn put(&mut self, chunk: Arc<Chunk>) {
        self.runs += chunk.runs;
        self.bytes += chunk.bytes.len();
        self.chunks.insert(chunk.end, chunk);
    }

    /// Takes the first chunk that ends at or above `from`, if it is wanted.
    fn take_if(&mut self, from: SeqNum, is_wanted: impl FnOnce(&Chunk) -> bool) -> Option<Arc<Chunk>> {
        let (&end, _) = self.chunks.range(from..).next().filter(|(_, chunk)| is_wanted(chunk))?;
        let chunk = self.chunks.remove(&end)?;
        self.runs -= chunk.runs;
        self.bytes -= chunk.bytes.len();
        Some(chunk)
    }

    /// Stores runs that touch no chunk, in chunks of about equal size.
    fn put_runs(&mut self, runs: &[Run]) {
        let chunks = runs.len().div_ceil(MAX_RUNS).max(1);
        for runs in runs.chunks(runs.len().div_ceil(chunks).max(1)) {
            let mut chunk = Chunk { bytes: Vec::with_capacity(2 * runs.len()), ..Chunk::default() };
            for run in runs {
                chunk.push(run);
            }
            chunk.bytes.shrink_to_fit();
            self.put(Arc::new(chunk));
        }
    }

    /// Adds numbers of one epoch.
    pub fn insert(&mut self, mut new: Run) {
        if new.is_empty() {
            return;
        }
        debug_assert!(is_run(&new), "{new:?} spans epochs");
        let end = self.hull().end;
        if end < new.start {
            let mut last = self.take_if(end, |last| last.runs < MAX_RUNS).unwrap_or_default();
            Arc::make_mut(&mut last).push(&new);
            return self.put(last);
        }
        // A short chunk takes in the next, so that chunks stay few while their runs merge.
        let mut runs = Vec::with_capacity(MAX_RUNS + 1);
        while let Some(chunk) = self.take_if(new.start, |next| next.first <= new.end || runs.len() < MAX_RUNS / 4) {
            if new.start <= chunk.first && chunk.end <= new.end {
                continue;
            }
            for run in chunk.iter() {
                if run.end < new.start || new.end < run.start {
                    runs.push(run);
                } else {
                    new = run.start.min(new.start)..run.end.max(new.end);
                }
            }
        }
        let at = runs.partition_point(|run| run.end < new.start);
        runs.insert(at, new);
        self.put_runs(&runs);
    }

    /// Adds the numbers of another set.
    pub fn merge(&mut self, mut other: Self) {
        if other.runs > self.runs {
            std::mem::swap(self, &mut other);
        }
        let missing = other.difference(self);
        for run in missing.iter() {
            self.insert(run);
        }
    }

    /// The numbers that `other` lacks. Chunks that both sets have are not decoded.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut result = Self::new();
        let mut theirs = other.probe();
        let changed = self.chunks.values().filter(|chunk| other.chunks.get(&chunk.end) != Some(*chunk));
        for Range { mut start, end } in changed.flat_map(|chunk| chunk.iter()) {
            while start < end {
                let next = theirs.next_run(start).unwrap_or(end..end);
                result.insert(start..next.start.min(end));
                start = next.end;
            }
        }
        result
    }

    /// Drops the runs that lie wholly below `bound`.
    pub fn drop_below(&mut self, bound: SeqNum) {
        while self.take_if(SeqNum::MIN, |lowest| lowest.end <= bound).is_some() {}
        if let Some(cut) = self.take_if(SeqNum::MIN, |lowest| lowest.iter().next().is_some_and(|run| run.end <= bound))
        {
            let kept: Vec<_> = cut.iter().filter(|run| run.end > bound).collect();
            self.put_runs(&kept);
        }
    }

    /// Each chunk's first number and encoded runs.
    pub(super) fn encoded(&self) -> impl Iterator<Item = (SeqNum, &[u8])> {
        self.chunks.values().map(|chunk| (chunk.first, &chunk.bytes[..]))
    }

    /// Appends an item of [`Self::encoded`]. `None` if it is malformed or out of order.
    pub(super) fn push_encoded(&mut self, first: SeqNum, bytes: &[u8]) -> Option<()> {
        let mut chunk = Chunk { first, end: first, runs: 0, bytes: bytes.to_vec() };
        let mut runs = Runs { next: first.to_raw(), bytes };
        while !runs.bytes.is_empty() {
            chunk.end = runs.next().filter(is_run)?.end;
            chunk.runs += 1;
        }
        let is_next = self.is_empty() || self.hull().end < first;
        (is_next && (1..=MAX_RUNS).contains(&chunk.runs)).then(|| self.put(Arc::new(chunk)))
    }
}

/// See [`NumberSet::probe`].
pub struct Probe<'a> {
    set: &'a NumberSet,
    /// The numbers whose next run is among `runs`, if they have one.
    valid: Run,
    runs: Peekable<Runs<'a>>,
}

impl Probe<'_> {
    /// The first run that has a number at or above `from`.
    #[inline]
    pub fn next_run(&mut self, from: SeqNum) -> Option<Run> {
        if !self.valid.contains(&from) {
            let chunk = self.set.chunks_from(from).next();
            self.valid.end = chunk.map_or(SeqNum::MAX, |chunk| chunk.end);
            self.runs = chunk.map_or(Runs { next: 0, bytes: &[] }, Chunk::iter).peekable();
        }
        self.valid.start = from;
        while self.runs.next_if(|run| run.end <= from).is_some() {}
        self.runs.peek().cloned()
    }

    #[inline]
    pub fn contains(&mut self, number: SeqNum) -> bool {
        self.next_run(number).is_some_and(|run| run.start <= number)
    }
}

impl fmt::Debug for Probe<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probe").field("valid", &self.valid).finish_non_exhaustive()
    }
}

impl PartialEq for NumberSet {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for NumberSet {}

impl fmt::Debug for NumberSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl FromIterator<Run> for NumberSet {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Self {
        let mut set = Self::new();
        for run in runs {
            set.insert(run);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    #[test]
    fn it_agrees_with_a_list_of_flags() {
        let mut state = 1_u64;
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((state >> 33) % bound) as u32
        };
        let mut set = NumberSet::new();
        let mut flags = vec![false; 12_000];
        for round in 0..20 {
            let (before, old_flags) = (set.clone(), flags.clone());
            for nth in 0..300 {
                let start = below(9000);
                let end = start + 1 + below(if nth == 0 && round > 12 { 2500 } else { 2 });
                set.insert(n(start)..n(end));
                flags[start as usize..end as usize].fill(true);
            }
            let added = set.difference(&before);
            let mut probe = set.probe();
            for (at, (has, had)) in (0..).zip(flags.iter().zip(old_flags)) {
                assert_eq!((probe.contains(n(at)), added.contains(n(at))), (*has, *has && !had), "{at}");
            }
            assert_eq!(set.len(), flags.windows(2).filter(|pair| pair[0] && !pair[1]).count());
            assert_eq!(set.count_in(n(70)..n(7000)), flags[70..7000].iter().filter(|has| **has).count() as u64);
            let mut merged = before;
            merged.merge(added);
            assert_eq!(merged, set);
            merged.drop_below(n(5000));
            assert!(merged.iter().eq(set.runs_from(n(5000))));
        }
    }

    #[test]
    fn a_run_takes_about_a_byte_and_a_change_copies_few_chunks() {
        for count in [10_000, 100_000] {
            let mut set: NumberSet = (0..count).map(|at| n(4 * at)..n(4 * at + 3)).collect();
            assert!(set.encoded_len() < count as usize * 9 / 8);
            let before = set.clone();
            set.insert(n(count + 3)..n(count + 4));
            set.drop_below(n(50));
            assert_eq!(set.chunks.values().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 2);
            assert_eq!(set.difference(&before).hull(), n(count + 3)..n(count + 4));
            set.insert(n(0)..n(4 * count));
            assert_eq!((set.len(), set.chunks.len()), (1, 1));
        }
    }
}
