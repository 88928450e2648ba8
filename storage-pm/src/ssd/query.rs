//! Reading over all files of the tier. With a tag, their tag indexes say which numbers, and only those are read.

use std::sync::Arc;

use flexlog_protocol::media::Query;
use flexlog_protocol::{Color, Record, SeqNum, Tag};
use tracing::warn;

use super::error::{Refusal, SsdError};
use super::file::{FileIndex, SsdFile};
use super::read::{self, Cursor, Wanted, merge};
use super::tags::{Part, TagParts};
use super::tier::Tier;

/// A file with its indexes.
type Indexed = (Arc<SsdFile>, Arc<FileIndex>);
/// Which files are looked at.
type Among = fn(&SsdFile) -> bool;

impl Tier {
    /// The files that have numbers of `color` in `from..upto`.
    fn files_with(&self, color: Color, from: SeqNum, upto: SeqNum, among: Among) -> Result<Vec<Indexed>, SsdError> {
        let mut files = Vec::new();
        if self.highest(color).is_none_or(|highest| highest < from) {
            return Ok(files);
        }
        for file in self.snapshot().iter().filter(|file| among(file) && file.may_have(color)) {
            let index = self.index(file)?;
            if index.color(color).is_some_and(|row| row.first < upto && row.last >= from) {
                files.push((file.clone(), index));
            }
        }
        Ok(files)
    }

    /// The numbers that `ask` finds in a file's tag index. Where that is damaged, all records must be looked at for the tag.
    fn wanted(
        &self,
        file: &SsdFile,
        tag: &Tag,
        ask: impl Fn(&TagParts) -> Result<Vec<SeqNum>, SsdError>,
    ) -> Result<Wanted, SsdError> {
        match self.tag_parts(file).and_then(|parts| ask(&parts)) {
            Err(SsdError::Refused(error @ Refusal::Damaged { .. })) => {
                warn!(%error, "reading by tag looks at all records of the color");
                Ok(Wanted::Tag(tag.clone()))
            }
            numbers => numbers.map(Wanted::Numbers),
        }
    }

    /// Reads records in order, passing by numbers that are not here. Returns the bound up to which all was looked at,
    /// exclusive: the query's when there is no more.
    ///
    /// Trimmed numbers may be given out or not; callers know what is trimmed.
    ///
    /// # Errors
    /// Those of the first record that could not be read (`Io`, `Damaged`, `Unavailable`), what came before it is in `into`;
    /// where a tag index is damaged, that record may lack the tag. `Refused`: the indexes of a file that may have such
    /// records cannot be read.
    pub fn read(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, into, |_| true)
    }

    /// As [`Tier::read`], passing by what is archived.
    ///
    /// # Errors
    /// As [`Tier::read`].
    pub fn read_local(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError> {
        self.read_in(query, into, |file| !file.meta().archived)
    }

    /// Whether an archived file has numbers of `color` in `from..upto`, or on both sides of them. The archive is not asked.
    pub(crate) fn may_be_archived(&self, color: Color, from: SeqNum, upto: SeqNum) -> bool {
        self.files_with(color, from, upto, |file| file.meta().archived).is_ok_and(|files| !files.is_empty())
    }

    fn read_in(&self, query: Query<'_>, into: &mut Vec<(SeqNum, Record)>, among: Among) -> Result<SeqNum, SsdError> {
        let Query { color, tag, from, upto, max_records, .. } = query;
        let (mut cursors, mut covered) = (Vec::new(), upto);
        for (file, index) in self.files_with(color, from, upto, among)? {
            let mut wanted = Wanted::All;
            if let Some(tag) = tag {
                let load = |part: &Part| file.tag_part(part);
                wanted = self.wanted(&file, tag, |parts| parts.first((color, tag), (from, upto), max_records, load))?;
            }
            if let Some(last) = wanted.numbers().last().filter(|_| wanted.numbers().len() == max_records) {
                // There may be more of them behind.
                covered = covered.min(last.above());
            }
            cursors.push(Cursor::new(file, index, color, from..upto, wanted));
        }
        if covered < upto {
            cursors.iter_mut().for_each(|cursor| cursor.narrow(from..covered));
        }
        merge(cursors, Query { upto: covered, ..query }, into)
    }

    /// The last record of `color` from `from` on, up to but not including `upto`, trimmed or not; with a `tag`, the last that
    /// carries it.
    ///
    /// # Errors
    /// `Io`, `Damaged`: it could not be read, or what may have been one behind it; `Refused` as in [`Tier::read`].
    pub fn last(
        &self,
        color: Color,
        tag: Option<&Tag>,
        mut from: SeqNum,
        upto: SeqNum,
    ) -> Result<Option<(SeqNum, Record)>, SsdError> {
        let mut files = self.files_with(color, from, upto, |_| true)?;
        let Some(tag) = tag else {
            let cursor = |(file, index)| Cursor::new(file, index, color, from..upto, Wanted::All);
            return read::last(files.into_iter().map(cursor).collect());
        };
        let last_of = |index: &FileIndex| index.color(color).map(|row| row.last);
        // Those with the highest numbers first: where one has the tag, most others need not be asked.
        files.sort_by_key(|(_, index)| std::cmp::Reverse(last_of(index)));
        let mut cursors = Vec::new();
        for (file, index) in files {
            if last_of(&index).is_none_or(|last| last < from) {
                break;
            }
            let load = |part: &Part| file.tag_part(part);
            let wanted =
                self.wanted(&file, tag, |parts| parts.last((color, tag), (from, upto), load).map(Vec::from_iter))?;
            from = wanted.numbers().last().copied().unwrap_or(from);
            cursors.push(Cursor::new(file, index, color, from..upto, wanted));
        }
        read::last(cursors)
    }
}
