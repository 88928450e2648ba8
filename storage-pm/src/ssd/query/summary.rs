//! Totals and searches by time, from the sums of runs, index pages and blocks.
//!
//! Each level's sums are used where they apply as a whole. Only a block that is cut by the range, or that may have a
//! hidden record, is read. Whatever has no sums or is unreadable is left to the caller, whose ordinary read merges
//! duplicates and reports damage.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use flexlog_protocol::api::Tally;
use flexlog_protocol::quota::is_removed_by_tags;
use flexlog_protocol::summary::{Hidden, Summary, SummaryQuery, Totals, Wanted};
use flexlog_protocol::{Color, SeqNum, UnixNanos};

use crate::index::zones::AppendSums;
use crate::ssd::catalog::{Entry, Run};
use crate::ssd::file::{BlockIndex, SsdFile};
use crate::ssd::format::PAGE_ROWS;
use crate::ssd::postings::tag_hash;
use crate::ssd::rows::{Row, Sums, clip};
use crate::ssd::tier::{TagLookup, Tier};

/// A summary ends as soon as it can after it has read blocks with this many bytes of records.
const MAX_READ_BYTES: u64 = 1 << 20;
/// It reads this much more for each trimmed tag, since the next summary must look up all of them again.
const READ_BYTES_PER_TAG: u64 = 64 << 10;
/// The number of ever shorter prefixes that are tried if something is unreadable.
const ATTEMPTS: usize = 3;

type Numbers = Range<SeqNum>;
/// The error has the numbers that the caller must read.
type Step<T = ()> = Result<T, Numbers>;

impl Tier {
    /// Answers a query about numbers of which only the tier has records.
    pub(crate) fn summarize(&self, query: &SummaryQuery) -> Summary {
        let SummaryQuery { color, numbers: Range { start, end }, .. } = *query;
        let (runs, mut to_read) = self.summable_runs(query);
        match &query.wanted {
            Wanted::SkipBefore(time) => {
                for (run, entry) in &runs {
                    let Some(numbers) = part_of(run, start..to_read.start) else { break };
                    to_read = skip_before(&entry.file, color, numbers, *time).err().unwrap_or(to_read);
                }
                Summary { totals: Totals::default(), to_read }
            }
            Wanted::Totals(hidden) => {
                for _ in 0..ATTEMPTS {
                    let mut adder = Adder::new(color, start..to_read.start, hidden);
                    let added = runs.iter().try_for_each(|(run, entry)| adder.add_run(run, entry));
                    let covered = adder.numbers.end;
                    match added.and_then(|()| self.with_end_times(color, adder.totals)) {
                        Ok(totals) if covered < to_read.start => return Summary { totals, to_read: covered..covered },
                        Ok(totals) => return Summary { totals, to_read },
                        Err(unreadable) => to_read = unreadable,
                    }
                }
                Summary { totals: Totals::default(), to_read: start..end }
            }
        }
    }

    /// The runs, by their first numbers, below the first range in which sums do not apply; and that range. They are
    /// taken at one moment, since a rewrite moves records between runs.
    fn summable_runs(&self, query: &SummaryQuery) -> (Vec<(Run, Entry)>, Numbers) {
        let SummaryQuery { color, numbers: Range { start, end }, .. } = *query;
        let unlisted_upto = if let Wanted::Totals(hidden) = &query.wanted { hidden.unlisted_upto } else { None };
        let unsummable_part = |run: &Run| match unlisted_upto {
            _ if !run.is_summable => part_of(run, start..end),
            Some(upto) if run.may_have_tags => part_of(run, start..end.min(upto.above())),
            _ => None,
        };
        let catalog = self.catalog();
        let first = catalog.overlapping(color, start..end).filter_map(|run| unsummable_part(&run));
        let first = first.min_by_key(|part| part.start);
        let mut to_read = first.unwrap_or(end..end);
        // Short runs without sums are read together.
        let later = catalog.overlapping(color, to_read.end..end).filter(|run| unsummable_part(run).is_none());
        to_read.end = later.map(|run| run.first.max(to_read.end)).min().unwrap_or(end);
        let mut needed = start..to_read.start;
        let least = if let Wanted::SkipBefore(time) = query.wanted { Some(time) } else { None };
        let may_match = |run: &Run| run.max_time >= least;
        // A search ends within any whole run that has a match.
        if least.is_some()
            && let Some(run) =
                catalog.overlapping(color, needed.clone()).filter(may_match).find(|run| start <= run.first)
        {
            needed.end = needed.end.min(run.last.above());
        }
        let runs = catalog.overlapping(color, needed).filter(may_match);
        let mut runs: Vec<_> = runs.map(|run| (run, catalog.files[&run.file].clone())).collect();
        drop(catalog);
        runs.sort_by_key(|(run, _)| run.first);
        (runs, to_read)
    }

