//! The quick tests of the server and the command: they need Rust alone and wait for no timeout.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "a test that panics has failed")]

mod atomic;
mod atomic_keys;
mod bad_input;
mod builder;
#[cfg(feature = "quic")]
mod cert;
mod colors;
mod compaction;
mod config;
mod connections;
mod creation;
mod embedded;
mod headers;
mod input;
mod inspect;
mod json;
mod kafka;
mod labels;
mod links;
mod manual;
mod migration;
mod perf;
mod removal;
mod rights;
mod serve;
mod small_files;
mod suggestions;
mod tags;
mod variables;
