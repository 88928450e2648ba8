//! Detects a member whose journal was replaced by an earlier copy.
//!
//! Raft is safe only if no member forgets a vote or an entry that it has acknowledged. A member cannot notice such a
//! loss itself, so the others keep its high-water [`Mark`]. Every request carries all marks that its sender knows, and
//! every journal line stores them. A member that receives a mark of its own above its journal stops for good.
//!
//! Marks are lower bounds: losing one can hide a rollback, but never makes an intact journal look stale.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Id, LogId, Vote};

/// The term and the candidate of a member's vote, and the index of its last entry from that leader, or 0.
///
/// It never decreases: votes only grow, and a leader's entries are truncated only under a later vote.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(super) struct Mark(u64, Id, u64);

/// The highest known mark of each member.
pub(super) type Marks = BTreeMap<Id, Mark>;

impl Mark {
    /// The mark of a journal with this vote and this last entry.
    pub(super) fn new(vote: Vote, last: Option<LogId>) -> Self {
        let leader = vote.leader_id;
        let index = last.filter(|last| last.leader_id == leader).map_or(0, |last| last.index);
        Self(leader.term, leader.node_id, index)
    }

    /// Whether the member has stored this entry while it followed the entry's leader.
    pub(super) fn acknowledges(self, entry: LogId) -> bool {
        (self.0, self.1) == (entry.leader_id.term, entry.leader_id.node_id) && self.2 >= entry.index
    }
}
