//! Tests that cannot run on this machine, and tests that run only a sample of their cases.

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::tool;

/// Reports that a test is skipped for this reason. Fails the test instead if `FLEXLOG_REQUIRE_ALL` is set.
#[track_caller]
pub fn skipped(reason: &str) {
    assert!(std::env::var_os("FLEXLOG_REQUIRE_ALL").is_none(), "{reason}, and FLEXLOG_REQUIRE_ALL is set");
    // Not `eprintln!`: the test harness hides the macro's output when a test passes.
    std::io::stderr().write_all(format!("SKIPPED: {reason}\n").as_bytes()).unwrap();
}

/// Finds a program on `PATH`. If it is missing, reports the test as [`skipped`] and names the Debian package.
#[track_caller]
pub fn require(program: &str, package: &str) -> Option<PathBuf> {
    let path = tool(program);
    if path.is_none() {
        skipped(&format!("`{program}` is not installed: apt-get install {package}"));
    }
    path
}

/// Whether `FLEXLOG_EXHAUSTIVE` is set, which asks tests to run all their cases rather than a sample.
pub fn is_exhaustive() -> bool {
    std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some()
}

/// The number of repetitions: `all` in an [exhaustive](is_exhaustive) run, otherwise a tenth of it.
pub fn rounds(all: usize) -> usize {
    if is_exhaustive() { all } else { all / 10 }
}

/// The first seed of a simulation: `FLEXLOG_SEED` in an [exhaustive](is_exhaustive) run that has one, otherwise 0.
pub fn first_seed() -> u64 {
    if is_exhaustive() { number_in("FLEXLOG_SEED").unwrap_or(0) } else { 0 }
}

/// The time for which a chaos test injects faults: `FLEXLOG_CHAOS_SECONDS`, or else `default_seconds`.
pub fn chaos_duration(default_seconds: u64) -> Duration {
    Duration::from_secs(number_in("FLEXLOG_CHAOS_SECONDS").unwrap_or(default_seconds))
}

/// The seed of a chaos test: `FLEXLOG_CHAOS_SEED`, or else one from the clock.
pub fn chaos_seed() -> u64 {
    let from_clock = || u64::from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().subsec_nanos());
    number_in("FLEXLOG_CHAOS_SEED").unwrap_or_else(from_clock)
}

fn number_in(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("invalid {variable} '{value}': expected a number")))
}