    /// Fills in the times of the first and the last record, which no table has.
    fn with_end_times(&self, color: Color, mut totals: Totals) -> Step<Totals> {
        let Tally { first, last, .. } = &mut totals.tally;
        for (number, time) in first.iter_mut().chain(last).filter(|(_, time)| time.is_none()) {
            let Ok(Some((_, record))) = self.last(color, None, *number, number.above()) else {
                return Err(*number..number.above());
            };
            *time = record.attributes().time;
        }
        Ok(totals)
    }
}

impl AppendSums {
    /// The sums of one encoded record, as a file would have them. `None` if it is malformed.
    pub(crate) fn of_encoded(encoded: &[u8]) -> Option<Self> {
        let (Sums { payload, max_time, tagged, .. }, _) = Sums::of(encoded)?;
        Some(Self { payload: payload as u32, max_time, is_tagged: tagged > 0 })
    }
}

/// The part of `numbers` that a run spans, unless it is empty.
fn part_of(run: &Run, numbers: Numbers) -> Option<Numbers> {
    Some(run.first.max(numbers.start)..run.last.above().min(numbers.end)).filter(|part| !part.is_empty())
}

/// The rows that overlap `numbers`, each with its index and its part of them: those of a page of the block index, or
/// without a `page` those of the directory.
fn rows(file: &SsdFile, page: Option<usize>, color: Color, numbers: &Numbers) -> Step<Vec<(usize, Row, Numbers)>> {
    let mut index = BlockIndex::default();
    let table = match page {
        Some(page) => index.page(file, page),
        None => index.directory(file),
    };
    let table = table.map_err(|_| numbers.clone())?.iter().enumerate();
    Ok(table.filter_map(|(nth, row)| Some((nth, *row, clip(&row.keys(), color, numbers.clone())?))).collect())
}

/// Stops at the first block that has a record at or after `time`.
fn skip_before(file: &SsdFile, color: Color, numbers: Numbers, time: UnixNanos) -> Step {
    let may_match = |(_, row, _): &(usize, Row, Numbers)| row.sums.max_time >= Some(time);
    for (page, _, numbers) in rows(file, None, color, &numbers)?.into_iter().filter(may_match) {
        if let Some((.., numbers)) = rows(file, Some(page), color, &numbers)?.into_iter().find(may_match) {
            return Err(numbers);
        }
    }
    Ok(())
}

/// Adds up runs that share no record, in the order of their first numbers.
struct Adder<'a> {
    color: Color,
    /// Its end is lowered when enough was read, but never below `reached`.
    numbers: Numbers,
    /// The exclusive end of all that was added.
    reached: SeqNum,
    hidden: &'a Hidden,
    trim_points: HashMap<&'a [u8], SeqNum>,
    /// One for each hidden tag, with its hash.
    tag_files: Vec<(u64, TagLookup)>,
    /// The blocks of the current file that have a trimmed tag, by ordinal, with the highest such trim point.
    trimmed_blocks: BTreeMap<usize, SeqNum>,
    totals: Totals,
}

impl<'a> Adder<'a> {
    fn new(color: Color, numbers: Numbers, hidden: &'a Hidden) -> Self {
        let tag_files =
            hidden.tags.iter().map(|(tag, _)| (tag_hash(color, tag.as_bytes()), TagLookup::default())).collect();
        let trim_points = hidden.tags.iter().map(|(tag, point)| (&tag.as_bytes()[..], *point)).collect();
        let (trimmed_blocks, totals) = Default::default();
        Self { color, reached: numbers.start, numbers, hidden, trim_points, tag_files, trimmed_blocks, totals }
    }

