//! Quick tests of functions: the HTTP API, the command, handlers, triggers, and the store in a file.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "a test that panics has failed")]

#[cfg(feature = "local")]
mod access;
mod broken;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/cells.rs"]
mod cells;
#[cfg(feature = "local")]
mod handlers;
#[cfg(feature = "local")]
mod http;
#[cfg(feature = "local")]
mod log_store;
mod redb;
#[cfg(feature = "local")]
mod runtime;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/served.rs"]
mod served;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/support.rs"]
mod support;
#[cfg(feature = "local")]
mod triggers;
