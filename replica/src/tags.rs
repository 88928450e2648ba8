//! The last number of each tag, and which appends are void.
//!
//! A condition is evaluated when the entry that numbers its append is appended to the log, in log order, so all members
//! reach the same outcome (I7). That is before the commit, since the client is answered then. An entry's changes are
//! therefore kept apart from the committed state until it commits, and are undone if it is truncated. A checkpoint
//! holds only committed state.
//!
//! Void records do not change a last number, and a trim does not remove one. Wide colors have no last numbers, since no
//! member knows all of their records.

pub(crate) mod codec;
mod committed;
mod numbers;
mod trims;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use flexlog_protocol::journal::{TAG_MEMORY_BYTES, TAG_SLOT_BYTES};
use flexlog_protocol::quota::{
    INDEXED_DIGEST_PREFIX, INLINE_DIGEST_PREFIX, PRODUCER_PREFIX, STATE_SEPARATOR, is_removed_by_tags,
    producer_of_state,
};
use flexlog_protocol::transaction::HOLD_PREFIX;
use flexlog_protocol::{Assign, Color, Condition, Extended, Guard, Lsn, Marks, Record, SeqNum, Tag, Token, limits};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Validity, ensure};
use codec::Changes;
pub(crate) use committed::{Change, Committed, split_key};
pub(crate) use numbers::number_of;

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

/// The maximum number of tags in one listing.
const MAX_LISTED_TAGS: usize = 4096;

/// A tag's last number before and after an uncommitted entry.
#[derive(Clone, Debug)]
struct UndoRecord {
    lsn: Lsn,
    color: Color,
    tag: Tag,
    before: Option<SeqNum>,
    after: Option<SeqNum>,
}

/// The tags of one color that uncommitted entries have changed.
#[derive(Debug, Default)]
struct Uncommitted {
    /// Each tag's last number, and its number of undo records.
    lasts: FxHashMap<Bytes, (Option<SeqNum>, usize)>,
    /// The number of holds among them.
    holds: usize,
    /// The state tags among them that have a last number.
    states: BTreeSet<Bytes>,
    added_slots: isize,
}

/// The local limits on new tags. They affect only which appends this member admits.
#[derive(Debug)]
pub(crate) struct Budget {
    pub(crate) memory: u64,
    /// Without a journal every checkpoint has all tags, which limits them to [`limits::MAX_TAG_TAILS`].
    pub(crate) has_journal: bool,
}

impl Default for Budget {
    fn default() -> Self {
        Self { memory: TAG_MEMORY_BYTES, has_journal: false }
    }
}

/// The last sequence number of each tag, and the appends that are void because their condition failed.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    committed: Committed,
    /// The committed changes that the journal lacks, if there is one.
    pub(crate) changes: Option<Changes>,
    pub(crate) budget: Budget,
    uncommitted: FxHashMap<Color, Uncommitted>,
    /// The sum over `uncommitted`.
    added_slots: isize,
    /// The undo log of uncommitted entries, in log order.
    undo_log: VecDeque<UndoRecord>,
    /// The conditional appends of uncommitted entries.
    conditional_appends: BTreeMap<Lsn, Vec<ConditionalAppend>>,
}

impl From<Committed> for Tags {
    fn from(committed: Committed) -> Self {
        Self { committed, ..Self::default() }
    }
}

impl Tags {
    pub(crate) fn committed(&self) -> &Committed {
        &self.committed
    }

    /// Frees a bounded amount of the memory of dropped tags.
    pub(crate) fn clean_up(&mut self) {
        self.committed.clean_up();
    }

