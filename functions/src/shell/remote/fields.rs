//! The fields of operations that both versions of the protocol have.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::Retry;
use crate::core::context::{Outgoing, TryError};

pub(super) type Json = Box<RawValue>;

/// The number of entries in a page of a scan, unless the operation names one.
pub(super) const SCAN_LIMIT: u32 = 100;

/// The text of a value. An absent one is `null`.
pub(super) fn json_text(value: Option<Json>) -> String {
    value.map_or_else(|| "null".to_owned(), |value| Box::<str>::from(value).into())
}

/// A text as a JSON string.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// A negative number counts as 0.
pub(super) fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// Refuses a policy under which each attempt would be sent, time out at once, and be repeated.
pub(super) fn check_retry(retry: Retry) -> Result<Retry, String> {
    if retry.timeout.is_zero() { Err("an effect's timeout must be above 0".to_owned()) } else { Ok(retry) }
}

/// The failure that a handler reports for an attempt.
pub(super) fn attempt_error(why: String, is_final: bool, after: Option<Duration>, stack: Option<String>) -> TryError {
    if is_final { TryError::Final { why, stack } } else { TryError::Retry { why, after, stack } }
}

/// A record of an `append`.
#[derive(Deserialize)]
#[serde(try_from = "WrittenRecord")]
pub(super) struct Record(pub Outgoing);

#[derive(Deserialize)]
struct WrittenRecord {
    text: Option<String>,
    base64: Option<String>,
    tags: Option<Vec<String>>,
}

impl TryFrom<WrittenRecord> for Record {
    type Error = String;

    fn try_from(record: WrittenRecord) -> Result<Self, String> {
        let payload = match (record.text, record.base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(base64)) => STANDARD.decode(base64).map_err(|error| format!("invalid base64: {error}"))?,
            _ => return Err("a record has either 'text' or 'base64'".to_owned()),
        };
        Ok(Self(Outgoing { payload: payload.into(), tags: record.tags.unwrap_or_default(), headers: Vec::new() }))
    }
}
