//! The state that a handover or a drain was planned from.

use flexlog_protocol::{Epoch, Position, ShardId, ViewNumber};
use serde::{Deserialize, Serialize};

use super::Action;
use crate::operations::Tree;

/// A server ignores the request once it knows a later state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Basis {
    /// The position to take over, or the one that leads the shard.
    pub position: Position,
    /// The epoch of its holder; 0 before the first claim.
    pub epoch: Epoch,
    /// For a drain: the shard and its view.
    pub view: Option<(ShardId, ViewNumber)>,
}

fn epoch_of(tree: &Tree, position: Position) -> Epoch {
    tree.position(position).and_then(|record| record.holder.as_ref()).map_or(Epoch(0), |holder| holder.epoch)
}

impl Basis {
    /// That of an action which was planned from `tree`; `None` unless it is a request to a server.
    #[must_use]
    pub fn of(action: &Action, tree: &Tree) -> Option<Self> {
        let (position, view) = match *action {
            Action::MoveLeader { position, .. } => (position, None),
            Action::Drain { replica, .. } => {
                let record = tree.shard(tree.replica(replica)?.shard)?;
                (record.leaf, Some((record.shard, record.view.number)))
            }
            _ => return None,
        };
        Some(Self { position, epoch: epoch_of(tree, position), view })
    }

    /// Whether `tree` has neither a later epoch nor a later view.
    #[must_use]
    pub fn is_current(&self, tree: &Tree) -> bool {
        let is_latest = |(shard, view)| tree.shard(shard).is_none_or(|record| record.view.number <= view);
        epoch_of(tree, self.position) <= self.epoch && self.view.is_none_or(is_latest)
    }
}
