//! Samples how long entries take to commit, for monitoring.

use flexlog_protocol::{Lsn, Time};

#[derive(Debug, Default)]
pub(super) struct CommitTimes {
    /// The entry that is being timed, and when it was sent.
    timed: Option<(Lsn, Time)>,
    /// The number of timed entries, and the sum of their times in microseconds.
    pub(super) totals: (u64, u64),
}

impl CommitTimes {
    pub(super) fn on_sent(&mut self, now: Time, last: Lsn) {
        self.timed.get_or_insert((last, now));
    }

    pub(super) fn on_commit(&mut self, now: Time, commit: Lsn) {
        if let Some((_, sent)) = self.timed.take_if(|(lsn, _)| *lsn <= commit) {
            self.totals.0 += 1;
            self.totals.1 += now.0.saturating_sub(sent.0);
        }
    }
}
