//! The command `flexlog-edge` as real processes, on a real log.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod calls;
mod chaos;
mod modules;
mod primaries;
mod rig;
