//! A few ranges of numbers. Unlike the runs of a `NumberSet`, they may span epochs.

use std::ops::Range;

use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

/// The raw starts and exclusive ends of ascending ranges that do not touch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Range<SeqNum>> {
        self.0.iter().map(|&(start, end)| SeqNum::from_raw(start)..SeqNum::from_raw(end))
    }

    pub fn insert(&mut self, numbers: Range<SeqNum>) {
        let mut new = (numbers.start.to_raw(), numbers.end.to_raw());
        let at = self.0.partition_point(|(_, end)| *end < new.0);
        while self.0.get(at).is_some_and(|(start, _)| *start <= new.1) {
            let (start, end) = self.0.remove(at);
            new = (new.0.min(start), new.1.max(end));
        }
        self.0.insert(at, new);
    }

    /// Removes the numbers from `bound` on.
    pub fn truncate(&mut self, bound: SeqNum) {
        self.0.retain_mut(|(start, end)| {
            *end = bound.to_raw().min(*end);
            start < end
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_merge_in_any_order() {
        let mut ranges = Ranges::default();
        for (start, end) in [(7, 8), (20, 30), (1, 3), (4, 5), (3, 4), (6, 12)] {
            ranges.insert(SeqNum::from_raw(start)..SeqNum::from_raw(end));
        }
        ranges.truncate(SeqNum::from_raw(10));
        assert_eq!(ranges.0, [(1, 5), (6, 10)]);
    }
}
