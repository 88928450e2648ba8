//! The last number of each tag, and which appends are void.
//!
//! A condition is evaluated when the entry that numbers its append is appended to the log, in log order, so all members
//! reach the same outcome (I7). That is before the commit, since the client is answered then. An entry's changes are
//! therefore kept apart from the committed state until it commits, and are undone if it is truncated. A checkpoint
//! holds only committed state.
//!
//! Void records do not change a last number, and a trim does not remove one. Wide colors have no last numbers, since no
//! member knows all of their records.
//!
//! A last number may be on disk, so a lookup may [`Miss`]. An entry is appended only when none of its lookups do, and its
//! commit needs none.

mod base;
pub(crate) mod codec;
mod committed;
mod lasts;
mod numbers;
mod recent;
mod trims;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::journal::{TAG_MEMORY_BYTES, TAG_SLOT_BYTES};
use flexlog_protocol::quota::{
    INDEXED_DIGEST_PREFIX, INLINE_DIGEST_PREFIX, PRODUCER_PREFIX, STATE_SEPARATOR, is_removed_by_tags,
    producer_of_state,
};
use flexlog_protocol::transaction::HOLD_PREFIX;
use flexlog_protocol::{
    Assign, Color, Condition, Extended, Guard, Lsn, Marks, Record, SeqNum, Tag, Token, limit, limits,
};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Validity, ensure};
pub use base::Miss;
pub(crate) use base::{Base, PAGES_PER_READ, PageWriter};
use codec::Changes;
pub(crate) use committed::{Change, Committed};
pub(crate) use lasts::{Lasts, Scan, split_key, stays_in_memory};
pub(crate) use numbers::{number_of, with_value};
use recent::{Id, Known, Recent};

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

/// What to do about a damaged page that no copy has replaced.
pub(crate) const PAGE_ADVICE: &str = "Replace the replica. If it is its shard's only one, save its records with `flexlog \
     inspect --records`, then run `flexlog cluster give-up` and restore a backup";
/// The maximum number of tags in one listing.
const MAX_LISTED_TAGS: usize = 4096;
/// The most recent tags that stay unmerged after a step. A checkpoint merges all at once.
const MAX_RECENT: usize = 10_000;

/// A tag's last number before and after an uncommitted entry.
#[derive(Clone, Debug)]
struct UndoRecord {
    lsn: Lsn,
    id: Id,
    before: Option<SeqNum>,
    after: Option<SeqNum>,
}

/// The misses that an entry or a request waits for. They keep its pages in memory until it has all.
#[derive(Debug, Default)]
pub(crate) struct Misses {
    all: Vec<Miss>,
    /// How many of the first are over.
    over: usize,
}

impl Misses {
    /// The error of a page that it waits for, and that is damaged.
    pub(crate) fn damage(&self, tags: &Tags) -> Option<String> {
        let pages = tags.base()?.pages();
        pages.is_damaged().then(|| pages.damage_of(&self.all[self.over..]))?
    }

    /// Whether `look` has no misses. It is not called while an earlier one lasts.
    pub(crate) fn are_none(&mut self, look: impl FnOnce() -> Vec<Miss>) -> bool {
        self.over += self.all[self.over..].iter().take_while(|miss| miss.is_over()).count();
        if self.over == self.all.len() {
            self.all.extend(look());
        }
        let are_none = self.over == self.all.len();
        if are_none {
            *self = Self::default();
        }
        are_none
    }
}

/// What uncommitted entries have changed in one color.
#[derive(PartialEq, Eq, Debug, Default)]
struct Uncommitted {
    /// The number of holds that they name.
    holds: usize,
    /// The state tags that they name, and that have a last number.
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
    recent: Recent,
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
    /// Its last numbers are current only after [`Self::merge_all`].
    pub(crate) fn committed(&self) -> &Committed {
        &self.committed
    }

