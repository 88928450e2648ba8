//! The trim points of all colors, at 16 bytes each and in the order in which a checkpoint lists them.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::{Color, SeqNum};

#[derive(Debug, Default)]
pub(crate) struct TrimPoints {
    sorted: Vec<(Color, SeqNum)>,
    /// The colors that `sorted` has gained or lost since the last [`Self::list`].
    recent: BTreeMap<Color, Option<SeqNum>>,
    /// The colors that are trimmed up to [`SeqNum::MAX`].
    finals: BTreeSet<Color>,
}

impl TrimPoints {
    fn position(&self, color: Color) -> Option<usize> {
        self.sorted.binary_search_by_key(&color, |(color, _)| *color).ok()
    }

    pub(super) fn get(&self, color: Color) -> Option<SeqNum> {
        self.recent.get(&color).copied().unwrap_or_else(|| Some(self.sorted[self.position(color)?].1))
    }

    pub(super) fn set(&mut self, color: Color, upto: SeqNum) {
        match self.position(color) {
            Some(at) => {
                self.sorted[at].1 = upto;
                self.recent.remove(&color);
            }
            None => _ = self.recent.insert(color, Some(upto)),
        }
        if upto == SeqNum::MAX {
            self.finals.insert(color);
        }
    }

    pub(super) fn remove(&mut self, color: Color) {
        match self.position(color) {
            Some(_) => self.recent.insert(color, None),
            None => self.recent.remove(&color),
        };
        self.finals.remove(&color);
    }

    /// The colors from `from` on whose trims are final, ascending.
    pub(crate) fn finals_from(&self, from: Color) -> impl Iterator<Item = Color> {
        self.finals.range(from..).copied()
    }

    /// All trim points, ascending. The unchanged ones are copied in bulk.
    pub(crate) fn list(&mut self) -> &[(Color, SeqNum)] {
        if !self.recent.is_empty() {
            let mut merged = Vec::with_capacity(self.sorted.len() + self.recent.len());
            let mut rest = &self.sorted[..];
            for (color, upto) in std::mem::take(&mut self.recent) {
                let (lower, higher) = rest.split_at(rest.partition_point(|(other, _)| *other < color));
                merged.extend_from_slice(lower);
                merged.extend(upto.map(|upto| (color, upto)));
                rest = &higher[usize::from(upto.is_none())..];
            }
            merged.extend_from_slice(rest);
            self.sorted = merged;
        }
        &self.sorted
    }

    /// Approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        (self.sorted.capacity() + 3 * self.recent.len() + self.finals.len()) * size_of::<(Color, SeqNum)>()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in proptest::collection::vec((0u64..8, 0u64..8), 1..60)) {
            let (mut points, mut model) = (TrimPoints::default(), BTreeMap::new());
            for (color, action) in steps {
                let color = Color(color);
                match action {
                    0 => prop_assert_eq!(points.list(), Vec::from_iter(model.clone())),
                    1 | 2 => _ = (points.remove(color), model.remove(&color)),
                    _ if model.get(&color) == Some(&SeqNum::MAX) => {}
                    _ => {
                        let upto = if action == 3 { SeqNum::MAX } else { SeqNum::from_raw(action) };
                        _ = (points.set(color, upto), model.insert(color, upto));
                    }
                }
                prop_assert_eq!(points.get(color), model.get(&color).copied());
                let finals = model.iter().filter(|(_, upto)| **upto == SeqNum::MAX).map(|(color, _)| *color);
                prop_assert!(points.finals_from(Color(0)).eq(finals));
            }
        }
    }
}
