//! The last number of each tag, and which appends are void.
//!
//! A condition is evaluated when the entry that numbers its append is appended to the log, in log order, so all members
//! reach the same outcome (I7). That is before the commit, since the client is answered then. An entry's changes are
//! therefore kept in an undo log until it commits, and are undone if it is truncated. A checkpoint holds only committed
//! state.
//!
//! Void records do not change a last number, and a trim does not remove one. Wide colors have no last numbers, since no
//! member knows all of their records.

mod trim_points;

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::quota::{INDEXED_DIGEST_PREFIX, INLINE_DIGEST_PREFIX, KEY_PREFIX};
use flexlog_protocol::tag_map::{TagId, TagMap};
use flexlog_protocol::transfer::TagState;
use flexlog_protocol::{Assign, Color, Condition, Extended, Guard, Lsn, Marks, Record, SeqNum, Tag, Token, limits};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Validity, ensure};
use trim_points::TrimPoints;

/// The actual value that a failed condition found: the tag's last number or the color's next; `None` if there is none.
pub(crate) type ActualValue = Option<SeqNum>;

/// The outcome of an append that has marks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The condition held, or there was none.
    Passed,
    /// The condition failed, so the append's numbers are holes.
    Void(ActualValue),
}

/// How an append's guard is evaluated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GuardCheck {
    /// Against the tags and the last number of the session's previous append, if that was numbered directly before it.
    After(Option<SeqNum>),
    /// It is not evaluated: it is a placement, which the leader has checked.
    Placed,
}

/// The reason why an append's records are not visible after its commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hidden {
    /// Its condition did not hold.
    Void,
    /// It waits for this decision.
    Pending(Token),
}

/// An append's color and first number. The color is needed because numbers of different colors may be equal.
pub(crate) type Start = (Color, SeqNum);

/// A conditional append that an uncommitted entry numbers.
#[derive(Clone, Debug)]
struct ConditionalAppend {
    at: Start,
    condition: Guard,
    hidden: Option<Hidden>,
}

/// The number of committed appends whose conditions are kept, for learners that follow closely and lack one of them.
const MAX_RECENT_CONDITIONS: usize = 4096;

/// The maximum number of tags in one listing.
const MAX_LISTED_TAGS: usize = 4096;

/// An undo record: a tag's last number before an entry.
#[derive(Clone, Debug)]
struct UndoRecord {
    lsn: Lsn,
    color: Color,
    tag: Tag,
    last: Option<SeqNum>,
}

/// The last sequence number of each tag, and the appends that are void because their condition failed.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    lasts: FxHashMap<Color, TagMap<SeqNum>>,
    count: usize,
    /// The colors that have had an idempotency key since they last had no tags.
    keyed: FxHashSet<Color>,
    /// The undo log of uncommitted entries, in log order.
    undo_log: VecDeque<UndoRecord>,
    /// The conditional appends of uncommitted entries.
    conditional_appends: BTreeMap<Lsn, Vec<ConditionalAppend>>,
    /// The conditions of recently committed appends, the newest last.
    recent_conditions: VecDeque<(Start, Guard)>,
    trims: FxHashMap<Color, TrimPoints>,
    trim_count: usize,
}

impl Tags {
    pub(crate) fn restore(
        lasts: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
        trims: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
    ) -> Self {
        let mut tags = Self::default();
        for (color, tag, last) in lasts {
            tags.put(color, &tag, Some(last));
        }
        for (color, tag, upto) in trims {
            tags.put_trim(color, &tag, upto);
        }
        tags
    }

