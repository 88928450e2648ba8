//! What conditions, decisions and trims of tags come to, by a model that is as plain as can be: it is told the
//! committed entries in their order, looks at each condition when its append is numbered, and keeps everything in maps.
//! What members say is compared with it (I7, I8).

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::quota::{EXPIRED_KEYS_TAG, KEY_PREFIX};
use flexlog_protocol::transfer::TagState;
use flexlog_protocol::{
    Append, Color, Condition, Extended, Guard, Lsn, Record, SeqNum, SessionId, ShardId, Tag, Token,
};

use crate::ledger::tagged;

/// What an append came to when it was numbered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// Its numbers name its records.
    Counts,
    /// Its condition did not hold: it met this.
    Void(Option<SeqNum>),
    /// Its numbers name its records, or nothing, once it is noted what was decided.
    Waits(Token),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// The entry that is being applied.
    pub(crate) lsn: Lsn,
    /// The last number of each tag. What waits for a decision counts, whatever comes of it.
    lasts: BTreeMap<(Color, Tag), SeqNum>,
    /// Up to here records are gone under a tag.
    trims: BTreeMap<(Color, Tag), SeqNum>,
    /// Every point up to which a tag was trimmed.
    trim_points: BTreeSet<(Color, Tag, SeqNum)>,
    /// The highest bound with which the release of a tag was requested.
    releasable: BTreeMap<(Color, Tag), SeqNum>,
    /// What became of appends that have a condition.
    outcomes: BTreeMap<Token, Outcome>,
    /// What was noted first of decisions that nobody has said to forget.
    decisions: BTreeMap<Token, bool>,
    /// The last numbers of a tag that were forgotten, and by which entries.
    forgotten: BTreeMap<(Color, Tag), Vec<(SeqNum, Lsn)>>,
    /// How many of those there were when an append looked at its tag.
    looked: BTreeMap<Token, u32>,
    /// The append of each session that was numbered last: its seq, color and last number.
    latest: BTreeMap<(ShardId, SessionId), (u64, Color, Option<SeqNum>)>,
}

impl Model {
    /// The last number of a tag.
    pub(crate) fn last(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        self.lasts.get(&(color, tag.clone())).copied()
    }

    /// The last numbers of a tag that were forgotten, and by which entries, oldest first.
    pub(crate) fn forgotten(&self, color: Color, tag: &Tag) -> &[(SeqNum, Lsn)] {
        self.forgotten.get(&(color, tag.clone())).map_or(&[], Vec::as_slice)
    }

    fn forget_last(&mut self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let last = self.lasts.remove(&(color, tag.clone()))?;
        self.forgotten.entry((color, tag.clone())).or_default().push((last, self.lsn));
        Some(last)
    }

    fn judge(&mut self, append: &Append, condition: &Condition, first: SeqNum) -> Outcome {
        match condition {
            Condition::Tag { tag, last } => {
                let met = self.last(append.color(), tag);
                self.looked.insert(append.token(), self.forgotten(append.color(), tag).len() as u32);
                if met == *last { Outcome::Counts } else { Outcome::Void(met) }
            }
            Condition::Tail(tail) if *tail == first => Outcome::Counts,
            Condition::Tail(_) => Outcome::Void(Some(first)),
            Condition::Decided(decision) => Outcome::Waits(*decision),
        }
    }

    /// An append gets the numbers from `first` on.
    pub(crate) fn number(&mut self, append: &Append, first: SeqNum) -> Outcome {
        let (color, Token { shard, session, seq }) = (append.color(), append.token());
        let before = self.latest.insert((shard, session), (seq, color, first.plus(append.count() - 1)));
        let outcome = if let Some(Guard::Extended(Extended::Chained(tag))) = append.guard() {
            let met = self.last(color, tag);
            if before == Some((seq - 1, color, met)) { Outcome::Counts } else { Outcome::Void(met) }
        } else {
            let conditions = append.guard().into_iter().flat_map(Guard::conditions);
            let mut outcomes = conditions.map(|condition| self.judge(append, condition, first));
            outcomes.find(|outcome| *outcome != Outcome::Counts).unwrap_or(Outcome::Counts)
        };
        if append.guard().is_some() {
            self.outcomes.insert(append.token(), outcome);
        }
        if !matches!(outcome, Outcome::Void(_)) {
            self.count(append, first);
        }
        outcome
    }

