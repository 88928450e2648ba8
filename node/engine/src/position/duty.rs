//! Compares a position's cores with the metadata.

use flexlog_protocol::{Epoch, Incarnation, ShardId};
use flexlog_sequencer::Sequencer;
use flexlog_tree_config::operations::Tree;

use super::{PositionCores, ShardConfig};

/// An action that makes a position's holder and the metadata agree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Duty {
    /// Claim the position again, if it is still held in this epoch.
    Renew(Epoch),
    /// Record that everything below has sealed to this incarnation.
    NoteServed(Incarnation),
    /// Record the same for all but these shards.
    NoteServedWithout(Incarnation, Vec<ShardId>),
}

impl PositionCores {
    /// The holder's next duty. The tree of a cluster's only server is always current.
    pub(crate) fn duty(&self, tree: &Tree, is_only_server: bool) -> Option<Duty> {
        let (me, config) = (self.incarnation()?, &self.config);
        let record = tree.position(me.position)?;
        let shards = |all: &[ShardConfig]| all.iter().map(|led| (led.shard, led.min_view)).collect::<Vec<_>>();
        let is_same = tree.children(me.position).map(|child| child.position).eq(config.children.iter().copied())
            && shards(&ShardConfig::by(tree, me.position)) == shards(&config.shards);
        let wanted = record.wanted_epoch();
        let is_serving = self.serves();
        let is_awaited = record.served_epoch() < wanted;
        let missing = self.sequencer().and_then(Sequencer::serves_without);
        let unrecorded = missing.filter(|missing| record.served_without() != (me.epoch, missing.clone()));
        // A tree from before this incarnation's claim is older than the one that its cores were built from.
        let is_current = is_only_server || record.holder.as_ref().is_some_and(|holder| holder.epoch == me.epoch);
        if is_current && (!is_same || me.epoch < wanted) {
            Some(Duty::Renew(me.epoch))
        } else if is_serving && is_awaited && me.epoch >= wanted {
            Some(Duty::NoteServed(me))
        } else {
            unrecorded.filter(|_| is_current && is_awaited).map(|missing| Duty::NoteServedWithout(me, missing))
        }
    }
}
