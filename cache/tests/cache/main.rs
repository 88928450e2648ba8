//! Caches and sites on real logs, sockets and files.

#![cfg(feature = "program")]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "helpers of tests are tests")]

mod chaos;
mod command;
mod disk;
mod liars;
mod objects;
mod process;
mod proxy;
mod rig;
mod rights;
mod sites;
mod text;