    /// The records of an append count under their tags.
    pub(crate) fn count(&mut self, append: &Append, first: SeqNum) {
        if !append.color().is_wide() {
            self.lasts.extend(tagged(append, first).map(|(color, tag, number)| ((color, tag), number)));
        }
    }

    /// A tag of a color that is being imported is so.
    pub(crate) fn set(&mut self, color: Color, TagState { tag, last, trim }: &TagState) {
        self.forget_last(color, tag);
        self.lasts.extend(last.map(|last| ((color, tag.clone()), last)));
        trim.iter().for_each(|upto| self.trim(color, tag, *upto, false));
    }

    /// A client has requested the release of a tag that has no number above `upto`.
    pub(crate) fn allow_release(&mut self, color: Color, tag: &Tag, upto: SeqNum) {
        let bound = self.releasable.entry((color, tag.clone())).or_insert(upto);
        *bound = upto.max(*bound);
    }

    /// Releases a tag. Returns whether a request allows that.
    pub(crate) fn release(&mut self, color: Color, tag: &Tag) -> bool {
        self.forget_last(color, tag) <= self.releasable.get(&(color, tag.clone())).copied()
    }

    /// How many appends had a condition.
    pub(crate) fn judged(&self) -> usize {
        self.outcomes.len()
    }

    /// How often the last number that an append's condition is about had been forgotten before.
    pub(crate) fn forgotten_before(&self, token: Token) -> u32 {
        self.looked.get(&token).copied().unwrap_or_default()
    }

    /// What became of an append that is settled.
    pub(crate) fn outcome(&self, token: Token) -> Outcome {
        self.outcomes.get(&token).copied().unwrap_or(Outcome::Counts)
    }

    /// It is noted whether the records count that wait for a decision. `is_open`: the session that names it is. Returns
    /// what stands.
    pub(crate) fn decide(&mut self, decision: Token, commit: bool, is_open: bool) -> bool {
        if is_open {
            self.decisions.entry(decision).or_insert(commit);
        }
        self.counts(decision)
    }

    /// Whether it stands that the records count; of a decision that nobody noted, or that was forgotten, it does not.
    pub(crate) fn counts(&self, decision: Token) -> bool {
        self.decisions.get(&decision).copied().unwrap_or_default()
    }

    /// Nobody asks for this decision any more.
    pub(crate) fn forget(&mut self, decision: Token) {
        if self.counts(decision) {
            self.decisions.remove(&decision);
        }
    }

    /// In `color` the records up to `upto` are gone under this tag.
    pub(crate) fn trim(&mut self, color: Color, tag: &Tag, upto: SeqNum, forget: bool) {
        if forget && self.last(color, tag) <= Some(upto) {
            self.forget_last(color, tag);
        }
        let point = self.trims.entry((color, tag.clone())).or_insert(upto);
        *point = upto.max(*point);
        self.trim_points.insert((color, tag.clone(), upto));
    }

    /// Whether a committed entry has trimmed the tag up to exactly this point.
    pub(crate) fn was_trimmed_to(&self, color: Color, tag: &Tag, point: SeqNum) -> bool {
        self.trim_points.contains(&(color, tag.clone(), point))
    }

    /// Whether a record may be shown under a tag, or, without one, under any of its own: one that is gone under all of
    /// them is gone.
    pub(crate) fn shows(&self, color: Color, number: SeqNum, record: &Record, tag: Option<&Tag>) -> bool {
        let is_there = |tag: &Tag| self.trims.get(&(color, tag.clone())).is_none_or(|upto| *upto < number);
        let is_key = |tag: &Tag| tag.as_bytes().starts_with(KEY_PREFIX.as_bytes());
        let have_keys_expired = || Tag::new(EXPIRED_KEYS_TAG).is_ok_and(|expired| !is_there(&expired));
        // An expired key holds no record that has other tags.
        let holds =
            |tag: &Tag| is_there(tag) && (!is_key(tag) || record.tags().iter().all(is_key) || !have_keys_expired());
        let somewhere = record.tags().is_empty() || record.tags().iter().any(holds);
        somewhere && tag.is_none_or(|tag| record.has_tag(tag) && is_there(tag))
    }
}
