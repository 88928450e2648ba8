//! Tracks the changes of colors in this process, so that jobs need not look at idle ones.
//!
//! Its bytes only say when a color is worth counting again. They include refused appends and removed records, so no
//! trim may follow from them.

use std::collections::BTreeSet;
use std::mem;

use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Append, Body, Color, Entry};
use rustc_hash::FxHashMap;

/// The most trimmed colors that are remembered. A pass over all colors finds the others.
const MAX_TRIMMED: usize = 65_536;

/// The byte counter of one color.
#[derive(Clone, Copy, Debug)]
struct Counted {
    /// Bytes of the payloads and headers staged.
    bytes: u64,
    /// The threshold at which [`Growth::take_marked`] reports the color, once.
    mark: u64,
}

/// Byte counters of the colors that have a retention, and the colors that were recently trimmed.
#[derive(Debug, Default)]
pub struct Growth {
    counted: FxHashMap<Color, Counted>,
    marked: Vec<Color>,
    trimmed: BTreeSet<Color>,
}

impl Growth {
    pub(crate) fn on_staged(&mut self, append: &Append) {
        let sizes = append.records().iter().map(|record| record.payload().len() + record.encoded_headers().len());
        self.add(append.color(), || sizes.sum::<usize>() as u64);
    }

    /// Notes the colors whose records get numbers or ages, which may be long after they were staged.
    pub(crate) fn on_entry(&mut self, entry: &Entry) {
        match &entry.body {
            Body::Assign(runs) => {
                for run in runs {
                    self.add(run.color, || 0);
                }
            }
            Body::Command(Command::SetAges { color, .. }) => self.add(*color, || 0),
            _ => {}
        }
    }

    fn add(&mut self, color: Color, bytes: impl FnOnce() -> u64) {
        if let Some(counted) = self.counted.get_mut(&color) {
            counted.bytes += bytes();
            if counted.bytes >= counted.mark {
                counted.mark = u64::MAX;
                self.marked.push(color);
            }
        }
    }

    /// Notes that a color was trimmed, as a whole or by tag.
    pub(crate) fn on_trimmed(&mut self, color: Color) {
        if self.trimmed.len() < MAX_TRIMMED {
            self.trimmed.insert(color);
        }
    }

    /// Does nothing if the color is counted already. Colors that are not counted cost nothing.
    pub(crate) fn start_counting(&mut self, color: Color) {
        self.counted.entry(color).or_insert(Counted { bytes: 0, mark: u64::MAX });
    }

    pub(crate) fn stop_counting(&mut self, color: Color) {
        self.counted.remove(&color);
    }

    pub(crate) fn stop_counting_all(&mut self) {
        self.counted = FxHashMap::default();
        self.marked.clear();
    }

    /// The bytes that were staged for a color since its counting began.
    pub(crate) fn bytes(&self, color: Color) -> Option<u64> {
        self.counted.get(&color).map(|counted| counted.bytes)
    }

    /// Sets the threshold at which [`Growth::take_marked`] reports a counted color.
    pub(crate) fn mark(&mut self, color: Color, bytes: u64) {
        if let Some(counted) = self.counted.get_mut(&color) {
            counted.mark = bytes;
        }
    }

    /// Takes the colors that have reached their thresholds since the last call.
    pub(crate) fn take_marked(&mut self) -> Vec<Color> {
        mem::take(&mut self.marked)
    }

    /// Whether any color has reached its threshold, so that retention should be woken.
    #[must_use]
    pub fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    pub(crate) fn take_trimmed(&mut self) -> BTreeSet<Color> {
        mem::take(&mut self.trimmed)
    }
}
