//! Bookkeeping for the appends to one shard: open bytes, outcomes, and the failures that stop later appends.

use rustc_hash::FxHashMap;

use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Color, SeqNum};

use super::{AppendFailure, AppendOutcomes};

/// A failed append that makes later appends to its color fail too.
#[derive(Clone, Debug)]
pub(super) struct Stop {
    /// Its index among the appends submitted to the shard.
    pub index: u64,
    /// The outcome of the later ones that no member has.
    pub others: AppendFailure,
    /// The members no longer answer, so the outcome of later appends that were sent is unknown.
    pub is_silent: bool,
}

/// The first failed append of each color.
pub(super) type Stops = FxHashMap<Color, Stop>;

#[derive(Clone, Debug)]
pub(super) struct Ledger<A> {
    /// Bytes of the records that are queued or in a window.
    pub bytes: u64,
    /// The total of the bytes that have an outcome.
    pub finished: u64,
    /// Not applied to later appends yet.
    pub stops: Stops,
    /// Not taken by the caller yet.
    pub outcomes: AppendOutcomes<A>,
    /// The index and last number of the newest committed append with a guard: the predecessor of a chained append.
    pub last_guarded: Option<(u64, SeqNum)>,
}

impl<A> Ledger<A> {
    pub(super) fn finish(&mut self, bytes: u64, waiter: A, outcome: Result<SeqNum, AppendFailure>) {
        self.bytes -= bytes;
        self.finished += bytes;
        self.outcomes.push((waiter, outcome));
    }

    /// Notes a failure, if it stops later appends to its color.
    pub(super) fn stop(&mut self, color: Color, index: u64, why: &AppendFailure) {
        // Appends to a wide color have no order.
        let Some(others) = why.of_those_behind().filter(|_| !color.is_wide()) else { return };
        let is_silent = matches!(why, AppendFailure::RefusedLater(AppendRefusal::StorageFailed));
        let first = self.stops.entry(color).or_insert(Stop { index, others, is_silent });
        first.index = first.index.min(index);
    }
}
