//! Reads across the files of the tier.
//!
//! A read takes one stretch after another from the catalog, and opens a file only when it reaches it. Each stretch is
//! complete by itself, so files may be replaced between two of them.

mod summary;
mod upcoming;

use std::ops::Range;

use flexlog_protocol::block::Block;
use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, Tag};
use tracing::warn;

use super::archive::read_ahead::ReadAhead;
use super::catalog::{Entry, Stretch};
use super::error::SsdError;
use super::format::Format;
use super::postings::tag_hash;
use super::read::{self, Budget, Cursor, Direction, Selection, merge};
use super::tier::{TagLookup, Tier};
use super::v1::Part;
pub(super) use upcoming::Upcoming;

/// The state of one read.
struct Search<'a> {
    tier: &'a Tier,
    color: Color,
    tag: Option<&'a Tag>,
    /// The numbers not yet searched.
    numbers: Range<SeqNum>,
    direction: Direction,
    /// Whether it bypasses the caches and the archive.
    is_local: bool,
    tag_files: TagLookup,
}

impl<'a> Search<'a> {
    fn new(tier: &'a Tier, query: Query<'a>, direction: Direction, is_local: bool) -> Self {
        let Query { color, tag, from, upto, .. } = query;
        Self { tier, color, tag, numbers: from..upto, direction, is_local, tag_files: TagLookup::default() }
    }

    /// The cursors of the next stretch, for up to `most` records.
    fn next_stretch(&mut self, most: usize) -> Option<Vec<Cursor>> {
        let Stretch { mut numbers, runs } =
            self.tier.catalog().stretch(self.color, self.numbers.clone(), self.direction)?;
        let mut selected = Vec::new();
        for (run, entry) in runs {
            let selection = match self.tag {
                _ if self.is_local && entry.file.meta().archived => None,
                Some(tag) if run.may_have_tags => self.select(&entry, tag, &mut numbers, most),
                Some(_) => None,
                None => Some(Selection::All),
            };
            selected.extend(selection.map(|selection| (entry.file, selection)));
        }
        match self.direction {
            Direction::Forward => self.numbers.start = numbers.end,
            Direction::Backward => self.numbers.end = numbers.start,
        }
        let cursor = |(file, selection)| Cursor::new(file, self.color, numbers.clone(), selection);
        Some(selected.into_iter().map(cursor).collect())
    }

    /// Looks up a tag in a file's indexes, and shortens `numbers` to what the result covers. Returns `None` if the file
    /// lacks the tag. If an index is unreadable, the records are searched instead.
    fn select(&mut self, entry: &Entry, tag: &Tag, numbers: &mut Range<SeqNum>, most: usize) -> Option<Selection> {
        let file = &entry.file;
        if file.format() == Format::Compressed {
            let hash = tag_hash(self.color, tag.as_bytes());
            let mut postings = file.postings();
            let is_absent = self.tag_files.rules_out(entry, hash) || matches!(postings.next(hash, 0), Ok(None));
            return (!is_absent).then(|| Selection::Tag(tag.clone(), Some(postings)));
        }
        let load = |part: &Part| file.tag_part(part);
        let (key, bounds) = ((self.color, tag), (numbers.start, numbers.end));
        let found = file.tag_parts().and_then(|parts| match self.direction {
            Direction::Forward => parts.first(key, bounds, most, load),
            Direction::Backward => parts.last(key, bounds, load).map(Vec::from_iter),
        });
        match found {
            Ok(found) => {
                let last = *found.last()?;
                match self.direction {
                    // The file may have more matches beyond these.
                    Direction::Forward if found.len() == most => numbers.end = last.above(),
                    Direction::Forward => {}
                    Direction::Backward => numbers.start = last,
                }
                Some(Selection::Numbers(found))
            }
            Err(error) => {
                warn!(%error, "reading by tag looks at all records of the color");
                Some(Selection::Tag(tag.clone(), None))
            }
        }
    }

