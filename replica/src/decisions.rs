//! Atomic appends: records of several colors that commit together or not at all (I8).
//!
//! Each part is conditional on one decision. It is settled like any record, but *pending*: no read or subscription
//! returns or skips it until its color has recorded the outcome. The decision is recorded in the log of the shard that
//! its token names, and the first outcome there is final. A reader that would wait longer than [`PENDING_MICROS`] is
//! told which decision it waits for, and may propose an abort, so that a failed client blocks no reader.
//! `docs/internals/streams.md` describes the client's side.
//!
//! An abort is forgotten with the session in its token, since unknown decisions of a closed session are treated as
//! aborted. A commit is kept until all colors have recorded it, as its client or a server confirms.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flexlog_planted::planted_bug;
use flexlog_protocol::limits::MAX_DECISIONS;
use flexlog_protocol::{Color, SeqNum, SessionId, Time, Token};

/// How long a reader waits for a decision before it gets a `Pending` answer, in microseconds: 1 s.
const PENDING_MICROS: u64 = 1_000_000;

/// The lowest color and number.
const LOWEST: (Color, SeqNum) = (Color(0), SeqNum::MIN);

/// Records that wait for a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PendingRange {
    count: u32,
    decision: Token,
    /// When the records first became reachable for readers here; set by the next tick.
    since: Option<Time>,
    /// [`PENDING_MICROS`] have passed, so readers get a `Pending` answer.
    is_overdue: bool,
}

/// All records that wait for a decision.
#[derive(Debug, Default)]
pub(crate) struct Undecided {
    /// The pending ranges, by color and first number.
    all: BTreeMap<(Color, SeqNum), PendingRange>,
    by_decision: BTreeSet<(Token, (Color, SeqNum))>,
    /// The ranges that are not overdue, by their start time. Those without one come first.
    timers: BTreeSet<(Option<Time>, (Color, SeqNum))>,
}

impl Undecided {
    pub(crate) fn restore(list: impl IntoIterator<Item = (Color, SeqNum, u32, Token)>) -> Self {
        let mut undecided = Self::default();
        list.into_iter().for_each(|(color, first, count, decision)| undecided.add(color, first, count, decision));
        undecided
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = (Color, SeqNum, u32, Token)> {
        self.all
            .iter()
            .map(|((color, first), pending_range)| (*color, *first, pending_range.count, pending_range.decision))
    }

    /// Marks `count` numbers of `color`, starting at `first`, as pending.
    pub(crate) fn add(&mut self, color: Color, first: SeqNum, count: u32, decision: Token) {
        self.insert((color, first), PendingRange { count, decision, since: None, is_overdue: false });
    }

    /// Adds or replaces a range.
    fn insert(&mut self, at: (Color, SeqNum), range: PendingRange) {
        self.remove(at);
        self.all.insert(at, range);
        self.by_decision.insert((range.decision, at));
        if !range.is_overdue {
            self.timers.insert((range.since, at));
        }
    }

    fn remove(&mut self, at: (Color, SeqNum)) -> Option<PendingRange> {
        let range = self.all.remove(&at)?;
        self.by_decision.remove(&(range.decision, at));
        self.timers.remove(&(range.since, at));
        Some(range)
    }

    /// Whether some range has no start time yet.
    pub(crate) fn has_new(&self) -> bool {
        self.timers.first().is_some_and(|(since, _)| since.is_none())
    }

    /// The first pending number of `color`, its decision, and whether it is overdue.
    pub(crate) fn first(&self, color: Color) -> Option<(SeqNum, Token, bool)> {
        let ((_, first), pending_range) = self.all.range((color, SeqNum::MIN)..=(color, SeqNum::MAX)).next()?;
        Some((*first, pending_range.decision, pending_range.is_overdue))
    }

    /// The colors with records that wait for this decision.
    pub(crate) fn colors_of(&self, decision: Token) -> Vec<Color> {
        let waiting = self.by_decision.range((decision, LOWEST)..).take_while(|(other, _)| *other == decision);
        let mut colors: Vec<Color> = waiting.map(|(_, (color, _))| *color).collect();
        colors.dedup();
        colors
    }

    /// The decision and color of each range, ascending from above `after`.
    pub(crate) fn parts(&self, after: Option<(Token, Color)>) -> impl Iterator<Item = (Token, Color)> {
        let from = after.map_or(Bound::Unbounded, |(token, color)| Bound::Excluded((token, (color, SeqNum::MAX))));
        self.by_decision.range((from, Bound::Unbounded)).map(|(decision, (color, _))| (*decision, *color))
    }

    /// Removes the ranges of `color` that wait for this decision. Returns the first number and length of each.
    pub(crate) fn resolve(&mut self, color: Color, decision: Token) -> Vec<(SeqNum, u32)> {
        let of_color = (decision, (color, SeqNum::MIN))..=(decision, (color, SeqNum::MAX));
        let firsts: Vec<SeqNum> = self.by_decision.range(of_color).map(|(_, (_, first))| *first).collect();
        firsts.into_iter().filter_map(|first| Some((first, self.remove((color, first))?.count))).collect()
    }

    /// Drops the pending numbers of `color` at or below `upto`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum) {
        while let Some((first, ..)) = self.first(color)
            && first <= upto
            && let Some(pending_range) = self.remove((color, first))
        {
            // A trim may cut an append in two.
            let rest =
                first.plus(pending_range.count).map_or(0, |end| end.to_raw().saturating_sub(upto.above().to_raw()));
            if rest > 0 && rest < u64::from(pending_range.count) {
                self.insert((color, upto.above()), PendingRange { count: rest as u32, ..pending_range });
            }
        }
    }

