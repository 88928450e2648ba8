//! A file's tables: its runs, and the block index, which is read a page at a time.

use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::Color;

use super::SsdFile;
use crate::ssd::error::{Refusal, SsdError};
use crate::ssd::filter::Filter;
use crate::ssd::format::{ColorRow, Format, HEADER, MAX_BLOCK, PAGE_ROWS, Region};
use crate::ssd::rows::{ALL_KEYS, Key, Row, Sums, decode_table, is_table};
use crate::ssd::v1;

const BAD_INDEX: &str = "its block index's checksum does not match";
const CONTRADICTION: &str = "its indexes contradict themselves";

/// A file's color table and block index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileIndex {
    colors: Vec<ColorRow>,
    pub(crate) runs: Vec<Row>,
    pub(crate) blocks: Vec<Row>,
}

impl FileIndex {
    /// The color table, in ascending order.
    #[must_use]
    pub fn colors(&self) -> &[ColorRow] {
        &self.colors
    }

    /// The color table's row for `color`.
    #[must_use]
    pub fn color(&self, color: Color) -> Option<&ColorRow> {
        self.colors.binary_search_by_key(&color, |row| row.color).ok().map(|at| &self.colors[at])
    }

    /// Memory usage in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let rows = self.runs.capacity() + self.blocks.capacity();
        (size_of::<Self>() + self.colors.capacity() * size_of::<ColorRow>() + rows * size_of::<Row>()) as u64
    }
}

/// A part of the block index is unreadable, and with it the records in `keys`.
#[derive(Debug)]
pub(crate) struct IndexError {
    pub(crate) keys: Range<Key>,
    pub(crate) cause: Refusal,
}

impl From<IndexError> for SsdError {
    fn from(error: IndexError) -> Self {
        error.cause.into()
    }
}

/// A block's ordinal and row, if there is such a block.
pub(crate) type Found = Result<Option<(usize, Row)>, IndexError>;

/// Finds blocks of one file. It keeps the directory and the last page.
#[derive(Debug, Default)]
pub(crate) struct BlockIndex {
    directory: Option<Arc<[Row]>>,
    page: Option<(usize, Arc<[Row]>)>,
    /// Whether it bypasses the cache.
    is_direct: bool,
}

impl BlockIndex {
    /// An index for a pass over the file, which must see the disk and should not displace what readers need.
    pub(crate) fn direct() -> Self {
        Self { is_direct: true, ..Self::default() }
    }

    /// Reads a table whose rows must point into `within`.
    fn table(&self, file: &SsdFile, region: Region, within: Range<u64>) -> Result<Arc<[Row]>, Refusal> {
        let load = || {
            let bytes = file.region(region, BAD_INDEX)?;
            let (rows, min_len) = match file.format() {
                Format::Plain => (Some(v1::decode_blocks(&bytes)), v1::BLOCK_HEADER),
                Format::Compressed => (decode_table(&bytes), 1),
            };
            let fits = |row: &Row| {
                (min_len as u64..=MAX_BLOCK as u64).contains(&row.len)
                    && within.start <= row.offset
                    && row.end() <= within.end
            };
            let is_valid = |rows: &Vec<Row>| {
                is_table(rows) && rows.iter().all(fits) && rows.is_sorted_by(|a, b| a.end() == b.offset)
            };
            rows.filter(is_valid).map(Arc::from).ok_or_else(|| file.damaged(region.offset, CONTRADICTION))
        };
        if self.is_direct {
            load()
        } else {
            file.caches.tables.get_or_insert_with(&(file.meta.id, region.offset), load)
        }
    }

    /// One row for each page. Format 1 has a single page.
    pub(crate) fn directory(&mut self, file: &SsdFile) -> Result<&[Row], IndexError> {
        let Region { offset, len, crc } = file.footer.blocks;
        let directory = match (self.directory.take(), file.format()) {
            (Some(directory), _) => directory,
            (None, Format::Plain) => {
                Arc::from([Row { offset, len, crc, ..Row::new(ALL_KEYS.start, ALL_KEYS.end, Sums::default()) }])
            }
            (None, Format::Compressed) => self
                .table(file, file.footer.lookup, offset..offset + len)
                .map_err(|cause| IndexError { keys: ALL_KEYS, cause })?,
        };
        Ok(self.directory.insert(directory))
    }

