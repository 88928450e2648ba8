//! A pass that encodes all idle colors and all tags in steps. They may change between steps.

use flexlog_protocol::table::{Builder, Rank, Scan};
use flexlog_protocol::{Color, SeqNum};

use super::{HAS_TOTALS, IDLE_COLORS, LASTS, PAGE_INDEX, TOTALS_BLOCK, put_field};
use crate::color::ColorStates;
use crate::tags::{Change, Committed, Miss, PageWriter, codec, number_of, split_key, stays_in_memory, with_value};

/// What an entry that is skipped counts against a step's bytes.
const SKIPPED_BYTES: usize = 16;

#[derive(Clone, Copy, Debug)]
enum Section {
    Start,
    IdleColors,
    Lasts,
    Totals,
    Trims,
}

#[derive(Debug)]
pub(super) struct Pass {
    /// Without blocks it leaves out the colors, and encodes last numbers as changes, which every release reads.
    pub(super) has_blocks: bool,
    /// `None` once it is complete.
    section: Option<Section>,
    /// The section continues at this key: a color's id in big-endian order, and a tag.
    key: Vec<u8>,
    /// Keeps the page at which it continues.
    miss: Miss,
    /// Gets the last numbers, if they go into pages.
    pub(super) pages: Option<PageWriter>,
    /// If it replaces a base, `kept` gets those that went into no page, for the caller to take.
    pub(super) replaces_base: bool,
    pub(super) kept: Vec<(Color, Vec<u8>, SeqNum)>,
}

/// The output of one step.
struct Step<'a> {
    into: &'a mut Vec<u8>,
    limit: usize,
}

impl Step<'_> {
    /// Counts an entry, and encodes it unless it is `None`. Returns false instead if the step is full.
    fn put(&mut self, color: Color, change: Option<Change<'_>>) -> bool {
        match change {
            _ if self.into.len() >= self.limit => return false,
            Some(change) => codec::put(self.into, color, change),
            None => self.limit = self.limit.saturating_sub(SKIPPED_BYTES),
        }
        true
    }

    /// Encodes a table as blocks. Returns the next key, if the step becomes full.
    fn put_blocks(&mut self, field: u32, mut scan: Scan<impl Rank>) -> Option<Vec<u8>> {
        let mut block = Builder::default();
        while let Some((key, value)) = scan.next_entry() {
            if self.into.len() >= self.limit {
                self.end_block(field, &mut block);
                return Some(key.to_vec());
            }
            block.push(key, value);
            if block.is_full() {
                self.end_block(field, &mut block);
            }
        }
        self.end_block(field, &mut block);
        None
    }

    fn end_block(&mut self, field: u32, block: &mut Builder) {
        if !block.is_empty() {
            put_field(self.into, field, &[block.take().as_bytes()]);
        }
    }
}

impl Pass {
    pub(super) fn new(has_blocks: bool) -> Self {
        let section = if has_blocks { Section::Start } else { Section::Lasts };
        let (key, miss, pages, kept) = Default::default();
        Self { has_blocks, section: Some(section), key, miss, pages, replaces_base: false, kept }
    }

    /// Appends entries until `into` has `limit` bytes, or a page is missing. Returns whether the pass is complete.
    pub(super) fn encode(&mut self, colors: &ColorStates, tags: &Committed, limit: usize, into: &mut Vec<u8>) -> bool {
        let step = &mut Step { into, limit };
        while let Some(section) = self.section {
            let (next_key, next_section) = match section {
                Section::Start => {
                    put_field(step.into, HAS_TOTALS, &[]);
                    (None, Some(Section::IdleColors))
                }
                Section::IdleColors => {
                    (step.put_blocks(IDLE_COLORS, colors.idle().iter_from(&self.key)), Some(Section::Lasts))
                }
                Section::Lasts => (self.put_lasts(tags, step), Some(Section::Totals)),
                Section::Totals if self.has_blocks => {
                    (step.put_blocks(TOTALS_BLOCK, tags.totals.iter_from(&self.key)), Some(Section::Trims))
                }
                Section::Totals => (self.put_released(tags, step), Some(Section::Trims)),
                Section::Trims => (self.put_trims(tags, step), None),
            };
            if let Some(key) = next_key {
                self.key = key;
                return false;
            }
            (self.section, self.key) = (next_section, Vec::new());
        }
        true
    }

    fn put_lasts(&mut self, tags: &Committed, step: &mut Step<'_>) -> Option<Vec<u8>> {
        let (mut scan, mut block, mut next) = (tags.lasts.scan_all(&self.key), Builder::default(), self.key.clone());
        let is_complete = loop {
            let (key, last) = match scan.next_entry() {
                Ok(None) => break true,
                Ok(Some(entry)) if step.into.len() < step.limit => entry,
                Ok(_) => break false,
                Err(miss) => {
                    self.miss = miss;
                    break false;
                }
            };
            match (split_key(key).zip(last), &mut self.pages) {
                (None, _) => step.limit = step.limit.saturating_sub(SKIPPED_BYTES),
                (Some(((_, tag), last)), Some(pages)) if !stays_in_memory(tag) => {
                    pages.push(key, last);
                    step.limit = step.limit.saturating_sub(key.len() + SKIPPED_BYTES);
                }
                (Some(((color, tag), last)), pages) => {
                    if self.has_blocks && pages.is_none() {
                        with_value(last, |value| block.push(key, value));
                    } else {
                        codec::put(step.into, color, Change::Last(tag, Some(last)));
                    }
                    self.kept.extend(self.replaces_base.then(|| (color, tag.to_vec(), last)));
                }
            }
            if block.is_full() {
                step.end_block(LASTS, &mut block);
            }
            key.clone_into(&mut next);
            next.push(0);
        };
        step.end_block(LASTS, &mut block);
        if let Some(pages) = &mut self.pages {
            if is_complete {
                pages.finish();
            }
            for block in pages.index.drain(..) {
                put_field(step.into, PAGE_INDEX, &[block.as_bytes()]);
            }
        }
        (!is_complete).then_some(next)
    }

    fn put_released(&self, tags: &Committed, step: &mut Step<'_>) -> Option<Vec<u8>> {
        let (from, _) = split_key(&self.key).unwrap_or_default();
        let (color, _) =
            tags.totals_from(from).find(|(color, it)| !step.put(*color, it.released.map(Change::Released)))?;
        Some(color.0.to_be_bytes().into())
    }

    fn put_trims(&self, tags: &Committed, step: &mut Step<'_>) -> Option<Vec<u8>> {
        let (from, first_tag) = split_key(&self.key).unwrap_or_default();
        for (color, trims) in tags.trims_from(from) {
            let mut scan = trims.points.scan(if color == from { first_tag } else { &[] }, SeqNum::MAX);
            while let Some((tag, point)) = scan.next_entry() {
                let point = Some(number_of(point)).filter(|point| !trims.is_redundant(*point));
                if !step.put(color, point.map(|point| Change::TrimPoint(tag, point))) {
                    return Some([&color.0.to_be_bytes(), tag].concat());
                }
            }
        }
        None
    }
}
