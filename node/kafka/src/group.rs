//! Consumer groups, by Kafka's classic protocol.
//!
//! One gateway coordinates a group, and runs its `rebalance` in memory. Its `membership` after each rebalance and its
//! committed offsets are the `state`, which the `store` keeps in the log and every gateway follows. So the next
//! `coordinator` continues without a rebalance.

pub(crate) mod coordinator;
mod expiry;
pub(crate) mod lag;
pub(crate) mod membership;
pub(crate) mod rebalance;
pub(crate) mod state;
pub(crate) mod store;