    /// Starts the timers of new ranges. Returns the colors with a range that has just become overdue.
    pub(crate) fn tick(&mut self, now: Time) -> Vec<Color> {
        let mut overdue = Vec::new();
        while let Some(&(since, at)) = self.timers.first()
            && since.is_none_or(|since| since.after(PENDING_MICROS) <= now)
            && let Some(range) = self.all.get_mut(&at)
        {
            self.timers.pop_first();
            if since.is_none() {
                range.since = Some(now);
                self.timers.insert((range.since, at));
            } else {
                range.is_overdue = true;
                overdue.push(at.0);
            }
        }
        overdue.sort_unstable();
        overdue.dedup();
        overdue
    }

    /// When the next range becomes overdue in [`Undecided::tick`].
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let (since, _) = self.timers.range((Some(Time(0)), LOWEST)..).next()?;
        since.map(|since| since.after(PENDING_MICROS))
    }
}

/// The recorded decisions, by outcome.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decisions {
    commits: BTreeSet<Token>,
    aborts: BTreeSet<Token>,
    /// The highest commit that was forgotten after its session had closed. Its client may not know of it.
    pub(crate) forgotten_upto: Option<Token>,
}

impl Decisions {
    pub(crate) fn restore(list: impl IntoIterator<Item = (Token, bool)>, forgotten_upto: Option<Token>) -> Self {
        let mut decisions = Self { forgotten_upto, ..Self::default() };
        for (decision, commit) in list {
            decisions.decide(decision, commit, true);
        }
        decisions
    }

    /// The commits (`true`) in order, then the aborts.
    pub(crate) fn list(&self) -> impl Iterator<Item = (Token, bool)> {
        self.commits.iter().map(|it| (*it, true)).chain(self.aborts.iter().map(|it| (*it, false)))
    }

    /// The number of decisions with this outcome.
    pub(crate) fn count(&self, commit: bool) -> usize {
        if commit { self.commits.len() } else { self.aborts.len() }
    }

    fn contains(&self, decision: Token) -> bool {
        self.commits.contains(&decision) || self.aborts.contains(&decision)
    }

    /// Whether [`Self::decide`] needs a slot, and none is free. Each outcome has its own slots.
    pub(crate) fn lacks_slot(&self, decision: Token, commit: bool, is_open: bool) -> bool {
        is_open && !self.contains(decision) && self.count(commit) >= MAX_DECISIONS
    }

    /// Whether a decision of a closed session may have been a commit, although it is not stored.
    pub(crate) fn may_be_forgotten(&self, decision: Token) -> bool {
        planted_bug!(ForgottenCommitIsAborted => return false);
        Some(decision) <= self.forgotten_upto && !self.contains(decision)
    }

    /// Records an outcome unless there is one, and returns the final outcome. `is_open` says whether the decision's
    /// session is open.
    pub(crate) fn decide(&mut self, decision: Token, commit: bool, is_open: bool) -> bool {
        if is_open && !self.contains(decision) {
            let stored = if commit { &mut self.commits } else { &mut self.aborts };
            stored.insert(decision);
        }
        self.commits.contains(&decision)
    }

    /// Forgets a commit that all colors have recorded. An abort is kept while its client may still try to commit.
    pub(crate) fn forget(&mut self, decision: Token, is_open: bool) {
        if self.commits.remove(&decision) && !is_open {
            self.forgotten_upto = self.forgotten_upto.max(Some(decision));
        }
    }

