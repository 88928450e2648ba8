//! Functions by HTTP, the command, and the store in a file.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "a test that panics has failed")]

mod broken;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/cells.rs"]
mod cells;
#[cfg(feature = "local")]
mod http;
mod redb;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/served.rs"]
mod served;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/support.rs"]
mod support;
