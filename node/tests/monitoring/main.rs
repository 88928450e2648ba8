//! What a node shows of itself: metrics, health, logs and spans.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "tests")]

mod foresight;
mod health;
mod logs;
mod metrics;
mod prometheus;
mod rights;
mod scrape;
#[path = "../support/mod.rs"]
mod support;
mod traces;
