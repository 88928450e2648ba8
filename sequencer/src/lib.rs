//! The ordering tree: positions hand out numbers, and shard leaders write them into the shards' logs.
//!
//! Two pure state machines, which know each other only through [`flexlog_protocol::peer`]. [`Sequencer`] is a position of
//! the tree: it numbers the colors that it owns and merges the requests that go further up (soft state, rebuilt from below
//! after every claim). [`ShardLeader`] leads one shard's log, where a number becomes durable. Neither has a clock, a socket
//! or randomness: a shell feeds messages and the time in, and carries the outputs away. The holder of a position runs its
//! `Sequencer` and one `ShardLeader` for each of its shards, all of one incarnation, started together.
//!
//! **Natural batching.** `handle` takes one input and sends only what cannot be batched. The rest collects until `flush`,
//! which the shell calls whenever it has no more input at hand: under load batches grow by themselves, without a timer, and
//! an idle system waits for nothing.

mod checks;
pub mod position;
mod requests;
mod rounds;
mod shard;

pub use position::{self as tree, Sequencer};
pub use shard::{Input, LeaderPhase, MAX_UNCOMMITTED_ENTRIES, Output, ShardLeader, Status, StopReason, ViewOutcome};
