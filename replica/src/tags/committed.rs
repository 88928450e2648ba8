//! The committed state of tags: last numbers and trim points.
//!
//! A change that affects many tags takes effect at once, and [`Committed::clean_up`] frees their memory in steps.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::{Color, SeqNum, limit};

use super::codec;
use super::table::Table;

/// The most redundant trim points that one step removes.
const PRUNED_PER_STEP: usize = 1024;
/// The most entries of dropped tables that one step frees.
const FREED_PER_STEP: usize = 16 * PRUNED_PER_STEP;

/// A change to the tags of one color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change<'a> {
    Last(&'a [u8], Option<SeqNum>),
    TrimPoint(&'a [u8], SeqNum),
    /// See [`ColorTags::released`].
    Released(SeqNum),
    ColorTrimmed(SeqNum),
    ColorDropped,
}

/// The tags of one color. A clone shares their memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct ColorTags {
    pub(crate) lasts: Table,
    /// The inclusive trim points, with redundant ones that are not removed yet.
    pub(crate) trims: Table,
    /// The same under [`point_key`].
    by_point: Table,
    pub(crate) highest_trim: Option<SeqNum>,
    /// Trim points up to here are redundant, since the color is trimmed as far.
    pub(super) redundant_upto: Option<SeqNum>,
    /// Tags without a last number may have records up to here.
    pub(super) released: Option<SeqNum>,
    /// The number and total length of the tags that are in both `lasts` and `trims`.
    common_count: usize,
    common_bytes: usize,
}

fn point_key(point: SeqNum, tag: &[u8]) -> Vec<u8> {
    [&point.to_raw().to_be_bytes(), tag].concat()
}

impl ColorTags {
    pub(super) fn trim_point(&self, tag: &[u8]) -> Option<SeqNum> {
        self.trims.get(tag).filter(|point| Some(*point) > self.redundant_upto)
    }

    /// The trim points, the highest first.
    pub(super) fn trim_points(&self) -> impl Iterator<Item = (&[u8], SeqNum)> {
        let points = self.by_point.descending().take_while(|(_, point)| Some(*point) > self.redundant_upto);
        points.map(|(key, point)| (&key[size_of::<u64>()..], point))
    }

    /// The total length of the distinct tags in `lasts` and `trims`, with `overhead` more for each.
    pub(crate) fn distinct_bytes(&self, overhead: usize) -> usize {
        self.lasts.bytes(overhead) + self.trims.bytes(overhead) - self.common_bytes - self.common_count * overhead
    }

    fn count_common(&mut self, tag: &[u8], is_added: bool) {
        if is_added {
            self.common_count += 1;
            self.common_bytes += tag.len();
        } else {
            self.common_count -= 1;
            self.common_bytes -= tag.len();
        }
    }

    fn put_last(&mut self, tag: &[u8], last: Option<SeqNum>) {
        if self.lasts.put(tag, last).is_some() != last.is_some() && self.trims.get(tag).is_some() {
            self.count_common(tag, last.is_some());
        }
    }

    fn put_trim(&mut self, tag: &[u8], point: Option<SeqNum>) {
        let previous = self.trims.put(tag, point);
        if let Some(previous) = previous {
            self.by_point.put(&point_key(previous, tag), None);
        }
        if let Some(point) = point {
            self.by_point.put(&point_key(point, tag), Some(point));
        }
        self.highest_trim = self.highest_trim.max(point);
        if previous.is_some() != point.is_some() && self.lasts.get(tag).is_some() {
            self.count_common(tag, point.is_some());
        }
    }

    /// Applies a trim of the color. Returns the tables that it has made redundant.
    fn trim(&mut self, upto: SeqNum) -> [Table; 2] {
        self.released.take_if(|released| *released <= upto);
        if self.highest_trim > Some(upto) {
            self.redundant_upto = self.redundant_upto.max(Some(upto));
            return Default::default();
        }
        let Self { lasts, released, trims, by_point, .. } = std::mem::take(self);
        *self = Self { lasts, released, ..Self::default() };
        [trims, by_point]
    }

    /// Removes some redundant trim points. Returns whether none is left.
    fn prune(&mut self) -> bool {
        let Some(upto) = self.redundant_upto else { return true };
        let tags: Vec<_> =
            self.trims.scan(&[], upto).take(limit!(PRUNED_PER_STEP)).map(|(tag, _)| tag.to_vec()).collect();
        for tag in &tags {
            self.put_trim(tag, None);
        }
        tags.len() < limit!(PRUNED_PER_STEP)
    }
}

