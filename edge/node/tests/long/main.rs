//! The command `flexlog-edge` on a real log: failures, restarts and runaway functions.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/board.rs"]
mod board_client;
mod chaos;
mod compilation;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/fixture.rs"]
mod fixture;
mod lifecycle;
mod modules;
mod on_serve;
mod primaries;
mod timers;
