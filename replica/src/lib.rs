//! A member of a shard, as a pure state machine: its outputs are a function of its inputs.
//!
//! [`Replica`] stages the records that clients send, reports them to the shard leader once they are written, keeps
//! the shard log that the leader writes, and serves readers from the committed state. It has no clock, socket, thread
//! or file: the time is an input, and it requests storage operations with [`Output::Persist`] and [`Output::Fetch`].
//! The engine performs these in order and reports back, at once on persistent memory or later on a disk.
//!
//! Each module uses only those in the rows below it, or to its right:
//!
//! | layer | modules |
//! |---|---|
//! | dispatch, roles, and steps that span several parts | `machine` |
//! | stateful parts | `repair`, `readers`, `appenders`, `exports`, `discards`, `follower`, `catch_up` |
//! | the replicated state | `checkpoint`, `state`, `session_table` |
//! | outputs and outstanding writes | `io`, `writes`, `budget` |
//! | data structures | `log`, `history`, `session`, `color`, `tags`, `decisions`, `phases`, `forgotten`, `refusing`, `message` |
//!
//! This crate is internal: any release may change it.

#![allow(missing_docs, reason = "the crate is internal")]

mod appenders;
mod budget;
mod catch_up;
mod checkpoint;
mod color;
mod decisions;
mod discards;
mod exports;
mod follower;
mod forgotten;
pub mod history;
mod io;
mod log;
mod machine;
mod message;
mod phases;
pub mod planted;
mod readers;
mod refusing;
mod releases;
mod removals;
mod repair;
mod session;
mod session_table;
mod state;
mod tags;
#[cfg(test)]
mod tests;
mod writes;

#[cfg(any(flexlog_fuzz, clippy))]
pub use checkpoint::fuzz;
pub use machine::Replica;
pub use message::{ConnId, CopyPurpose, Damage, Fetch, FetchId, Input, Output, Persist, RestoreError, Summary};
pub use refusing::Refusing;
pub use tags::Miss;

/// The pause between two steps of long work, in which the engine serves others, in microseconds.
const STEP_PAUSE_MICROS: u64 = 500;

/// The result of a `validate`: the error names the violated invariant.
type Validity = Result<(), &'static str>;

fn ensure(holds: bool, rule: &'static str) -> Validity {
    if holds { Ok(()) } else { Err(rule) }
}
