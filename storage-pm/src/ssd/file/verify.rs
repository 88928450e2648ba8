//! Checks every byte of a file, and its tables against its records.

use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::{Color, SeqNum};

use super::{BAD_TAGS, SsdFile, Trims, is_trimmed};
use crate::layout::{is_zero, u32_at};
use crate::ssd::block::MAX_RECORDS;
use crate::ssd::error::Refusal;
use crate::ssd::format::{FOOTER, Footer, Format, HEADER, header};
use crate::ssd::postings::{Posting, tag_hash};
use crate::ssd::rows::{Key, Row, Sums, runs_in};
use crate::ssd::v1::TagEntries;

/// A fault that verification found in a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the fault.
    pub what: String,
    /// The damaged record, if the fault is in one record whose number is known.
    pub record: Option<(Color, SeqNum)>,
    /// The offset of the block, if the fault is in a block's records.
    pub within: Option<u64>,
}

impl Fault {
    fn new(offset: u64, what: impl Into<String>) -> Self {
        Self { offset, what: what.into(), record: None, within: None }
    }
}

/// What a verification has found so far.
struct Verification<'a> {
    file: &'a SsdFile,
    runs: &'a [Row],
    /// The sums of each run's intact records.
    sums: Vec<Sums>,
    /// The hash of each tag, with its record's number in format 1, and its block's ordinal in format 2.
    tags: Vec<Posting>,
    faults: Vec<Fault>,
}

impl SsdFile {
    /// Reads the whole file and returns its faults. A block may be missing if all of its numbers are trimmed.
    #[must_use]
    pub fn verify(&self, trim: Trims<'_>) -> Vec<Fault> {
        let index = match self.index() {
            Ok(index) => index,
            Err(error) => return vec![Fault::new(self.footer.colors.offset, error.to_string())],
        };
        let sums = vec![Sums::default(); index.runs.len()];
        let mut found = Verification { file: self, runs: &index.runs, sums, tags: Vec::new(), faults: Vec::new() };
        let mut is_complete = true;
        for (ordinal, row) in index.blocks.iter().enumerate() {
            // A trimmed block may be present, partly punched or missing.
            if is_trimmed(&index.runs, row.keys(), trim) {
                is_complete = false;
                continue;
            }
            match self.stored(row) {
                Ok(Some(stored)) => found.check_block(ordinal, row, stored),
                Ok(None) => found.faults.push(Fault::new(row.offset, "the block was given back too early")),
                Err(error) => found.faults.push(Fault::new(row.offset, error.to_string())),
            }
        }
        let Verification { sums, tags, mut faults, .. } = found;
        is_complete &= faults.is_empty();
        let agrees = |(run, sums): (&Row, &Sums)| match self.format() {
            Format::Plain => (run.sums.records, run.sums.encoded) == (sums.records, sums.encoded),
            Format::Compressed => run.sums == *sums,
        };
        if is_complete && !index.runs.iter().zip(&sums).all(agrees) {
            faults.push(Fault::new(self.footer.colors.offset, "the color table is wrong"));
        }
        if index.runs.iter().any(|run| !self.may_have(run.first.0)) {
            faults.push(Fault::new(self.footer.lookup.offset, "the filter lacks a color"));
        }
        faults.extend(self.verify_tags(tags, is_complete).err().map(|what| Fault::new(self.footer.tags.offset, what)));
        let sources = self.footer.sources;
        match self.region(sources, "its sources' checksum does not match") {
            Ok(bytes)
                if bytes.as_chunks::<4>().0.iter().map(|word| u32_at(word, 0)).eq(self
                    .meta
                    .sources
                    .iter()
                    .copied()) => {}
            Ok(_) => faults.push(Fault::new(sources.offset, "the sources are not the manifest's")),
            Err(error) => faults.push(Fault::new(sources.offset, error.to_string())),
        }
        let expected = header(self.format(), self.footer.store, self.meta.id);
        if !self.load(0, HEADER as u64).is_ok_and(|found| found == expected) {
            faults.push(Fault::new(0, "its header is not good"));
        }
        faults
    }