    /// The rows of a page. Empty beyond the last one.
    pub(crate) fn page(&mut self, file: &SsdFile, nth: usize) -> Result<&[Row], IndexError> {
        let Some(&row) = self.directory(file)?.get(nth) else { return Ok(&[]) };
        let region = Region { offset: row.offset, len: row.len, crc: row.crc };
        let page = match self.page.take() {
            Some((loaded, page)) if loaded == nth => page,
            _ => self
                .table(file, region, HEADER as u64..file.blocks_end())
                .map_err(|cause| IndexError { keys: row.keys(), cause })?,
        };
        Ok(&self.page.insert((nth, page)).1)
    }

    pub(crate) fn nth(&mut self, file: &SsdFile, ordinal: usize) -> Found {
        let rows = if file.format() == Format::Plain { usize::MAX } else { PAGE_ROWS };
        Ok(self.page(file, ordinal / rows)?.get(ordinal % rows).map(|row| (ordinal, *row)))
    }

    /// The first block with a record at or above `key`.
    pub(crate) fn first_from(&mut self, file: &SsdFile, key: Key) -> Found {
        let nth = self.directory(file)?.partition_point(|row| row.last < key);
        let page = self.page(file, nth)?;
        let at = page.partition_point(|row| row.last < key);
        Ok(page.get(at).map(|row| (nth * PAGE_ROWS + at, *row)))
    }

    /// The last block with a record below `key`.
    pub(crate) fn last_below(&mut self, file: &SsdFile, key: Key) -> Found {
        let last_in = |rows: &[Row]| rows.partition_point(|row| row.first < key).checked_sub(1);
        let Some(nth) = last_in(self.directory(file)?) else { return Ok(None) };
        let page = self.page(file, nth)?;
        Ok(last_in(page).map(|at| (nth * PAGE_ROWS + at, page[at])))
    }
}

impl SsdFile {
    /// Reads the table of runs.
    pub(crate) fn runs(&self) -> Result<Vec<Row>, Refusal> {
        let bytes = self.region(self.footer.colors, "its color table's checksum does not match")?;
        let runs = match self.format() {
            Format::Plain => Some(v1::decode_runs(&bytes)),
            Format::Compressed => decode_table(&bytes),
        };
        let is_valid = |runs: &Vec<Row>| {
            is_table(runs) && runs.iter().all(Row::has_one_color) && Sums::total(runs).records == self.footer.records
        };
        runs.filter(is_valid).ok_or_else(|| self.damaged(self.footer.colors.offset, CONTRADICTION))
    }

    /// Reads all runs and the whole block index, and checks them against each other.
    pub(crate) fn tables(&self) -> Result<FileIndex, SsdError> {
        let runs = self.runs()?;
        let mut index = BlockIndex::direct();
        let mut blocks = Vec::new();
        let mut is_valid = true;
        for (nth, row) in index.directory(self)?.to_vec().iter().enumerate() {
            let page = index.page(self, nth)?;
            let ends = page.first().zip(page.last()).map(|(first, last)| (first.first, last.last));
            is_valid &= self.format() == Format::Plain
                || (blocks.len(), ends, Sums::total(page)) == (nth * PAGE_ROWS, Some((row.first, row.last)), row.sums);
            blocks.extend_from_slice(page);
        }
        is_valid &= Sums::total(&blocks).records == self.footer.records
            && blocks.iter().try_fold(HEADER as u64, |at, row| (row.offset == at).then(|| row.end()))
                == Some(self.blocks_end());
        if !is_valid {
            return Err(self.damaged(self.footer.colors.offset, CONTRADICTION).into());
        }
        Ok(FileIndex { colors: ColorRow::table(&runs), runs, blocks })
    }

    /// Reads the indexes.
    ///
    /// # Errors
    /// `Refused`: the indexes are unreadable or damaged.
    pub fn index(&self) -> Result<Arc<FileIndex>, SsdError> {
        let index = self.tables()?;
        let filter = match self.format() {
            Format::Plain => Filter::decode(&self.region(self.footer.lookup, "its filter's checksum does not match")?)
                .ok_or_else(|| self.damaged(self.footer.lookup.offset, "invalid filter"))?,
            Format::Compressed => Filter::of(index.colors.iter().map(|row| row.color)),
        };
        self.filter.get_or_init(|| filter);
        Ok(Arc::new(index))
    }
}