    /// The tag's last number in `color`.
    pub(crate) fn last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let changed = self.uncommitted.get(&color).and_then(|it| it.lasts.get(tag.as_bytes()));
        changed.map_or_else(|| self.committed_last(color, tag), |(last, _)| *last)
    }

    pub(crate) fn committed_last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.committed.last(color, tag.as_bytes())
    }

    /// The number of occupied slots, out of [`Tags::max_slots`].
    pub(crate) fn occupied_slots(&self) -> usize {
        // A tag whose last number was forgotten stays with its trim point until its color is trimmed.
        self.committed.last_count.saturating_add_signed(self.added_slots).max(self.committed.trim_count)
    }

    pub(crate) fn max_slots(&self) -> usize {
        let slots = usize::try_from(self.budget.memory / TAG_SLOT_BYTES).unwrap_or(usize::MAX);
        if self.budget.has_journal { slots } else { slots.min(limits::MAX_TAG_TAILS) }
    }

    /// The tags of `color` from `from` on whose last numbers are committed and at most `upto`, ascending.
    pub(crate) fn slots<'a>(
        &'a self,
        color: Color,
        from: &[u8],
        upto: SeqNum,
    ) -> impl Iterator<Item = (Vec<u8>, SeqNum)> + use<'a> {
        let changed = self.uncommitted.get(&color);
        let committed = self.committed.lasts(color, from, upto);
        committed.filter(move |(tag, _)| changed.is_none_or(|it| !it.lasts.contains_key(&tag[..])))
    }

    /// Some tags of `color` that have no number above `point`.
    pub(crate) fn spent(&self, color: Color, point: SeqNum) -> Vec<Tag> {
        let spent = self.slots(color, &[], point).filter(|(tag, last)| is_spent(tag, *last, point));
        spent.take(MAX_LISTED_TAGS).filter_map(|(tag, _)| Tag::new(tag).ok()).collect()
    }

    /// The number of slots that `color` occupies.
    pub(crate) fn occupied_slots_of(&self, color: Color) -> usize {
        let added = self.uncommitted.get(&color).map_or(0, |it| it.added_slots);
        self.committed.totals(color).lasts.tags.saturating_add_signed(added).max(self.trimmed_count(color))
    }

    /// Whether `tag` would occupy another slot.
    pub(crate) fn is_new(&self, color: Color, tag: &Tag) -> bool {
        occupies_slot(color, tag)
            && match producer_of_state(tag.as_bytes()) {
                Some(producer) => self.state_tag(color, producer).is_none(),
                None => self.last(color, tag).is_none(),
            }
    }

    /// The [state tag](STATE_SEPARATOR) of a producer that has a slot.
    fn state_tag(&self, color: Color, producer: &[u8]) -> Option<Tag> {
        let prefix = Bytes::from([producer, &[STATE_SEPARATOR]].concat());
        let changed = self.uncommitted.get(&color);
        if let Some(tag) = changed.and_then(|it| it.states.range(prefix.clone()..).next())
            && tag.starts_with(&prefix)
        {
            return Tag::new(tag.clone()).ok();
        }
        let (tag, _) = self.with_prefix(color, &prefix).next()?;
        changed.is_none_or(|it| !it.lasts.contains_key(tag.as_bytes())).then_some(tag)
    }

    /// The committed tags with a prefix, ascending.
    fn with_prefix(&self, color: Color, prefix: &[u8]) -> impl Iterator<Item = (Tag, SeqNum)> {
        let tags = self.committed.lasts(color, prefix, SeqNum::MAX).take_while(|(tag, _)| tag.starts_with(prefix));
        tags.filter_map(|(tag, last)| Some((Tag::new(tag).ok()?, last)))
    }

    /// The state tag and the number of a producer's last committed record, if that had such a tag.
    pub(crate) fn producer_state(&self, color: Color, producer: &Tag) -> Option<(Tag, SeqNum)> {
        let prefix = [&producer.as_bytes()[..], &[STATE_SEPARATOR]].concat();
        let state = self.with_prefix(color, &prefix).next();
        state.filter(|(_, last)| self.committed_last(color, producer) == Some(*last))
    }

    /// The committed holds of the transactions that are open in a color.
    pub(crate) fn holds(&self, color: Color) -> impl Iterator<Item = (Tag, SeqNum)> {
        let is_held = self.committed.held().contains(&color);
        is_held.then(|| self.with_prefix(color, HOLD_PREFIX.as_bytes())).into_iter().flatten()
    }

    /// Whether a color has a committed hold, or an uncommitted entry changes one.
    pub(crate) fn may_have_hold(&self, color: Color) -> bool {
        self.uncommitted.get(&color).is_some_and(|it| it.holds > 0) || self.committed.held().contains(&color)
    }

    /// Whether there are free slots for the tags of an append that are new to `color`.
    pub(crate) fn has_slots_for(&self, color: Color, marks: &Marks) -> bool {
        let free = self.max_slots().saturating_sub(self.occupied_slots());
        let new = marks.tags.iter().map(|(_, tag)| tag).filter(|tag| self.is_new(color, tag));
        marks.tags.len() <= free || new.collect::<FxHashSet<_>>().len() <= free
    }

    /// Makes a committed change.
    fn apply(&mut self, color: Color, change: Change<'_>) {
        self.committed.apply(color, change);
        if let Some(changes) = &mut self.changes {
            changes.push(color, change);
        }
    }

    /// Accounts for a record that has left the undo log.
    fn retire(&mut self, undo: &UndoRecord, is_undone: bool) {
        let Some(changed) = self.uncommitted.get_mut(&undo.color) else { return };
        let Some((last, records)) = changed.lasts.get_mut(undo.tag.as_bytes()) else { return };
        changed.added_slots -= added_slots(undo.before, undo.after);
        self.added_slots -= added_slots(undo.before, undo.after);
        if is_undone {
            *last = undo.before;
        }
        *records -= 1;
        track_state(&mut changed.states, &undo.tag, *records > 0 && last.is_some());
        if *records == 0 {
            changed.lasts.remove(undo.tag.as_bytes());
            changed.holds -= usize::from(is_hold(&undo.tag));
        }
        if changed.lasts.is_empty() {
            self.uncommitted.remove(&undo.color);
        }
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
            self.set_last(lsn, color, tag, Some(number));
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
        let count = self.undo_log.partition_point(|undo| undo.lsn <= lsn);
        let undos = Vec::from_iter(self.undo_log.drain(..count));
        for of_color in undos.chunk_by(|one, next| one.color == next.color) {
            let lasts = of_color.iter().map(|undo| (&undo.tag.as_bytes()[..], undo.after));
            self.committed.put_lasts(of_color[0].color, lasts);
        }
        for undo in undos {
            self.retire(&undo, false);
            if let Some(changes) = &mut self.changes {
                changes.push_last(undo.color, &undo.tag, undo.after);
            }
        }
        let appends = self.conditional_appends.remove(&lsn).unwrap_or_default();
        appends.into_iter().filter_map(|append| Some((append.at, append.hidden?))).collect()
    }

    /// The conditions of the appends that an uncommitted entry numbers.
    pub(crate) fn conditions_of(&self, lsn: Lsn) -> impl Iterator<Item = (Start, &Guard)> {
        self.conditional_appends.get(&lsn).into_iter().flatten().map(|append| (append.at, &append.condition))
    }

    /// Forgets the tag's last number for the entry at `lsn`, unless it is above `upto`.
    pub(crate) fn forget(&mut self, lsn: Lsn, color: Color, tag: &Tag, upto: SeqNum) {
        if self.last(color, tag).is_some_and(|last| last <= upto) {
            self.set_last(lsn, color, tag, None);
        }
    }

    /// Sets the tag's last number for the entry at `lsn`. A producer's state tag loses its slot to the next one, or
    /// together with the producer's own tag.
    pub(crate) fn set_last(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) {
        let bytes = &tag.as_bytes()[..];
        let producer = match (producer_of_state(bytes), last) {
            (producer, Some(_)) => producer,
            (None, None) if bytes.starts_with(PRODUCER_PREFIX.as_bytes()) => Some(bytes),
            (_, None) => None,
        };
        if let Some(outdated) = producer.and_then(|producer| self.state_tag(color, producer)) {
            self.set_slot(lsn, color, &outdated, None);
        }
        self.set_slot(lsn, color, tag, last);
    }

    fn set_slot(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) {
        let changed = self.uncommitted.entry(color).or_default();
        let entry = changed.lasts.entry(tag.as_bytes().clone());
        changed.holds += usize::from(matches!(entry, Entry::Vacant(_)) && is_hold(tag));
        let (current, records) = entry.or_insert_with(|| (self.committed.last(color, tag.as_bytes()), 0));
        let before = std::mem::replace(current, last);
        track_state(&mut changed.states, tag, last.is_some());
        changed.added_slots += added_slots(before, last);
        self.added_slots += added_slots(before, last);
        match self.undo_log.back_mut() {
            // An entry is truncated as a whole.
            Some(undo) if (undo.lsn, undo.color, &undo.tag) == (lsn, color, tag) => undo.after = last,
            _ => {
                *records += 1;
                self.undo_log.push_back(UndoRecord { lsn, color, tag: tag.clone(), before, after: last });
            }
        }
    }

    /// Tags of `color` that have no slot may have records up to this number.
    pub(crate) fn released_upto(&self, color: Color) -> Option<SeqNum> {
        self.committed.totals(color).released
    }

    pub(crate) fn raise_released(&mut self, color: Color, upto: SeqNum) {
        if self.released_upto(color) < Some(upto) {
            self.apply(color, Change::Released(upto));
        }
    }

    /// Like [`Tags::trim`], even if the tag has no known records.
    pub(crate) fn raise_trim(&mut self, color: Color, tag: &Tag, upto: SeqNum) -> bool {
        let has_moved = self.trim_point(color, tag) < Some(upto);
        if has_moved {
            self.apply(color, Change::TrimPoint(tag.as_bytes(), upto));
        }
        has_moved
    }

    /// Forgets all tags of a color.
    pub(crate) fn drop_color(&mut self, color: Color) {
        if let Some(changed) = self.uncommitted.remove(&color) {
            self.added_slots -= changed.added_slots;
            self.undo_log.retain(|undo| undo.color != color);
        }
        if self.committed.totals(color) != Default::default() || self.committed.trims(color).is_some() {
            self.apply(color, Change::ColorDropped);
        }
    }

    /// Trims a tag up to `upto`, in a color whose trim point is `point`. Returns whether the tag's trim point moved. A
    /// trim occupies a slot only if it hides records.
    pub(crate) fn trim(&mut self, color: Color, point: Option<SeqNum>, tag: &Tag, upto: SeqNum) -> bool {
        let has_moved = Some(upto) > point
            && match self.trim_point(color, tag) {
                Some(before) => before < upto,
                None => self.committed_last(color, tag).or(self.released_upto(color)) > point,
            };
        if has_moved {
            self.apply(color, Change::TrimPoint(tag.as_bytes(), upto));
        }
        has_moved
    }

    /// Drops the tag trim points that a trim of `color` up to `upto` has made redundant.
    pub(crate) fn on_color_trimmed(&mut self, color: Color, upto: SeqNum) {
        if self.may_lack_upto(color).or(self.released_upto(color)).is_some() {
            self.apply(color, Change::ColorTrimmed(upto));
        }
    }

    /// Up to this number, a record that the store lacks may have been trimmed under all of its tags. Members discard
    /// such records at any time, and their tags are then unknown.
    pub(crate) fn may_lack_upto(&self, color: Color) -> Option<SeqNum> {
        Some(self.committed.trims(color)?.highest)
    }

    /// The inclusive trim point of a tag.
    pub(crate) fn trim_point(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.committed.trims(color)?.get(tag.as_bytes())
    }

    /// The number of a color's tags that have a trim point.
    pub(crate) fn trimmed_count(&self, color: Color) -> usize {
        self.committed.trims(color).map_or(0, |trims| trims.size.tags)
    }

    /// The trim points of a color's tags, the highest first.
    pub(crate) fn highest_trim_points(&self, color: Color) -> impl Iterator<Item = (Tag, SeqNum)> {
        let points = self.committed.trims(color).into_iter().flat_map(|trims| trims.descending());
        points.filter_map(|(tag, point)| Some((Tag::new(tag).ok()?, point)))
    }

    /// Whether trims by tag have removed a record.
    pub(crate) fn is_removed(&self, color: Color, number: SeqNum, record: &Record) -> bool {
        let trims = self.committed.trims(color);
        let is_trimmed = |tag: &[u8]| trims.and_then(|trims| trims.get(tag)) >= Some(number);
        is_removed_by_tags(record.tags().iter().map(|tag| &tag.as_bytes()[..]), is_trimmed)
    }

    /// Undoes the entries above `upto`.
    pub(crate) fn truncate(&mut self, upto: Lsn) {
        self.conditional_appends.split_off(&upto.next());
        while let Some(undo) = self.undo_log.pop_back_if(|undo| undo.lsn > upto) {
            self.retire(&undo, true);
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
}

/// Updates [`Uncommitted::states`].
fn track_state(states: &mut BTreeSet<Bytes>, tag: &Tag, has_last: bool) {
    if producer_of_state(tag.as_bytes()).is_none() {
        return;
    }
    if has_last {
        states.insert(tag.as_bytes().clone());
    } else {
        states.remove(tag.as_bytes());
    }
}

fn is_hold(tag: &Tag) -> bool {
    tag.as_bytes().starts_with(HOLD_PREFIX.as_bytes())
}

fn added_slots(before: Option<SeqNum>, after: Option<SeqNum>) -> isize {
    isize::from(after.is_some()) - isize::from(before.is_some())
}

/// Whether the shard keeps the last number of this tag, which occupies a slot.
fn occupies_slot(color: Color, tag: &Tag) -> bool {
    !color.is_wide() && !tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes())
}

