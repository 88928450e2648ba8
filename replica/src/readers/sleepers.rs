//! The subscriptions by tag that have passed their tag's last record. A commit of other records does not visit them.
//!
//! One wakes when a record with its tag is numbered. All of a color wake to report progress, at a bounded rate.

use std::collections::BTreeSet;

use flexlog_protocol::{Color, SeqNum, Time};
use rustc_hash::FxHashMap;

use crate::io::Caller;

/// After a report of progress, a color's next one waits a millisecond for each this many sleepers.
const REPORTS_PER_MILLI: u64 = 16;

/// The sleepers of one color.
#[derive(Debug, Default)]
struct Group {
    /// Each with the number that it has last announced.
    callers: BTreeSet<(SeqNum, Caller)>,
    /// The earliest time of the next report.
    report_at: Time,
}

/// The sleeping subscriptions of all colors.
#[derive(Debug, Default)]
pub(super) struct Sleepers {
    groups: FxHashMap<Color, Group>,
    /// The colors whose reports are postponed.
    deadlines: BTreeSet<(Time, Color)>,
}

impl Sleepers {
    pub(super) fn add(&mut self, color: Color, announced: SeqNum, caller: Caller) {
        self.groups.entry(color).or_default().callers.insert((announced, caller));
    }

    pub(super) fn remove(&mut self, color: Color, announced: SeqNum, caller: Caller) {
        if let Some(group) = self.groups.get_mut(&color) {
            group.callers.remove(&(announced, caller));
        }
    }

    /// Forgets a color that has no subscription left.
    pub(super) fn forget(&mut self, color: Color) {
        if let Some(group) = self.groups.remove(&color) {
            self.deadlines.remove(&(group.report_at, color));
        }
    }

    /// The sleepers whose announced number is at most `upto`.
    pub(super) fn behind(&self, color: Color, upto: SeqNum) -> impl Iterator<Item = Caller> {
        let callers = self.groups.get(&color).into_iter().flat_map(|group| &group.callers);
        callers.take_while(move |(announced, _)| *announced <= upto).map(|(_, caller)| *caller)
    }

    /// Whether those [behind](Self::behind) `upto` report now. If it is too early, the color gets a deadline.
    pub(super) fn start_report(&mut self, now: Time, color: Color, upto: SeqNum) -> bool {
        let Some(group) = self.groups.get_mut(&color) else { return false };
        if group.callers.first().is_none_or(|(announced, _)| *announced > upto) {
            return false;
        }
        if now < group.report_at {
            self.deadlines.insert((group.report_at, color));
            return false;
        }
        self.deadlines.remove(&(group.report_at, color));
        group.report_at = now.after(group.callers.len() as u64 / REPORTS_PER_MILLI * 1_000);
        true
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Takes a color whose deadline has passed.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<Color> {
        if self.next_deadline()? > now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, color)| color)
    }
}