    /// Moves past the nearest number of an error if another file shows that its record lacks the tag. That file's
    /// cursor has skipped the record, so it could not stand in for the damaged copy.
    fn skip_repaired(&mut self, error: SsdError) -> Result<(), SsdError> {
        let (Some(tag), SsdError::Damaged { number, end, .. } | SsdError::Io { number, end, .. }) = (self.tag, &error)
        else {
            return Err(error);
        };
        let number = if self.direction == Direction::Forward { *number } else { end.below().unwrap_or(*number) };
        let mut copy = Vec::new();
        let read = self.tier.read_in(Query::new(self.color, number..number.above()), self.is_local, None, &mut copy);
        if read.is_err() || copy.iter().any(|(_, record)| record.has_tag(tag)) {
            return Err(read.err().filter(|it| matches!(it, SsdError::Unavailable { .. })).unwrap_or(error));
        }
        match self.direction {
            Direction::Forward => self.numbers.start = number.above(),
            Direction::Backward => self.numbers.end = number,
        }
        Ok(())
    }
}

impl Tier {
    /// Reads records in order, skipping numbers that the tier lacks. Returns the exclusive bound up to which it
    /// searched, which is the query's if there are no more records.
    ///
    /// The result may include trimmed records, which callers must filter out.
    ///
    /// # Errors
    /// `Io`, `Damaged` or `Unavailable` for the first unreadable record; earlier records are in `into`. That record may
    /// lack the query's tag.
    pub fn read(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, false, None, into)
    }

    /// Like [`Tier::read`], but skips archived files and caches.
    ///
    /// # Errors
    /// As [`Tier::read`].
    pub fn read_local(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, true, None, into)
    }

    /// Whether `numbers` lie within a run without gaps, or may be archived. Reads nothing.
    pub(crate) fn has_or_may_have_archived(&self, color: Color, numbers: Range<SeqNum>) -> bool {
        let catalog = self.catalog();
        catalog.overlapping(color, numbers.clone()).any(|run| {
            let is_dense = run.first.plus(run.records) == Some(run.last.above());
            is_dense && run.first <= numbers.start && numbers.end <= run.last.above()
                || catalog.files[&run.file].file.meta().archived
        })
    }

    /// With an empty `block`, the read fills that for as long as its records are intact and in one file each. It uses
    /// `into` only if the first record is not.
    pub(crate) fn read_in(
        &self,
        query: Query<'_>,
        is_local: bool,
        mut block: Option<&mut Block>,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<SeqNum, SsdError> {
        if query.max_records == 0 {
            return Ok(query.from.min(query.upto));
        }
        let mut budget = Budget::of(query);
        let mut search = Search::new(self, query, Direction::Forward, is_local);
        while let Some(mut cursors) = search.next_stretch(budget.records) {
            for cursor in &mut cursors {
                if is_local {
                    cursor.bypass_cache();
                } else {
                    cursor.resume();
                }
                if cursor.is_archived() {
                    cursor.set_read_ahead(ReadAhead::new(self, query));
                }
            }
            if into.is_empty()
                && let Some(block) = block.as_deref_mut()
            {
                if let [cursor] = &mut cursors[..]
                    && cursor.scan(query, block)
                {
                    continue;
                }
                if let Some(last) = block.last() {
                    for cursor in cursors {
                        cursor.pause(last.above());
                    }
                    return Ok(last.above());
                }
            }
            match merge(&mut cursors, &mut budget, into) {
                Ok(None) => {}
                Ok(Some(covered)) => {
                    if !is_local && covered < query.upto {
                        let next = into.last().map_or(covered, |(last, _)| last.above());
                        for cursor in cursors {
                            cursor.pause(next);
                        }
                    }
                    return Ok(covered);
                }
                Err(error) => search.skip_repaired(error)?,
            }
        }
        Ok(query.upto.max(query.from))
    }

    /// The last record of `color` in `from..upto`, even if trimmed. With a `tag`, the last one that carries it.
    ///
    /// # Errors
    /// `Io`, `Damaged` or `Unavailable` if it, or a possible later record, is unreadable.
    pub fn last(
        &self,
        color: Color,
        tag: Option<&Tag>,
        from: SeqNum,
        upto: SeqNum,
    ) -> Result<Option<(SeqNum, Record)>, SsdError> {
        let mut search = Search::new(self, Query::new(color, from..upto).with_tag(tag), Direction::Backward, false);
        while let Some(cursors) = search.next_stretch(1) {
            match read::last(cursors) {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(error) => search.skip_repaired(error)?,
            }
        }
        Ok(None)
    }
}