/// Whether a tag applies to no record above `point`. An indexed digest also applies to the record after its own.
fn is_spent(tag: &[u8], last: SeqNum, point: SeqNum) -> bool {
    last < point || last == point && !tag.starts_with(INDEXED_DIGEST_PREFIX.as_bytes())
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
    use flexlog_protocol::quota::KEY_PREFIX;
    use flexlog_protocol::{Epoch, Position, SessionId, ShardId};

    const COLOR: Color = Color(7);

    impl Tags {
        pub(crate) fn restore(
            lasts: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
            trims: impl IntoIterator<Item = (Color, Tag, SeqNum)>,
        ) -> Self {
            let mut tags = Self::default();
            for (color, tag, last) in lasts {
                tags.apply(color, Change::Last(tag.as_bytes(), Some(last)));
            }
            for (color, tag, upto) in trims {
                tags.raise_trim(color, &tag, upto);
            }
            tags
        }

        fn lasts(&self) -> Vec<(Color, Tag, SeqNum)> {
            let entry = |key: &[u8], last: &[u8]| {
                split_key(key).map(|(color, tag)| (color, Tag::new(tag.to_vec()).unwrap(), number_of(last)))
            };
            self.committed.lasts_from(&[]).map_while(entry).collect()
        }

        fn trim_points(&self) -> Vec<(Color, Tag, SeqNum)> {
            let of_color = |(color, _)| self.highest_trim_points(color).map(move |(tag, point)| (color, tag, point));
            self.committed.trims_from(Color(0)).flat_map(of_color).collect()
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
    fn a_producer_has_one_state_through_any_commits_and_rollbacks() {
        const OWN: &str = "idempotency-key:kafka:7";
        const STATES: [&str; 2] = ["idempotency-key:kafka:7/a", "idempotency-key:kafka:7/b"];
        for steps in 0..5_u32.pow(6) {
            let mut tags = Tags::restore([(COLOR, tag("idempotency-key:kafka:70/a"), n(0))], []);
            // The state after each entry.
            let (mut log, mut commit) = (vec![None], 0);
            for at in 0..6 {
                let lsn = Lsn(log.len() as u64);
                match steps / 5_u32.pow(at) % 5 {
                    which @ (0 | 1) => {
                        let state = tag(STATES[which as usize]);
                        tags.set_last(lsn, COLOR, &tag(OWN), Some(n(at)));
                        tags.set_last(lsn, COLOR, &state, Some(n(at)));
                        log.push(Some((state, n(at))));
                    }
                    2 => {
                        tags.forget(lsn, COLOR, &tag(OWN), n(at));
                        log.push(None);
                    }
                    _ if commit + 1 == log.len() => {}
                    3 => {
                        commit += 1;
                        tags.commit(Lsn(commit as u64));
                    }
                    _ => {
                        log.pop();
                        tags.truncate(Lsn(log.len() as u64 - 1));
                    }
                }
                let has_state = log[log.len() - 1].is_some();
                assert_eq!(tags.producer_state(COLOR, &tag(OWN)), log[commit], "{steps}");
                assert_eq!(tags.occupied_slots(), if has_state { 3 } else { 1 }, "{steps}");
                assert_eq!(tags.is_new(COLOR, &tag(STATES[0])), !has_state, "{steps}");
            }
        }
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
        assert!(tags.conditions_of(Lsn(2)).any(|(at, it)| (at, Some(it)) == ((COLOR, n(2)), condition.as_ref())));
        assert_eq!(tags.last(Color(8), &tag("a")), None, "each color has its own tags");
        let void = |counter| ((COLOR, n(counter)), Hidden::Void);
        assert_eq!(
            (tags.commit(Lsn(2)), tags.commit(Lsn(3)), tags.commit(Lsn(4))),
            (BTreeMap::from([void(2)]), BTreeMap::new(), BTreeMap::from([void(5)]))
        );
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
        assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(0))]);
        tags.commit(Lsn(2));
        assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(1)), (COLOR, tag("b"), n(2))]);
        tags.truncate(Lsn(2));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.occupied_slots()), (Some(n(1)), 2));
        assert!(tags.commit(Lsn(3)).is_empty(), "the truncated entry has no void appends");
        let restored = Tags::restore(tags.lasts(), []);
        assert_eq!((restored.last(COLOR, &tag("b")), restored.occupied_slots()), (Some(n(2)), 2));
    }

    #[test]
    fn a_new_tag_needs_a_free_slot() {
        let mut tags = Tags::restore([(COLOR, tag("a"), n(0))], []);
        assert_eq!(tags.max_slots(), limits::MAX_TAG_TAILS);
        tags.budget.has_journal = true;
        assert!(tags.max_slots() / 4 * 3 > 10_000_000, "the share of one principal");
        tags.budget.memory = TAG_SLOT_BYTES;
        assert!(tags.has_slots_for(COLOR, &marks(&["a"], None)) && tags.has_slots_for(COLOR, &marks(&[], None)));
        assert!(!tags.has_slots_for(COLOR, &marks(&["a", "b"], None)));
        tags.number(Lsn(1), COLOR, n(1), &marks(&["b"], None), GuardCheck::After(None));
        assert_eq!(tags.last(COLOR, &tag("b")), Some(n(1)), "another member has admitted it");
    }

    #[test]
    fn forgetting_a_tag_with_its_records_frees_a_slot() {
        let mut tags = Tags::restore([(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], []);
        tags.budget.memory = 2 * TAG_SLOT_BYTES;
        assert!(!tags.has_slots_for(COLOR, &marks(&["c"], None)));
        tags.forget(Lsn(1), COLOR, &tag("a"), n(1));
        assert!(tags.trim(COLOR, None, &tag("a"), n(1)));
        tags.commit(Lsn(1));
        assert!(tags.has_slots_for(COLOR, &marks(&["c"], None)));
        assert!(tags.has_slots_for(COLOR, &marks(&["c", "c", "b"], None)), "a tag of several records takes one slot");
    }

    #[test]
    fn wide_colors_have_no_last_numbers() {
        let wide = Color::new(Position(1), true, 7).unwrap();
        let mut tags = Tags::default();
        tags.number(Lsn(1), wide, n(0), &marks(&["a"], None), GuardCheck::After(None));
        assert_eq!((tags.last(wide, &tag("a")), tags.lasts()), (None, vec![]));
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
    fn an_expired_key_holds_no_record_and_removes_none_by_itself() {
        let mut tags = Tags::default();
        tags.raise_trim(COLOR, &tag("a"), n(5));
        tags.raise_trim(COLOR, &tag(KEY_PREFIX), n(3));
        let is_removed = |number, names: &[&'static str]| {
            let record = Record::with_tags("", names.iter().map(|name| tag(name)).collect()).unwrap();
            tags.is_removed(COLOR, n(number), &record)
        };
        assert!(is_removed(3, &["a", "idempotency-key:1", "idempotency-key:=digest"]));
        assert!(!is_removed(4, &["a", "idempotency-key:1"]));
        assert!(!is_removed(3, &["idempotency-key:1"]) && !is_removed(3, &["a", "b", "idempotency-key:1"]));
        assert!(!is_removed(3, &["a", "idempotency-key:kafka:1"]));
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
        assert_eq!(tags.lasts(), [(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], "the entry may be truncated");
        tags.truncate(Lsn(1));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.occupied_slots()), (Some(n(0)), 2));

        tags.forget(Lsn(2), COLOR, &tag("a"), n(0));
        assert!(tags.trim(COLOR, None, &tag("a"), n(0)), "its records are hidden until they are discarded");
        tags.commit(Lsn(2));
        assert!(!tags.trim(COLOR, None, &tag("c"), n(0)), "a tag without records occupies no slot");
        assert_eq!((tags.lasts(), tags.committed.trim_count), (vec![(COLOR, tag("b"), n(1))], 1));
        tags.on_color_trimmed(COLOR, n(0));
        assert_eq!((tags.trim_points(), tags.committed.trim_count, tags.may_lack_upto(COLOR)), (vec![], 0, None));

        // A request based on an older last number forgets nothing.
        tags.number(Lsn(3), COLOR, n(7), &marks(&["b"], None), GuardCheck::After(None));
        tags.forget(Lsn(4), COLOR, &tag("b"), n(1));
        assert_eq!(tags.last(COLOR, &tag("b")), Some(n(7)));
    }
}
