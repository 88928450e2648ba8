//! The trim points of one color's tags.

use std::collections::BTreeSet;

use flexlog_protocol::tag_map::{TagId, TagMap};
use flexlog_protocol::{SeqNum, Tag};

/// The inclusive trim point of each tag.
#[derive(Debug, Default)]
pub(super) struct TrimPoints {
    by_tag: TagMap<SeqNum>,
    /// Lets a trim of the color visit only the points that it covers.
    by_point: BTreeSet<(SeqNum, TagId)>,
}

impl TrimPoints {
    pub(super) fn len(&self) -> usize {
        self.by_point.len()
    }

    pub(super) fn get(&self, tag: &Tag) -> Option<SeqNum> {
        self.by_tag.get(self.by_tag.find(tag)?).copied()
    }

    pub(super) fn highest(&self) -> Option<SeqNum> {
        self.by_point.last().map(|(point, _)| *point)
    }

    /// The tags and their points, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], SeqNum)> {
        self.by_tag.iter().map(|(id, point)| (self.by_tag.bytes_of(id), *point))
    }

    /// The tags and their points, the highest point first.
    pub(super) fn descending(&self) -> impl Iterator<Item = (Tag, SeqNum)> {
        self.by_point.iter().rev().filter_map(|(point, id)| Some((self.by_tag.tag(*id)?, *point)))
    }

    /// Sets a tag's point. Returns whether it had none.
    pub(super) fn set(&mut self, tag: &Tag, point: SeqNum) -> bool {
        let before = self.get(tag);
        let id = self.by_tag.insert(tag, point);
        if let Some(before) = before {
            self.by_point.remove(&(before, id));
        }
        self.by_point.insert((point, id));
        before.is_none()
    }

    /// Drops the points at or below `upto`, and returns their number.
    pub(super) fn drop_upto(&mut self, upto: SeqNum) -> usize {
        let dropped = self.by_point.range(..=(upto, TagId::MAX)).count();
        if 4 * dropped > 3 * self.len() {
            // Copying the few others is quicker, and releases the memory.
            let old = std::mem::take(self);
            for (point, id) in old.by_point.into_iter().skip(dropped) {
                if let Some(tag) = old.by_tag.tag(id) {
                    self.set(&tag, point);
                }
            }
        } else {
            for (_, id) in self.by_point.extract_if(..=(upto, TagId::MAX), |_| true) {
                self.by_tag.remove(id);
            }
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in proptest::collection::vec((0..8, 0..20_u8, 0..30_u64), 0..60)) {
            let (mut points, mut model) = (TrimPoints::default(), BTreeMap::new());
            for (action, name, point) in steps {
                let (tag, point) = (Tag::new(vec![name]).unwrap(), SeqNum::from_raw(point));
                if action == 0 {
                    prop_assert_eq!(points.drop_upto(point), model.extract_if(.., |_, at| *at <= point).count());
                } else {
                    prop_assert_eq!(points.set(&tag, point), model.insert(name, point).is_none());
                }
                prop_assert_eq!(points.get(&tag), model.get(&name).copied());
                prop_assert_eq!((points.len(), points.highest()), (model.len(), model.values().max().copied()));
            }
            prop_assert_eq!(points.iter().map(|(tag, at)| (tag[0], at)).collect::<BTreeMap<_, _>>(), model);
        }
    }
}
