//! The cache of sums by ranges of numbers, and what trims do to it.

use std::collections::VecDeque;
use std::ops::Range;

use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::summary::Totals;
use flexlog_protocol::{Color, SeqNum, UnixNanos};
use rustc_hash::FxHashMap;

use super::{Count, Goal, middle};
use crate::ConnId;
use crate::message::Records;

/// The maximum number of chunks of a color.
const MAX_CHUNKS: usize = 256;
/// Adjacent chunks are merged if rereading both costs at most this.
const MERGE_COST: u64 = 1 << 20;
/// The precision of a limit of bytes is this part of it.
const LIMIT_PARTS: u64 = 64;
/// The number of times that trims of tags make a count start over.
const MAX_RESTARTS: u8 = 3;
/// The maximum number of counts that are remembered between their requests.
const MAX_PAUSED: usize = 256;
/// The maximum number of copies for frozen counts.
const MAX_FROZEN: usize = 64;

impl Count {
    /// The number of trims of tags that it reflects, if it no longer starts over.
    pub(super) fn frozen_at(&self) -> Option<u64> {
        (self.restarts >= MAX_RESTARTS && matches!(self.goal, Goal::Tally | Goal::Excess(_))).then_some(self.as_of)
    }
}

/// The sum over the visible records in a range of numbers.
#[derive(Clone, Debug)]
struct Chunk {
    numbers: Range<SeqNum>,
    totals: Totals,
    /// The highest value of [`Tallies::tag_trims`] for which the totals hold.
    valid_upto: u64,
}

/// The chunks of one color, ascending and disjoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Chunks {
    list: Vec<Chunk>,
    /// If the color has a limit of bytes: the most bytes that a merge gives a chunk. Trims then fall between chunks.
    grain: Option<u64>,
}

/// The records that are followed by a limit of bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Excess {
    None,
    Below(SeqNum),
    /// The chunk that has this number must be split there first.
    Around(SeqNum),
}

impl Chunks {
    pub(super) fn end(&self) -> SeqNum {
        self.list.last().map_or(SeqNum::MIN, |last| last.numbers.end)
    }

    /// The first range in `within` that no chunk covers.
    pub(super) fn gap(&self, within: Range<SeqNum>) -> Option<Range<SeqNum>> {
        let Range { mut start, mut end } = within;
        for chunk in &self.list {
            if chunk.numbers.start > start {
                end = end.min(chunk.numbers.start);
                break;
            }
            start = start.max(chunk.numbers.end);
        }
        (start < end).then_some(start..end)
    }

    /// Counts `records`, which are all records in `numbers`, except those that another query has counted.
    pub(super) fn add(&mut self, numbers: Range<SeqNum>, records: &Records) {
        let Some(numbers) = self.gap(numbers) else { return };
        let mut totals = Totals::default();
        for (number, record) in records.iter().filter(|(number, _)| numbers.contains(number)) {
            totals.add(&Totals::of(*number, record));
        }
        self.insert(numbers, totals, u64::MAX);
    }

    /// Adds a chunk, unless it is empty or another query has counted a part of it.
    pub(super) fn insert(&mut self, numbers: Range<SeqNum>, totals: Totals, valid_upto: u64) {
        if self.gap(numbers.clone()).as_ref() != Some(&numbers) {
            return;
        }
        let at = self.list.partition_point(|chunk| chunk.numbers.start < numbers.start);
        self.list.insert(at, Chunk { numbers, totals, valid_upto });
        for at in [at + 1, at] {
            if self.joint_cost(at).is_some_and(|cost| cost <= MERGE_COST) && self.fits_grain(at) {
                self.join(at);
            }
        }
        if self.list.len() > MAX_CHUNKS {
            self.shrink();
        }
    }

    /// The combined cost of the chunk at `at` and its predecessor, if they are adjacent.
    fn joint_cost(&self, at: usize) -> Option<u64> {
        let before = self.list.get(at.checked_sub(1)?)?;
        let chunk = self.list.get(at)?;
        (before.numbers.end == chunk.numbers.start).then(|| before.totals.cost + chunk.totals.cost)
    }

    /// Whether the chunk at `at` and its predecessor are small enough to be one.
    fn fits_grain(&self, at: usize) -> bool {
        let [before, own] = [at - 1, at].map(|at| self.list[at].totals.tally);
        before.records == 0 || own.records == 0 || self.grain.is_none_or(|grain| before.bytes + own.bytes <= grain)
    }

