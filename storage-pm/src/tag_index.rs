//! The tags of a color's records in the area: for each tag its numbers, and for each number its tags.
//!
//! It takes about 28 bytes for each tag of a record, and each distinct tag once with as much overhead. Tags are
//! compared by their bytes, so a lookup has no false positives.

mod postings;

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use flexlog_protocol::quota::{EXPIRED_KEYS_TAG, is_idempotency_key};
use flexlog_protocol::tag_map::{TagId, TagMap};
use flexlog_protocol::{SeqNum, Tag};

use self::postings::Postings;
use crate::index::TAGS_PER_STEP;

/// The numbers of a tag, ascending. Most tags have one.
#[derive(Debug)]
#[expect(clippy::box_collection, reason = "keeps the common single-number case small")]
enum Numbers {
    One(SeqNum),
    Many(Box<VecDeque<SeqNum>>),
}

impl Default for Numbers {
    fn default() -> Self {
        Self::One(SeqNum::MIN)
    }
}

impl Numbers {
    fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(numbers) => numbers.len(),
        }
    }

    fn at(&self, at: usize) -> Option<SeqNum> {
        match self {
            Self::One(number) => (at == 0).then_some(*number),
            Self::Many(numbers) => numbers.get(at).copied(),
        }
    }

    /// The count of numbers below `number`.
    fn below(&self, number: SeqNum) -> usize {
        match self {
            Self::One(only) => usize::from(*only < number),
            Self::Many(numbers) => match numbers.back() {
                // Most callers want the newest.
                Some(last) if *last < number => numbers.len(),
                _ => numbers.partition_point(|other| *other < number),
            },
        }
    }

    /// Returns whether the number is new.
    fn insert(&mut self, number: SeqNum) -> bool {
        let at = self.below(number);
        if self.at(at) == Some(number) {
            return false;
        }
        if let Self::One(only) = self {
            *self = Self::Many(Box::new(VecDeque::from([*only])));
        }
        if let Self::Many(numbers) = self {
            numbers.insert(at, number);
        }
        true
    }

    /// Removes a number, which must be present and not the only one.
    fn remove(&mut self, number: SeqNum) {
        let at = if self.at(0) == Some(number) { 0 } else { self.below(number) };
        if let Self::Many(numbers) = self {
            numbers.remove(at);
            if let (1, Some(only)) = (numbers.len(), numbers.front()) {
                *self = Self::One(*only);
            }
        }
    }
}

/// The tag index of a color's records in the area: from tag to sequence numbers, and back.
#[derive(Debug, Default)]
pub(crate) struct TagIndex {
    tags: TagMap<Numbers>,
    /// Each number with each of its tags.
    postings: Postings,
    /// Numbers up to here are hidden until they are forgotten.
    trimmed: Option<SeqNum>,
    /// The records that were trimmed under a tag, and have only idempotency keys left.
    held_by_keys: BTreeSet<SeqNum>,
    /// The trim point of [`EXPIRED_KEYS_TAG`].
    keys_expired: Option<SeqNum>,
}

