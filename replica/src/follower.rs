//! The state that a replica keeps about its leaders, in addition to the [`Seal`].

use std::collections::BTreeMap;

use flexlog_protocol::{Color, Incarnation, Lsn, SeqNum};

use crate::io::Seal;
use crate::{Validity, ensure};

/// A replica's state as a follower of the shard leader.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    /// The last leader that the replica reported to, or may have reported to before a restart.
    pub(crate) reported_to: Option<Incarnation>,
    /// The newest leader whose seal it rejected.
    pub(crate) rejected: Option<Incarnation>,
    /// Entries that continue the last report or copy have arrived. Until then, entries may answer an earlier report.
    pub(crate) is_synced: bool,
    /// Entries or a commit have arrived since startup, so a leader has accepted the report.
    pub(crate) is_accepted: bool,
    /// The leader under which it last completed a copy.
    pub(crate) copied_under: Option<Incarnation>,
    /// A donor's log lacks entries that are committed here.
    pub(crate) has_diverged: bool,
    /// The end of the log at the seal, or the highest commit that the leader has announced since.
    leader_commit: Lsn,
    /// Announced stable marks of wide colors, held until `leader_commit` is committed here.
    pending_stable: BTreeMap<Color, SeqNum>,
}

impl Follower {
    /// Discards the pending stable mark of a forgotten color, which would recreate its state.
    pub(crate) fn forget(&mut self, color: Color) {
        self.pending_stable.remove(&color);
    }

    pub(crate) fn new(fence: Option<Incarnation>) -> Self {
        Self { reported_to: fence, ..Self::default() }
    }

    pub(crate) fn on_commit(&mut self, commit: Lsn) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    pub(crate) fn on_stable(&mut self, list: Vec<(Color, SeqNum)>) {
        for (color, upto) in list.into_iter().filter(|(color, _)| color.is_wide()) {
            let stable = self.pending_stable.entry(color).or_insert(upto);
            *stable = upto.max(*stable);
        }
    }

    /// Discards the leader's announcements, and applies no stable mark until `lsn` is committed.
    pub(crate) fn await_commit(&mut self, lsn: Lsn) {
        self.leader_commit = lsn;
        self.pending_stable.clear();
    }

    pub(crate) fn take_stable(&mut self, commit: Lsn) -> BTreeMap<Color, SeqNum> {
        if commit < self.leader_commit { BTreeMap::new() } else { std::mem::take(&mut self.pending_stable) }
    }

    pub(crate) fn validate(&self, seal: Seal) -> Validity {
        ensure(seal.leader().is_none_or(|it| self.reported_to == Some(it)), "the leader has a report")?;
        let epoch = |leader: Option<Incarnation>| leader.map(|leader| leader.epoch);
        ensure(
            epoch(self.rejected).max(epoch(self.reported_to)) <= epoch(seal.newest()),
            "the seal's epoch never decreases",
        )
    }
}
