//! Statistics of a color, and searches by time: its visible records are summed on demand, and the sums are cached by
//! ranges of numbers.
//!
//! The store is asked for what no range covers: new records, and the rest of a range that a trim has cut. It answers
//! with its stored sums where it has them, and otherwise with the records. Each query reads a bounded amount, and its
//! client repeats it to continue.
//!
//! A store must read a block to tell whether it has the void records of a hole, and it rarely has. So it is first asked
//! without the holes, and the number of records in its answer shows whether any of them was void.
//!
//! A search by time looks into the first range whose highest time is high enough.

use std::ops::Range;

use flexlog_protocol::api::{Failure, StatsReport};
use flexlog_protocol::internal::Answer;
use flexlog_protocol::summary::{Hidden, Summary, SummaryQuery, Totals, Wanted};
use flexlog_protocol::{Color, SeqNum, UnixNanos, media};
use rustc_hash::FxHashMap;

use super::query::{Query, QueryKind};
use super::{ClientFetch, ReadHandler};
use crate::color::{ColorState, Narrow};
use crate::internal::Output;
use crate::io::Limit;
use crate::message::{Fetch, FetchId, Records};

/// The maximum number of records, and of bytes, in one read.
const READ_LIMIT: Limit = (4096, 1 << 20);
/// The maximum number of reads for one query.
const MAX_READS: u32 = 4;
/// The maximum number of chunks of a color.
const MAX_CHUNKS: usize = 256;
/// The maximum number of reads of a search within a chunk. Only a large chunk without stored sums needs more.
const MAX_SEEK_READS: u32 = 64;
/// The maximum number of holes, and of trimmed tags, in one question to the store.
const MAX_HOLES: usize = 1024;
const MAX_TAGS: usize = 16 << 10;
/// Looking up a tag costs about as much as reading this many records.
const RECORDS_PER_LOOKUP: u64 = 1024;
/// The number of trimmed tags that a question lists if not all of them.
const FEW_TAGS: usize = 64;
/// The maximum number of holes in the range of a question that does not list them.
const MAX_UNLISTED_HOLES: usize = 64 << 10;
/// Adjacent chunks are merged if rereading both costs at most this.
const MERGE_COST: u64 = 1 << 20;

/// A query that is answered from sums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Count {
    /// Exclusive: records from here on need not be considered, nor those from the tail on.
    pub(crate) upto: SeqNum,
    pub(crate) goal: Goal,
}

/// The result that a [`Count`] asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Goal {
    Tally,
    /// The first record with the highest time.
    Latest,
    /// The first record at or after this time.
    FirstAt(UnixNanos),
}

impl Query {
    fn sought_time(&self) -> Option<UnixNanos> {
        if let QueryKind::Stats(Count { goal: Goal::FirstAt(time), .. }) = self.kind { Some(time) } else { None }
    }
}

/// The sum over the visible records in a range of numbers.
#[derive(Clone, Debug)]
struct Chunk {
    numbers: Range<SeqNum>,
    totals: Totals,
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
        let mut totals = Totals::default();
        for (number, record) in records.iter().filter(|(number, _)| numbers.contains(number)) {
            totals.add(&Totals::of(*number, record));
        }
        self.insert(numbers, totals);
    }

    /// Adds a chunk, unless it is empty or another query has counted a part of it.
    fn insert(&mut self, numbers: Range<SeqNum>, totals: Totals) {
        if self.gap(numbers.clone()).as_ref() != Some(&numbers) {
            return;
        }
        let at = self.0.partition_point(|chunk| chunk.numbers.start < numbers.start);
        self.0.insert(at, Chunk { numbers, totals });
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
        (before.numbers.end == chunk.numbers.start).then(|| before.totals.cost + chunk.totals.cost)
    }

    fn join(&mut self, at: usize) {
        let chunk = self.0.remove(at);
        let before = &mut self.0[at - 1];
        before.numbers.end = chunk.numbers.end;
        before.totals.add(&chunk.totals);
    }

    /// Merges the two adjacent chunks that are smallest relative to all before them, so that chunks stay small where
    /// the next trim will cut.
    fn shrink(&mut self) {
        let mut before = MERGE_COST;
        let mut shares = Vec::new();
        for (at, chunk) in self.0.iter().enumerate() {
            before += chunk.totals.cost;
            shares.extend(self.joint_cost(at).map(|cost| ((u128::from(cost) << 32) / u128::from(before), at)));
        }
        match shares.into_iter().min() {
            Some((_, at)) => self.join(at),
            None => drop(self.0.pop()),
        }
    }

    fn total(&self) -> Totals {
        let mut total = Totals::default();
        for chunk in &self.0 {
            total.add(&chunk.totals);
        }
        total
    }

    /// The part within `within` of the first chunk there that has a record at or after `time`.
    fn first_at(&self, time: UnixNanos, within: Range<SeqNum>) -> Option<Range<SeqNum>> {
        self.0.iter().filter(|chunk| chunk.totals.max_time >= Some(time)).find_map(|chunk| {
            let (first, _) = chunk.totals.tally.first?;
            Some(first.max(within.start)..chunk.numbers.end.min(within.end)).filter(|part| !part.is_empty())
        })
    }
}