    /// The tag's last number in `color`.
    pub(crate) fn last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let lasts = self.lasts.get(&color)?;
        lasts.get(lasts.find(tag)?).copied()
    }

    /// The number of occupied slots, out of [`limits::MAX_TAG_TAILS`].
    pub(crate) fn occupied_slots(&self) -> usize {
        // A tag whose last number was forgotten stays with its trim point until its color is trimmed.
        self.count.max(self.trim_count)
    }

    /// Some tags of `color` that have no number above `point`.
    pub(crate) fn spent(&self, color: Color, point: SeqNum) -> Vec<Tag> {
        let Some(lasts) = self.lasts.get(&color) else { return Vec::new() };
        let spent = lasts.iter().filter(|(id, _)| is_spent(lasts, *id, point));
        spent.take(MAX_LISTED_TAGS).filter_map(|(id, _)| lasts.tag(id)).collect()
    }

    /// The number of slots that `color` occupies.
    pub(crate) fn occupied_slots_of(&self, color: Color) -> usize {
        let lasts = self.lasts.get(&color).map_or(0, TagMap::len);
        lasts.max(self.trimmed_count(color))
    }

    pub(crate) fn keyed_colors(&self) -> impl Iterator<Item = Color> {
        self.keyed.iter().copied()
    }

    /// One item for each slot of `color` from `from` on: its tag, if that is a key with no record above `point`.
    pub(crate) fn spent_keys(&self, color: Color, point: SeqNum, from: TagId) -> impl Iterator<Item = Option<Tag>> {
        self.lasts.get(&color).into_iter().flat_map(move |lasts| {
            (from..lasts.ids().end).map(move |id| {
                if is_spent(lasts, id, point) && lasts.starts_with(id, KEY_PREFIX) { lasts.tag(id) } else { None }
            })
        })
    }

    /// Whether `tag` would occupy another slot.
    pub(crate) fn is_new(&self, color: Color, tag: &Tag) -> bool {
        occupies_slot(color, tag) && self.last(color, tag).is_none()
    }

    /// Whether there are free slots for the tags of an append that are new to `color`.
    pub(crate) fn has_slots_for(&self, color: Color, marks: &Marks) -> bool {
        self.occupied_slots() + marks.tags.len() <= limits::MAX_TAG_TAILS
            || marks.tags.iter().all(|(_, tag)| !self.is_new(color, tag))
    }

    /// Sets or removes a tag's last number, and returns the previous one.
    fn put(&mut self, color: Color, tag: &Tag, last: Option<SeqNum>) -> Option<SeqNum> {
        let of_color = self.lasts.entry(color).or_default();
        let before = of_color.len();
        let previous = match (last, of_color.find(tag)) {
            (Some(last), Some(id)) => of_color.get_mut(id).map(|slot| std::mem::replace(slot, last)),
            (Some(last), None) => {
                of_color.insert(tag, last);
                if tag.as_bytes().starts_with(KEY_PREFIX.as_bytes()) {
                    self.keyed.insert(color);
                }
                None
            }
            (None, id) => id.and_then(|id| of_color.remove(id)),
        };
        self.count = self.count + of_color.len() - before;
        if of_color.is_empty() {
            self.lasts.remove(&color);
            self.keyed.remove(&color);
        }
        previous
    }

    /// Evaluates an append that the entry at `lsn` numbers from `first` on, and updates its tags unless it is void.
    pub(crate) fn number(
        &mut self,
        lsn: Lsn,
        color: Color,
        first: SeqNum,
        marks: &Marks,
        guard_check: GuardCheck,
    ) -> Outcome {
        let outcome = match guard_check {
            GuardCheck::After(previous_last) => self.evaluate(color, first, marks.condition.as_ref(), previous_last),
            GuardCheck::Placed => Outcome::Passed,
        };
        if let Some(condition) = marks.condition.clone() {
            let hidden = match (outcome, &condition) {
                (Outcome::Void(_), _) => Some(Hidden::Void),
                (Outcome::Passed, Guard::One(Condition::Decided(decision))) => Some(Hidden::Pending(*decision)),
                (Outcome::Passed, _) => None,
            };
            self.conditional_appends.entry(lsn).or_default().push(ConditionalAppend {
                at: (color, first),
                condition,
                hidden,
            });
        }
        if let Outcome::Void(_) = outcome {
            return outcome;
        }
        for (at, tag) in marks.tags.iter().filter(|(_, tag)| occupies_slot(color, tag)) {
            let Some(number) = first.plus(*at) else { continue };
            let last = self.put(color, tag, Some(number));
            // An entry is truncated as a whole.
            if self.undo_log.back().is_none_or(|undo| (undo.lsn, undo.color, &undo.tag) != (lsn, color, tag)) {
                self.undo_log.push_back(UndoRecord { lsn, color, tag: tag.clone(), last });
            }
        }
        outcome
    }

    /// Evaluates a guard. The first condition that fails supplies the actual value.
    fn evaluate(&self, color: Color, first: SeqNum, guard: Option<&Guard>, previous_last: Option<SeqNum>) -> Outcome {
        let mismatch = |condition: &Condition| match condition {
            Condition::Tag { tag, last } => Some(self.last(color, tag)).filter(|actual| actual != last),
            Condition::Tail(tail) => (*tail != first).then_some(Some(first)),
            Condition::Decided(_) => None,
        };
        let actual = guard.and_then(|guard| match guard {
            Guard::Extended(Extended::Chained(tag)) => {
                Some(self.last(color, tag)).filter(|actual| previous_last.is_none() || *actual != previous_last)
            }
            _ => guard.conditions().iter().find_map(mismatch),
        });
        actual.map_or(Outcome::Passed, Outcome::Void)
    }

    /// Commits the entry at `lsn`. Returns its void and pending appends.
    pub(crate) fn commit(&mut self, lsn: Lsn) -> BTreeMap<Start, Hidden> {
        while self.undo_log.pop_front_if(|undo| undo.lsn <= lsn).is_some() {}
        let mut hidden_appends = BTreeMap::new();
        for ConditionalAppend { at, condition, hidden } in self.conditional_appends.remove(&lsn).unwrap_or_default() {
            hidden_appends.extend(hidden.map(|hidden| (at, hidden)));
            if self.recent_conditions.len() >= MAX_RECENT_CONDITIONS {
                self.recent_conditions.pop_front();
            }
            self.recent_conditions.push_back((at, condition));
        }
        hidden_appends
    }

    /// The condition of an uncommitted or recently committed append, by its first number.
    pub(crate) fn condition_at(&self, at: Start) -> Option<&Guard> {
        let uncommitted = self.conditional_appends.values().flatten().map(|append| (&append.at, &append.condition));
        let recent_conditions = self.recent_conditions.iter().map(|(at, condition)| (at, condition));
        uncommitted.chain(recent_conditions).find(|(of, _)| **of == at).map(|(_, condition)| condition)
    }

    /// Forgets the tag's last number for the entry at `lsn`, unless it is above `upto`.
    pub(crate) fn forget(&mut self, lsn: Lsn, color: Color, tag: &Tag, upto: SeqNum) {
        if self.last(color, tag).is_some_and(|last| last <= upto) {
            self.set_last(lsn, color, tag, None);
        }
    }

    /// Sets the tag's last number for the entry at `lsn`.
    pub(crate) fn set_last(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) {
        let last = self.put(color, tag, last);
        self.undo_log.push_back(UndoRecord { lsn, color, tag: tag.clone(), last });
    }

    /// Like [`Tags::trim`], even if the tag has no known records.
    pub(crate) fn raise_trim(&mut self, color: Color, tag: &Tag, upto: SeqNum) -> bool {
        let has_moved = self.trim_point(color, tag) < Some(upto);
        if has_moved {
            self.put_trim(color, tag, upto);
        }
        has_moved
    }

    /// Forgets all tags of a color.
    pub(crate) fn drop_color(&mut self, color: Color) {
        self.count -= self.lasts.remove(&color).map_or(0, |lasts| lasts.len());
        self.keyed.remove(&color);
        self.on_color_trimmed(color, SeqNum::MAX);
    }

    /// The committed state of a color's tags, sorted.
    pub(crate) fn committed_of(&self, color: Color) -> Vec<TagState> {
        let mut all = Vec::new();
        self.for_each_committed(Some(color), |_, tag, last| all.push((tag, Some(last), None)));
        if let Some(trims) = self.trims.get(&color) {
            all.extend(trims.iter().map(|(tag, point)| (tag, None, Some(point))));
        }
        all.sort_unstable_by_key(|(tag, ..)| *tag);
        let states = all.chunk_by(|a, b| a.0 == b.0).filter_map(|of_tag| {
            Some(TagState {
                tag: Tag::new(of_tag.first()?.0.to_vec()).ok()?,
                last: of_tag.iter().find_map(|(_, last, _)| *last),
                trim: of_tag.iter().find_map(|(.., trim)| *trim),
            })
        });
        states.collect()
    }

    /// Trims a tag up to `upto`, in a color whose trim point is `point`. Returns whether the tag's trim point moved. A
    /// trim occupies a slot only if it hides records.
    pub(crate) fn trim(&mut self, color: Color, point: Option<SeqNum>, tag: &Tag, upto: SeqNum) -> bool {
        let has_moved = Some(upto) > point
            && match self.trim_point(color, tag) {
                Some(before) => before < upto,
                None => self.committed_last(color, tag) > point,
            };
        if has_moved {
            self.put_trim(color, tag, upto);
        }
        has_moved
    }

    /// Drops the tag trim points that a trim of `color` up to `upto` has made redundant.
    pub(crate) fn on_color_trimmed(&mut self, color: Color, upto: SeqNum) {
        let Some(trims) = self.trims.get_mut(&color) else { return };
        self.trim_count -= trims.drop_upto(upto);
        if trims.highest().is_none() {
            self.trims.remove(&color);
        }
    }

    fn put_trim(&mut self, color: Color, tag: &Tag, upto: SeqNum) {
        self.trim_count += usize::from(self.trims.entry(color).or_default().set(tag, upto));
    }

    /// Up to this number, a record that the store lacks may have been trimmed under all of its tags. Members discard
    /// such records at any time, and their tags are then unknown.
    pub(crate) fn may_lack_upto(&self, color: Color) -> Option<SeqNum> {
        self.trims.get(&color)?.highest()
    }

    /// The inclusive trim point of a tag.
    pub(crate) fn trim_point(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.trims.get(&color)?.get(tag)
    }

    /// The number of a color's tags that have a trim point.
    pub(crate) fn trimmed_count(&self, color: Color) -> usize {
        self.trims.get(&color).map_or(0, TrimPoints::len)
    }

    /// The trim points of a color's tags, the highest first.
    pub(crate) fn highest_trim_points(&self, color: Color) -> impl Iterator<Item = (Tag, SeqNum)> {
        self.trims.get(&color).into_iter().flat_map(TrimPoints::descending)
    }

    /// Whether a record has tags, and is trimmed under all of them.
    pub(crate) fn is_removed(&self, color: Color, number: SeqNum, record: &Record) -> bool {
        let Some(trims) = self.trims.get(&color) else { return false };
        let is_trimmed = |tag| trims.get(tag).is_some_and(|point| number <= point);
        !record.tags().is_empty() && record.tags().iter().all(is_trimmed)
    }

    /// The trim points of tags, in no particular order.
    pub(crate) fn trim_points(&self) -> Vec<(Color, Tag, SeqNum)> {
        let mut list = Vec::with_capacity(self.trim_count);
        self.for_each_trim_point(|color, tag, point| {
            list.extend(Tag::new(tag.to_vec()).map(|tag| (color, tag, point)))
        });
        list
    }

    /// Like [`Tags::trim_points`], without copies.
    pub(crate) fn for_each_trim_point(&self, mut visit: impl FnMut(Color, &[u8], SeqNum)) {
        for (color, trims) in &self.trims {
            for (tag, point) in trims.iter() {
                visit(*color, tag, point);
            }
        }
    }

    /// Undoes the entries above `upto`.
    pub(crate) fn truncate(&mut self, upto: Lsn) {
        self.conditional_appends.split_off(&upto.next());
        while let Some(UndoRecord { color, tag, last, .. }) = self.undo_log.pop_back_if(|undo| undo.lsn > upto) {
            self.put(color, &tag, last);
        }
    }

    pub(crate) fn validate(&self, commit: Lsn, last: Lsn) -> Validity {
        let undo = [self.undo_log.front(), self.undo_log.back()].map(|end| end.map(|record| &record.lsn));
        let mut ends = undo
            .into_iter()
            .chain([self.conditional_appends.keys().next(), self.conditional_appends.keys().next_back()])
            .flatten();
        ensure(ends.all(|lsn| commit < *lsn && *lsn <= last), "only entries above commit can be undone")
    }

    /// The tag's committed last number.
    fn committed_last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let changed = self.undo_log.iter().find(|undo| undo.color == color && undo.tag == *tag);
        changed.map_or_else(|| self.last(color, tag), |undo| undo.last)
    }

    /// Visits the committed last numbers of one color or of all, in no particular order. The engine waits for this, so
    /// only the tags of uncommitted entries are hashed or compared.
    pub(crate) fn for_each_committed<'a>(
        &'a self,
        only: Option<Color>,
        mut visit: impl FnMut(Color, &'a [u8], SeqNum),
    ) {
        // The committed value is the one before the first change.
        let mut changed = FxHashSet::default();
        let mut changed_ids: FxHashMap<Color, Vec<TagId>> = FxHashMap::default();
        for UndoRecord { color, tag, last, .. } in &self.undo_log {
            if only.is_some_and(|only| only != *color) || !changed.insert((color, tag)) {
                continue;
            }
            changed_ids.entry(*color).or_default().extend(self.lasts.get(color).and_then(|lasts| lasts.find(tag)));
            if let Some(last) = last {
                visit(*color, tag.as_bytes(), *last);
            }
        }
        let visit_unchanged = |(color, lasts): (&Color, &'a TagMap<SeqNum>)| {
            let mut skipped = changed_ids.remove(color).unwrap_or_default();
            skipped.sort_unstable();
            let mut skipped = skipped.into_iter().peekable();
            for id in lasts.ids() {
                if skipped.next_if_eq(&id).is_none()
                    && let Some(last) = lasts.get(id)
                {
                    visit(*color, lasts.bytes_of(id), *last);
                }
            }
        };
        match only {
            Some(color) => self.lasts.get_key_value(&color).into_iter().for_each(visit_unchanged),
            None => self.lasts.iter().for_each(visit_unchanged),
        }
    }
}

