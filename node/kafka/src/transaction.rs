//! Transactions. `docs/internals/kafka.md` has the invariants T1 to T7.
//!
//! Records go straight into their partitions, behind a [hold](flexlog_protocol::transaction). A transactional id has
//! its `state` in the `table` that the groups' store keeps. Each change is conditional, so any gateway may take any
//! step. The `coordinator` starts and ends transactions, and `finish` applies the outcome to their partitions.

pub(crate) mod coordinator;
mod finish;
pub(crate) mod operator;
mod orphans;
pub(crate) mod state;
pub(crate) mod table;
#[cfg(test)]
mod tests;