impl TagIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    /// The number of distinct tags.
    pub(crate) fn len(&self) -> usize {
        self.tags.len()
    }

    /// Adds a tag to a record.
    pub(crate) fn insert(&mut self, number: SeqNum, tag: &Tag) {
        let id = match self.tags.find(tag) {
            Some(id) if self.tags.get_mut(id).is_some_and(|numbers| numbers.insert(number)) => id,
            Some(_) => return,
            None => self.tags.insert(tag, Numbers::One(number)),
        };
        self.postings.insert(number, id);
    }

    fn unlist(&mut self, number: SeqNum, id: TagId) {
        match self.tags.get_mut(id) {
            Some(numbers) if numbers.len() > 1 => numbers.remove(number),
            _ => _ = self.tags.remove(id),
        }
    }

    /// The tags of a record.
    pub(crate) fn tags_of(&self, number: SeqNum) -> impl Iterator<Item = Tag> {
        self.postings.ids_of(number).filter_map(|id| self.tags.tag(id))
    }

    /// Forgets a number. Returns how many tags it had.
    pub(crate) fn forget(&mut self, number: SeqNum) -> usize {
        let mut tags = 0;
        while let Some(id) = self.postings.remove(number, |_| true) {
            self.held_by_keys.remove(&number);
            self.unlist(number, id);
            tags += 1;
        }
        tags
    }

    /// Hides the numbers up to and including `upto`, and calls [`TagIndex::forget_trimmed`].
    pub(crate) fn trim(&mut self, upto: SeqNum) -> bool {
        self.trimmed = Some(upto);
        self.forget_trimmed()
    }

    /// Forgets some of the trimmed numbers. Returns whether more may be left.
    pub(crate) fn forget_trimmed(&mut self) -> bool {
        for _ in 0..TAGS_PER_STEP {
            let Some((number, id)) = self.postings.first().filter(|(number, _)| Some(*number) <= self.trimmed) else {
                self.trimmed = None;
                return false;
            };
            self.postings.remove(number, |_| true);
            self.held_by_keys.remove(&number);
            self.unlist(number, id);
        }
        true
    }

    /// Forgets the numbers up to and including `upto` under this tag. Returns those that this removes, by the rule of
    /// [`is_removed_by_tags`](flexlog_protocol::quota::is_removed_by_tags).
    pub(crate) fn trim_tag(&mut self, tag: &Tag, upto: SeqNum) -> Vec<SeqNum> {
        if tag.as_bytes() == EXPIRED_KEYS_TAG.as_bytes() {
            self.keys_expired = self.keys_expired.max(Some(upto));
            return self.held_by_keys.extract_if(..=upto, |_| true).collect();
        }
        let mut removed = Vec::new();
        let Some(id) = self.tags.find(tag) else { return removed };
        let first = |tags: &TagMap<Numbers>| tags.get(id)?.at(0);
        while let Some(number) = first(&self.tags).filter(|number| *number <= upto) {
            self.postings.remove(number, |other| other == id);
            self.unlist(number, id);
            if !self.tags_of(number).all(|other| is_idempotency_key(other.as_bytes())) {
                continue;
            }
            if Some(number) <= self.keys_expired || self.postings.ids_of(number).next().is_none() {
                self.held_by_keys.remove(&number);
                removed.push(number);
            } else {
                self.held_by_keys.insert(number);
            }
        }
        removed
    }

    /// The first record among `numbers` that the expiry of its keys would remove.
    pub(crate) fn first_held_by_keys(&self, numbers: RangeInclusive<SeqNum>) -> Option<SeqNum> {
        self.held_by_keys.range(numbers).next().copied()
    }

    /// The numbers of a tag from `from` on, up to but not including `upto`, ascending.
    pub(crate) fn range(&self, tag: &Tag, from: SeqNum, upto: SeqNum) -> impl Iterator<Item = SeqNum> {
        let numbers = self.tags.find(tag).and_then(|id| self.tags.get(id));
        let from = self.trimmed.map_or(from, |trimmed| from.max(trimmed.above()));
        let start = numbers.map_or(0, |numbers| numbers.below(from));
        (start..).map_while(move |at| numbers?.at(at)).take_while(move |n| *n < upto)
    }

    /// The last number of a tag at or before `upto`.
    pub(crate) fn prev(&self, tag: &Tag, upto: SeqNum) -> Option<SeqNum> {
        let numbers = self.tags.get(self.tags.find(tag)?)?;
        let after = if upto == SeqNum::MAX { numbers.len() } else { numbers.below(upto.above()) };
        numbers.at(after.checked_sub(1)?).filter(|number| Some(*number) > self.trimmed)
    }

    /// Approximate memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        // An estimate for the lists, since adding them up would visit every tag.
        let repeated = self.postings.len() - self.tags.len();
        let many =
            repeated.min(self.tags.len()) * size_of::<VecDeque<SeqNum>>() + repeated * size_of::<SeqNum>() * 3 / 2;
        many + self.tags.memory() + self.postings.len() * size_of::<(SeqNum, TagId)>()
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::Epoch;
    use flexlog_protocol::probes::{self, Observer};
    use proptest::prelude::*;

    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn tag(name: u8) -> Tag {
        Tag::new(vec![name]).unwrap()
    }

    #[test]
    fn a_record_is_removed_with_its_last_tag() {
        let mut tagged = TagIndex::default();
        for (number, name) in [(1, 0), (1, 1), (2, 0), (3, 0)] {
            tagged.insert(n(number), &tag(name));
        }
        assert_eq!(tagged.trim_tag(&tag(0), n(2)), [n(2)]);
        assert_eq!(tagged.trim_tag(&tag(1), n(9)), [n(1)]);
        assert_eq!(tagged.trim_tag(&tag(7), n(9)), []);
        assert_eq!(tagged.range(&tag(0), n(0), n(9)).collect::<Vec<_>>(), [n(3)]);
    }

    #[test]
    fn an_expired_key_holds_no_record_whichever_comes_first() {
        let [key, expired] = ["idempotency-key:1", EXPIRED_KEYS_TAG].map(|name| Tag::new(name).unwrap());
        for order in [[&tag(0), &expired], [&expired, &tag(0)]] {
            let mut tagged = TagIndex::default();
            for number in 1..=4 {
                tagged.insert(n(number), &key);
            }
            for (number, name) in [(1, 0), (2, 0), (2, 1), (4, 0)] {
                tagged.insert(n(number), &tag(name));
            }
            let removed = order.map(|tag| tagged.trim_tag(tag, if *tag == expired { n(3) } else { n(4) }));
            assert_eq!(removed, [vec![], vec![n(1)]]);
            assert_eq!(tagged.first_held_by_keys(n(0)..=n(9)), Some(n(4)));
        }
    }

    #[test]
    fn memory_is_released() {
        let mut tagged = TagIndex::default();
        for number in 0..1000 {
            tagged.insert(n(number), &tag(number as u8));
        }
        tagged.trim(n(999));
        assert!(tagged.is_empty() && tagged.bytes() == 0);
    }

    #[test]
    fn a_large_trim_hides_at_once_and_forgets_in_steps() {
        for count in [10_000, 100_000] {
            let mut tagged = TagIndex::default();
            for number in 0..=count {
                tagged.insert(n(number), &tag(0));
            }
            assert!(tagged.trim(n(count - 1)));
            assert_eq!(tagged.postings.len(), count as usize + 1 - TAGS_PER_STEP);
            assert!(tagged.range(&tag(0), n(0), SeqNum::MAX).eq([n(count)]));
            assert_eq!(tagged.prev(&tag(0), n(count - 1)), None);
            while tagged.forget_trimmed() {}
            assert_eq!(tagged.postings.len(), 1);
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_set_of_pairs(steps in proptest::collection::vec((0u8..12, 0u32..40, 0u8..4), 1..80), upto in 0u32..42) {
            probes::attach(Some(Observer { on_mark: |_| {}, limit: |name| (name == "CHUNK_POSTINGS").then_some(4) }));
            let mut tagged = TagIndex::default();
            let mut model = BTreeSet::new();
            for (action, number, name) in steps {
                match action {
                    0 => {
                        tagged.forget(n(number));
                        model.retain(|(other, _)| *other != number);
                    }
                    1 => {
                        tagged.trim(n(number));
                        model.retain(|(other, _)| *other > number);
                    }
                    2 => {
                        let before: BTreeSet<u32> = model.iter().map(|(number, _)| *number).collect();
                        model.retain(|(other, of)| *other > number || *of != name);
                        let removed = before.into_iter().filter(|number| model.iter().all(|(other, _)| other != number));
                        prop_assert_eq!(tagged.trim_tag(&tag(name), n(number)), removed.map(n).collect::<Vec<_>>());
                    }
                    _ => {
                        tagged.insert(n(number), &tag(name));
                        model.insert((number, name));
                    }
                }
            }
            for name in 0..4 {
                let of: Vec<SeqNum> = model.iter().filter(|(_, of)| *of == name).map(|(number, _)| n(*number)).collect();
                let found: Vec<SeqNum> = tagged.range(&tag(name), n(5), n(upto)).collect();
                prop_assert_eq!(found, of.iter().copied().filter(|m| (n(5)..n(upto).max(n(5))).contains(m)).collect::<Vec<_>>());
                prop_assert_eq!(tagged.prev(&tag(name), n(upto)), of.iter().copied().rfind(|m| *m <= n(upto)));
            }
            for number in 0..40 {
                let found: BTreeSet<Tag> = tagged.tags_of(n(number)).collect();
                prop_assert_eq!(found, model.iter().filter(|(other, _)| *other == number).map(|(_, name)| tag(*name)).collect());
            }
            prop_assert_eq!(tagged.is_empty(), model.is_empty());
        }
    }
}
