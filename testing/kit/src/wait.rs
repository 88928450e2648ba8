//! Waiting for a condition that announces no change by itself.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// The time after which a wait counts as a hang, even on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of one check of a condition: a `bool`, an `Option`, or a `Result` whose error describes the current state.
pub trait Check {
    /// The value that the wait returns.
    type Value;

    /// The value if the condition holds, otherwise the current state.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Check for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Check for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "the condition does not hold".to_owned())
    }
}

impl<T, E: Display> Check for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|state| state.to_string())
    }
}

/// Repeats `check` until it succeeds. Fails the test after [`PATIENCE`].
#[track_caller]
pub fn until<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Value {
    until_within(PATIENCE, what, check)
}

/// Repeats `check` until it succeeds. Fails the test after `limit`.
#[track_caller]
pub fn until_within<C: Check>(limit: Duration, what: &str, check: impl FnMut() -> C) -> C::Value {
    match poll(limit, POLL_INTERVAL, check) {
        Ok(value) => value,
        Err(state) => panic!("waited {limit:?} for '{what}': {state}"),
    }
}

/// Repeats `check` after each `interval` until it succeeds. After `limit` it returns the last state as the error.
pub fn poll<C: Check>(limit: Duration, interval: Duration, mut check: impl FnMut() -> C) -> Result<C::Value, String> {
    let start = Instant::now();
    loop {
        let outcome = check().into_result();
        if outcome.is_ok() || start.elapsed() >= limit {
            return outcome;
        }
        std::thread::sleep(interval);
    }
}

/// Awaits a future. Fails the test after [`PATIENCE`].
#[cfg(feature = "async")]
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.unwrap_or_else(|_| panic!("waited {PATIENCE:?} for '{what}'"))
}

/// The asynchronous form of [`until`]. It also fails if one check hangs.
#[cfg(feature = "async")]
pub async fn eventually<C: Check>(what: &str, mut check: impl AsyncFnMut() -> C) -> C::Value {
    let mut state = "the first check did not return".to_owned();
    let poll = async {
        loop {
            match check().await.into_result() {
                Ok(value) => return value,
                Err(current) => state = current,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let outcome = tokio::time::timeout(PATIENCE, poll).await;
    outcome.unwrap_or_else(|_| panic!("waited {PATIENCE:?} for '{what}': {state}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_returns_the_first_value() {
        let mut attempts = 0..;
        assert_eq!(until("the third attempt", || attempts.next().filter(|attempt| *attempt >= 2)), 2);
    }

    #[test]
    #[should_panic(expected = "for 'a leader': no quorum")]
    fn a_wait_that_times_out_reports_the_last_state() {
        until_within(Duration::ZERO, "a leader", || Err::<(), _>("no quorum"));
    }
}
