//! Workers that are killed, the page in a browser, and the stores in PostgreSQL and Valkey (features `postgres` and
//! `valkey`).

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "a test that panics has failed")]

#[cfg(feature = "local")]
#[path = "../../../examples/applications.rs"]
mod applications;
#[cfg(feature = "local")]
mod browser;
#[cfg(any(feature = "postgres", feature = "valkey"))]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/cells.rs"]
mod cells;
#[cfg(all(feature = "postgres", feature = "local"))]
mod chaos;
#[cfg(feature = "local")]
mod handlers;
#[cfg(feature = "local")]
mod log_store;
#[cfg(feature = "local")]
mod on_serve;
#[cfg(feature = "local")]
mod operators;
#[cfg(feature = "local")]
mod outside;
#[cfg(feature = "local")]
mod page;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(all(feature = "valkey", feature = "local"))]
mod programs;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/served.rs"]
mod served;
#[cfg(any(feature = "postgres", feature = "valkey"))]
mod server;
#[cfg(feature = "local")]
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/support.rs"]
mod support;
#[cfg(feature = "local")]
mod transfer;
#[cfg(feature = "local")]
mod triggers;
#[cfg(feature = "valkey")]
mod valkey;
