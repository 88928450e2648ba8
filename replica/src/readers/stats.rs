//! Statistics of a color: its visible records are counted on demand, and the sums are cached by ranges of numbers.
//!
//! A query therefore reads only what no range covers: new records, and the rest of a range that a trim has cut. This
//! adds no cost to appends, and no stored sum can differ from the records. Each query reads a bounded amount, and its
//! client repeats it to continue.

use std::ops::Range;

use flexlog_protocol::api::{StatsReport, Tally};
use flexlog_protocol::internal::Answer;
use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;

use super::query::Query;
use super::{ClientFetch, ReadHandler};
use crate::io::Limit;
use crate::message::Records;

/// The maximum number of records, and of bytes, in one read.
const READ_LIMIT: Limit = (4096, 1 << 20);
/// The maximum number of reads for one query.
const MAX_READS: u32 = 4;
/// The maximum number of chunks of a color.
const MAX_CHUNKS: usize = 256;
/// The cost of reading a record in addition to its payload and headers, in bytes.
const RECORD_COST: u64 = 256;
/// Adjacent chunks are merged if rereading both costs at most this.
const MERGE_COST: u64 = 1 << 20;

/// The sum over the visible records in a range of numbers.
#[derive(Clone, Debug)]
struct Chunk {
    numbers: Range<SeqNum>,
    tally: Tally,
    /// Some records have tags, so a tag's trim may remove them.
    is_tagged: bool,
}

impl Chunk {
    fn cost(&self) -> u64 {
        self.tally.bytes + self.tally.records * RECORD_COST
    }
}

/// The chunks of one color, ascending and disjoint.
#[derive(Debug, Default)]
struct Chunks(Vec<Chunk>);

impl Chunks {
    /// The first range in `within` that no chunk covers.
    fn gap(&self, within: Range<SeqNum>) -> Option<Range<SeqNum>> {
        let Range { mut start, mut end } = within;
        for chunk in &self.0 {
            if chunk.numbers.start > start {
                end = end.min(chunk.numbers.start);
                break;
            }
            start = start.max(chunk.numbers.end);
        }
        (start < end).then_some(start..end)
    }

    /// Counts `records`, which are all records in `numbers`, except those that another query has counted.
    fn add(&mut self, numbers: Range<SeqNum>, records: &Records) {
        let Some(numbers) = self.gap(numbers) else { return };
        let mut tally = Tally::default();
        let mut is_tagged = false;
        for (number, record) in records.iter().filter(|(number, _)| numbers.contains(number)) {
            tally = tally.plus(Tally::of(*number, record));
            is_tagged |= !record.tags().is_empty();
        }
        let at = self.0.partition_point(|chunk| chunk.numbers.start < numbers.start);
        self.0.insert(at, Chunk { numbers, tally, is_tagged });
        for at in [at + 1, at] {
            if self.joint_cost(at).is_some_and(|cost| cost <= MERGE_COST) {
                self.join(at);
            }
        }
        if self.0.len() > MAX_CHUNKS {
            self.shrink();
        }
    }

    /// The combined cost of the chunk at `at` and its predecessor, if they are adjacent.
    fn joint_cost(&self, at: usize) -> Option<u64> {
        let before = self.0.get(at.checked_sub(1)?)?;
        let chunk = self.0.get(at)?;
        (before.numbers.end == chunk.numbers.start).then(|| before.cost() + chunk.cost())
    }

    fn join(&mut self, at: usize) {
        let chunk = self.0.remove(at);
        let before = &mut self.0[at - 1];
        before.numbers.end = chunk.numbers.end;
        before.tally = before.tally.plus(chunk.tally);
        before.is_tagged |= chunk.is_tagged;
    }

    /// Merges the two adjacent chunks that are smallest relative to all before them, so that chunks stay small where
    /// the next trim will cut.
    fn shrink(&mut self) {
        let mut before = MERGE_COST;
        let mut shares = Vec::new();
        for (at, chunk) in self.0.iter().enumerate() {
            before += chunk.cost();
            shares.extend(self.joint_cost(at).map(|cost| ((u128::from(cost) << 32) / u128::from(before), at)));
        }
        match shares.into_iter().min() {
            Some((_, at)) => self.join(at),
            None => drop(self.0.pop()),
        }
    }

