//! What a color holds: its records are counted as a reader would get them, and the sums are kept by ranges of numbers.
//!
//! So a query reads only what no range covers: new records, and the rest of a range that a trim has cut. Appends pay nothing for
//! it, and no sum is stored that could differ from the records. A query reads a bounded amount; its client asks again for more.

use std::ops::Range;

use flexlog_protocol::api::{StatsReport, Tally};
use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;

use super::query::Query;
use super::{ClientFetch, ReadHandler};
use crate::io::Limit;
use crate::message::Records;

/// Records, and bytes of them, that are read at once.
const READ_LIMIT: Limit = (4096, 1 << 20);
/// The most reads for one query.
const MAX_READS: u32 = 4;
/// The most chunks of a color.
const MAX_CHUNKS: usize = 256;
/// What it takes to read a record, beside its payload, in bytes.
const RECORD_COST: u64 = 256;
/// Neighbours that cost no more than this to read again are one chunk.
const SMALL_COST: u64 = 1 << 20;

/// The sum over all records that readers get of some numbers.
#[derive(Clone, Debug)]
struct Chunk {
    numbers: Range<SeqNum>,
    tally: Tally,
    /// Some of them have tags, and may go with a trim of those.
    is_tagged: bool,
}

impl Chunk {
    fn cost(&self) -> u64 {
        self.tally.bytes + self.tally.records * RECORD_COST
    }
}

/// The chunks of one color, ascending and apart.
#[derive(Debug, Default)]
struct Chunks(Vec<Chunk>);

impl Chunks {
    /// The first numbers among `within` that are not counted.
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

    /// Counts `records`, which are all that there are of `numbers`, as far as another query has not.
    fn add(&mut self, numbers: Range<SeqNum>, records: &Records) {
        let Some(numbers) = self.gap(numbers) else { return };
        let (mut tally, mut is_tagged) = (Tally::default(), false);
        for (number, record) in records.iter().filter(|(number, _)| numbers.contains(number)) {
            tally = tally.plus(Tally::of(*number, record));
            is_tagged |= !record.tags().is_empty();
        }
        let at = self.0.partition_point(|chunk| chunk.numbers.start < numbers.start);
        self.0.insert(at, Chunk { numbers, tally, is_tagged });
        for at in [at + 1, at] {
            if self.joint_cost(at).is_some_and(|cost| cost <= SMALL_COST) {
                self.join(at);
            }
        }
        if self.0.len() > MAX_CHUNKS {
            self.shrink();
        }
    }

    /// The cost of the chunk at `at` with the one before it, if they touch.
    fn joint_cost(&self, at: usize) -> Option<u64> {
        let (before, chunk) = (self.0.get(at.checked_sub(1)?)?, self.0.get(at)?);
        (before.numbers.end == chunk.numbers.start).then(|| before.cost() + chunk.cost())
    }

    fn join(&mut self, at: usize) {
        let chunk = self.0.remove(at);
        let before = &mut self.0[at - 1];
        before.numbers.end = chunk.numbers.end;
        before.tally = before.tally.plus(chunk.tally);
        before.is_tagged |= chunk.is_tagged;
    }

    /// Joins the two that are smallest beside all before them: chunks stay small where the next trim will cut.
    fn shrink(&mut self) {
        let (mut before, mut shares) = (SMALL_COST, Vec::new());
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

/// What was counted of each color that somebody has asked about.
#[derive(Debug, Default)]
pub(crate) struct Tallies(FxHashMap<Color, Chunks>);

impl Tallies {
    /// A color is trimmed up to and including `upto`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        self.discard(color, |chunk| {
            chunk.numbers.end <= upto.above() || chunk.tally.first.is_some_and(|(first, _)| first <= upto)
        });
    }

    /// A tag of a color is trimmed up to and including `upto`, and was up to `before`.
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
    /// Answers a query for the sum below `upto`, all of which is settled, or reads on for it.
    pub(super) fn count(&mut self, mut query: Query, upto: SeqNum) {
        let (color, (conn, id), none) = (query.color, query.caller, Chunks::default());
        let chunks = self.readers.tallies.0.get(&color).unwrap_or(&none);
        // Another query may have come further. The sum is of all up to there then, so no gap may be left in that.
        let upto = chunks.0.last().map_or(upto, |last| upto.max(last.numbers.end));
        let report = match chunks.gap(self.untrimmed(color)..upto) {
            None => StatsReport::Counted(chunks.total()),
            Some(_) if query.skips >= MAX_READS => StatsReport::Counting(upto),
            Some(gap) => {
                (query.searched, query.skips) = (gap.start, query.skips + 1);
                let fetch = self.io.fetch(color, None, gap.clone(), READ_LIMIT);
                return self.readers.start_fetch(fetch, ClientFetch::Search { query, upto: gap.end });
            }
        };
        self.io.answer(conn, report.to_answer(id));
    }

    /// What [`Self::count`] found below `upto`.
    pub(super) fn on_counted(&mut self, query: Query, upto: SeqNum, records: Records) {
        let color = query.color;
        let end = records.last().map_or(upto, |(last, _)| upto.min(last.above()));
        let numbers = query.searched.max(self.untrimmed(color))..end;
        self.readers.tallies.0.entry(color).or_default().add(numbers, &self.state.visible(color, None, records));
        self.serve(query);
    }

    fn untrimmed(&self, color: Color) -> SeqNum {
        self.state.colors.trim_point(color).map_or(SeqNum::MIN, SeqNum::above)
    }
}