    fn add_run(&mut self, run: &Run, entry: &Entry) -> Step {
        let Some(numbers) = part_of(run, self.numbers.clone()) else { return Ok(()) };
        self.trimmed_blocks.clear();
        if run.may_have_tags {
            self.find_trimmed_blocks(entry, &numbers)?;
        }
        let Run { payload, max_time, .. } = *run;
        let sums =
            Sums { records: run.records.into(), encoded: 0, payload, tagged: run.may_have_tags.into(), max_time };
        if self.settle(&Row::new((self.color, run.first), (self.color, run.last), sums), &numbers, 0..usize::MAX) {
            return Ok(());
        }
        for (page, row, numbers) in rows(&entry.file, None, self.color, &numbers)? {
            let first = page * PAGE_ROWS;
            if self.settle(&row, &numbers, first..first + PAGE_ROWS) {
                continue;
            }
            for (nth, row, numbers) in rows(&entry.file, Some(page), self.color, &numbers)? {
                if !self.settle(&row, &numbers, first + nth..first + nth + 1) {
                    self.read_block(&entry.file, &row, numbers.start..numbers.end.min(self.numbers.end))?;
                }
            }
        }
        Ok(())
    }

    fn find_trimmed_blocks(&mut self, entry: &Entry, numbers: &Numbers) -> Step {
        let mut postings = entry.file.postings();
        for ((_, point), (hash, tag_files)) in self.hidden.tags.iter().zip(&mut self.tag_files) {
            if *point < numbers.start || tag_files.rules_out(entry, *hash) {
                continue;
            }
            for ordinal in postings.places(*hash).map_err(|_| numbers.clone())? {
                let highest = self.trimmed_blocks.entry(ordinal as usize).or_default();
                *highest = (*highest).max(*point);
            }
        }
        Ok(())
    }

    /// Adds or skips a row's `numbers` as a whole, and returns whether that was possible. `blocks` are its ordinals.
    fn settle(&mut self, row: &Row, numbers: &Numbers, blocks: Range<usize>) -> bool {
        let Range { start, end } = *numbers;
        let hole = self.first_hole_in(numbers);
        if start >= self.numbers.end || hole.is_some_and(|hole| hole.start <= start && end <= hole.end) {
            return true;
        }
        let is_whole = row.keys() == ((self.color, start)..(self.color, end.min(self.numbers.end)));
        let is_summable =
            is_whole && hole.is_none() && self.trimmed_blocks.range(blocks).all(|(_, point)| *point < start);
        if is_summable {
            self.add(start, row.last.1, &row.sums);
        }
        is_summable
    }

    fn read_block(&mut self, file: &SsdFile, row: &Row, numbers: Numbers) -> Step {
        let block = file.block(row).map_err(|_| numbers.clone())?;
        for slot in block.slots_in((self.color, numbers.start)..(self.color, numbers.end)) {
            let parsed = block.intact(slot).and_then(|(_, encoded)| Sums::of(encoded));
            let (sums, tags) = parsed.ok_or_else(|| numbers.clone())?;
            let number = slot.keys.start.1;
            let is_trimmed = |tag: &[u8]| self.trim_points.get(tag).is_some_and(|point| number <= *point);
            let is_removed = is_removed_by_tags(tags, is_trimmed);
            if !is_removed && self.first_hole_in(&(number..number.above())).is_none() {
                self.add(number, number, &sums);
            }
        }
        self.reached = self.reached.max(numbers.end);
        self.totals.cost += row.sums.encoded;
        if self.totals.cost >= MAX_READ_BYTES + READ_BYTES_PER_TAG * self.hidden.tags.len() as u64 {
            self.numbers.end = self.reached;
        }
        Ok(())
    }

    fn first_hole_in(&self, numbers: &Numbers) -> Option<&'a Numbers> {
        let holes = &self.hidden.holes;
        holes.get(holes.partition_point(|hole| hole.end <= numbers.start)).filter(|hole| hole.start < numbers.end)
    }

    fn add(&mut self, first: SeqNum, last: SeqNum, sums: &Sums) {
        let Sums { records, payload: bytes, tagged, max_time, .. } = *sums;
        let time = if first == last { max_time } else { None };
        let tally = Tally { records, bytes, first: Some((first, time)), last: Some((last, time)) };
        self.totals.add(&Totals { tally, max_time, is_tagged: tagged > 0, cost: 0 });
        self.reached = self.reached.max(last.above());
    }
}
