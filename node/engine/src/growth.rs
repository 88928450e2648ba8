//! How colors grow at this process: the bytes of those that have a bound, and which have got numbers.

use std::mem;

use flexlog_protocol::{Append, Color, SeqNum};
use rustc_hash::FxHashMap;

/// A color whose bytes are counted.
#[derive(Clone, Copy, Debug)]
struct Counted {
    /// Bytes of payload staged.
    bytes: u64,
    /// Once there are so many, [`Growth::take_marked`] says so, once.
    mark: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Growth {
    counted: FxHashMap<Color, Counted>,
    marked: Vec<Color>,
    /// Where the numbers end that were given to the colors which have got some.
    moved: FxHashMap<Color, SeqNum>,
}

impl Growth {
    pub(crate) fn count(&mut self, append: &Append) {
        if let Some(counted) = self.counted.get_mut(&append.color()) {
            counted.bytes += append.records().iter().map(|record| record.payload().len() as u64).sum::<u64>();
            if counted.bytes >= counted.mark {
                counted.mark = u64::MAX;
                self.marked.push(append.color());
            }
        }
    }

    /// Counts the bytes of a color from now on, from `bytes` on; those of other colors cost nothing.
    pub fn start_counting(&mut self, color: Color, bytes: u64) {
        self.counted.entry(color).or_insert(Counted { bytes, mark: u64::MAX });
    }

    /// The bytes of a color are of no interest any more.
    pub fn stop_counting(&mut self, color: Color) {
        self.counted.remove(&color);
    }

    /// Bytes of payload of a color that is counted, those included that are staged and have no number yet.
    #[must_use]
    pub fn bytes(&self, color: Color) -> Option<u64> {
        self.counted.get(&color).map(|counted| counted.bytes)
    }

    /// Asks to be told, by [`Growth::take_marked`], once a color that is counted has `bytes`.
    pub fn mark(&mut self, color: Color, bytes: u64) {
        if let Some(counted) = self.counted.get_mut(&color) {
            counted.mark = bytes;
        }
    }

    /// Colors that have reached their marks since this was called last.
    pub fn take_marked(&mut self) -> Vec<Color> {
        mem::take(&mut self.marked)
    }

    /// Whether some colors have reached their marks.
    #[must_use]
    pub fn has_marked(&self) -> bool {
        !self.marked.is_empty()
    }

    /// Numbers below `end` were given to records of a color.
    pub fn has_moved(&mut self, color: Color, end: SeqNum) {
        let before = self.moved.entry(color).or_default();
        *before = end.max(*before);
    }

    /// The colors to which numbers were given since this was called last, and where these end; they may not be settled yet.
    pub fn take_moved(&mut self) -> FxHashMap<Color, SeqNum> {
        mem::take(&mut self.moved)
    }
}
