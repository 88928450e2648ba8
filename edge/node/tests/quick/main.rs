//! The command `flexlog-edge` as real processes, on a real log.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests")]

mod board;
#[path = "../common/board.rs"]
mod board_client;
mod calls;
mod commands;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/fixture.rs"]
mod fixture;
mod http;
mod retries;
