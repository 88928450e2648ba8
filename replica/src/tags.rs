//! The last number of each tag, and which appends are void.
//!
//! A condition is looked at when the entry that numbers its append is taken into the log, in the log's order, so every
//! member comes to the same (I7). That is before the entry is committed, since the answer is due then: what an entry
//! changed is remembered until it is, and put back where it is truncated. A checkpoint holds what is committed alone.
//!
//! Only records that are not void count, and a trim does not take a last number away. Colors on several shards have none:
//! no member knows all of their records.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::quota::{INDEXED_DIGEST_PREFIX, INLINE_DIGEST_PREFIX, KEY_PREFIX};
use flexlog_protocol::tag_map::{TagId, TagMap};
use flexlog_protocol::transfer::TagState;
use flexlog_protocol::{Assign, Color, Condition, Extended, Guard, Lsn, Marks, Record, SeqNum, Tag, Token, limits};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Validity, ensure};

/// What a condition met that did not hold: the tag's last number, or the color's next; `None` where there is none.
pub(crate) type Met = Option<SeqNum>;

/// What an append that has marks came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// Its numbers name its records.
    Counts,
    /// They name nothing.
    Void(Met),
}

/// What an append's guard is held against.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Judgement {
    /// The tags, and the last number of the append before it in its session, if that was numbered right before it.
    Behind(Option<SeqNum>),
    /// Nothing: it is a placement, which the leader has judged.
    Placed,
}

/// Why an append's numbers do not simply name its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Special {
    /// Its condition did not hold.
    Void,
    /// It waits for this decision.
    Pending(Token),
}

/// Where an append's numbers begin: numbers of different colors may be equal.
pub(crate) type Start = (Color, SeqNum);

/// An append with a condition that an entry numbers which may be truncated.
#[derive(Clone, Debug)]
struct Judged {
    at: Start,
    condition: Guard,
    special: Option<Special>,
}

/// Of so many committed appends the condition stays known, for learners that follow close behind and lack one of them.
const RECENT: usize = 4096;

/// Tags that are listed at once.
const TAGS_AT_ONCE: usize = 4096;