/// Whether the shard keeps the last number of this tag, which occupies a slot.
fn occupies_slot(color: Color, tag: &Tag) -> bool {
    !color.is_wide() && !tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes())
}

/// Whether a tag applies to no record above `point`. An indexed digest also applies to the record after its own.
fn is_spent(lasts: &TagMap<SeqNum>, id: TagId, point: SeqNum) -> bool {
    lasts.get(id).is_some_and(|last| *last < point || *last == point && !lasts.starts_with(id, INDEXED_DIGEST_PREFIX))
}

/// Splits a run at void and pending appends. Each part has its first number, length and status.
pub(crate) fn parts(assign: &Assign, hidden_appends: &BTreeMap<Start, Hidden>) -> Vec<(SeqNum, u32, Option<Hidden>)> {
    let mut parts: Vec<(SeqNum, u32, Option<Hidden>)> = Vec::new();
    for (_, first) in assign.each() {
        let hidden = hidden_appends.get(&(assign.color, first)).copied();
        match parts.last_mut() {
            Some((_, count, same)) if *same == hidden => *count += assign.records,
            _ => parts.push((first, assign.records, hidden)),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{Epoch, Position, SessionId, ShardId};

    const COLOR: Color = Color(7);

    impl Tags {
        fn committed(&self) -> Vec<(Color, Tag, SeqNum)> {
            let mut list = Vec::new();
            self.for_each_committed(None, |color, tag, last| list.push((color, Tag::new(tag.to_vec()).unwrap(), last)));
            list.sort_unstable();
            list
        }
    }

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn tag(name: &'static str) -> Tag {
        Tag::new(name).unwrap()
    }

    fn marks(tags: &[&'static str], condition: Option<Condition>) -> Marks {
        Marks {
            condition: condition.map(Guard::One),
            tags: (0..).zip(tags).map(|(at, name)| (at, tag(name))).collect(),
        }
    }

    fn if_last(name: &'static str, last: Option<SeqNum>) -> Option<Condition> {
        Some(Condition::Tag { tag: tag(name), last })
    }

    #[test]
    fn tags_without_records_are_listed() {
        let numbered = (0..5000).map(|at| (COLOR, Tag::new(format!("{at:04}")).unwrap(), n(at)));
        let tags = Tags::restore(numbered, []);
        assert_eq!(tags.spent(COLOR, n(1)), [tag("0000"), tag("0001")]);
        assert_eq!((tags.spent(COLOR, n(4999)).len(), tags.occupied_slots()), (MAX_LISTED_TAGS, 5000));
        assert_eq!(tags.spent(Color(8), n(9)), []);
    }

    #[test]
    fn only_the_first_of_two_appends_with_the_same_condition_succeeds() {
        let mut tags = Tags::default();
        let mut number = |lsn, at, marks| tags.number(Lsn(lsn), COLOR, n(at), &marks, GuardCheck::After(None));
        assert_eq!(number(1, 0, marks(&["a", "b"], if_last("a", None))), Outcome::Passed);
        assert_eq!(number(2, 2, marks(&["a"], if_last("a", None))), Outcome::Void(Some(n(0))));
        assert_eq!(number(2, 3, marks(&["a"], if_last("a", Some(n(0))))), Outcome::Passed);
        assert_eq!(
            number(3, 4, marks(&["a"], if_last("b", Some(n(1))))),
            Outcome::Passed,
            "a void append does not change its tags"
        );
        assert_eq!(number(4, 5, marks(&[], if_last("c", Some(n(1))))), Outcome::Void(None));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.last(COLOR, &tag("b"))), (Some(n(4)), Some(n(1))));
        let condition = if_last("a", None).map(Guard::One);
        assert_eq!(tags.condition_at((COLOR, n(2))), condition.as_ref());
        assert_eq!(tags.last(Color(8), &tag("a")), None, "each color has its own tags");
        let void = |counter| ((COLOR, n(counter)), Hidden::Void);
        assert_eq!(
            (tags.commit(Lsn(2)), tags.commit(Lsn(3)), tags.commit(Lsn(4))),
            (BTreeMap::from([void(2)]), BTreeMap::new(), BTreeMap::from([void(5)]))
        );
        assert_eq!(tags.condition_at((COLOR, n(2))), condition.as_ref(), "a recently committed condition is kept");
    }

    #[test]
    fn a_tail_condition_compares_the_next_number() {
        let mut tags = Tags::default();
        let mut number =
            |at, condition| tags.number(Lsn(1), COLOR, n(at), &marks(&[], Some(condition)), GuardCheck::After(None));
        assert_eq!(number(4, Condition::Tail(n(4))), Outcome::Passed);
        assert_eq!(number(5, Condition::Tail(n(4))), Outcome::Void(Some(n(5))));
    }

    #[test]
    fn uncommitted_changes_can_be_undone_and_are_in_no_checkpoint() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a"], None), GuardCheck::After(None));
        tags.commit(Lsn(1));
        tags.number(Lsn(2), COLOR, n(1), &marks(&["a", "b"], None), GuardCheck::After(None));
        tags.number(Lsn(3), COLOR, n(3), &marks(&["a"], if_last("a", None)), GuardCheck::After(None));
        tags.number(Lsn(3), COLOR, n(4), &marks(&["a"], None), GuardCheck::After(None));
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(0))]);
        tags.commit(Lsn(2));
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(1)), (COLOR, tag("b"), n(2))]);
        tags.truncate(Lsn(2));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.count), (Some(n(1)), 2));
        assert!(tags.commit(Lsn(3)).is_empty(), "the truncated entry has no void appends");
        let restored = Tags::restore(tags.committed(), []);
        assert_eq!((restored.last(COLOR, &tag("b")), restored.count), (Some(n(2)), 2));
    }

    #[test]
    fn a_new_tag_needs_a_free_slot() {
        let tags = Tags { count: limits::MAX_TAG_TAILS, ..Tags::restore([(COLOR, tag("a"), n(0))], []) };
        assert!(tags.has_slots_for(COLOR, &marks(&["a"], None)) && tags.has_slots_for(COLOR, &marks(&[], None)));
        assert!(!tags.has_slots_for(COLOR, &marks(&["a", "b"], None)));
    }

    #[test]
    fn wide_colors_have_no_last_numbers() {
        let wide = Color::new(Position(1), true, 7).unwrap();
        let mut tags = Tags::default();
        tags.number(Lsn(1), wide, n(0), &marks(&["a"], None), GuardCheck::After(None));
        assert_eq!((tags.last(wide, &tag("a")), tags.committed()), (None, vec![]));
    }

    #[test]
    fn a_run_is_split_at_void_and_pending_appends() {
        let session = SessionId { epoch: Epoch(1), lsn: Lsn(2) };
        let token = Token { shard: ShardId(0), session, seq: 1 };
        let run = Assign { token, tokens: 5, records: 2, color: COLOR, first: n(10) };
        let void = Some(Hidden::Void);
        let pending = Some(Hidden::Pending(token));
        let at = |counter| (COLOR, n(counter));
        let hidden_appends =
            BTreeMap::from([(at(12), Hidden::Void), (at(14), Hidden::Void), (at(16), Hidden::Pending(token))]);
        assert_eq!(
            parts(&run, &hidden_appends),
            [(n(10), 2, None), (n(12), 4, void), (n(16), 2, pending), (n(18), 2, None)]
        );
        let other = Assign { color: Color(8), ..run };
        assert_eq!(parts(&other, &hidden_appends), [(n(10), 10, None)], "another color may have the same numbers");
        assert_eq!(parts(&run, &BTreeMap::new()), [(n(10), 10, None)]);
    }

    #[test]
    fn a_record_is_removed_when_its_last_tag_is_trimmed() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), GuardCheck::After(None));
        tags.commit(Lsn(1));
        let record =
            |names: &[&'static str]| Record::with_tags("", names.iter().map(|name| tag(name)).collect()).unwrap();
        assert_eq!(tags.may_lack_upto(COLOR), None);
        assert!(tags.trim(COLOR, None, &tag("a"), n(5)));
        assert!(!tags.trim(COLOR, None, &tag("a"), n(4)) && !tags.trim(COLOR, None, &tag("never used"), n(9)));
        assert_eq!(tags.may_lack_upto(COLOR), Some(n(5)));
        assert_eq!(tags.trim_point(COLOR, &tag("a")), Some(n(5)));
        let is_removed = |number, names: &[&'static str]| tags.is_removed(COLOR, number, &record(names));
        assert!(
            is_removed(n(5), &["a"])
                && !is_removed(n(6), &["a"])
                && !is_removed(n(5), &["a", "b"])
                && !is_removed(n(5), &[])
        );
        assert_eq!(tags.trim_points(), [(COLOR, tag("a"), n(5))]);
        let restored = Tags::restore([], tags.trim_points());
        assert!(restored.is_removed(COLOR, n(5), &record(&["a"])));
    }

    #[test]
    fn a_forgotten_tag_behaves_like_an_unused_one() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), GuardCheck::After(None));
        tags.commit(Lsn(1));
        tags.forget(Lsn(2), COLOR, &tag("a"), n(0));
        assert_eq!(
            tags.number(Lsn(3), COLOR, n(2), &marks(&["a"], if_last("a", None)), GuardCheck::After(None)),
            Outcome::Passed
        );
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], "the entry may be truncated");
        tags.truncate(Lsn(1));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.count), (Some(n(0)), 2));

        tags.forget(Lsn(2), COLOR, &tag("a"), n(0));
        assert!(tags.trim(COLOR, None, &tag("a"), n(0)), "its records are hidden until they are discarded");
        tags.commit(Lsn(2));
        assert!(!tags.trim(COLOR, None, &tag("c"), n(0)), "a tag without records occupies no slot");
        assert_eq!((tags.committed(), tags.trim_count), (vec![(COLOR, tag("b"), n(1))], 1));
        tags.on_color_trimmed(COLOR, n(0));
        assert_eq!((tags.trim_points(), tags.trim_count, tags.may_lack_upto(COLOR)), (vec![], 0, None));

        // A request based on an older last number forgets nothing.
        tags.number(Lsn(3), COLOR, n(7), &marks(&["b"], None), GuardCheck::After(None));
        tags.forget(Lsn(4), COLOR, &tag("b"), n(1));
        assert_eq!(tags.last(COLOR, &tag("b")), Some(n(7)));
    }

    #[test]
    fn the_committed_state_of_a_color_is_sorted() {
        let lasts = [(COLOR, tag("c"), n(3)), (COLOR, tag("a"), n(1)), (Color(8), tag("x"), n(1))];
        let mut tags = Tags::restore(lasts, [(COLOR, tag("c"), n(2)), (COLOR, tag("b"), n(0))]);
        tags.number(Lsn(1), COLOR, n(4), &marks(&["d", "c"], None), GuardCheck::After(None));
        tags.forget(Lsn(2), Color(8), &tag("x"), n(1));
        let state = |name, last: Option<u32>, trim: Option<u32>| TagState {
            tag: tag(name),
            last: last.map(n),
            trim: trim.map(n),
        };
        let expected = [state("a", Some(1), None), state("b", None, Some(0)), state("c", Some(3), Some(2))];
        assert_eq!(tags.committed_of(COLOR), expected);
        assert_eq!(tags.committed_of(Color(8)), [state("x", Some(1), None)]);
    }
}
