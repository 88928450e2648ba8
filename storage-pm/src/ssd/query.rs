//! Reads across all files of the tier. A read by tag finds its numbers in the tag indexes, and reads only those.

use std::sync::Arc;

use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, Tag};
use tracing::warn;

use super::error::{Refusal, SsdError};
use super::file::{FileIndex, SsdFile};
use super::read::{self, Cursor, Selection, merge};
use super::tags::{Part, TagParts};
use super::tier::Tier;

/// A file with its indexes.
type Indexed = (Arc<SsdFile>, Arc<FileIndex>);
/// Selects the files to search.
type FileFilter = fn(&SsdFile) -> bool;

impl Tier {
    /// The files that have numbers of `color` in `from..upto`.
    fn files_with(
        &self,
        color: Color,
        from: SeqNum,
        upto: SeqNum,
        is_selected: FileFilter,
    ) -> Result<Vec<Indexed>, SsdError> {
        let mut files = Vec::new();
        if self.highest(color).is_none_or(|highest| highest < from) {
            return Ok(files);
        }
        for file in self.snapshot().iter().filter(|file| is_selected(file) && file.may_have(color)) {
            let index = self.index(file)?;
            if index.color(color).is_some_and(|row| row.first < upto && row.last >= from) {
                files.push((file.clone(), index));
            }
        }
        Ok(files)
    }

    /// The numbers that `lookup` finds in a file's tag index. If the index is damaged, falls back to a scan for the
    /// tag.
    fn selection(
        &self,
        file: &SsdFile,
        tag: &Tag,
        lookup: impl Fn(&TagParts) -> Result<Vec<SeqNum>, SsdError>,
    ) -> Result<Selection, SsdError> {
        match self.tag_parts(file).and_then(|parts| lookup(&parts)) {
            Err(SsdError::Refused(error @ Refusal::Damaged { .. })) => {
                warn!(%error, "reading by tag looks at all records of the color");
                Ok(Selection::Tag(tag.clone()))
            }
            numbers => numbers.map(Selection::Numbers),
        }
    }

    /// Reads records in order, skipping numbers that the tier lacks. Returns the exclusive bound up to which it
    /// searched, which is the query's if there are no more records.
    ///
    /// The result may include trimmed records, which callers must filter out.
    ///
    /// # Errors
    /// `Io`, `Damaged` or `Unavailable` for the first unreadable record; earlier records are in `into`. If a tag index
    /// is damaged, that record may lack the tag. `Refused` if the indexes of a relevant file are unreadable.
    pub fn read(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, into, |_| true)
    }

    /// Like [`Tier::read`], but skips archived files.
    ///
    /// # Errors
    /// As [`Tier::read`].
    pub fn read_local(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, into, |file| !file.meta().archived)
    }

    /// Whether an archived file's range of `color` overlaps `from..upto`. Does not contact the archive.
    pub(crate) fn may_be_archived(&self, color: Color, from: SeqNum, upto: SeqNum) -> bool {
        self.files_with(color, from, upto, |file| file.meta().archived).is_ok_and(|files| !files.is_empty())
    }

    fn read_in(
        &self,
        query: Query<'_>,
        into: &mut Vec<(SeqNum, Record)>,
        is_selected: FileFilter,
    ) -> Result<SeqNum, SsdError> {
        let Query { color, tag, from, upto, max_records, .. } = query;
        let mut cursors = Vec::new();
        let mut covered = upto;
        for (file, index) in self.files_with(color, from, upto, is_selected)? {
            let mut selection = Selection::All;
            if let Some(tag) = tag {
                let load = |part: &Part| file.tag_part(part);
                selection =
                    self.selection(&file, tag, |parts| parts.first((color, tag), (from, upto), max_records, load))?;
            }
            if let Some(last) = selection.numbers().last().filter(|_| selection.numbers().len() == max_records) {
                // The file may have more matches after these.
                covered = covered.min(last.above());
            }
            cursors.push(Cursor::new(file, index, color, from..upto, selection));
        }
        if covered < upto {
            cursors.iter_mut().for_each(|cursor| cursor.narrow(from..covered));
        }
        merge(cursors, Query { upto: covered, ..query }, into)
    }

    /// The last record of `color` in `from..upto`, even if trimmed. With a `tag`, the last one that carries it.
    ///
    /// # Errors
    /// `Io` or `Damaged` if it, or a possible later record, is unreadable. `Refused` as in [`Tier::read`].
    pub fn last(
        &self,
        color: Color,
        tag: Option<&Tag>,
        mut from: SeqNum,
        upto: SeqNum,
    ) -> Result<Option<(SeqNum, Record)>, SsdError> {
        let mut files = self.files_with(color, from, upto, |_| true)?;
        let Some(tag) = tag else {
            let cursor = |(file, index)| Cursor::new(file, index, color, from..upto, Selection::All);
            return read::last(files.into_iter().map(cursor).collect());
        };
        let last_of = |index: &FileIndex| index.color(color).map(|row| row.last);
        // Search the files with the highest numbers first, since a match there rules out most others.
        files.sort_by_key(|(_, index)| std::cmp::Reverse(last_of(index)));
        let mut cursors = Vec::new();
        for (file, index) in files {
            if last_of(&index).is_none_or(|last| last < from) {
                break;
            }
            let load = |part: &Part| file.tag_part(part);
            let selection =
                self.selection(&file, tag, |parts| parts.last((color, tag), (from, upto), load).map(Vec::from_iter))?;
            from = selection.numbers().last().copied().unwrap_or(from);
            cursors.push(Cursor::new(file, index, color, from..upto, selection));
        }
        read::last(cursors)
    }
}
