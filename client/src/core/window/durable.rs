//! Reports that appends are durable before they are numbered.
//!
//! An append is durable once all members of one view have reported it staged. Any leader numbers it from there without
//! its client (I14), unless the members drop it. They do so for two reasons, which the window rules out:
//!
//! - The low mark has passed it. So it stays in the window after its deadline, without a waiter, until it is numbered.
//! - Its session is closed, by an entry that may have been in flight when the members reported. A leader closes only
//!   sessions that have long been idle, so reports are accepted only in a session that the leader has seen recently.

use flexlog_protocol::api::{StagedQuery, StagedReport};
use flexlog_protocol::internal::{AuxRequest, Request};
use flexlog_protocol::limits::{SESSION_SPARE_MICROS, TOKEN_WINDOW};
use flexlog_protocol::{Time, ViewNumber};

use super::{Open, Window, bits_of, everyone};

/// How long reports are accepted after sending a request that the leader is known to have seen, in microseconds. The
/// other half leaves time for the members' own reports to reach the leader.
const FRESH_MICROS: u64 = SESSION_SPARE_MICROS / 2;

/// The durability of an append that has no number yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Durability {
    Unwanted,
    /// The members of the newest reported view that have staged it: one bit each, by index in the view.
    Awaited {
        view: ViewNumber,
        members: u64,
    },
    Reached,
}

impl<A> Open<A> {
    pub(super) fn is_durable(&self) -> bool {
        self.durability == Durability::Reached
    }

    fn is_awaited(&self) -> bool {
        matches!(self.durability, Durability::Awaited { .. })
    }
}

impl<A> Window<A> {
    /// The seq of the open append that was submitted with this index.
    pub(in crate::core) fn seq_of(&mut self, index: u64) -> Option<u64> {
        // Seqs and indexes advance together, except for appends that fail in the queue or change their session.
        let guess = index.wrapping_sub(self.index_offset);
        if self.open_mut(guess).is_some_and(|open| open.index == index) {
            return Some(guess);
        }
        self.slots.iter().flatten().find(|open| open.index == index).map(|open| open.append.token().seq)
    }

    /// Schedules a durability query for an append, and returns its waiter. `None` for a guarded append, which may be
    /// void.
    pub(in crate::core) fn want_durable(&mut self, seq: u64) -> Option<&mut A> {
        let open = self.open_mut(seq).filter(|open| open.append.guard().is_none())?;
        if open.durability == Durability::Unwanted {
            open.durability = Durability::Awaited { view: ViewNumber::default(), members: 0 };
            for seqs in &mut self.unasked {
                // Queries accumulate while a lane is unreachable.
                if seqs.len() as u64 >= 2 * TOKEN_WINDOW {
                    seqs.retain(|seq| *seq >= self.base);
                }
                seqs.push(seq);
            }
        }
        self.open_mut(seq)?.waiter.as_mut()
    }

    /// The appends that a lane is to be asked about over a new connection.
    pub(super) fn awaited(&self) -> Vec<u64> {
        self.slots.iter().flatten().filter(|open| open.is_awaited()).map(|open| open.append.token().seq).collect()
    }

    pub(in crate::core) fn has_unasked(&self, lane: usize) -> bool {
        self.unasked.get(lane).is_some_and(|seqs| !seqs.is_empty())
    }

    /// Takes the queries for a lane. They must be sent after their appends.
    pub(in crate::core) fn take_queries(&mut self, lane: usize, into: &mut Vec<Request>) {
        let unasked = self.unasked.get_mut(lane).map(std::mem::take).unwrap_or_default();
        for seqs in unasked.chunks(StagedQuery::MAX_SEQS) {
            if let Some(color) = seqs.iter().find_map(|seq| Some(self.open_mut(*seq)?.append.color())) {
                let query = StagedQuery { shard: self.shard, session: self.session, seqs: seqs.to_vec() };
                into.push(AuxRequest::StagedQuery(query).about(0, color));
            }
        }
    }

    /// Handles a report that some members have staged appends.
    pub(in crate::core) fn staged(&mut self, now: Time, report: &StagedReport) {
        if report.session != self.session || now >= self.heard_of.after(FRESH_MICROS) {
            return;
        }
        for seq in &report.seqs {
            // A stopped append is not resent, so later ones may overtake it.
            let Some(open) = self.open_mut(*seq).filter(|open| open.stopped.is_none()) else { continue };
            let Durability::Awaited { view, members } = &mut open.durability else { continue };
            if report.view.number > *view {
                (*view, *members) = (report.view.number, 0);
            }
            if report.view.number == *view {
                *members |= bits_of(&report.view, &report.members);
                if *members == everyone(&report.view) {
                    open.durability = Durability::Reached;
                    self.newly_durable.push(*seq);
                }
            }
        }
    }

    /// Visits the waiters of the open appends that have become durable since the last call.
    pub(in crate::core) fn take_durable(&mut self, each: &mut impl FnMut(&mut A)) {
        for seq in std::mem::take(&mut self.newly_durable) {
            if let Some(waiter) = self.open_mut(seq).and_then(|open| open.waiter.as_mut()) {
                each(waiter);
            }
        }
    }
}
