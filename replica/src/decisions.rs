//! Records of several colors that count together, or not at all (I8).
//!
//! Each of them is appended on condition of one decision. It is settled like any record, and *pending*: no read and no
//! subscription gets it or passes it by until its color has noted what was decided. The decision is noted in the log of the
//! shard that its name says, and what is noted there first stands. A reader that would wait for longer than
//! [`PENDING_MICROS`] is told of the decision instead, and may have it noted that the records do not count: so none
//! waits for a client that is gone. How a client goes about it is in `docs/internals/streams.md`.
//!
//! A decision that they do not count is forgotten with the session that it is named by: of one whose session is closed it
//! stands that they do not. That they do is kept until a client says that all colors have noted it.

use std::collections::BTreeMap;

use flexlog_protocol::limits::MAX_DECISIONS;
use flexlog_protocol::peer::Range;
use flexlog_protocol::{Color, SeqNum, SessionId, Time, Token};

/// How long a reader waits for a decision before it is told that it does, in microseconds: 1 s.
const PENDING_MICROS: u64 = 1_000_000;

/// Records that wait for a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Waits {
    count: u32,
    decision: Token,
    /// When a reader could first meet them here, once that is known.
    since: Option<Time>,
    /// That was so long ago that readers are told.
    is_late: bool,
}

/// All records that wait for a decision.
#[derive(Debug, Default)]
pub(crate) struct Undecided {
    /// By color and first number.
    all: BTreeMap<(Color, SeqNum), Waits>,
    /// Some is so new that it is not known since when it waits.
    has_new: bool,
}

impl Undecided {
    pub(crate) fn restore(list: impl IntoIterator<Item = (Color, SeqNum, u32, Token)>) -> Self {
        let mut undecided = Self { has_new: true, ..Self::default() };
        list.into_iter().for_each(|(color, first, count, decision)| undecided.add(color, first, count, decision));
        undecided
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = (Color, SeqNum, u32, Token)> {
        self.all.iter().map(|((color, first), waits)| (*color, *first, waits.count, waits.decision))
    }

    /// What waits in one color, ascending.
    pub(crate) fn of(&self, color: Color) -> impl Iterator<Item = (Range, Token)> {
        let of_color = self.all.range((color, SeqNum::MIN)..=(color, SeqNum::MAX));
        of_color.map(|(&(_, first), waits)| (Range { first, count: waits.count }, waits.decision))
    }

    /// `count` numbers of `color` from `first` on wait.
    pub(crate) fn add(&mut self, color: Color, first: SeqNum, count: u32, decision: Token) {
        self.all.insert((color, first), Waits { count, decision, since: None, is_late: false });
        self.has_new = true;
    }

    pub(crate) fn has_new(&self) -> bool {
        self.has_new
    }

    /// The first number of `color` that waits, what for, and whether readers are told by now.
    pub(crate) fn first(&self, color: Color) -> Option<(SeqNum, Token, bool)> {
        let ((_, first), waits) = self.all.range((color, SeqNum::MIN)..=(color, SeqNum::MAX)).next()?;
        Some((*first, waits.decision, waits.is_late))
    }

    /// What a number waits for.
    pub(crate) fn decision_of(&self, color: Color, number: SeqNum) -> Option<Token> {
        let ((_, first), waits) = self.all.range((color, SeqNum::MIN)..=(color, number)).next_back()?;
        first.plus(waits.count).is_none_or(|end| number < end).then_some(waits.decision)
    }

    /// The colors that have something that waits for this decision.
    pub(crate) fn colors_of(&self, decision: Token) -> Vec<Color> {
        let waiting = self.all.iter().filter(|(_, waits)| waits.decision == decision);
        let mut colors: Vec<Color> = waiting.map(|((color, _), _)| *color).collect();
        colors.dedup();
        colors
    }

    /// What of `color` waits for this decision does not any more. Returns the numbers: first, and how many.
    pub(crate) fn resolve(&mut self, color: Color, decision: Token) -> Vec<(SeqNum, u32)> {
        let of_color = (color, SeqNum::MIN)..=(color, SeqNum::MAX);
        let resolved = self.all.extract_if(of_color, |_, waits| waits.decision == decision);
        resolved.map(|((_, first), waits)| (first, waits.count)).collect()
    }

    /// The numbers of `color` at or below `upto` are trimmed.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        let gone: Vec<_> = self.all.extract_if((color, SeqNum::MIN)..=(color, upto), |_, _| true).collect();
        for ((_, first), waits) in gone {
            // A trim may cut an append in two.
            let rest = first.plus(waits.count).map_or(0, |end| end.to_raw().saturating_sub(upto.above().to_raw()));
            if rest > 0 && rest < u64::from(waits.count) {
                self.all.insert((color, upto.above()), Waits { count: rest as u32, ..waits });
            }
        }
    }