/// What a tag's last number was before an entry.
#[derive(Clone, Debug)]
struct Before {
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
    /// What entries that may be truncated changed, in the order of the log.
    before: VecDeque<Before>,
    /// The appends of such entries that have a condition.
    judged: BTreeMap<Lsn, Vec<Judged>>,
    /// Those of committed entries, the newest last.
    recent: VecDeque<(Start, Guard)>,
    /// Up to here the records with a tag are gone under it.
    trims: FxHashMap<Color, BTreeMap<Tag, SeqNum>>,
    trim_count: usize,
    /// The highest of them.
    highest_trims: FxHashMap<Color, SeqNum>,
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
            tags.put_trim(color, tag, upto);
        }
        tags
    }

    /// The tag's last number in `color`.
    pub(crate) fn last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let lasts = self.lasts.get(&color)?;
        lasts.get(lasts.find(tag)?).copied()
    }

    /// How many of [`limits::MAX_TAG_TAILS`] places are taken.
    pub(crate) fn taken(&self) -> usize {
        // A tag whose last number was forgotten stays with its trim point until its color is trimmed.
        self.count.max(self.trim_count)
    }

    /// Some tags of `color` that have no number above `point`.
    pub(crate) fn spent(&self, color: Color, point: SeqNum) -> Vec<Tag> {
        let Some(lasts) = self.lasts.get(&color) else { return Vec::new() };
        let spent = lasts.iter().filter(|(id, _)| is_spent(lasts, *id, point));
        spent.take(TAGS_AT_ONCE).filter_map(|(id, _)| lasts.tag(id)).collect()
    }

    /// The number of slots that `color` occupies.
    pub(crate) fn taken_by(&self, color: Color) -> usize {
        let lasts = self.lasts.get(&color).map_or(0, TagMap::len);
        lasts.max(self.trims.get(&color).map_or(0, BTreeMap::len))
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
        takes_slot(color, tag) && self.last(color, tag).is_none()
    }

    /// Whether there is room for the tags of an append that are new to `color`.
    pub(crate) fn have_room(&self, color: Color, marks: &Marks) -> bool {
        self.taken() + marks.tags.len() <= limits::MAX_TAG_TAILS
            || marks.tags.iter().all(|(_, tag)| !self.is_new(color, tag))
    }

    /// Returns the tag's last number before.
    fn put(&mut self, color: Color, tag: &Tag, last: Option<SeqNum>) -> Option<SeqNum> {
        let of_color = self.lasts.entry(color).or_default();
        let before = of_color.len();
        let was = match (last, of_color.find(tag)) {
            (Some(last), Some(id)) => of_color.get_mut(id).map(|there| std::mem::replace(there, last)),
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
        was
    }

    /// The entry at `lsn` gives the numbers from `first` on to an append with these marks.
    pub(crate) fn number(
        &mut self,
        lsn: Lsn,
        color: Color,
        first: SeqNum,
        marks: &Marks,
        judgement: Judgement,
    ) -> Outcome {
        let outcome = match judgement {
            Judgement::Behind(behind) => self.judge(color, first, marks.condition.as_ref(), behind),
            Judgement::Placed => Outcome::Counts,
        };
        if let Some(condition) = marks.condition.clone() {
            let special = match (outcome, &condition) {
                (Outcome::Void(_), _) => Some(Special::Void),
                (Outcome::Counts, Guard::One(Condition::Decided(decision))) => Some(Special::Pending(*decision)),
                (Outcome::Counts, _) => None,
            };
            self.judged.entry(lsn).or_default().push(Judged { at: (color, first), condition, special });
        }
        if let Outcome::Void(_) = outcome {
            return outcome;
        }
        for (at, tag) in marks.tags.iter().filter(|(_, tag)| takes_slot(color, tag)) {
            let Some(number) = first.plus(*at) else { continue };
            let last = self.put(color, tag, Some(number));
            // An entry is truncated as a whole.
            if self.before.back().is_none_or(|before| (before.lsn, before.color, &before.tag) != (lsn, color, tag)) {
                self.before.push_back(Before { lsn, color, tag: tag.clone(), last });
            }
        }
        outcome
    }

    /// Of several conditions the first false one says what was met.
    fn judge(&self, color: Color, first: SeqNum, guard: Option<&Guard>, behind: Option<SeqNum>) -> Outcome {
        let met = |condition: &Condition| match condition {
            Condition::Tag { tag, last } => Some(self.last(color, tag)).filter(|met| met != last),
            Condition::Tail(tail) => (*tail != first).then_some(Some(first)),
            Condition::Decided(_) => None,
        };
        let met = guard.and_then(|guard| match guard {
            Guard::Extended(Extended::Chained(tag)) => {
                Some(self.last(color, tag)).filter(|met| behind.is_none() || *met != behind)
            }
            _ => guard.conditions().iter().find_map(met),
        });
        met.map_or(Outcome::Counts, Outcome::Void)
    }

    /// The entry at `lsn` is committed. Returns what is special about its appends.
    pub(crate) fn commit(&mut self, lsn: Lsn) -> BTreeMap<Start, Special> {
        while self.before.pop_front_if(|before| before.lsn <= lsn).is_some() {}
        let mut specials = BTreeMap::new();
        for Judged { at, condition, special } in self.judged.remove(&lsn).unwrap_or_default() {
            specials.extend(special.map(|special| (at, special)));
            if self.recent.len() >= RECENT {
                self.recent.pop_front();
            }
            self.recent.push_back((at, condition));
        }
        specials
    }

    /// The condition of an append, by where its numbers begin: of one that is not committed, or was not long ago.
    pub(crate) fn condition_at(&self, at: Start) -> Option<&Guard> {
        let open = self.judged.values().flatten().map(|judged| (&judged.at, &judged.condition));
        let recent = self.recent.iter().map(|(at, condition)| (at, condition));
        open.chain(recent).find(|(of, _)| **of == at).map(|(_, condition)| condition)
    }

    /// The entry at `lsn` has the tag's last number forgotten, unless that is above `upto`.
    pub(crate) fn forget(&mut self, lsn: Lsn, color: Color, tag: &Tag, upto: SeqNum) {
        if self.last(color, tag).is_some_and(|last| last <= upto) {
            self.set_last(lsn, color, tag, None);
        }
    }

    /// The entry at `lsn` sets the tag's last number.
    pub(crate) fn set_last(&mut self, lsn: Lsn, color: Color, tag: &Tag, last: Option<SeqNum>) {
        let last = self.put(color, tag, last);
        self.before.push_back(Before { lsn, color, tag: tag.clone(), last });
    }

    /// As [`Tags::trim`], whatever is known of the tag.
    pub(crate) fn raise_trim(&mut self, color: Color, tag: &Tag, upto: SeqNum) -> bool {
        let is_news = self.trim_point(color, tag) < Some(upto);
        if is_news {
            self.put_trim(color, tag.clone(), upto);
        }
        is_news
    }

    /// Forgets all tags of a color.
    pub(crate) fn drop_color(&mut self, color: Color) {
        self.count -= self.lasts.remove(&color).map_or(0, |lasts| lasts.len());
        self.keyed.remove(&color);
        self.trimmed(color, SeqNum::MAX);
    }

    /// The tags of a color as of what is committed, in order.
    pub(crate) fn committed_of(&self, color: Color) -> Vec<TagState> {
        let mut all: BTreeMap<Tag, (Option<SeqNum>, Option<SeqNum>)> = BTreeMap::new();
        if let Some(lasts) = self.lasts.get(&color) {
            all.extend(lasts.iter().filter_map(|(id, last)| Some((lasts.tag(id)?, (Some(*last), None)))));
        }
        for before in self.before.iter().rev().filter(|before| before.color == color) {
            all.insert(before.tag.clone(), (before.last, None));
        }
        for (tag, upto) in self.trims.get(&color).into_iter().flatten() {
            all.entry(tag.clone()).or_default().1 = Some(*upto);
        }
        let known = all.into_iter().filter(|(_, state)| *state != (None, None));
        known.map(|(tag, (last, trim))| TagState { tag, last, trim }).collect()
    }

    /// In `color`, which is trimmed up to `point`, the records up to `upto` are gone under this tag. Returns whether that is
    /// news. It takes room only if it hides something.
    pub(crate) fn trim(&mut self, color: Color, point: Option<SeqNum>, tag: &Tag, upto: SeqNum) -> bool {
        let is_news = Some(upto) > point
            && match self.trim_point(color, tag) {
                Some(before) => before < upto,
                None => self.committed_last(color, tag) > point,
            };
        if is_news {
            self.put_trim(color, tag.clone(), upto);
        }
        is_news
    }

    /// Everything of `color` up to `upto` is gone: which tags that was trimmed under makes no difference any more.
    pub(crate) fn trimmed(&mut self, color: Color, upto: SeqNum) {
        let Some(trims) = self.trims.get_mut(&color) else { return };
        let before = trims.len();
        trims.retain(|_, point| *point > upto);
        self.trim_count -= before - trims.len();
        if trims.is_empty() {
            self.trims.remove(&color);
            self.highest_trims.remove(&color);
        }
    }

    fn put_trim(&mut self, color: Color, tag: Tag, upto: SeqNum) {
        let before = self.trims.entry(color).or_default().insert(tag, upto);
        self.trim_count += usize::from(before.is_none());
        let highest = self.highest_trims.entry(color).or_insert(upto);
        *highest = upto.max(*highest);
    }

    /// Up to here a record that the store lacks may be gone under all of its tags: members give up what is gone when they
    /// like, and what it was is not known then.
    pub(crate) fn may_lack_upto(&self, color: Color) -> Option<SeqNum> {
        self.highest_trims.get(&color).copied()
    }

    /// Up to where the records of `color` are gone under this tag.
    pub(crate) fn trim_point(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.trims.get(&color)?.get(tag).copied()
    }

    /// Whether a record is gone: under each of its tags, and it has some.
    pub(crate) fn is_gone(&self, color: Color, number: SeqNum, record: &Record) -> bool {
        let Some(trims) = self.trims.get(&color) else { return false };
        let is_trimmed = |tag| trims.get(tag).is_some_and(|point| number <= *point);
        !record.tags().is_empty() && record.tags().iter().all(is_trimmed)
    }

    /// The trim points of tags, in order.
    pub(crate) fn trim_points(&self) -> Vec<(Color, Tag, SeqNum)> {
        let all = self.trims.iter().flat_map(|(color, tags)| tags.iter().map(|(tag, at)| (*color, tag.clone(), *at)));
        let mut list: Vec<_> = all.collect();
        list.sort_unstable();
        list
    }

    /// The entries above `upto` are truncated.
    pub(crate) fn truncate(&mut self, upto: Lsn) {
        self.judged.split_off(&upto.next());
        while let Some(Before { color, tag, last, .. }) = self.before.pop_back_if(|before| before.lsn > upto) {
            self.put(color, &tag, last);
        }
    }

    pub(crate) fn validate(&self, commit: Lsn, last: Lsn) -> Validity {
        let undo = [self.before.front(), self.before.back()].map(|before| before.map(|before| &before.lsn));
        let mut ends = undo.into_iter().chain([self.judged.keys().next(), self.judged.keys().next_back()]).flatten();
        ensure(ends.all(|lsn| commit < *lsn && *lsn <= last), "only entries above commit can be undone")
    }

    /// The tag's last number as of what is committed.
    fn committed_last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let changed = self.before.iter().find(|before| before.color == color && before.tag == *tag);
        changed.map_or_else(|| self.last(color, tag), |before| before.last)
    }

    /// The last numbers as of what is committed, in order.
    pub(crate) fn committed(&self) -> Vec<(Color, Tag, SeqNum)> {
        let mut changed: BTreeMap<(Color, &Tag), Option<SeqNum>> = BTreeMap::new();
        // What stood there before the first of the changes counts.
        for before in self.before.iter().rev() {
            changed.insert((before.color, &before.tag), before.last);
        }
        let all = self
            .lasts
            .iter()
            .flat_map(|(color, lasts)| lasts.iter().filter_map(|(id, last)| Some((*color, lasts.tag(id)?, *last))));
        let unchanged = all.filter(|(color, tag, _)| !changed.contains_key(&(*color, tag)));
        let before = changed.iter().filter_map(|((color, tag), last)| Some((*color, (*tag).clone(), (*last)?)));
        let mut list: Vec<_> = unchanged.chain(before).collect();
        list.sort_unstable();
        list
    }
}