    fn total(&self) -> Tally {
        self.0.iter().fold(Tally::default(), |sum, chunk| sum.plus(chunk.tally))
    }
}

/// The cached sums of each color that has been queried.
#[derive(Debug, Default)]
pub(crate) struct Tallies(FxHashMap<Color, Chunks>);

impl Tallies {
    /// Discards the sums affected by a trim up to and including `upto`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        self.discard(color, |chunk| {
            chunk.numbers.end <= upto.above() || chunk.tally.first.is_some_and(|(first, _)| first <= upto)
        });
    }

    /// Discards the sums affected by moving a tag's inclusive trim point from `before` to `upto`.
    pub(crate) fn trim_tag(&mut self, color: Color, before: Option<SeqNum>, upto: SeqNum) {
        let trimmed = before.map_or(SeqNum::MIN, SeqNum::above)..upto.above();
        self.discard(color, |Chunk { numbers, is_tagged, .. }| {
            *is_tagged && numbers.start.max(trimmed.start) < numbers.end.min(trimmed.end)
        });
    }

    fn discard(&mut self, color: Color, is_stale: impl Fn(&Chunk) -> bool) {
        let Some(Chunks(chunks)) = self.0.get_mut(&color) else { return };
        chunks.retain(|chunk| !is_stale(chunk));
        if chunks.is_empty() {
            self.0.remove(&color);
        }
    }
}

impl ReadHandler<'_> {
    /// Answers a query for the sum below `upto`, all of which is settled, or starts its next read.
    pub(super) fn count(&mut self, mut query: Query, upto: SeqNum) {
        let color = query.color;
        let (conn, id) = query.caller;
        let no_chunks = Chunks::default();
        let chunks = self.readers.tallies.0.get(&color).unwrap_or(&no_chunks);
        // Another query may have counted further. The total includes its chunks, so no gap may remain below them.
        let upto = chunks.0.last().map_or(upto, |last| upto.max(last.numbers.end));
        let report = match chunks.gap(self.first_untrimmed(color)..upto) {
            None => StatsReport::Counted(chunks.total()),
            Some(_) if query.skips >= MAX_READS => StatsReport::Counting(upto),
            Some(gap) => {
                query.searched_upto = gap.start;
                query.skips += 1;
                let fetch = self.io.fetch(color, None, gap.clone(), READ_LIMIT);
                return self.readers.start_fetch(fetch, ClientFetch::Search { query, upto: gap.end });
            }
        };
        self.io.answer(conn, Answer::Stats { id, report });
    }

    /// Handles the records that [`Self::count`] read below `upto`.
    pub(super) fn on_counted(&mut self, query: Query, upto: SeqNum, records: Records) {
        let color = query.color;
        let end = records.last().map_or(upto, |(last, _)| upto.min(last.above()));
        let numbers = query.searched_upto.max(self.first_untrimmed(color))..end;
        self.readers.tallies.0.entry(color).or_default().add(numbers, &self.state.visible(color, None, records));
        self.serve(query);
    }

    fn first_untrimmed(&self, color: Color) -> SeqNum {
        self.state.colors.trim_point(color).map_or(SeqNum::MIN, SeqNum::above)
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
        let chunks = tallies.0.entry(COLOR).or_default();
        let mut reads = 0;
        while let Some(Range { start, .. }) = chunks.gap(n(within.start)..n(within.end)) {
            chunks.add(start..start.above(), &vec![(start, record.clone())]);
            assert!(chunks.0.len() <= MAX_CHUNKS);
            reads += 1;
        }
        let total = chunks.total();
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
        assert!(tallies.0.is_empty());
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
    fn records_read_by_two_queries_are_counted_once() {
        let records: Records = (0..6).map(|raw| (n(raw), Record::new("x").unwrap())).collect();
        let mut chunks = Chunks::default();
        for numbers in [n(0)..n(3), n(0)..n(3), n(0)..n(5), n(1)..n(2)] {
            chunks.add(numbers, &records);
        }
        assert_eq!((chunks.0.len(), chunks.total().records, chunks.gap(n(0)..n(9))), (1, 5, Some(n(5)..n(9))));
    }
}