    /// Frees a bounded amount of the memory of dropped tags.
    pub(crate) fn clean_up(&mut self) {
        self.committed.clean_up();
    }

    pub(crate) fn lasts_mut(&mut self) -> &mut Lasts {
        &mut self.committed.lasts
    }

    pub(crate) fn base(&self) -> Option<&Arc<Base>> {
        self.committed.lasts.base()
    }

    /// Whether a page could not be read. Only a copy from another member repairs that.
    pub(crate) fn is_damaged(&self) -> bool {
        self.base().is_some_and(|base| base.pages().is_damaged())
    }

    /// The number of recent tags that [`Self::merge`] can take.
    pub(crate) fn recent(&self) -> usize {
        self.recent.queued()
    }

    /// Merges this many of the oldest recent tags, and all that exceed the limit.
    pub(crate) fn merge(&mut self, count: usize) {
        for _ in 0..count.max(self.recent().saturating_sub(limit!(MAX_RECENT))) {
            self.recent.pop(|known| write_last(&mut self.committed, &mut self.changes, known));
        }
    }

    pub(crate) fn merge_all(&mut self) {
        self.merge(self.recent());
    }

    /// The tag's last number in `color`.
    pub(crate) fn last(&self, color: Color, tag: &Tag) -> Result<Option<SeqNum>, Miss> {
        let tag = tag.as_bytes();
        self.recent.get(color, tag).map_or_else(|| self.committed.lasts.get(color, tag), |it| Ok(it.last))
    }

    /// Like [`Self::last`], but requests no page. `None` if it would miss.
    pub(crate) fn peek(&self, color: Color, tag: &Tag) -> Option<Option<SeqNum>> {
        let tag = tag.as_bytes();
        self.recent.get(color, tag).map_or_else(|| self.committed.lasts.peek(color, tag), |it| Some(it.last))
    }

    pub(crate) fn committed_last(&self, color: Color, tag: &Tag) -> Result<Option<SeqNum>, Miss> {
        let tag = tag.as_bytes();
        self.recent.get(color, tag).map_or_else(|| self.committed.lasts.get(color, tag), |it| Ok(it.committed))
    }

    /// The last number before the entry that is being committed, which names the tag. It can only miss if the color was
    /// dropped since that entry was appended.
    pub(crate) fn last_before_commit(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.committed_last(color, tag).unwrap_or_default()
    }

    /// Loads a tag for an entry, so that the entry's own lookup cannot miss.
    pub(crate) fn load(&mut self, color: Color, tag: &Tag) -> Option<Miss> {
        self.recent.load(color, tag, &self.committed.lasts).err()
    }

    /// The same for all tags that [`Self::number`] looks up.
    pub(crate) fn load_all(&mut self, color: Color, marks: &Marks, misses: &mut Vec<Miss>) {
        let own = marks.tags.iter().map(|(_, tag)| tag).filter(|tag| occupies_slot(color, tag));
        misses.extend(own.chain(marks.condition.iter().flat_map(tags_of)).filter_map(|tag| self.load(color, tag)));
    }

    /// Requests the pages that an append's guard needs, so that they arrive before its entry.
    pub(crate) fn prefetch(&self, color: Color, marks: &Marks) {
        if let (Some(guard), Some(_)) = (&marks.condition, self.base()) {
            for tag in tags_of(guard) {
                let _ = self.last(color, tag);
            }
        }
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

    /// The tags of `color` from `from` on whose last numbers are committed and at most `upto`, ascending. Unmerged
    /// ones are left out: they are above the color's trim point and its released tags, and less than a second old.
    pub(crate) fn slots(
        &self,
        color: Color,
        from: &[u8],
        upto: SeqNum,
    ) -> impl Iterator<Item = Result<(Vec<u8>, SeqNum), Miss>> + use<'_> {
        let is_changed =
            move |tag: &[u8]| self.recent.get(color, tag).is_some_and(|it| it.is_unmerged || it.last != it.committed);
        self.committed
            .lasts
            .list(color, from, upto)
            .filter(move |it| !it.as_ref().is_ok_and(|(tag, _)| is_changed(tag)))
    }

