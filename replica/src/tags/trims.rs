//! The trim points of one color's tags.

use flexlog_protocol::table::Table;
use flexlog_protocol::{SeqNum, limit};

use super::numbers::{Numbers, number_of};

/// The most redundant trim points that one step removes.
const PRUNED_PER_STEP: usize = 1024;

/// A number of tags, and their total length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Size {
    pub(crate) tags: usize,
    pub(crate) bytes: usize,
}

impl Size {
    pub(super) fn count(&mut self, tag: &[u8], is_added: bool) {
        if is_added {
            *self = Self { tags: self.tags + 1, bytes: self.bytes + tag.len() };
        } else {
            *self = Self { tags: self.tags.saturating_sub(1), bytes: self.bytes.saturating_sub(tag.len()) };
        }
    }

    /// The total length, with `overhead` more for each tag.
    pub(crate) fn with(self, overhead: usize) -> usize {
        self.bytes + self.tags * overhead
    }
}

/// A clone shares its memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trims {
    /// The inclusive trim points, with redundant ones that are not removed yet.
    pub(crate) points: Numbers,
    /// The same under [`point_key`].
    by_point: Table,
    pub(crate) size: Size,
    pub(crate) highest: SeqNum,
    /// Trim points up to here are redundant, since the color is trimmed as far. `None` once they are removed.
    pub(super) redundant_upto: Option<SeqNum>,
}

fn point_key(point: SeqNum, tag: &[u8]) -> Vec<u8> {
    [&(!point.to_raw()).to_be_bytes(), tag].concat()
}

impl Trims {
    pub(super) fn get(&self, tag: &[u8]) -> Option<SeqNum> {
        self.points.get(tag).filter(|point| !self.is_redundant(*point))
    }

    pub(crate) fn is_redundant(&self, point: SeqNum) -> bool {
        Some(point) <= self.redundant_upto
    }

    /// The trim points, the highest first.
    pub(super) fn descending(&self) -> impl Iterator<Item = (Vec<u8>, SeqNum)> + use<> {
        let redundant_upto = self.redundant_upto;
        self.by_point.iter_from(&[]).map_while(move |key, _| {
            let (point, tag) = key.split_first_chunk()?;
            let point = SeqNum::from_raw(!u64::from_be_bytes(*point));
            (Some(point) > redundant_upto).then(|| (tag.to_vec(), point))
        })
    }

    /// The tags whose trim points are at most `upto`, ascending, with the redundant ones.
    pub(crate) fn ascending(&self, upto: SeqNum) -> impl Iterator<Item = (Vec<u8>, SeqNum)> + use<> {
        self.points.scan(&[], upto).map_while(|tag, point| Some((tag.to_vec(), number_of(point))))
    }

    pub(super) fn put(&mut self, tag: &[u8], point: Option<SeqNum>) {
        let previous = self.points.put(tag, point);
        if let Some(previous) = previous {
            self.by_point.remove(&point_key(previous, tag));
        }
        if let Some(point) = point {
            self.by_point.insert(&point_key(point, tag), &[]);
            self.highest = self.highest.max(point);
        }
        if previous.is_some() != point.is_some() {
            self.size.count(tag, point.is_some());
        }
    }

    /// Removes some redundant trim points. Returns whether none is left.
    pub(super) fn prune(&mut self) -> bool {
        let Some(upto) = self.redundant_upto else { return true };
        let tags = Vec::from_iter(self.ascending(upto).take(limit!(PRUNED_PER_STEP)));
        tags.iter().for_each(|(tag, _)| self.put(tag, None));
        self.redundant_upto.take_if(|_| tags.len() < limit!(PRUNED_PER_STEP)).is_some()
    }
}
