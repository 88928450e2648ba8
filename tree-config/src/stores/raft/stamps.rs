//! Tells apart entries with the same log id, which exist if a rollback lets one voter win the same term twice.
//!
//! Each proposal has a random nonce. A hash would not do, since releases may encode one transaction differently.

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

impl Contents {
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
