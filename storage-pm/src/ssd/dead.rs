//! Which records are dead: trimmed, void, or trimmed under all of their tags. It knows only what is durable, since a
//! crash cannot bring the space back.

use std::ops::Range;

use flexlog_protocol::holes::{NumberSet, Probe};
use flexlog_protocol::quota::is_removed_by_tags;
use flexlog_protocol::{Color, SeqNum, Tag};
use rustc_hash::FxHashMap;

use super::rows::{Key, Sums};

/// A request to remove records without a trim of their color.
#[derive(Clone, Debug)]
pub(crate) enum Removal {
    /// A trim of one tag.
    Tag { color: Color, tag: Tag, upto: SeqNum },
    /// An append that is void.
    Void { color: Color, first: SeqNum, count: u32 },
    /// Holes of a compacted color.
    Numbers { color: Color, numbers: NumberSet },
}

impl Removal {
    /// The numbers that it may affect.
    pub(crate) fn numbers(&self) -> (Color, Range<SeqNum>) {
        match *self {
            Self::Tag { color, upto, .. } => (color, SeqNum::MIN..upto.above()),
            Self::Numbers { color, ref numbers } => (color, numbers.hull()),
            Self::Void { color, first, count } => {
                (color, first..first.plus(count).unwrap_or(SeqNum::new(first.epoch(), u32::MAX)))
            }
        }
    }
}

/// The removals above one color's trim point.
#[derive(Debug, Default)]
struct Removed {
    /// Users choose the keys, so the hasher is the standard one.
    tags: std::collections::HashMap<Box<[u8]>, SeqNum>,
    voids: NumberSet,
    /// No number at or above this is removed.
    end: SeqNum,
    /// The number of tags after the redundant ones were last dropped.
    pruned: usize,
}

#[derive(Debug, Default)]
pub(super) struct Dead {
    trims: FxHashMap<Color, SeqNum>,
    removed: FxHashMap<Color, Removed>,
    /// Rises with each [`Removal`].
    pub(super) removals: u64,
}

impl Dead {
    pub(super) fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.trims.get(&color).copied()
    }

    /// Trims a color, and returns the numbers that were not trimmed before.
    pub(super) fn trim(&mut self, color: Color, upto: SeqNum) -> Option<Range<SeqNum>> {
        let before = self.trim_point(color);
        if before >= Some(upto) {
            return None;
        }
        self.trims.insert(color, upto);
        match self.removed.get_mut(&color) {
            Some(removed) if removed.end <= upto.above() => drop(self.removed.remove(&color)),
            Some(removed) => {
                removed.voids.drop_below(upto.above());
                // Wait until the tags that were added pay for the pass.
                if removed.tags.len() > removed.pruned + removed.pruned / 4 {
                    removed.tags.retain(|_, point| *point > upto);
                    removed.pruned = removed.tags.len();
                }
            }
            None => {}
        }
        Some(before.map_or(SeqNum::MIN, SeqNum::above)..upto.above())
    }

    pub(super) fn remove(&mut self, removal: &Removal) {
        let (color, numbers) = removal.numbers();
        if self.trim_point(color).is_some_and(|point| point.above() >= numbers.end) {
            return;
        }
        let removed = self.removed.entry(color).or_default();
        removed.end = removed.end.max(numbers.end);
        match removal {
            Removal::Tag { tag, upto, .. } => {
                let known = removed.tags.entry(tag.as_bytes()[..].into()).or_default();
                *known = (*upto).max(*known);
            }
            Removal::Void { .. } => removed.voids.insert(numbers),
            Removal::Numbers { numbers, .. } => removed.voids.merge(numbers.clone()),
        }
        self.removals += 1;
    }

    pub(super) fn forget(&mut self, color: Color) {
        self.trims.remove(&color);
        self.removed.remove(&color);
    }

    /// Whether any record of the color from this one on may be removed.
    pub(super) fn may_be_removed(&self, (color, number): Key) -> bool {
        self.removed.get(&color).is_some_and(|removed| number < removed.end)
    }

    pub(super) fn is_void(&self, (color, number): Key) -> bool {
        self.removed.get(&color).is_some_and(|removed| removed.voids.contains(number))
    }

    /// [`Self::is_void`] for each key. If they ascend, it decodes the holes among them only once.
    pub(super) fn are_void(&self, keys: impl Iterator<Item = Key>) -> Vec<bool> {
        let mut probed = None;
        let mut probe: Option<Probe<'_>> = None;
        let mut flags = Vec::new();
        for (color, number) in keys {
            if probed.replace(color) != Some(color) {
                probe = self.removed.get(&color).map(|removed| removed.voids.probe());
            }
            flags.push(probe.as_mut().is_some_and(|probe| probe.contains(number)));
        }
        flags
    }

    /// Whether trims by tag have removed a record.
    pub(super) fn is_trimmed_by_tags(&self, (color, number): Key, encoded: &[u8]) -> bool {
        let Some(removed) = self.removed.get(&color) else { return false };
        let is_trimmed = |tag: &[u8]| removed.tags.get(tag).is_some_and(|point| number <= *point);
        Sums::of(encoded).is_some_and(|(_, tags)| is_removed_by_tags(tags, is_trimmed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_looked_up_in_the_holes_of_its_color() {
        let n = SeqNum::from_raw;
        let mut dead = Dead::default();
        for step in [2, 3] {
            let numbers = (0..1000).map(|at| n(step * at)..n(step * at + 1)).collect();
            dead.remove(&Removal::Numbers { color: Color(step), numbers });
        }
        let keys = || (1..=4).flat_map(|color| (0..3100).map(move |at| (Color(color), n(at))));
        let flags = dead.are_void(keys());
        assert_eq!(flags.iter().filter(|is_void| **is_void).count(), 2000);
        assert!(keys().map(|key| dead.is_void(key)).eq(flags));
    }
}
