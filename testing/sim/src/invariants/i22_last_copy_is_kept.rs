//! I22: placement never removes the last good copy of a shard.
//!
//! Any member of a view may be that copy, because the disks of the others may have been lost unnoticed. So the record
//! of a member is never deleted, and some member always has its folder.

use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::record::ReplicaRecord;

use super::{Checked, Invariant, check};
use crate::history::History;

const I22: Invariant = Invariant::LastCopyIsKept;

/// A replica's record was deleted, which resulted in `tree`. A shard that was never open may go with all its replicas.
pub(crate) fn removed(tree: &Tree, record: &ReplicaRecord, was_open: bool) -> Checked {
    let ReplicaRecord { replica, shard, .. } = record;
    let is_dispensable = tree.shard(*shard).map_or(!was_open, |shard| !shard.view.members.contains(replica));
    check(is_dispensable, I22, || format!("replica {replica} is removed while it is a member of shard {shard}"))
}

/// `intact` are the registered replicas of a shard that still have their folders. I2 shows that a member has
/// everything.
pub(crate) fn has_good_copy(history: &History, shard: usize, intact: &[usize]) -> Checked {
    let view = &history.shards[shard].view;
    check(view.iter().any(|member| intact.contains(member)), I22, || {
        format!("shard {shard} has no good copy: its members are {view:?}, and its intact replicas {intact:?}")
    })
}