/// The committed tags of all colors.
#[derive(Debug, Default)]
pub(crate) struct Committed {
    pub(crate) colors: BTreeMap<Color, ColorTags>,
    pub(super) last_count: usize,
    pub(super) trim_count: usize,
    /// An upper bound on the length of their encoding.
    pub(crate) encoded_bytes: usize,
    /// The colors that have had an idempotency key since they last had no tags.
    pub(super) keyed: BTreeSet<Color>,
    /// The colors that have redundant trim points.
    unpruned: BTreeSet<Color>,
    dropped: Vec<Table>,
}

impl Committed {
    pub(crate) fn apply(&mut self, color: Color, change: Change<'_>) {
        match change {
            Change::Last(tag, last) => {
                if last.is_some() && tag.starts_with(KEY_PREFIX.as_bytes()) {
                    self.keyed.insert(color);
                }
                self.update(color, |tags| tags.put_last(tag, last));
            }
            Change::TrimPoint(tag, point) => self.update(color, |tags| tags.put_trim(tag, Some(point))),
            Change::Released(upto) => self.update(color, |tags| tags.released = tags.released.max(Some(upto))),
            Change::ColorTrimmed(upto) => {
                let tables = self.update(color, |tags| tags.trim(upto));
                self.free_later(tables);
                self.prune(color);
            }
            Change::ColorDropped => {
                let tags = self.update(color, std::mem::take);
                self.discard(tags);
            }
        }
    }

    /// Changes a color's tags, and keeps the totals current.
    fn update<T>(&mut self, color: Color, change: impl FnOnce(&mut ColorTags) -> T) -> T {
        let tags = self.colors.entry(color).or_default();
        self.last_count -= tags.lasts.len();
        self.trim_count -= tags.trims.len();
        self.encoded_bytes -= codec::encoded_len(color, tags);
        let result = change(tags);
        self.last_count += tags.lasts.len();
        self.trim_count += tags.trims.len();
        self.encoded_bytes += codec::encoded_len(color, tags);
        if tags.lasts.is_empty() {
            self.keyed.remove(&color);
            if tags.trims.is_empty() && tags.released.is_none() {
                self.colors.remove(&color);
            }
        }
        result
    }

    fn prune(&mut self, color: Color) {
        if !self.update(color, ColorTags::prune) {
            self.unpruned.insert(color);
        }
    }

    /// Frees tags that are no longer part of any state.
    pub(super) fn discard(&mut self, tags: ColorTags) {
        self.free_later([tags.lasts, tags.trims, tags.by_point]);
    }

    fn free_later(&mut self, tables: impl IntoIterator<Item = Table>) {
        self.dropped.extend(tables.into_iter().filter(|table| table.len() > limit!(PRUNED_PER_STEP)));
    }

    pub(crate) fn needs_cleanup(&self) -> bool {
        !self.unpruned.is_empty() || !self.dropped.is_empty()
    }

    /// Frees a bounded amount of memory.
    pub(super) fn clean_up(&mut self) {
        if let Some(color) = self.unpruned.pop_first() {
            self.prune(color);
        }
        if let Some(mut table) = self.dropped.pop() {
            table.drop_first(FREED_PER_STEP);
            self.free_later([table]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_and_drops_take_effect_at_once_and_free_memory_in_steps() {
        let (color, n) = (Color(1), SeqNum::from_raw);
        for count in [2500_u64, 25_000] {
            let mut all = Committed::default();
            for at in 1..=count {
                all.apply(color, Change::Last(&at.to_be_bytes(), Some(n(at))));
                all.apply(color, Change::TrimPoint(&at.to_be_bytes(), n(at)));
            }
            let size = |all: &Committed| {
                all.last_count + 2 * all.trim_count + all.dropped.iter().map(Table::len).sum::<usize>()
            };
            let finish = |all: &mut Committed, mut before: usize| loop {
                assert!(before - size(all) <= FREED_PER_STEP + PRUNED_PER_STEP);
                before = size(all);
                if !all.needs_cleanup() {
                    return before as u64;
                }
                all.clean_up();
            };
            all.apply(color, Change::ColorTrimmed(n(count / 2)));
            let tags = &all.colors[&color];
            assert_eq!(tags.trim_point(&(count / 2).to_be_bytes()), None);
            assert!(tags.trim_points().map(|(_, point)| point).eq((count / 2 + 1..=count).rev().map(n)));
            assert_eq!(finish(&mut all, 3 * count as usize), 2 * count);
            assert_eq!(all.colors[&color].distinct_bytes(1) as u64, 9 * count);
            all.apply(color, Change::ColorDropped);
            assert_eq!((all.colors.len(), all.encoded_bytes), (0, 0));
            assert_eq!(finish(&mut all, 2 * count as usize), 0);
        }
    }
}
