//! A pass that encodes all idle colors and all tags in steps. They may change between steps.

use flexlog_protocol::table::{Builder, Rank, Scan};
use flexlog_protocol::{Color, SeqNum};

use super::{IDLE_COLORS, LASTS, put_field};
use crate::color::ColorStates;
use crate::tags::{Change, Committed, codec, number_of, split_key};

/// What an entry that is skipped counts against a step's bytes.
const SKIPPED_BYTES: usize = 16;

#[derive(Clone, Copy, Debug)]
enum Section {
    IdleColors,
    Lasts,
    Released,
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

    /// Encodes the wanted entries as blocks. Returns the next key, if the step becomes full.
    fn put_blocks(
        &mut self,
        field: u32,
        mut scan: Scan<impl Rank>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<Vec<u8>> {
        let mut block = Builder::default();
        while let Some((key, value)) = scan.next_entry() {
            if self.into.len() >= self.limit {
                self.end_block(field, &mut block);
                return Some(key.to_vec());
            }
            if is_wanted(key) {
                block.push(key, value);
            } else {
                self.limit = self.limit.saturating_sub(SKIPPED_BYTES);
            }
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
        let section = if has_blocks { Section::IdleColors } else { Section::Lasts };
        Self { has_blocks, section: Some(section), key: Vec::new() }
    }

    /// Appends entries until `into` has `limit` bytes. Returns whether the pass is complete.
    pub(super) fn encode(&mut self, colors: &ColorStates, tags: &Committed, limit: usize, into: &mut Vec<u8>) -> bool {
        let step = &mut Step { into, limit };
        while let Some(section) = self.section {
            let (next_key, next_section) = match section {
                Section::IdleColors => {
                    (step.put_blocks(IDLE_COLORS, colors.idle().iter_from(&self.key), |_| true), Some(Section::Lasts))
                }
                Section::Lasts => (self.put_lasts(tags, step), Some(Section::Released)),
                Section::Released => (self.put_released(tags, step), Some(Section::Trims)),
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

    fn put_lasts(&self, tags: &Committed, step: &mut Step<'_>) -> Option<Vec<u8>> {
        let mut scan = tags.lasts_from(&self.key);
        if self.has_blocks {
            return step
                .put_blocks(LASTS, scan, |key| split_key(key).is_some_and(|(color, _)| !tags.is_dropped(color)));
        }
        loop {
            let (key, last) = scan.next_entry()?;
            let (color, tag) = split_key(key)?;
            if !step.put(color, (!tags.is_dropped(color)).then(|| Change::Last(tag, Some(number_of(last))))) {
                return Some(key.to_vec());
            }
        }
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