    /// What is new waits from now on. Returns the colors whose readers are to be told from now on.
    pub(crate) fn tick(&mut self, now: Time) -> Vec<Color> {
        self.has_new = false;
        let mut late = Vec::new();
        for ((color, _), waits) in &mut self.all {
            let since = *waits.since.get_or_insert(now);
            if !waits.is_late && since.after(PENDING_MICROS) <= now {
                waits.is_late = true;
                late.push(*color);
            }
        }
        late.dedup();
        late
    }

    /// When [`Undecided::tick`] has something to say.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let waiting = self.all.values().filter(|waits| !waits.is_late);
        waiting.filter_map(|waits| Some(waits.since?.after(PENDING_MICROS))).min()
    }
}

/// What was decided, by decision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decisions(pub(crate) BTreeMap<Token, bool>);

impl Decisions {
    pub(crate) fn list(&self) -> impl Iterator<Item = (Token, bool)> {
        self.0.iter().map(|(decision, commit)| (*decision, *commit))
    }

    /// Whether the shard keeps its most decisions with this outcome. Aborts are no reason to refuse a commit.
    pub(crate) fn is_full(&self, commit: bool) -> bool {
        self.0.len() >= MAX_DECISIONS && self.0.values().filter(|stands| **stands == commit).count() >= MAX_DECISIONS
    }

    /// It is noted whether the records count. Returns what stands. `is_open`: the session that the decision is named by is.
    pub(crate) fn decide(&mut self, decision: Token, commit: bool, is_open: bool) -> bool {
        if is_open { *self.0.entry(decision).or_insert(commit) } else { self.0.get(&decision) == Some(&true) }
    }

    /// All colors have noted that the records count. That they do not is not forgotten while their client may still say that
    /// they do.
    pub(crate) fn forget(&mut self, decision: Token) {
        if self.0.get(&decision) == Some(&true) {
            self.0.remove(&decision);
        }
    }

    /// A session is closed.
    pub(crate) fn close(&mut self, session: SessionId) {
        self.0.retain(|decision, commit| decision.session != session || *commit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{Epoch, Lsn, ShardId};

    const COLOR: Color = Color(7);

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn decision(lsn: u64, seq: u64) -> Token {
        Token { shard: ShardId(1), session: SessionId { epoch: Epoch(1), lsn: Lsn(lsn) }, seq }
    }

    #[test]
    fn what_is_decided_first_stands() {
        let mut decisions = Decisions::default();
        assert!(decisions.decide(decision(2, 1), true, true));
        assert!(decisions.decide(decision(2, 1), false, true));
        assert!(!decisions.decide(decision(2, 2), false, true));
        assert!(!decisions.decide(decision(2, 2), true, true));
        decisions.forget(decision(2, 2));
        assert!(!decisions.decide(decision(2, 2), true, true), "its client may come late");
        decisions.close(decision(2, 0).session);
        assert!(decisions.decide(decision(2, 1), false, false), "that they count is kept");
        assert_eq!(decisions.list().collect::<Vec<_>>(), [(decision(2, 1), true)]);
        assert!(!decisions.decide(decision(2, 3), true, false), "of a closed session nothing counts any more");
        assert!(!decisions.decide(decision(2, 2), true, false));
        decisions.forget(decision(2, 1));
        assert_eq!(decisions.list().count(), 0);
    }

    #[test]
    fn numbers_wait_until_they_are_resolved_or_trimmed() {
        let mut pending = Undecided::default();
        pending.add(COLOR, n(3), 2, decision(2, 1));
        pending.add(COLOR, n(7), 1, decision(2, 2));
        pending.add(Color(8), n(0), 4, decision(2, 1));
        assert_eq!(pending.first(COLOR), Some((n(3), decision(2, 1), false)));
        let at = |number| pending.decision_of(COLOR, number);
        assert_eq!([at(n(2)), at(n(4)), at(n(5)), at(n(7))], [None, Some(decision(2, 1)), None, Some(decision(2, 2))]);
        assert_eq!(pending.resolve(COLOR, decision(2, 1)), [(n(3), 2)]);
        assert_eq!(pending.first(COLOR), Some((n(7), decision(2, 2), false)));
        pending.trim(Color(8), n(1));
        assert_eq!(pending.first(Color(8)), Some((n(2), decision(2, 1), false)));
        pending.trim(Color(8), n(3));
        pending.trim(COLOR, n(9));
        assert_eq!(pending.list().count(), 0);
    }

    #[test]
    fn readers_are_told_after_a_second() {
        let mut pending = Undecided::default();
        pending.add(COLOR, n(3), 2, decision(2, 1));
        assert_eq!((pending.next_deadline(), pending.tick(Time(5))), (None, vec![]));
        let late = Time(5).after(PENDING_MICROS);
        assert_eq!(pending.next_deadline(), Some(late));
        assert_eq!((pending.tick(late), pending.first(COLOR)), (vec![COLOR], Some((n(3), decision(2, 1), true))));
        assert_eq!((pending.tick(late), pending.next_deadline()), (vec![], None), "once");
    }
}
