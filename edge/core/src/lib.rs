//! The protocol of edge functions, without clocks, sockets, threads or randomness.
//!
//! An [`Edge`] runs a function on cached data while one message asks the [`primary`] whether that data is current. Both
//! sides run functions through [`run::execute`], so a run gives the same result everywhere.
//! `docs/internals/edge-protocol.md` has the rules and their reasons.
//!
//! This crate is internal: its API may change in any release. Functions use `flexlog-edge-fn`.

pub mod admin;
pub mod alarm;
mod call;
pub mod callers;
mod data;
mod deployment;
pub mod edge;
pub mod http;
mod idempotency;
pub mod limits;
pub mod listing;
pub mod message;
pub mod planted;
pub mod primary;
pub mod record;
mod reserved;
pub mod run;
mod state;
pub mod system;
mod view;

pub use call::{CallId, Exec, Input, Reply};
pub use data::{Data, Key, Keys, Place, Value, Versioned, Versions, Writes};
pub use edge::Edge;
pub use state::State;