    fn join(&mut self, at: usize) {
        let chunk = self.list.remove(at);
        let before = &mut self.list[at - 1];
        before.numbers.end = chunk.numbers.end;
        before.totals.add(&chunk.totals);
        before.valid_upto = before.valid_upto.min(chunk.valid_upto);
    }

    /// Merges the two adjacent chunks that are smallest relative to all before them, so that chunks stay small where
    /// the next trim will cut. If no two fit the grain, the oldest are far beyond the limit, and are merged.
    fn shrink(&mut self) {
        let mut before = MERGE_COST;
        let mut shares = Vec::new();
        for (at, chunk) in self.list.iter().enumerate() {
            before += chunk.totals.cost;
            let Some(cost) = self.joint_cost(at) else { continue };
            let share = if self.fits_grain(at) { (u128::from(cost) << 32) / u128::from(before) } else { u128::MAX };
            shares.push((share, at));
        }
        match shares.into_iter().min() {
            Some((_, at)) => self.join(at),
            None => drop(self.list.pop()),
        }
    }

    pub(super) fn total(&self) -> Totals {
        let mut total = Totals::default();
        for chunk in &self.list {
            total.add(&chunk.totals);
        }
        total
    }

    pub(super) fn set_limit(&mut self, limit: u64) {
        self.grain = Some(limit.div_ceil(LIMIT_PARTS));
    }

    /// Adds up the chunks below `upto` from the newest. Gaps between them only make the result smaller.
    pub(super) fn excess(&self, limit: u64, upto: SeqNum) -> Excess {
        let mut bytes = 0;
        for tally in self.list.iter().rev().map(|chunk| chunk.totals.tally) {
            let Some(((first, _), (last, _))) = tally.first.zip(tally.last) else { continue };
            if upto <= first {
                continue;
            }
            if upto <= last {
                return Excess::Around(upto);
            }
            if bytes >= limit {
                return Excess::Below(last.above());
            }
            bytes += tally.bytes;
            if first < last && bytes.saturating_sub(limit) >= limit.div_ceil(LIMIT_PARTS) {
                return Excess::Around(middle(first, last));
            }
        }
        Excess::None
    }

    /// The part within `within` of the first chunk there that has a record at or after `time`.
    pub(super) fn first_at(&self, time: UnixNanos, within: Range<SeqNum>) -> Option<Range<SeqNum>> {
        self.list.iter().filter(|chunk| chunk.totals.max_time >= Some(time)).find_map(|chunk| {
            let (first, _) = chunk.totals.tally.first?;
            Some(first.max(within.start)..chunk.numbers.end.min(within.end)).filter(|part| !part.is_empty())
        })
    }
}

/// The cached sums of each color that has been queried.
#[derive(Debug, Default)]
pub(crate) struct Tallies {
    colors: FxHashMap<Color, Chunks>,
    /// The number of trims of tags and removals so far, and its value after the last removal.
    pub(super) tag_trims: u64,
    pub(super) removed_at: u64,
    /// How often any query has discarded outdated sums.
    discards: u64,
    /// The sums of frozen counts by [`Count::frozen_at`], the most recently used first.
    frozen: VecDeque<((Color, u64), Chunks)>,
    /// Unfinished counts, until their clients continue them.
    paused: VecDeque<(ConnId, Color, Count)>,
}

impl Tallies {
    /// Forgets everything, since any tag may have been trimmed.
    pub(crate) fn clear(&mut self) {
        *self = Self { tag_trims: self.tag_trims + 1, ..Self::default() };
    }

