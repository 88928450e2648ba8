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
//! A trim of a tag outdates the sums before it, and a count starts over. After a few such restarts it is *frozen*: it
//! continues on a copy that later trims of tags leave alone, or it would never end while tags are trimmed steadily.
//!
//! A search by time looks into the first range whose highest time is high enough. A search for the records
//! beyond a limit of bytes adds up ranges from the newest, and halves the one in which it reaches the limit.

mod tallies;

use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, Failure, StatsReport};
use flexlog_protocol::summary::{Hidden, Summary, SummaryQuery, Totals, Wanted};
use flexlog_protocol::{Color, SeqNum, UnixNanos, media};

pub(crate) use self::tallies::Tallies;
use self::tallies::{Chunks, Excess};
use super::query::{Query, QueryKind};
use super::{ClientFetch, ReadHandler};
use crate::Output;
use crate::color::{ColorState, Narrow};
use crate::io::Limit;
use crate::message::{Fetch, FetchId, Records};

/// The maximum number of records, and of bytes, in one read.
const READ_LIMIT: Limit = (4096, 1 << 20);
/// The maximum number of reads for one query.
const MAX_READS: u32 = 4;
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

/// A query that is answered from sums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Count {
    /// Exclusive: records from here on need not be considered, nor those from the tail on.
    pub(crate) upto: SeqNum,
    pub(crate) goal: Goal,
    restarts: u8,
    /// The value of [`Tallies::discards`] at its last step.
    discards: Option<u64>,
    /// The value of [`Tallies::tag_trims`] that its result must reflect, and that at its last question to the store.
    as_of: u64,
    asked_at: u64,
    /// No question to the store spans this number.
    split: SeqNum,
    /// It does not read below this number, since a read has failed there.
    floor: SeqNum,
}

impl Count {
    pub(crate) fn new(upto: SeqNum, goal: Goal) -> Self {
        Self { upto, goal, restarts: 0, discards: None, as_of: 0, asked_at: 0, split: SeqNum::MIN, floor: SeqNum::MIN }
    }
}

/// The result that a [`Count`] asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Goal {
    Tally,
    /// The first record with the highest time.
    Latest,
    /// The first record at or after this time.
    FirstAt(UnixNanos),
    /// The records that are followed by this many bytes below the count's bound.
    Excess(u64),
}

/// The number halfway between two. It is above `low`.
fn middle(low: SeqNum, high: SeqNum) -> SeqNum {
    SeqNum::from_raw(low.to_raw().midpoint(high.to_raw()).saturating_add(1))
}

/// The number above the older half of the records from `low` to below `high`. It is above `low`. Unlike [`middle`], it
/// is not misled by the unused numbers between epochs.
fn middle_record(state: &Narrow, low: SeqNum, high: SeqNum) -> SeqNum {
    let (mut below, mut above) = (low, high.max(low.above()));
    let half = state.count_records(low..above).div_ceil(2);
    while below.above() < above {
        let at = SeqNum::from_raw(below.to_raw().midpoint(above.to_raw()));
        if state.count_records(low..at) < half { below = at } else { above = at }
    }
    above
}

impl Query {
    fn frozen_at(&self) -> Option<u64> {
        if let QueryKind::Stats(count) = self.kind { count.frozen_at() } else { None }
    }

    fn sought_time(&self) -> Option<UnixNanos> {
        if let QueryKind::Stats(Count { goal: Goal::FirstAt(time), .. }) = self.kind { Some(time) } else { None }
    }
}