    /// Some wanted tags of `color` that have no number above `point`. They are none only if it has none.
    pub(crate) fn spent(&self, color: Color, point: SeqNum, is_wanted: fn(&[u8]) -> bool) -> Result<Vec<Tag>, Miss> {
        let mut spent = Vec::new();
        for slot in self.slots(color, &[], point) {
            match slot {
                Err(miss) if spent.is_empty() => return Err(miss),
                Ok((tag, last)) if spent.len() < MAX_LISTED_TAGS => {
                    spent
                        .extend((is_spent(&tag, last, point) && is_wanted(&tag)).then(|| Tag::new(tag).ok()).flatten());
                }
                _ => break,
            }
        }
        Ok(spent)
    }

    /// The number of slots that `color` occupies.
    pub(crate) fn occupied_slots_of(&self, color: Color) -> usize {
        let added = self.uncommitted.get(&color).map_or(0, |it| it.added_slots);
        self.committed.totals(color).lasts.tags.saturating_add_signed(added).max(self.trimmed_count(color))
    }

    /// Whether `tag` would occupy another slot.
    pub(crate) fn is_new(&self, color: Color, tag: &Tag) -> Result<bool, Miss> {
        Ok(occupies_slot(color, tag)
            && match producer_of_state(tag.as_bytes()) {
                Some(producer) => self.state_tag(color, producer).is_none(),
                None => self.last(color, tag)?.is_none(),
            })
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
        self.recent.get(color, tag.as_bytes()).is_none_or(|it| it.records == 0).then_some(tag)
    }

    /// The committed tags with a prefix, ascending.
    fn with_prefix(&self, color: Color, prefix: &[u8]) -> impl Iterator<Item = (Tag, SeqNum)> {
        self.committed.lasts.with_prefix(color, prefix).filter_map(|(tag, last)| Some((Tag::new(tag).ok()?, last)))
    }