/// The cached sums of each color that has been queried.
#[derive(Debug, Default)]
pub(crate) struct Tallies(FxHashMap<Color, Chunks>);

impl Tallies {
    /// Discards the sums affected by a trim up to and including `upto`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        self.discard(color, |chunk| {
            chunk.numbers.end <= upto.above() || chunk.totals.tally.first.is_some_and(|(first, _)| first <= upto)
        });
    }

    /// Discards the sums affected by moving a tag's inclusive trim point from `before` to `upto`.
    pub(crate) fn trim_tag(&mut self, color: Color, before: Option<SeqNum>, upto: SeqNum) {
        let trimmed = before.map_or(SeqNum::MIN, SeqNum::above)..upto.above();
        self.discard(color, |Chunk { numbers, totals }| {
            totals.is_tagged && numbers.start.max(trimmed.start) < numbers.end.min(trimmed.end)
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
    /// Answers a [`Count`] of the records below `upto`, all of which are settled, or starts its next read.
    pub(super) fn count(&mut self, query: Query, upto: SeqNum) {
        let QueryKind::Stats(count @ Count { goal, .. }) = query.kind else { return };
        let color = query.color;
        let (conn, id) = query.caller;
        let no_chunks = Chunks::default();
        let chunks = self.readers.tallies.0.get(&color).unwrap_or(&no_chunks);
        // Another query may have counted further. The total includes its chunks, so no gap may remain below them.
        let upto = chunks.0.last().map_or(upto, |last| upto.max(last.numbers.end));
        let searched_upto = if query.sought_time().is_some() { query.searched_upto } else { SeqNum::MIN };
        let from = self.first_untrimmed(color).max(searched_upto);
        let gap = chunks.gap(from..upto);
        // A search needs no sums beyond its first match.
        if let Goal::FirstAt(time) = goal
            && let Some(numbers) = chunks.first_at(time, from..gap.as_ref().map_or(upto, |gap| gap.start))
        {
            if query.skips >= MAX_SEEK_READS {
                let what = "a search by time in this many records without stored sums: read them instead";
                return self.io.fail(query.caller, Failure::Unsupported(what.into()));
            }
            return self.summarize(query, SummaryQuery { color, numbers, wanted: Wanted::SkipBefore(time) });
        }
        let Totals { tally, max_time, .. } = chunks.total();
        let answer = match (gap, goal, max_time) {
            (Some(gap), ..) if query.skips < MAX_READS => {
                return self.summarize(query, self.first_totals_query(color, gap));
            }
            (Some(_), Goal::Tally, _) => Answer::Stats { id, report: StatsReport::Counting(upto) },
            (Some(_), ..) => Answer::NotYet { id, tail: upto },
            (None, Goal::Tally, _) => Answer::Stats { id, report: StatsReport::Counted(tally) },
            (None, Goal::Latest, Some(time)) => {
                let kind = QueryKind::Stats(Count { goal: Goal::FirstAt(time), ..count });
                return self.count(Query { kind, searched_upto: SeqNum::MIN, ..query }, upto);
            }
            (None, ..) => Answer::NothingBefore { id },
        };
        self.io.answer(conn, answer);
    }

    /// The state of a color, if the store has a record for each of its numbers from `from` on that is no hole.
    fn dense_color(&self, color: Color, from: SeqNum) -> Option<&Narrow> {
        let ColorState::Narrow(state) = self.state.colors.get(color)? else { return None };
        (self.state.tags.may_lack_upto(color) < Some(from)).then_some(state)
    }

    /// Like [`Self::totals_query`], but without the holes if [`Self::may_count_void`] can check the answer.
    fn first_totals_query(&self, color: Color, numbers: Range<SeqNum>) -> SummaryQuery {
        let Some(state) = self.dense_color(color, numbers.start) else { return self.totals_query(color, numbers) };
        let end =
            state.settled.holes.range(numbers.clone()).nth(MAX_UNLISTED_HOLES).map_or(numbers.end, |(first, _)| *first);
        SummaryQuery { color, numbers: numbers.start..end, wanted: Wanted::Totals(Hidden::default()) }
    }

    /// Whether a store that has `records` in `numbers` may have void ones among them.
    fn may_count_void(&self, color: Color, numbers: Range<SeqNum>, records: u64) -> bool {
        self.dense_color(color, numbers.start).is_none_or(|state| state.count_records(numbers) != records)
    }

    /// The question for the totals of `numbers`, or of a prefix if they have many holes.
    fn totals_query(&self, color: Color, mut numbers: Range<SeqNum>) -> SummaryQuery {
        let mut hidden = Hidden::default();
        if let Some(holes) = self.state.colors.get(color).map(|state| &state.settled().holes) {
            let before = holes.range(..numbers.start).next_back();
            for (&first, &count) in before.into_iter().chain(holes.range(numbers.clone())) {
                if hidden.holes.len() == MAX_HOLES {
                    numbers.end = first;
                    break;
                }
                hidden.holes.extend(first.plus(count).filter(|end| *end > numbers.start).map(|end| first..end));
            }
        }
        let mut tags = self.state.tags.highest_trim_points(color).take_while(|(_, point)| *point >= numbers.start);
        hidden.tags = tags.by_ref().take(self.tags_to_list(color, &numbers)).collect();
        hidden.unlisted_upto = tags.next().map(|(_, point)| point);
        SummaryQuery { color, numbers: numbers.clone(), wanted: Wanted::Totals(hidden) }
    }

    /// All trimmed tags are listed if looking them up costs less than reading `numbers`.
    fn tags_to_list(&self, color: Color, numbers: &Range<SeqNum>) -> usize {
        let Some(ColorState::Narrow(state)) = self.state.colors.get(color) else { return FEW_TAGS };
        let most = (state.count_assigned(numbers) / RECORDS_PER_LOOKUP).min(MAX_TAGS as u64) as usize;
        if self.state.tags.trimmed_count(color) <= most { most } else { FEW_TAGS }
    }

    fn summarize(&mut self, mut query: Query, asked: SummaryQuery) {
        let id = self.io.next_fetch();
        let read = media::Query::new(asked.color, asked.numbers.clone()).limit(READ_LIMIT.0, READ_LIMIT.1);
        let fallback = Fetch { id, query: read, tag: None, is_backward: false };
        self.io.out.push(Output::Summarize { query: Box::new(asked), fallback: Box::new(fallback) });
        query.searched_upto = read.from;
        query.skips += 1;
        self.readers.start_fetch(id, ClientFetch::Search { query, upto: read.upto });
    }

    /// Handles the store's answer to `asked`.
    pub(crate) fn on_summarized(&mut self, fetch: FetchId, asked: &SummaryQuery, summary: Summary) {
        let Some(ClientFetch::Search { mut query, .. }) = self.readers.finish_fetch(fetch) else { return };
        let SummaryQuery { color, numbers: Range { start, end }, .. } = *asked;
        let Summary { totals, mut to_read } = summary;
        let (conn, _) = query.caller;
        let untrimmed = self.first_untrimmed(color);
        let is_cut = totals.tally.first.is_some_and(|(first, _)| first < untrimmed);
        let is_incomplete = || self.totals_query(color, start..end) != *asked;
        let lists_nothing = asked.wanted == Wanted::Totals(Hidden::default());
        if self.is_dropped(color) || self.state.colors.get(color).is_none() {
            to_read = start..start;
        } else if lists_nothing
            && !is_cut
            && self.may_count_void(color, start.max(untrimmed)..to_read.start, totals.tally.records)
            && is_incomplete()
        {
            return self.summarize(query, self.totals_query(color, start..end));
        } else if is_cut || !lists_nothing && totals.is_tagged && is_incomplete() {
            // A trim has outdated the totals. Records are filtered when they arrive, so reading some ensures progress.
            to_read = start..end;
        } else if let Wanted::Totals(_) = asked.wanted {
            self.readers.tallies.0.entry(color).or_default().insert(start.max(untrimmed)..to_read.start, totals);
            if query.sought_time().is_some_and(|time| totals.max_time >= Some(time)) {
                to_read = start..start;
            }
        }
        to_read.start = to_read.start.max(untrimmed);
        query.searched_upto = to_read.start;
        if to_read.is_empty() {
            self.serve(query);
        } else {
            let fetch = self.io.fetch(color, None, to_read.clone(), READ_LIMIT);
            self.readers.start_fetch(fetch, ClientFetch::Search { query, upto: to_read.end });
        }
        self.start_queued_reads(conn);
    }

    /// Handles the records that were read for a [`Count`] below `upto`.
    pub(super) fn on_counted(&mut self, query: Query, upto: SeqNum, records: Records) {
        let color = query.color;
        let (conn, id) = query.caller;
        let end = records.last().map_or(upto, |(last, _)| upto.min(last.above()));
        let numbers = query.searched_upto.max(self.first_untrimmed(color))..end;
        let records = self.state.visible(color, None, records);
        self.readers.tallies.0.entry(color).or_default().add(numbers.clone(), &records);
        let mut records = records.into_iter().filter(|(number, _)| numbers.contains(number));
        match query.sought_time().and_then(|time| records.find(|(_, record)| record.attributes().time >= Some(time))) {
            Some((number, record)) => self.io.answer(conn, Answer::Record { id, number, record }),
            None => self.serve(Query { searched_upto: end, ..query }),
        }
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
        assert_eq!((chunks.0.len(), chunks.total().tally.records, chunks.gap(n(0)..n(9))), (1, 5, Some(n(5)..n(9))));
    }
}
