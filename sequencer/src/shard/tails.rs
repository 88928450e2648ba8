//! Tail queries: a round asks the owner, and then *every* member whether it still follows this leader.
//!
//! The confirmations are requested only after the owner has answered. They therefore prove that no newer leader had
//! settled anything at the time of that answer.

use flexlog_protocol::peer::ToMember;
use flexlog_protocol::{Color, Lsn, SeqNum, Time};
use rustc_hash::{FxHashMap, FxHashSet};

use super::members::MemberSet;
use crate::rounds::{Query, Rounds};

/// Delay before a color that the owner left out is asked for again, in microseconds.
const RETRY_MICROS: u64 = 250_000;

/// Each color's tail, and the LSN that a member needs before it may use that tail.
type Answers = FxHashMap<Color, (SeqNum, Lsn)>;

#[derive(Debug, Default)]
pub(super) struct Tails {
    pub(super) rounds: Rounds<[Color; 1]>,
    /// The round in flight, once the owner has answered it.
    confirming: Option<Confirming>,
    /// The time at which the postponed queries are resumed.
    pub(super) retry_at: Option<Time>,
}

#[derive(Debug)]
struct Confirming {
    round: u64,
    answers: Answers,
    confirmed: MemberSet,
}

impl Tails {
    /// Whether the owner's answer to this round is still to come.
    pub(super) fn expects(&self, round: u64) -> bool {
        self.confirming.is_none() && self.rounds.in_flight().is_some_and(|(current, _)| current == round)
    }

    /// Postpones the queries for colors that the owner has not answered, because they wait for a missing shard.
    pub(super) fn postpone_others(&mut self, now: Time, answered: impl ExactSizeIterator<Item = Color>) {
        if self.rounds.in_flight().is_some_and(|(_, asked)| asked.len() > answered.len()) {
            let answered: FxHashSet<Color> = answered.collect();
            if self.rounds.postpone(|query| !answered.contains(&query.colors[0])) {
                self.retry_at.get_or_insert(now.after(RETRY_MICROS));
            }
        }
    }

    pub(super) fn on_tick(&mut self, now: Time) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.rounds.resume();
        }
    }

    /// Records the owner's answer. Confirmations count from now on.
    pub(super) fn set_answers(&mut self, round: u64, answers: Answers) {
        self.confirming = Some(Confirming { round, answers, confirmed: MemberSet::default() });
    }

    /// The round that members are to confirm.
    pub(super) fn to_confirm(&self) -> Option<u64> {
        self.confirming.as_ref().map(|confirming| confirming.round)
    }

    /// The members of `needed` that have not confirmed yet.
    pub(super) fn lacking(&self, needed: MemberSet) -> MemberSet {
        self.confirming.as_ref().map_or(MemberSet::default(), |confirming| needed - confirming.confirmed)
    }

    /// Records a member's confirmation, and calls [`Tails::try_finish`].
    pub(super) fn confirm(&mut self, slot: usize, round: u64, needed: MemberSet) -> Vec<(usize, ToMember)> {
        let Some(confirming) = self.confirming.as_mut().filter(|c| c.round == round) else { return Vec::new() };
        confirming.confirmed.insert(slot);
        self.try_finish(needed)
    }

    /// Ends the round if all of `needed` have confirmed it, and returns the answers by slot.
    pub(super) fn try_finish(&mut self, needed: MemberSet) -> Vec<(usize, ToMember)> {
        let Some(done) = self.confirming.take_if(|c| needed.is_subset(c.confirmed)) else { return Vec::new() };
        let answer = |Query { from, id, colors: [color] }: Query<[Color; 1]>| {
            let (tail, after) = *done.answers.get(&color)?;
            Some((from, ToMember::Tail { ask: id, tail, after }))
        };
        self.rounds.finish(done.round).into_iter().filter_map(answer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);
    const A: usize = 0;
    const B: usize = 1;

    fn ask(tails: &mut Tails, from: usize, id: u64, color: Color) {
        tails.rounds.push(Query { from, id, colors: [color] });
    }

    fn answers(counter: u32) -> FxHashMap<Color, (SeqNum, Lsn)> {
        [RED, BLUE].map(|color| (color, (SeqNum::new(Epoch(1), counter), Lsn(0)))).into_iter().collect()
    }

    fn tail(ask: u64, counter: u32) -> ToMember {
        ToMember::Tail { ask, tail: SeqNum::new(Epoch(1), counter), after: Lsn(0) }
    }

    #[test]
    fn a_round_needs_the_owner_and_then_every_member() {
        let all = MemberSet::first(2);
        let mut tails = Tails::default();
        assert_eq!(tails.rounds.begin(|_| true), None);
        ask(&mut tails, A, 1, BLUE);
        ask(&mut tails, B, 1, RED);
        ask(&mut tails, B, 2, BLUE);
        assert_eq!(tails.rounds.begin(|_| true), Some((1, vec![RED, BLUE])));
        assert_eq!((tails.confirm(0, 1, all), tails.confirm(1, 1, all)), (vec![], vec![]), "before the answer");
        assert!(tails.expects(1) && !tails.expects(2));
        tails.set_answers(1, answers(5));
        assert!(!tails.expects(1));
        assert_eq!((tails.confirm(0, 1, all), tails.confirm(0, 1, all)), (vec![], vec![]), "the same one twice");
        assert_eq!(tails.confirm(1, 1, all), [(A, tail(1, 5)), (B, tail(1, 5)), (B, tail(2, 5))]);
        assert_eq!(tails.confirm(1, 1, all), []);
    }

    #[test]
    fn a_query_during_a_round_waits_for_the_next() {
        let all = MemberSet::first(1);
        let mut tails = Tails::default();
        ask(&mut tails, A, 1, RED);
        assert!(tails.rounds.begin(|_| true).is_some());
        ask(&mut tails, A, 2, RED);
        assert_eq!(tails.rounds.begin(|_| true), None, "one at a time");
        tails.set_answers(1, answers(5));
        assert_eq!(tails.confirm(0, 1, all), [(A, tail(1, 5))]);
        assert_eq!(tails.rounds.begin(|_| true), Some((2, vec![RED])));
        tails.set_answers(2, answers(6));
        assert_eq!(tails.confirm(0, 1, all), [], "an older round's confirmation");
        assert_eq!(tails.confirm(0, 2, all), [(A, tail(2, 6))]);
    }

    #[test]
    fn a_replaced_process_is_not_answered() {
        let all = MemberSet::first(1);
        let mut tails = Tails::default();
        ask(&mut tails, A, 1, RED);
        ask(&mut tails, B, 1, RED);
        assert!(tails.rounds.begin(|_| true).is_some());
        ask(&mut tails, A, 2, RED);
        tails.rounds.forget(A);
        tails.set_answers(1, answers(5));
        assert_eq!(tails.confirm(0, 1, all), [(B, tail(1, 5))]);
        assert_eq!(tails.rounds.begin(|_| true), None);
    }
}
