//! Alarms: calls of a module's function that the leader makes at or after a time.
//!
//! An alarm is the value of `~alarm/NAME`, so it is set, locked, validated and checkpointed like any other. The run
//! that fires it deletes that key in the commit of the function's writes, and therefore commits once.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::call::{Input, Reply};
use crate::data::{Key, Value, Writes};
use crate::limits::{ALARM_ATTEMPTS, ALARM_NAME_BYTES, ALARM_PAYLOAD_BYTES, NAME_BYTES};
use crate::reserved::{ALARM, millis};
use crate::system;

/// The delay after the first failure. It doubles with each further failure.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum stored length of a failure's message.
const ERROR_BYTES: usize = 512;

/// A pending or failed alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alarm {
    /// The module's alarm function that is called.
    pub function: String,
    /// The scheduled time, since 1970.
    pub time: Duration,
    /// The bytes that are passed to the function.
    pub payload: Value,
    /// The number of failed attempts.
    pub failures: u32,
    /// The message of the last failure.
    pub error: Option<String>,
    /// The time of the next attempt.
    due: Duration,
}

impl Alarm {
    /// An alarm that has not been attempted yet.
    #[must_use]
    pub fn new(function: String, time: Duration, payload: Value) -> Self {
        Self { function, time, payload, failures: 0, error: None, due: time }
    }

    /// Whether all attempts have failed. It then stays in the data until it is retried, replaced or cancelled.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failures >= ALARM_ATTEMPTS
    }

    /// Decodes the value of a key under `~alarm/`.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Self> {
        postcard::from_bytes(value).ok()
    }

    /// The time of the next attempt, in milliseconds since 1970.
    pub(crate) fn due(&self) -> Option<u64> {
        (!self.has_failed()).then(|| millis(self.due))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        if !(1..=NAME_BYTES).contains(&self.function.len()) {
            return Err(format!("an alarm's function has a name of 1 to {NAME_BYTES} bytes"));
        }
        if self.payload.len() > ALARM_PAYLOAD_BYTES {
            return Err(format!("an alarm's payload has at most {ALARM_PAYLOAD_BYTES} bytes: keep the rest in a key"));
        }
        if self.error.as_ref().is_some_and(|error| error.len() > ERROR_BYTES) {
            return Err(format!("an alarm's error has at most {ERROR_BYTES} bytes: shorten it"));
        }
        Ok(())
    }

    /// The call that fires the alarm under `key`. Its input is the date in milliseconds and a seed.
    pub(crate) fn input(&self, key: Key, date: u64, seed: u64) -> Input {
        let bytes = [date, seed].map(u64::to_le_bytes).concat();
        Input {
            function: self.function.as_str().into(),
            once: Some(key),
            time: Duration::from_millis(date),
            bytes: bytes.into(),
        }
    }

    /// Whether `input` is the call for this alarm, which may have been replaced since the leader made that call.
    pub(crate) fn is_fired_by(&self, input: &Input) -> bool {
        *self.function == *input.function && self.due().is_some_and(|due| due <= millis(input.time))
    }

    /// The only write of an attempt that has failed with `reply`: it schedules the next.
    pub(crate) fn record_failure(mut self, key: Key, input: &Input, reply: &Reply) -> Writes {
        let error = String::from_utf8_lossy(&reply.body);
        self.error = Some(error[..error.floor_char_boundary(ERROR_BYTES)].trim_end().to_owned());
        self.due = input.time.saturating_add(FIRST_BACKOFF * (1 << self.failures.min(ALARM_ATTEMPTS)));
        self.failures += 1;
        Writes::from([(key, Some(system::encode(&self)))])
    }
}

/// The key of the alarm with this name, as `will_write` takes it.
///
/// # Errors
/// The name is empty or too long.
pub fn key(name: &str) -> Result<Key, String> {
    if !(1..=ALARM_NAME_BYTES).contains(&name.len()) {
        return Err(format!("an alarm's name has 1 to {ALARM_NAME_BYTES} bytes, not {}", name.len()));
    }
    Ok(format!("{ALARM}{name}").into())
}

/// The name of the alarm under `key`; `None` for any other key.
#[must_use]
pub fn name(key: &str) -> Option<&str> {
    key.strip_prefix(ALARM)
}

/// The key of the alarm that a call fires. An edge cannot be made to send such a call: it hashes idempotency keys into
/// another prefix.
#[must_use]
pub fn fired_by(input: &Input) -> Option<&Key> {
    input.once.as_ref().filter(|key| key.starts_with(ALARM))
}
