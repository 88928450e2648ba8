//! One open append, and what the members' answers prove about it.

use std::sync::Arc;

use flexlog_protocol::api::{AppendRefusal, Appended};
use flexlog_protocol::{Append, Condition, ReplicaId, SeqNum, Time, View, ViewNumber};

use crate::core::AppendFailure;
use crate::core::nodes::Lane;

/// The most distinct votes kept for one token. The oldest is evicted.
const MAX_VOTES: usize = 4;

/// Decides whether a failed append is known to be not stored, or has an unknown outcome. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AppendState {
    /// Each member has at most one unanswered copy, so refusals by all of them prove that it is not stored.
    FirstAttempt,
    /// It was also sent over a lost connection or as a probe, so refusals prove nothing.
    Resent,
    /// Its session is closed, and it has no number.
    NotStored,
}

/// The result of a numbered append.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Verdict {
    Committed,
    /// Its condition did not hold. `found` is `None` if there was no number, or if the member no longer knows it.
    Void {
        found: Option<SeqNum>,
    },
}

/// The same answer for a token from some members of a view.
#[derive(Debug, Clone, Copy)]
pub(super) struct Vote {
    view: ViewNumber,
    first: SeqNum,
    verdict: Verdict,
    /// A bit for each, by its index in the view.
    members: u64,
}

/// An append with a token and without an outcome.
#[derive(Clone, Debug)]
pub(super) struct Open<A> {
    pub append: Arc<Append>,
    pub index: u64,
    pub order: u64,
    pub waiter: A,
    pub deadline: Time,
    pub state: AppendState,
    pub votes: Vec<Vote>,
    /// Members whose last answer is a refusal.
    pub refused: Vec<(ReplicaId, AppendRefusal)>,
    /// An append before it failed: it is not sent any more, and this is its outcome if no member has it.
    pub stopped: Option<AppendFailure>,
    /// A member does not have its color, which may have been moved.
    pub is_held: bool,
}

impl<A> Open<A> {
    pub(super) fn is_resent(&self) -> bool {
        self.state == AppendState::Resent
    }

    /// Notes that a member may have a copy whose answer never arrives.
    pub(super) fn note_resent(&mut self) {
        if self.state == AppendState::FirstAttempt {
            self.state = AppendState::Resent;
        }
    }

    /// Whether the last answer of all these members is a refusal.
    pub(super) fn is_refused_by<'a>(&self, members: impl IntoIterator<Item = &'a ReplicaId>) -> bool {
        let refused = |member: &ReplicaId| self.refused.iter().any(|(who, _)| who == member);
        self.votes.is_empty() && members.into_iter().all(refused)
    }

    pub(super) fn refuse(&mut self, member: ReplicaId, why: AppendRefusal) {
        self.refused.retain(|(who, _)| *who != member);
        self.refused.push((member, why));
    }

    /// Treats the members that were never sent this append as having refused it.
    pub(super) fn refuse_where_unsent(&mut self, lanes: &[Lane], unsent: &[u64], why: AppendRefusal) {
        let seq = self.append.token().seq;
        let missed = lanes.iter().zip(unsent).filter(|(_, unsent)| **unsent <= seq);
        missed.flat_map(|(lane, _)| &lane.members).for_each(|member| self.refuse(*member, why));
    }

    /// The outcome of a stopped append that all members have refused, the last one with `why`.
    pub(super) fn stopped_outcome(&self, why: AppendRefusal) -> AppendFailure {
        match &self.stopped {
            Some(outcome) if !self.is_resent() => outcome.clone(),
            _ => AppendFailure::RefusedLater(why),
        }
    }

    /// The verdict of an answer that numbers this append from `first` on.
    pub(super) fn verdict_in(&self, answer: &Appended, first: SeqNum) -> Verdict {
        let Ok(at) = answer.voids.binary_search_by_key(&self.append.token(), |(void, _)| *void) else {
            return Verdict::Committed;
        };
        match self.append.condition() {
            // A void append uses up its numbers, so the tail is now after them.
            Some(Condition::Tail(_)) => Verdict::Void { found: first.plus(self.append.count()) },
            _ => Verdict::Void { found: answer.voids[at].1 },
        }
    }

    /// Counts an answer. Returns the verdict once all members of its view agree.
    pub(super) fn vote(&mut self, answer: &Appended, first: SeqNum, verdict: Verdict) -> Option<Verdict> {
        let view = &answer.view;
        let members = bits_of(view, &answer.members);
        if members == 0 {
            return None;
        }
        let everyone = everyone(view);
        let agrees = |other: Verdict| (other == Verdict::Committed) == (verdict == Verdict::Committed);
        let same = |vote: &&mut Vote| vote.view == view.number && vote.first == first && agrees(vote.verdict);
        if let Some(vote) = self.votes.iter_mut().find(same) {
            vote.members |= members;
            // A member that only copied the outcome does not know what the condition found.
            vote.verdict = vote.verdict.max(verdict);
            return (vote.members == everyone).then_some(vote.verdict);
        }
        if self.votes.len() >= MAX_VOTES {
            self.votes.remove(0);
        }
        self.votes.push(Vote { view: view.number, first, verdict, members });
        (members == everyone).then_some(verdict)
    }
}

/// A bit for each of these members, by its index in the view.
fn bits_of(view: &View, members: &[ReplicaId]) -> u64 {
    let indexes = members.iter().filter_map(|member| view.index_of(*member)).filter(|index| *index < 64);
    indexes.fold(0, |bits, index| bits | 1 << index)
}

/// The bits of all members of a view.
fn everyone(view: &View) -> u64 {
    u64::MAX >> (64 - view.members.len().clamp(1, 64))
}