    /// Discards the sums affected by a trim up to and including `upto`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        let is_cut = |chunk: &Chunk| {
            chunk.numbers.end <= upto.above() || chunk.totals.tally.first.is_some_and(|(first, _)| first <= upto)
        };
        for (_, chunks) in self.frozen.iter_mut().filter(|(key, _)| key.0 == color) {
            chunks.list.retain(|chunk| !is_cut(chunk));
        }
        self.discard(color, is_cut);
    }

    /// Outdates the sums affected by moving a tag's inclusive trim point from `before` to `upto`.
    pub(crate) fn trim_tag(&mut self, color: Color, before: Option<SeqNum>, upto: SeqNum) {
        let trimmed = before.map_or(SeqNum::MIN, SeqNum::above)..upto.above();
        for Chunk { numbers, totals, valid_upto } in self.colors.get_mut(&color).into_iter().flat_map(|it| &mut it.list)
        {
            if totals.is_tagged && numbers.start.max(trimmed.start) < numbers.end.min(trimmed.end) {
                *valid_upto = self.tag_trims.min(*valid_upto);
            }
        }
        self.tag_trims += 1;
    }

    /// Outdates the sums that may include these removed records.
    pub(crate) fn remove(&mut self, color: Color, removed: &NumberSet) {
        for Chunk { numbers, valid_upto, .. } in self.colors.get_mut(&color).into_iter().flat_map(|it| &mut it.list) {
            if removed.overlapping(numbers.clone()).next().is_some() {
                *valid_upto = self.tag_trims.min(*valid_upto);
            }
        }
        self.tag_trims += 1;
        self.removed_at = self.tag_trims;
    }

    /// Discards the sums that are too old for a count, and copies the rest once it is frozen.
    pub(super) fn refresh(&mut self, color: Color, count: &mut Count) {
        if count.frozen_at().is_none() {
            count.as_of = self.tag_trims;
        }
        let seen = count.discards.unwrap_or(self.discards);
        if self.discard(color, |chunk| chunk.valid_upto < count.as_of) {
            self.discards += 1;
        }
        count.restarts = count.restarts.saturating_add(u8::from(seen != self.discards));
        count.discards = Some(self.discards);
        if let Some(as_of) = count.frozen_at() {
            let kept = self.copy_index(color, Some(as_of)).and_then(|at| self.frozen.remove(at));
            let copy = kept.unwrap_or_else(|| ((color, as_of), self.colors.get(&color).cloned().unwrap_or_default()));
            self.frozen.push_front(copy);
            self.frozen.truncate(MAX_FROZEN);
        }
    }

    fn copy_index(&self, color: Color, frozen_at: Option<u64>) -> Option<usize> {
        let wanted = (color, frozen_at?);
        self.frozen.iter().position(|(key, _)| *key == wanted)
    }

    /// The sums that a refreshed count reads.
    pub(super) fn chunks(&self, color: Color, count: &Count) -> Option<&Chunks> {
        self.copy_index(color, count.frozen_at()).map(|at| &self.frozen[at].1).or_else(|| self.colors.get(&color))
    }

    /// The sums that a count adds to: the shared ones, and its copy.
    pub(super) fn targets(&mut self, color: Color, frozen_at: Option<u64>) -> impl Iterator<Item = &mut Chunks> {
        let copy = self.copy_index(color, frozen_at).and_then(|at| self.frozen.get_mut(at));
        std::iter::once(self.colors.entry(color).or_default()).chain(copy.map(|(_, chunks)| chunks))
    }

    /// Has a count read the chunk again that includes `number`.
    pub(super) fn forget_chunk(&mut self, color: Color, count: &Count, number: SeqNum) {
        for chunks in self.targets(color, count.frozen_at()) {
            chunks.list.retain(|chunk| !chunk.numbers.contains(&number));
        }
    }

    pub(super) fn pause(&mut self, conn: ConnId, color: Color, count: Count) {
        self.paused.push_front((conn, color, count));
        self.paused.truncate(MAX_PAUSED);
    }

    /// The count that a request continues, if any.
    pub(super) fn resume(&mut self, conn: ConnId, color: Color, request: &Count) -> Option<Count> {
        let wanted = (conn, color, request.upto, request.goal);
        let at =
            self.paused.iter().position(|&(conn, color, count)| (conn, color, count.upto, count.goal) == wanted)?;
        self.paused.remove(at).map(|(.., count)| count)
    }

    /// Returns whether any chunk was stale.
    fn discard(&mut self, color: Color, is_stale: impl Fn(&Chunk) -> bool) -> bool {
        let Some(Chunks { list: chunks, .. }) = self.colors.get_mut(&color) else { return false };
        let discarded = chunks.extract_if(.., |chunk| is_stale(chunk)).count();
        if chunks.is_empty() {
            self.colors.remove(&color);
        }
        discarded > 0
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Record, Tag};

    use super::*;

    const COLOR: Color = Color(1);

    fn n(raw: u64) -> SeqNum {
        SeqNum::from_raw(raw)
    }

    /// Counts the uncovered numbers in `within`, one record at a time, and returns the number of reads.
    fn count(tallies: &mut Tallies, within: Range<u64>, record: &Record) -> u64 {
        tallies.refresh(COLOR, &mut Count::new(SeqNum::MAX, Goal::Tally));
        let chunks = tallies.colors.entry(COLOR).or_default();
        let mut reads = 0;
        while let Some(Range { start, .. }) = chunks.gap(n(within.start)..n(within.end)) {
            chunks.add(start..start.above(), &vec![(start, record.clone())]);
            assert!(chunks.list.len() <= MAX_CHUNKS);
            reads += 1;
        }
        let total = chunks.total().tally;
        let records = within.end - within.start;
        assert_eq!((total.records, total.bytes), (records, records * record.payload().len() as u64));
        assert_eq!((total.first, total.last), (Some((n(within.start), None)), Some((n(within.end - 1), None))));
        reads
    }

    #[test]
    fn memory_is_bounded_and_a_trim_near_the_front_costs_little() {
        let mut tallies = Tallies::default();
        let record = Record::new(vec![0; 1 << 20]).unwrap();
        assert_eq!(count(&mut tallies, 0..3000, &record), 3000);
        assert_eq!(count(&mut tallies, 0..3002, &record), 2);
        tallies.trim(COLOR, n(10));
        assert_eq!(count(&mut tallies, 11..3002, &record), 0);
        tallies.trim(COLOR, n(1500));
        assert!(count(&mut tallies, 1501..3002, &record) < 100);
        tallies.trim(COLOR, n(3001));
        assert!(tallies.colors.is_empty());
    }

    #[test]
    fn a_tag_trim_rereads_only_tagged_records_since_the_previous_trim() {
        let payload = bytes::Bytes::from(vec![0; 1 << 20]);
        for (tags, reads) in [(Vec::new(), 0), (vec![Tag::new("t").unwrap()], 3)] {
            let mut tallies = Tallies::default();
            let record = Record::with_tags(payload.clone(), tags).unwrap();
            count(&mut tallies, 0..10, &record);
            tallies.trim_tag(COLOR, Some(n(3)), n(6));
            assert_eq!(count(&mut tallies, 0..10, &record), reads);
        }
    }

    #[test]
    fn a_count_ends_while_tags_are_trimmed_and_other_queries_discard_sums() {
        let record = Record::with_tags(bytes::Bytes::from_static(b"x"), vec![Tag::new("t").unwrap()]).unwrap();
        for records in [10, 100] {
            let mut tallies = Tallies::default();
            let mut long = Count::new(SeqNum::MAX, Goal::Tally);
            for _ in 0..records + u64::from(MAX_RESTARTS) {
                tallies.refresh(COLOR, &mut long);
                let next = tallies.chunks(COLOR, &long).map_or(n(0), Chunks::end);
                for chunks in tallies.targets(COLOR, long.frozen_at()) {
                    chunks.add(next..next.above(), &vec![(next, record.clone())]);
                }
                tallies.trim_tag(COLOR, None, n(records));
                tallies.refresh(COLOR, &mut Count::new(SeqNum::MAX, Goal::Latest));
                assert!(tallies.colors.is_empty(), "a new query sees no outdated sum");
            }
            assert_eq!(tallies.chunks(COLOR, &long).unwrap().total().tally.records, records);
            tallies.trim(COLOR, n(records));
            assert_eq!(tallies.chunks(COLOR, &long).unwrap().total().tally.records, 0);
        }
    }

    #[test]
    fn an_excess_is_found_among_more_records_than_chunks() {
        let mut chunks = Chunks::default();
        chunks.set_limit(640);
        for raw in 0..2000 {
            chunks.add(n(raw)..n(raw + 1), &vec![(n(raw), Record::new("ten bytes.").unwrap())]);
            assert_eq!(
                chunks.excess(640, SeqNum::MAX),
                if raw < 64 { Excess::None } else { Excess::Below(n(raw - 63)) }
            );
        }
        assert_eq!(chunks.list.len(), MAX_CHUNKS);
    }

    #[test]
    fn records_read_by_two_queries_are_counted_once() {
        let records: Records = (0..6).map(|raw| (n(raw), Record::new("x").unwrap())).collect();
        let mut chunks = Chunks::default();
        for numbers in [n(0)..n(3), n(0)..n(3), n(0)..n(5), n(1)..n(2)] {
            chunks.add(numbers, &records);
        }
        assert_eq!((chunks.list.len(), chunks.total().tally.records, chunks.gap(n(0)..n(9))), (1, 5, Some(n(5)..n(9))));
    }
}
