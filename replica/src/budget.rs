//! Decides whether this member lets the leader number appends that it may not have yet.
//!
//! A member cannot refuse a numbered append: its log would stop at that entry, and no trim could free space. So it
//! closes its [`Offer`] when its store is short of space, when appends wait for its disk, and when it holds more than a
//! budget of appends that are not committed. The leader numbers early only while all offers are open, so no member lacks
//! much more than one budget.

use std::collections::VecDeque;

use flexlog_protocol::fast_path::Offer;
use flexlog_protocol::{Lsn, Time};

/// How long an offer stays closed after the budget was exceeded, in microseconds.
const CLOSED_MICROS: u64 = 100_000;

#[derive(Debug)]
pub(crate) struct Budget {
    limit: u64,
    /// The bytes of the appends that each uncommitted entry numbers, and their sum.
    numbered: VecDeque<(Lsn, u64)>,
    numbered_bytes: u64,
    closed_until: Time,
    /// The offer that the leader was told last.
    pub(crate) offer: Offer,
}

impl Budget {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, numbered: VecDeque::new(), numbered_bytes: 0, closed_until: Time(0), offer: Offer::Closed }
    }

    pub(crate) fn on_numbered(&mut self, lsn: Lsn, bytes: u64) {
        if bytes > 0 {
            self.numbered.push_back((lsn, bytes));
            self.numbered_bytes += bytes;
        }
    }

    /// Closes the offer for a while.
    pub(crate) fn close(&mut self, now: Time) {
        self.closed_until = now.after(CLOSED_MICROS);
    }

    /// Returns the offer if it has changed. `can_accept`: the replica is a working member with space in its store.
    pub(crate) fn update(&mut self, now: Time, commit: Lsn, staged_bytes: u64, can_accept: bool) -> Option<Offer> {
        while let Some((_, bytes)) = self.numbered.pop_front_if(|(lsn, _)| *lsn <= commit) {
            self.numbered_bytes -= bytes;
        }
        if staged_bytes + self.numbered_bytes > self.limit {
            self.close(now);
        }
        let offer = if can_accept && self.closed_until <= now { Offer::Open } else { Offer::Closed };
        (std::mem::replace(&mut self.offer, offer) != offer).then_some(offer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offer_is_closed_while_uncommitted_bytes_exceed_the_budget_and_a_while_longer() {
        let mut budget = Budget::new(100);
        assert_eq!(budget.update(Time(0), Lsn(0), 60, true), Some(Offer::Open));
        budget.on_numbered(Lsn(1), 60);
        assert_eq!(budget.update(Time(1), Lsn(0), 40, true), None);
        assert_eq!(budget.update(Time(2), Lsn(0), 41, true), Some(Offer::Closed));
        assert_eq!(budget.update(Time(3), Lsn(1), 41, true), None);
        assert_eq!(budget.update(Time(2 + CLOSED_MICROS), Lsn(1), 41, true), Some(Offer::Open));
        assert_eq!(budget.update(Time(2 + CLOSED_MICROS), Lsn(1), 0, false), Some(Offer::Closed));
    }
}
