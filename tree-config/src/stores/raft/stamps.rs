//! Tells apart entries with the same log id, which exist if a rollback lets one voter win the same term twice.
//!
//! Each proposal has a random nonce. A hash would not do, since releases may encode one transaction differently.
//! Compaction discards the nonces, and keeps one [`Tenure`] for each leader.

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::journal::Contents;
use super::{Entry, LogId};

/// The id of an entry and its nonce, which is 0 unless it is a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Stamp(LogId, u64);

impl Stamp {
    /// `None` for a proposal that has passed through a release without nonces.
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let nonce = if let EntryPayload::Normal(proposal) = &entry.payload { proposal.nonce? } else { 0 };
        Some(Self(entry.log_id, nonce))
    }
}

/// The most tenures that a journal keeps beyond its log.
const MAX_TENURES: usize = 64;

/// One proposal of a leader, and a random number that all its proposals share. A member that restarts draws a new
/// number and never resumes its term, so only a rollback gives one leader id two numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Tenure(pub(super) LogId, u64);

impl Tenure {
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let EntryPayload::Normal(proposal) = &entry.payload else { return None };
        Some(Self(entry.log_id, proposal.tenure?))
    }

    pub(super) fn collides_with(self, other: Self) -> bool {
        self.0.leader_id == other.0.leader_id && self.1 != other.1
    }
}

impl Contents {
    /// Keeps the tenure of a committed proposal, unless its leader has one.
    pub(super) fn keep_tenure(&mut self, tenure: Tenure) {
        if let Err(at) = self.tenures.binary_search_by_key(&tenure.0.leader_id, |kept| kept.0.leader_id) {
            self.tenures.insert(at, tenure);
        }
        if self.tenures.len() > MAX_TENURES {
            self.tenures.remove(0);
        }
    }

    /// The kept tenures, and those of the entries after `applied`.
    pub(super) fn all_tenures(&self, applied: Option<LogId>) -> impl Iterator<Item = Tenure> {
        let unapplied = self.log.range(applied.map_or(0, |applied| applied.index + 1)..);
        self.tenures.iter().copied().chain(unapplied.filter_map(|(_, entry)| Tenure::of(entry)))
    }

    /// The stamps that identify the log up to `end`: those of that entry and of the last proposal.
    pub(super) fn stamps(&self, end: LogId) -> impl Iterator<Item = Stamp> {
        let mut entries = self.log.range(..=end.index).map(|(_, entry)| entry);
        let proposal = entries.rfind(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        proposal.into_iter().chain(self.log.get(&end.index)).filter_map(Stamp::of)
    }

    /// Whether this log has a different entry with the same id.
    pub(super) fn collides_with(&self, theirs: Stamp) -> bool {
        self.log.get(&theirs.0.index).and_then(Stamp::of).is_some_and(|own| own.0 == theirs.0 && own.1 != theirs.1)
    }
}
