//! I20: a lost shard stops only the colors with a part on it, and once it is given up it acknowledges nothing.
//!
//! That the other colors go on is a step of the scenarios that lose a shard.

use super::{Checked, Invariant, check};
use crate::history::History;
use crate::shape::shard_id;

/// No append that was sent to `shard` after the event `since` is acknowledged.
pub(crate) fn acknowledges_nothing(history: &History, shard: usize, since: u64) -> Checked {
    let mut later = history.sent.iter().filter(|(token, sent)| token.shard == shard_id(shard) && sent.event > since);
    let acknowledged = later.find(|(_, sent)| sent.acknowledged_at.is_some()).map(|(token, _)| token);
    check(acknowledged.is_none(), Invariant::LostShardStopsNoOther, || {
        format!("shard {shard} was given up, and acknowledges {acknowledged:?}")
    })
}
