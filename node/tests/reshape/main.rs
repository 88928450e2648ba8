//! A cluster that changes while clients use it: `cluster apply`, `color move`, `drain` and `cluster balance`, with real processes.

#![cfg(feature = "quic")]
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "tests")]

mod apply;
mod balance;
mod load;
mod moves;
mod rig;
#[path = "../support/mod.rs"]
mod support;