    /// The state tag and the number of a producer's last committed record, if that had such a tag.
    pub(crate) fn producer_state(&self, color: Color, producer: &Tag) -> Option<(Tag, SeqNum)> {
        let prefix = [&producer.as_bytes()[..], &[STATE_SEPARATOR]].concat();
        let state = self.with_prefix(color, &prefix).next();
        state.filter(|(_, last)| self.committed_last(color, producer).is_ok_and(|own| own == Some(*last)))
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
    pub(crate) fn has_slots_for(&self, color: Color, marks: &Marks) -> Result<bool, Miss> {
        let free = self.max_slots().saturating_sub(self.occupied_slots());
        if marks.tags.len() <= free {
            return Ok(true);
        }
        let (mut new, mut miss) = (FxHashSet::default(), None);
        for (_, tag) in &marks.tags {
            match self.is_new(color, tag) {
                Ok(is_new) => new.extend(is_new.then_some(tag)),
                Err(another) => miss = Some(another),
            }
        }
        match miss {
            Some(miss) if new.len() <= free => Err(miss),
            _ => Ok(new.len() <= free),
        }
    }

    /// Makes a committed change.
    fn apply(&mut self, color: Color, change: Change<'_>) {
        self.committed.apply(color, change, true);
        if let Some(changes) = &mut self.changes {
            changes.push(color, change);
        }
    }

    /// Accounts for a change of a tag's undo records, which added `slots`. It has `had_records` before.
    fn note_change(&mut self, id: Id, slots: isize, had_records: bool) {
        let Known { color, tag, last, records, .. } = &self.recent[id];
        if slots == 0 && !stays_in_memory(tag.as_bytes()) {
            return;
        }
        self.added_slots += slots;
        let changed = self.uncommitted.entry(*color).or_default();
        changed.added_slots += slots;
        if is_hold(tag) {
            changed.holds = changed.holds + usize::from(*records > 0) - usize::from(had_records);
        }
        track_state(&mut changed.states, tag, *records > 0 && last.is_some());
        if *changed == Uncommitted::default() {
            self.uncommitted.remove(color);
        }
    }

    /// Accounts for a record that has left the undo log.
    fn retire(&mut self, undo: &UndoRecord) {
        self.recent[undo.id].records -= 1;
        self.recent.enqueue(undo.id);
        self.note_change(undo.id, -added_slots(undo.before, undo.after), true);
    }

    /// Evaluates an append that the entry at `lsn` numbers from `first` on, and updates its tags unless it is void.
    pub(crate) fn number(
        &mut self,
        lsn: Lsn,
        color: Color,
        first: SeqNum,
        marks: &Marks,
        guard_check: GuardCheck,
    ) -> Result<Outcome, Miss> {
        let outcome = match guard_check {
            GuardCheck::After(previous_last) => self.evaluate(color, first, marks.condition.as_ref(), previous_last)?,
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
            return Ok(outcome);
        }
        for (at, tag) in marks.tags.iter().filter(|(_, tag)| occupies_slot(color, tag)) {
            let Some(number) = first.plus(*at) else { continue };
            self.set_last(lsn, color, tag, Some(number))?;
        }
        Ok(outcome)
    }

    /// Evaluates a guard. The first condition that fails supplies the actual value.
    fn evaluate(
        &self,
        color: Color,
        first: SeqNum,
        guard: Option<&Guard>,
        previous_last: Option<SeqNum>,
    ) -> Result<Outcome, Miss> {
        if let Some(Guard::Extended(Extended::Chained(tag))) = guard {
            let actual = self.last(color, tag)?;
            return Ok(if actual.is_some() && actual == previous_last {
                Outcome::Passed
            } else {
                Outcome::Void(actual)
            });
        }
        for condition in guard.map_or(&[][..], Guard::conditions) {
            let actual = match condition {
                Condition::Tag { tag, last } => Some(self.last(color, tag)?).filter(|actual| actual != last),
                Condition::Tail(tail) => (*tail != first).then_some(Some(first)),
                Condition::Decided(_) => None,
            };
            if let Some(actual) = actual {
                return Ok(Outcome::Void(actual));
            }
        }
        Ok(Outcome::Passed)
    }

    /// Commits the entry at `lsn`. Returns its void and pending appends.
    pub(crate) fn commit(&mut self, lsn: Lsn) -> BTreeMap<Start, Hidden> {
        let mut recounted = Vec::new();
        while let Some(undo) = self.undo_log.pop_front_if(|undo| undo.lsn <= lsn) {
            let known = &mut self.recent[undo.id];
            known.committed = undo.after;
            if undo.before != undo.after && stays_in_memory(known.tag.as_bytes()) {
                // Lookups by prefix need the sorted table.
                write_last(&mut self.committed, &mut self.changes, known);
            } else {
                known.is_unmerged |= undo.before != undo.after;
            }
            if undo.before.is_some() != undo.after.is_some() {
                recounted.push((undo.id, undo.after.is_some()));
            }
            self.retire(&undo);
        }
        for of_color in recounted.chunk_by(|one, next| self.recent[one.0].color == self.recent[next.0].color) {
            let color = self.recent[of_color[0].0].color;
            let tags = of_color.iter().map(|(id, is_added)| (&self.recent[*id].tag.as_bytes()[..], *is_added));
            self.committed.count(color, tags);
            if let Some(changes) = &mut self.changes {
                changes.recount(color);
            }
        }
        let appends = self.conditional_appends.remove(&lsn).unwrap_or_default();
        appends.into_iter().filter_map(|append| Some((append.at, append.hidden?))).collect()
    }

    /// The conditions of the appends that an uncommitted entry numbers.
    pub(crate) fn conditions_of(&self, lsn: Lsn) -> impl Iterator<Item = (Start, &Guard)> {
        self.conditional_appends.get(&lsn).into_iter().flatten().map(|append| (append.at, &append.condition))
    }

    /// Notes that the entry at `lsn` trims a tag, and forgets its last number if that is at most `forget_upto`.
    pub(crate) fn begin_trim(
        &mut self,
        lsn: Lsn,
        color: Color,
        tag: &Tag,
        forget_upto: Option<SeqNum>,
    ) -> Result<(), Miss> {
        match self.last(color, tag)? {
            Some(last) if Some(last) <= forget_upto => self.set_last(lsn, color, tag, None),
            _ if stays_in_memory(tag.as_bytes()) => Ok(()),
            // The commit needs it, and its page may be gone by then.
            last => self.set_slot(lsn, color, tag, last),
        }
    }

    /// Sets the tag's last number for the entry at `lsn`. A producer's state tag loses its slot to the next one, or
    /// together with the producer's own tag.
    pub(crate) fn set_last(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) -> Result<(), Miss> {
        let bytes = &tag.as_bytes()[..];
        let producer = match (producer_of_state(bytes), last) {
            (producer, Some(_)) => producer,
            (None, None) if bytes.starts_with(PRODUCER_PREFIX.as_bytes()) => Some(bytes),
            (_, None) => None,
        };
        if let Some(outdated) = producer.and_then(|producer| self.state_tag(color, producer)) {
            self.set_slot(lsn, color, &outdated, None)?;
        }
        self.set_slot(lsn, color, tag, last)
    }

    fn set_slot(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) -> Result<(), Miss> {
        let id = self.recent.load(color, tag, &self.committed.lasts)?;
        let known = &mut self.recent[id];
        let (before, had_records) = (std::mem::replace(&mut known.last, last), known.records > 0);
        match self.undo_log.back_mut() {
            // An entry is truncated as a whole.
            Some(undo) if (undo.lsn, undo.id) == (lsn, id) => undo.after = last,
            _ => {
                known.records += 1;
                self.undo_log.push_back(UndoRecord { lsn, id, before, after: last });
            }
        }
        self.note_change(id, added_slots(before, last), had_records);
        Ok(())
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
        self.merge_all();
        self.added_slots -= self.uncommitted.remove(&color).map_or(0, |changed| changed.added_slots);
        if self.recent.drop_color(color) {
            self.undo_log.retain(|undo| self.recent[undo.id].color != color);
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
                None => self.last_before_commit(color, tag).or(self.released_upto(color)) > point,
            };
        if has_moved {
            self.apply(color, Change::TrimPoint(tag.as_bytes(), upto));
        }
        has_moved
    }

    /// Drops the tag trim points that a trim of `color` up to `upto` has made redundant.
    pub(crate) fn on_color_trimmed(&mut self, color: Color, upto: SeqNum) {
        self.merge_all();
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
            self.recent[undo.id].last = undo.before;
            self.retire(&undo);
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

/// Puts a committed last number into the sorted table, and into the journal.
fn write_last(committed: &mut Committed, changes: &mut Option<Changes>, known: &Known) {
    committed.lasts.put(known.color, known.tag.as_bytes(), known.committed);
    if let Some(changes) = changes {
        codec::put(&mut changes.bytes, known.color, Change::Last(known.tag.as_bytes(), known.committed));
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

/// The tags whose last numbers a guard compares.
fn tags_of(guard: &Guard) -> impl Iterator<Item = &Tag> {
    let chained = if let Guard::Extended(Extended::Chained(tag)) = guard { Some(tag) } else { None };
    let listed = guard.conditions().iter().filter_map(|condition| match condition {
        Condition::Tag { tag, .. } => Some(tag),
        Condition::Tail(_) | Condition::Decided(_) => None,
    });
    listed.chain(chained)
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
mod tests;
