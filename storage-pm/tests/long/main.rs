//! The store under exhaustive damage, power cuts and `kill -9`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "tests")]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/small.rs"]
mod small;
#[path = "../ssd_common/mod.rs"]
mod ssd_common;

mod damage;
mod kill;
mod ssd_crash;