/// Whether the shard keeps the last number of this tag.
fn takes_slot(color: Color, tag: &Tag) -> bool {
    !color.is_wide() && !tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes())
}

/// Whether a tag concerns no record above `point`. An indexed digest also concerns the record after its own.
fn is_spent(lasts: &TagMap<SeqNum>, id: TagId, point: SeqNum) -> bool {
    lasts.get(id).is_some_and(|last| *last < point || *last == point && !lasts.starts_with(id, INDEXED_DIGEST_PREFIX))
}

/// The parts of a run: their first number, how many numbers, and what is special about them.
pub(crate) fn parts(assign: &Assign, specials: &BTreeMap<Start, Special>) -> Vec<(SeqNum, u32, Option<Special>)> {
    let mut parts: Vec<(SeqNum, u32, Option<Special>)> = Vec::new();
    for (_, first) in assign.each() {
        let special = specials.get(&(assign.color, first)).copied();
        match parts.last_mut() {
            Some((_, count, same)) if *same == special => *count += assign.records,
            _ => parts.push((first, assign.records, special)),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{Epoch, Position, SessionId, ShardId};

    const COLOR: Color = Color(7);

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
        assert_eq!((tags.spent(COLOR, n(4999)).len(), tags.taken()), (TAGS_AT_ONCE, 5000));
        assert_eq!(tags.spent(Color(8), n(9)), []);
    }

    #[test]
    fn one_of_two_that_name_the_same_last_number_counts() {
        let mut tags = Tags::default();
        let mut number = |lsn, at, marks| tags.number(Lsn(lsn), COLOR, n(at), &marks, Judgement::Behind(None));
        assert_eq!(number(1, 0, marks(&["a", "b"], if_last("a", None))), Outcome::Counts);
        assert_eq!(number(2, 2, marks(&["a"], if_last("a", None))), Outcome::Void(Some(n(0))));
        assert_eq!(number(2, 3, marks(&["a"], if_last("a", Some(n(0))))), Outcome::Counts);
        assert_eq!(
            number(3, 4, marks(&["a"], if_last("b", Some(n(1))))),
            Outcome::Counts,
            "what is void does not count"
        );
        assert_eq!(number(4, 5, marks(&[], if_last("c", Some(n(1))))), Outcome::Void(None));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.last(COLOR, &tag("b"))), (Some(n(4)), Some(n(1))));
        let condition = if_last("a", None).map(Guard::One);
        assert_eq!(tags.condition_at((COLOR, n(2))), condition.as_ref());
        assert_eq!(tags.last(Color(8), &tag("a")), None, "each color has its own");
        let void = |counter| ((COLOR, n(counter)), Special::Void);
        assert_eq!(
            (tags.commit(Lsn(2)), tags.commit(Lsn(3)), tags.commit(Lsn(4))),
            (BTreeMap::from([void(2)]), BTreeMap::new(), BTreeMap::from([void(5)]))
        );
        assert_eq!(tags.condition_at((COLOR, n(2))), condition.as_ref(), "it stays known for a while");
    }

    #[test]
    fn a_tail_is_the_number_that_is_next() {
        let mut tags = Tags::default();
        let mut number =
            |at, condition| tags.number(Lsn(1), COLOR, n(at), &marks(&[], Some(condition)), Judgement::Behind(None));
        assert_eq!(number(4, Condition::Tail(n(4))), Outcome::Counts);
        assert_eq!(number(5, Condition::Tail(n(4))), Outcome::Void(Some(n(5))));
    }

    #[test]
    fn what_is_taken_back_was_never_there_and_no_checkpoint_has_it() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a"], None), Judgement::Behind(None));
        tags.commit(Lsn(1));
        tags.number(Lsn(2), COLOR, n(1), &marks(&["a", "b"], None), Judgement::Behind(None));
        tags.number(Lsn(3), COLOR, n(3), &marks(&["a"], if_last("a", None)), Judgement::Behind(None));
        tags.number(Lsn(3), COLOR, n(4), &marks(&["a"], None), Judgement::Behind(None));
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(0))]);
        tags.commit(Lsn(2));
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(1)), (COLOR, tag("b"), n(2))]);
        tags.truncate(Lsn(2));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.count), (Some(n(1)), 2));
        assert!(tags.commit(Lsn(3)).is_empty(), "nothing there is void");
        let again = Tags::restore(tags.committed(), []);
        assert_eq!((again.last(COLOR, &tag("b")), again.count), (Some(n(2)), 2));
    }

    #[test]
    fn a_tag_that_is_new_needs_room() {
        let tags = Tags { count: limits::MAX_TAG_TAILS, ..Tags::restore([(COLOR, tag("a"), n(0))], []) };
        assert!(tags.have_room(COLOR, &marks(&["a"], None)) && tags.have_room(COLOR, &marks(&[], None)));
        assert!(!tags.have_room(COLOR, &marks(&["a", "b"], None)));
    }

    #[test]
    fn colors_on_several_shards_have_no_last_numbers() {
        let (wide, mut tags) = (Color::new(Position(1), true, 7).unwrap(), Tags::default());
        tags.number(Lsn(1), wide, n(0), &marks(&["a"], None), Judgement::Behind(None));
        assert_eq!((tags.last(wide, &tag("a")), tags.committed()), (None, vec![]));
    }

    #[test]
    fn a_run_is_cut_at_what_is_void() {
        let session = SessionId { epoch: Epoch(1), lsn: Lsn(2) };
        let token = Token { shard: ShardId(0), session, seq: 1 };
        let run = Assign { token, tokens: 5, records: 2, color: COLOR, first: n(10) };
        let void = Some(Special::Void);
        let pending = Some(Special::Pending(token));
        let at = |counter| (COLOR, n(counter));
        let specials =
            BTreeMap::from([(at(12), Special::Void), (at(14), Special::Void), (at(16), Special::Pending(token))]);
        assert_eq!(parts(&run, &specials), [(n(10), 2, None), (n(12), 4, void), (n(16), 2, pending), (n(18), 2, None)]);
        let other = Assign { color: Color(8), ..run };
        assert_eq!(parts(&other, &specials), [(n(10), 10, None)], "another color may have the same numbers");
        assert_eq!(parts(&run, &BTreeMap::new()), [(n(10), 10, None)]);
    }

    #[test]
    fn a_record_is_gone_with_the_last_of_its_tags() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), Judgement::Behind(None));
        tags.commit(Lsn(1));
        let record =
            |names: &[&'static str]| Record::with_tags("", names.iter().map(|name| tag(name)).collect()).unwrap();
        assert_eq!(tags.may_lack_upto(COLOR), None);
        assert!(tags.trim(COLOR, None, &tag("a"), n(5)));
        assert!(!tags.trim(COLOR, None, &tag("a"), n(4)) && !tags.trim(COLOR, None, &tag("never used"), n(9)));
        assert_eq!(tags.may_lack_upto(COLOR), Some(n(5)));
        assert_eq!(tags.trim_point(COLOR, &tag("a")), Some(n(5)));
        let gone = |number, names: &[&'static str]| tags.is_gone(COLOR, number, &record(names));
        assert!(gone(n(5), &["a"]) && !gone(n(6), &["a"]) && !gone(n(5), &["a", "b"]) && !gone(n(5), &[]));
        assert_eq!(tags.trim_points(), [(COLOR, tag("a"), n(5))]);
        let again = Tags::restore([], tags.trim_points());
        assert!(again.is_gone(COLOR, n(5), &record(&["a"])));
    }

    #[test]
    fn a_tag_that_is_forgotten_was_never_used() {
        let mut tags = Tags::default();
        tags.number(Lsn(1), COLOR, n(0), &marks(&["a", "b"], None), Judgement::Behind(None));
        tags.commit(Lsn(1));
        tags.forget(Lsn(2), COLOR, &tag("a"), n(0));
        assert_eq!(
            tags.number(Lsn(3), COLOR, n(2), &marks(&["a"], if_last("a", None)), Judgement::Behind(None)),
            Outcome::Counts
        );
        assert_eq!(tags.committed(), [(COLOR, tag("a"), n(0)), (COLOR, tag("b"), n(1))], "it may be taken back");
        tags.truncate(Lsn(1));
        assert_eq!((tags.last(COLOR, &tag("a")), tags.count), (Some(n(0)), 2));

        tags.forget(Lsn(2), COLOR, &tag("a"), n(0));
        assert!(tags.trim(COLOR, None, &tag("a"), n(0)), "its records are hidden until they are gone");
        tags.commit(Lsn(2));
        assert!(!tags.trim(COLOR, None, &tag("c"), n(0)), "a tag without records takes no room");
        assert_eq!((tags.committed(), tags.trim_count), (vec![(COLOR, tag("b"), n(1))], 1));
        tags.trimmed(COLOR, n(0));
        assert_eq!((tags.trim_points(), tags.trim_count, tags.may_lack_upto(COLOR)), (vec![], 0, None));

        // One who has seen less than there is forgets nothing.
        tags.number(Lsn(3), COLOR, n(7), &marks(&["b"], None), Judgement::Behind(None));
        tags.forget(Lsn(4), COLOR, &tag("b"), n(1));
        assert_eq!(tags.last(COLOR, &tag("b")), Some(n(7)));
    }
}
