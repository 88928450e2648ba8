//! Tracks the growth of colors in this process, for retention.
//!
//! Its bytes only say when a color is worth counting again. They include refused appends and removed records, so no
//! trim may follow from them.

use std::mem;

use flexlog_protocol::{Append, Color, SeqNum};
use rustc_hash::{FxHashMap, FxHashSet};

/// The byte counter of one color.
#[derive(Clone, Copy, Debug)]
struct Counted {
    /// Bytes of the payloads and headers staged.
    bytes: u64,
    /// The threshold at which [`Growth::take_marked`] reports the color, once.
    mark: u64,
}

/// Byte counters of the colors that have a size limit, and the tails of the colors that were recently appended to.
#[derive(Debug, Default)]
pub struct Growth {
    counted: FxHashMap<Color, Counted>,
    marked: Vec<Color>,
    /// The exclusive end of the assigned numbers, for each color that was assigned any since the last call of
    /// [`Growth::take_moved`].
    moved: FxHashMap<Color, SeqNum>,
    /// The colors that were trimmed, as a whole or by tag, since the last call of [`Growth::take_trimmed`].
    pub(crate) trimmed: FxHashSet<Color>,
}

impl Growth {
    pub(crate) fn count(&mut self, append: &Append) {
        if let Some(counted) = self.counted.get_mut(&append.color()) {
            counted.bytes += append
                .records()
                .iter()
                .map(|record| (record.payload().len() + record.encoded_headers().len()) as u64)
                .sum::<u64>();
            if counted.bytes >= counted.mark {
                counted.mark = u64::MAX;
                self.marked.push(append.color());
            }
        }
    }

    /// Starts counting a color's payload bytes, with `bytes` as the initial value. Does nothing if it is counted
    /// already. Colors that are not counted cost nothing.
    pub fn start_counting(&mut self, color: Color, bytes: u64) {
        self.counted.entry(color).or_insert(Counted { bytes, mark: u64::MAX });
    }

    /// Stops counting a color's bytes.
    pub fn stop_counting(&mut self, color: Color) {
        self.counted.remove(&color);
    }

    /// Payload bytes of a color, including staged records that have no number yet; `None` if the color is not counted.
    #[must_use]
    pub fn bytes(&self, color: Color) -> Option<u64> {
        self.counted.get(&color).map(|counted| counted.bytes)
    }

    /// Sets the threshold at which [`Growth::take_marked`] reports a counted color.
    pub fn mark(&mut self, color: Color, bytes: u64) {
        if let Some(counted) = self.counted.get_mut(&color) {
            counted.mark = bytes;
        }
    }

    /// Takes the colors that have reached their thresholds since the last call.
    pub fn take_marked(&mut self) -> Vec<Color> {
        mem::take(&mut self.marked)
    }

    /// Whether any color has reached its threshold.
    #[must_use]
    pub fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Records that a color's numbers below `end` have been assigned.
    pub fn has_moved(&mut self, color: Color, end: SeqNum) {
        let before = self.moved.entry(color).or_default();
        *before = end.max(*before);
    }

    /// Takes the colors that were assigned numbers since the last call, each with the exclusive end of those numbers.
    /// The numbers may not be settled yet.
    pub fn take_moved(&mut self) -> FxHashMap<Color, SeqNum> {
        mem::take(&mut self.moved)
    }

    pub fn take_trimmed(&mut self) -> FxHashSet<Color> {
        mem::take(&mut self.trimmed)
    }
}
