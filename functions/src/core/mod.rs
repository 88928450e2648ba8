//! The runtime without sockets, clocks, threads or randomness, which it gets from [`Host`], [`Log`] and [`Store`].

pub(crate) mod admin;
mod attempt;
mod binding;
pub(crate) mod calling;
mod collect;
pub(crate) mod context;
pub(crate) mod diagnosis;
mod effect;
pub(crate) mod engine;
mod hazards;
pub(crate) mod history;
mod inbox;
pub(crate) mod index;
mod journal;
pub(crate) mod json;
mod lanes;
pub(crate) mod leftovers;
pub(crate) mod limits;
pub(crate) mod log_store;
mod messages;
mod metrics;
pub(crate) mod modes;
pub(crate) mod order;
mod outage;
pub(crate) mod outside;
pub(crate) mod promises;
mod recipients;
pub(crate) mod record;
mod request;
mod rerun;
mod scan;
pub(crate) mod settings;
pub(crate) mod signals;
#[cfg(test)]
mod sim;
mod state;
mod status;
#[cfg(test)]
mod tests;
pub(crate) mod trace;
pub(crate) mod triggers;

pub use outside::{Appended, Cell, Followed, Host, Last, Log, NotAppended, Read, Store, StoreError};

/// A duration in milliseconds, rounded up and saturated.
pub(crate) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