impl ReadHandler<'_> {
    /// Answers a [`Count`] of the records below `upto`, all of which are settled, or starts its next read.
    pub(super) fn count(&mut self, mut query: Query, upto: SeqNum) {
        let QueryKind::Stats(mut count @ Count { goal, .. }) = query.kind else { return };
        let color = query.color;
        let (conn, id) = query.caller;
        if query.skips == 0 {
            count = self.readers.tallies.resume(conn, color, &count).unwrap_or(count);
        }
        self.readers.tallies.refresh(color, &mut count);
        query.kind = QueryKind::Stats(count);
        if let Goal::Excess(limit) = goal {
            for chunks in self.readers.tallies.targets(color, count.frozen_at()) {
                chunks.set_limit(limit);
            }
        }
        let no_chunks = Chunks::default();
        let chunks = self.readers.tallies.chunks(color, &count).unwrap_or(&no_chunks);
        // Another query may have counted further. The total includes its chunks, so no gap may remain below them.
        let upto = if matches!(goal, Goal::Excess(_)) { upto } else { upto.max(chunks.end()) };
        let known = self.state.colors.get_or_new(color);
        let holes = &known.settled().holes;
        let searched_upto = if query.sought_time().is_some() { holes.skip(query.searched_upto) } else { SeqNum::MIN };
        let from = self.first_untrimmed(color).max(searched_upto).max(count.floor);
        let gap = chunks.gap(from..upto.min(count.split)).or_else(|| chunks.gap(from..upto));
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
            (Some(_), Goal::Tally | Goal::Excess(_), _) => {
                self.readers.tallies.pause(conn, color, Count { upto, ..count });
                Answer::Stats { id, report: StatsReport::Counting(upto) }
            }
            (Some(_), ..) => Answer::NotYet { id, tail: upto },
            (None, Goal::Tally, _) => Answer::Stats { id, report: StatsReport::Counted(tally) },
            (None, Goal::Excess(limit), _) => match chunks.excess(limit, upto) {
                Excess::Around(split) => {
                    self.readers.tallies.forget_chunk(color, &count, split);
                    return self.count(Query { kind: QueryKind::Stats(Count { split, ..count }), ..query }, upto);
                }
                Excess::Below(number) => Answer::Since { id, number },
                Excess::None if count.floor == SeqNum::MIN => Answer::Stats { id, report: StatsReport::Counted(tally) },
                Excess::None => {
                    let why = format!("replica {} cannot read all records below {}", self.io.id, count.floor);
                    Answer::failed(id, Failure::Unreadable(why))
                }
            },
            (None, Goal::Latest, Some(time)) => {
                let kind = QueryKind::Stats(Count { goal: Goal::FirstAt(time), ..count });
                return self.count(Query { kind, searched_upto: SeqNum::MIN, ..query }, upto);
            }
            (None, ..) => Answer::NothingBefore { id },
        };
        self.io.answer(conn, answer);
    }

    /// Lets a search for an excess continue in the newer half of what follows a failed read, so that damage only delays
    /// a trim. Returns whether it was such a search.
    pub(super) fn skip_unreadable(&mut self, read: &ClientFetch) -> bool {
        let ClientFetch::Search { query, upto } = read else { return false };
        let QueryKind::Stats(count @ Count { goal: Goal::Excess(_), .. }) = query.kind else { return false };
        let (conn, id) = query.caller;
        let known = self.state.colors.get(query.color);
        let narrow = known.as_deref().and_then(ColorState::narrow);
        let failed = narrow.and_then(|state| state.next_record(query.searched_upto)).unwrap_or(query.searched_upto);
        let end = count.upto.max(*upto);
        let floor = narrow.map_or(middle(failed, end), |state| middle_record(state, failed, end));
        self.readers.tallies.pause(conn, query.color, Count { floor, ..count });
        self.io.answer(conn, Answer::Stats { id, report: StatsReport::Counting(count.upto) });
        true
    }

    /// The state of a color, if the store has a record for each of its numbers from `from` on that is no hole.
    fn dense_color(&self, color: Color, from: SeqNum) -> Option<Arc<ColorState>> {
        self.state.colors.get(color).filter(|_| !color.is_wide() && self.state.tags.may_lack_upto(color) < Some(from))
    }

    /// Like [`Self::totals_query`], but without the holes if [`Self::may_count_void`] can check the answer.
    fn first_totals_query(&self, color: Color, numbers: Range<SeqNum>) -> SummaryQuery {
        let Some(state) = self.dense_color(color, numbers.start) else { return self.totals_query(color, numbers) };
        let end = state
            .settled()
            .holes
            .overlapping(numbers.clone())
            .nth(MAX_UNLISTED_HOLES)
            .map_or(numbers.end, |it| it.start);
        SummaryQuery { color, numbers: numbers.start..end, wanted: Wanted::Totals(Hidden::default()) }
    }

    /// Whether a store that has `records` in `numbers` may have void ones among them.
    fn may_count_void(&self, color: Color, numbers: Range<SeqNum>, records: u64) -> bool {
        let known = self.dense_color(color, numbers.start);
        known.as_deref().and_then(ColorState::narrow).is_none_or(|state| state.count_records(numbers) != records)
    }

    /// The question for the totals of `numbers`, or of a prefix if they have many holes.
    fn totals_query(&self, color: Color, mut numbers: Range<SeqNum>) -> SummaryQuery {
        let mut hidden = Hidden::default();
        let known = self.state.colors.get_or_new(color);
        let mut holes = known.settled().holes.overlapping(numbers.clone());
        hidden.holes.extend(holes.by_ref().take(MAX_HOLES));
        numbers.end = holes.next().map_or(numbers.end, |hole| hole.start);
        let mut tags = self.state.tags.highest_trim_points(color).take_while(|(_, point)| *point >= numbers.start);
        hidden.tags = tags.by_ref().take(self.tags_to_list(color, &numbers)).collect();
        hidden.unlisted_upto = tags.next().map(|(_, point)| point);
        SummaryQuery { color, numbers: numbers.clone(), wanted: Wanted::Totals(hidden) }
    }

    /// All trimmed tags are listed if looking them up costs less than reading `numbers`.
    fn tags_to_list(&self, color: Color, numbers: &Range<SeqNum>) -> usize {
        let known = self.state.colors.get(color);
        let Some(ColorState::Narrow(state)) = known.as_deref() else { return FEW_TAGS };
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
        if let QueryKind::Stats(count) = &mut query.kind {
            count.asked_at = self.readers.tallies.tag_trims;
        }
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
        } else if is_cut {
            // A trim has outdated the totals. Records are filtered when they arrive, so reading some ensures progress.
            to_read = start..end;
        } else if let Wanted::Totals(_) = asked.wanted {
            let may_be_outdated = |count: Count| totals.is_tagged || count.asked_at < self.readers.tallies.removed_at;
            let valid_upto = match query.kind {
                QueryKind::Stats(count) if !lists_nothing && may_be_outdated(count) && is_incomplete() => {
                    count.asked_at
                }
                _ => u64::MAX,
            };
            for chunks in self.readers.tallies.targets(color, query.frozen_at()) {
                chunks.insert(start.max(untrimmed)..to_read.start, totals, valid_upto);
            }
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
        for chunks in self.readers.tallies.targets(color, query.frozen_at()) {
            chunks.add(numbers.clone(), &records);
        }
        let mut records = records.into_iter().filter(|(number, _)| numbers.contains(number));
        match query.sought_time().and_then(|time| records.find(|(_, record)| record.attributes().time >= Some(time))) {
            Some((number, record)) => self.io.answer(conn, Answer::Record { id, number, record, is_committed: false }),
            None => self.serve(Query { searched_upto: end, ..query }),
        }
    }

    fn first_untrimmed(&self, color: Color) -> SeqNum {
        self.state.colors.trim_point(color).map_or(SeqNum::MIN, SeqNum::above)
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Epoch;

    use super::*;

    #[test]
    fn half_of_an_earlier_epoch_is_counted_after_a_failed_read() {
        let n = |epoch, counter| SeqNum::new(Epoch(epoch), counter);
        let mut state = Narrow::default();
        assert!(state.assign(n(1, 0), 200).is_ok());
        assert_eq!(middle_record(&state, n(1, 0), n(3, 0)), n(1, 100));
        assert_eq!(middle_record(&state, n(1, 199), n(3, 0)), n(1, 200));
    }
}