    /// Forgets the aborts of a closed session.
    pub(crate) fn close(&mut self, session: SessionId) {
        let Some(&Token { shard, .. }) = self.aborts.first() else { return };
        let of_session = Token { shard, session, seq: 0 }..=Token { shard, session, seq: u64::MAX };
        self.aborts.extract_if(of_session, |_| true).for_each(drop);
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
    fn the_first_outcome_is_final() {
        let mut decisions = Decisions::default();
        assert!(decisions.decide(decision(2, 1), true, true));
        assert!(decisions.decide(decision(2, 1), false, true));
        assert!(!decisions.decide(decision(2, 2), false, true));
        assert!(!decisions.decide(decision(2, 2), true, true));
        decisions.forget(decision(2, 2), true);
        assert!(!decisions.decide(decision(2, 2), true, true), "an abort outlasts a late commit");
        decisions.close(decision(2, 0).session);
        assert!(decisions.decide(decision(2, 1), false, false), "a commit is kept");
        assert_eq!(decisions.list().collect::<Vec<_>>(), [(decision(2, 1), true)]);
        assert!(!decisions.decide(decision(2, 3), true, false), "a closed session cannot commit");
        assert!(!decisions.decide(decision(2, 2), true, false));
        decisions.forget(decision(2, 1), false);
        assert_eq!(decisions.list().count(), 0);
    }

    #[test]
    fn numbers_wait_until_they_are_resolved_or_trimmed() {
        let mut pending = Undecided::default();
        pending.add(COLOR, n(3), 2, decision(2, 1));
        pending.add(COLOR, n(7), 1, decision(2, 2));
        pending.add(Color(8), n(0), 4, decision(2, 1));
        assert_eq!(pending.first(COLOR), Some((n(3), decision(2, 1), false)));
        assert_eq!(pending.resolve(COLOR, decision(2, 1)), [(n(3), 2)]);
        assert_eq!(pending.first(COLOR), Some((n(7), decision(2, 2), false)));
        pending.trim(Color(8), n(1));
        assert_eq!(pending.first(Color(8)), Some((n(2), decision(2, 1), false)));
        pending.trim(Color(8), n(3));
        pending.trim(COLOR, n(9));
        assert_eq!(pending.list().count(), 0);
    }

    #[test]
    fn pending_records_are_overdue_after_a_second() {
        let mut pending = Undecided::default();
        pending.add(COLOR, n(3), 2, decision(2, 1));
        assert_eq!((pending.next_deadline(), pending.tick(Time(5))), (None, vec![]));
        let overdue = Time(5).after(PENDING_MICROS);
        assert_eq!(pending.next_deadline(), Some(overdue));
        assert_eq!((pending.tick(overdue), pending.first(COLOR)), (vec![COLOR], Some((n(3), decision(2, 1), true))));
        assert_eq!(
            (pending.tick(overdue), pending.next_deadline()),
            (vec![], None),
            "a range becomes overdue only once"
        );
    }

    #[test]
    fn overdue_ranges_leave_the_timers_and_removed_ones_all_indexes() {
        for count in [100, 1000] {
            let mut pending = Undecided::restore((0..count).map(|at| (COLOR, n(2 * at), 2, decision(2, at.into()))));
            pending.tick(Time(0));
            pending.add(Color(8), n(0), 2, decision(2, 5));
            assert_eq!((pending.has_new(), pending.next_deadline()), (true, Some(Time(PENDING_MICROS))));
            assert_eq!(pending.tick(Time(PENDING_MICROS)), [COLOR]);
            pending.trim(COLOR, n(10));
            pending.trim(Color(8), n(0));
            assert_eq!((pending.timers.len(), pending.next_deadline()), (1, Some(Time(2 * PENDING_MICROS))));
            assert_eq!(pending.colors_of(decision(2, 5)), [COLOR, Color(8)]);
            assert_eq!(pending.resolve(Color(8), decision(2, 5)), [(n(1), 1)]);
            pending.trim(COLOR, SeqNum::MAX);
            assert_eq!((pending.all.len(), pending.by_decision.len(), pending.timers.len()), (0, 0, 0));
        }
    }

    #[test]
    fn each_outcome_has_its_own_limit() {
        let mut decisions = Decisions::restore((1..MAX_DECISIONS as u64).map(|seq| (decision(2, seq), false)), None);
        decisions.decide(decision(3, 0), true, true);
        assert!(!decisions.lacks_slot(decision(3, 1), false, true));
        decisions.decide(decision(3, 1), false, true);
        let lacks = |seq, commit, is_open| decisions.lacks_slot(decision(3, seq), commit, is_open);
        assert!(lacks(2, false, true) && !lacks(2, true, true));
        assert!(!lacks(0, false, true) && !lacks(1, false, true), "a reader learns a stored outcome");
        assert!(!lacks(2, false, false), "the abort of a closed session is not stored");
        decisions.close(decision(2, 0).session);
        assert_eq!((decisions.count(true), decisions.count(false)), (1, 1));
    }
}
