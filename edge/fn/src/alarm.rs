//! Calls at a later time.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const KEY_PREFIX: &str = "~alarm/";

/// A call of an [alarm function](crate::export_alarms) that the primary makes at or after a time.
///
/// The function's writes commit exactly once, and remove the alarm unless the function sets it again. If it panics or
/// exceeds a limit, it is retried after 1, 2, 4, 8, 16 and 32 seconds. Then the alarm is reported to the operator, and
/// stays as [failed](Alarm::has_failed).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Alarm {
    pub(crate) name: String,
    pub(crate) function: String,
    pub(crate) time: Duration,
    pub(crate) payload: Vec<u8>,
    pub(crate) failures: u32,
    pub(crate) has_failed: bool,
    pub(crate) error: Option<String>,
    pub(crate) fired_at: Duration,
    pub(crate) seed: u64,
    pub(crate) random: Option<[u8; 32]>,
}

impl Alarm {
    /// An alarm without a payload. `name` has 1 to 200 bytes, and is unique in the domain. `time` is since 1970, such
    /// as `call.time() + delay`, and is cut to milliseconds.
    #[must_use]
    pub fn new(name: impl Into<String>, function: &str, time: Duration) -> Self {
        let time = Duration::from_millis(crate::millis(time));
        Self { name: name.into(), function: function.to_owned(), time, ..Self::default() }
    }

    /// Sets the payload, of at most 64 KiB.
    #[must_use]
    pub fn with_payload(self, payload: impl Into<Vec<u8>>) -> Self {
        Self { payload: payload.into(), ..self }
    }

    /// Sets the payload to a value as JSON.
    ///
    /// # Panics
    /// The value has no JSON form.
    #[must_use]
    pub fn with_json<T: Serialize + ?Sized>(self, value: &T) -> Self {
        self.with_payload(crate::db::to_json(value))
    }

    /// For tests: sets the random bits, which are 0 otherwise.
    #[must_use]
    pub fn with_random(self, random: [u8; 32]) -> Self {
        Self { random: Some(random), ..self }
    }

    /// The key by which [`Db::will_write`](crate::Db::will_write) names the alarm with this name.
    #[must_use]
    pub fn key(name: &str) -> String {
        format!("{KEY_PREFIX}{name}")
    }

    /// The alarm's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name of the alarm's function.
    #[must_use]
    pub fn function(&self) -> &str {
        &self.function
    }

    /// The scheduled time, since 1970.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.time
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The payload, parsed as JSON.
    ///
    /// # Errors
    /// The payload is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.payload)
    }

    /// The number of failed attempts so far.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether all attempts have failed. It then waits until it is set again, or an operator retries it.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The message of the last failure.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// In its function: when this attempt began, since 1970, by the primary's clock. Zero elsewhere.
    #[must_use]
    pub fn fired_at(&self) -> Duration {
        self.fired_at
    }

    /// In its function: a random number, generated for this attempt. Zero elsewhere.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// In its function: 256 secret bits for this attempt, as [`Call::random`](crate::Call::random).
    #[must_use]
    pub fn random(&self) -> [u8; 32] {
        crate::random(self.random)
    }
}