    /// Checks the bytes outside the blocks and their index, and adds their number to `bytes`.
    pub(crate) fn check_tables(&self, bytes: &mut u64) -> Result<(), Refusal> {
        let Footer { format, store, id, colors, lookup, tags, sources, .. } = self.footer;
        let filter = (format == Format::Plain).then_some(lookup);
        for region in [tags, sources, colors].into_iter().chain(filter) {
            *bytes += region.len;
            self.region(region, "the checksum of a table does not match")?;
        }
        let ends = [(0, &header(format, store, id)[..]), (self.meta.bytes - FOOTER as u64, &self.footer.encode()[..])];
        for (offset, expected) in ends {
            *bytes += expected.len() as u64;
            if self.load(offset, expected.len() as u64)? != expected {
                return Err(self.damaged(offset, "its header or footer has changed"));
            }
        }
        Ok(())
    }

    /// Checks the tag index against `tags`. `is_complete` says that they cover all records of the file.
    fn verify_tags(&self, mut tags: Vec<Posting>, is_complete: bool) -> Result<(), String> {
        let mut listed = Vec::new();
        let is_sorted = if self.format() == Format::Plain {
            let bytes = self.region(self.footer.tags, BAD_TAGS).map_err(|error| error.to_string())?;
            let entries: Vec<_> = TagEntries(&bytes).collect::<Option<_>>().ok_or("invalid tag index")?;
            let all = || entries.iter().flat_map(|it| it.numbers().map(|number| (it.color, it.tag, number)));
            listed.extend(all().map(|(color, tag, number)| (tag_hash(color, tag), number.to_raw())));
            listed.sort_unstable();
            listed.dedup();
            all().is_sorted_by(|a, b| a < b)
        } else {
            let mut postings = self.postings();
            while let more @ [_, ..] = &postings.read_on().map_err(|error| error.to_string())?[..] {
                listed.extend_from_slice(more);
            }
            listed.is_sorted_by(|a, b| a < b)
        };
        tags.sort_unstable();
        tags.dedup();
        let is_valid =
            if is_complete { listed == tags } else { tags.iter().all(|it| listed.binary_search(it).is_ok()) };
        if is_sorted && is_valid { Ok(()) } else { Err("the tag index is wrong".to_owned()) }
    }
}

impl Verification<'_> {
    fn check_block(&mut self, ordinal: usize, row: &Row, stored: Bytes) {
        if !self.file.is_intact(row, &stored) {
            let what = if is_zero(&stored) { "the block is gone" } else { "the block's checksum does not match" };
            self.faults.push(Fault::new(row.offset, what));
        }
        let is_plain = self.file.format() == Format::Plain;
        let block = self.file.parse(row, stored);
        let mut total = Sums::default();
        for slot in &block.slots {
            let key @ (color, number) = slot.keys.start;
            let Some((sums, tags)) = block.intact(slot).and_then(|(_, encoded)| Sums::of(encoded)) else {
                let most = if is_plain { 1 } else { MAX_RECORDS.min(row.sums.records as usize) };
                for record in self.records_in(slot.keys.clone(), most) {
                    let what = match record {
                        Some((color, number)) if !is_plain || slot.record.is_some() => {
                            format!("the record {color}/{number} is damaged")
                        }
                        _ => "invalid record".to_owned(),
                    };
                    let offset = row.offset + u64::from(slot.at);
                    self.faults.push(Fault { offset, what, record, within: Some(row.offset) });
                }
                continue;
            };
            total.add(&sums);
            let run = self.runs.partition_point(|run| run.last < key);
            if self.runs.get(run).is_some_and(|run| run.first <= key) {
                self.sums[run].add(&sums);
            }
            let place = if is_plain { number.to_raw() } else { ordinal as u64 };
            self.tags.extend(tags.map(|tag| (tag_hash(color, tag), place)));
        }
        let keys = block.slots.first().zip(block.slots.last()).map(|(first, last)| first.keys.start..last.keys.end);
        if total.records != row.sums.records {
            let what = format!("the block has {} good records and should have {}", total.records, row.sums.records);
            self.faults.push(Fault::new(row.offset, what));
        } else if keys != Some(row.keys()) || !is_plain && total != row.sums {
            self.faults.push(Fault::new(row.offset, "the block index is wrong"));
        }
    }

    /// The records that `keys` may hide, or a single `None` if there could be more than `most`.
    fn records_in(&self, keys: Range<Key>, most: usize) -> Vec<Option<Key>> {
        let each = |(color, numbers): (Color, Range<SeqNum>)| {
            (numbers.start.to_raw()..numbers.end.to_raw()).map(move |raw| Some((color, SeqNum::from_raw(raw))))
        };
        let records: Vec<_> = runs_in(self.runs, keys).flat_map(each).take(most + 1).collect();
        if (1..=most).contains(&records.len()) { records } else { vec![None] }
    }
}
