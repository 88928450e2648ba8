//! The ordering tree: positions hand out numbers, and shard leaders write them into the shards' logs.
//!
//! The crate has two pure state machines, which communicate only through [`flexlog_protocol::peer`]. [`Sequencer`] is a
//! position of the tree: it numbers the colors that it owns and merges requests for higher positions (soft state,
//! rebuilt from its children after every claim). [`ShardLeader`] leads one shard's log, where a number becomes durable.
//! Neither has a clock, a socket or randomness: the caller supplies messages and the time, and delivers the outputs. A
//! position's holder runs its `Sequencer` and one `ShardLeader` for each of its shards, all of one incarnation and
//! started together.
//!
//! **Natural batching.** `handle` processes one input and emits only messages that cannot be batched. The rest
//! accumulate until `flush`, which the caller invokes whenever no input is waiting. Batches therefore grow under load
//! without a timer, and an idle system adds no delay.
//!
//! This crate is internal: any release may change it.

#![allow(missing_docs, reason = "the crate is internal")]

mod checks;
pub mod planted;
pub mod position;
mod requests;
mod rounds;
mod shard;

pub use position::Sequencer;
pub use shard::{Input, LeaderPhase, MAX_UNCOMMITTED_ENTRIES, Output, ShardLeader, Status, StopReason, ViewOutcome};
