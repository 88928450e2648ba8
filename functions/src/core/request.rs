//! The operations that a function can request.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use flexlog_protocol::limits::{BASE_TAGS, MAX_RECORD_BYTES, MAX_TAG_BYTES};

use super::effect::{Effect, Retry};
use super::inbox::RECEIVE;
use super::json::value_hash;
use super::messages;
use super::record::{Id, Signature, check_size, hash};
use super::signals::{self, Recipient};
use crate::Error;

/// The most entries in a page of a scan.
const MAX_SCAN: u32 = 1000;
/// The most records in one append to another color.
pub(super) const MAX_APPENDED: usize = 1000;

/// A record that a function appends to a color.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing {
    pub(crate) payload: Bytes,
    pub(crate) tags: Vec<String>,
    pub(crate) headers: Vec<(String, Option<Vec<u8>>)>,
}

impl Outgoing {
    /// A record with this payload and no tags.
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self { payload: payload.into(), tags: Vec::new(), headers: Vec::new() }
    }

    /// Adds a tag of 1 to 64 bytes. A record may have seven.
    #[must_use]
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }
}

pub(crate) enum Request {
    Read {
        table: Cow<'static, str>,
        key: String,
    },
    Write {
        table: Cow<'static, str>,
        key: String,
        value: Option<String>,
    },
    Scan {
        table: Cow<'static, str>,
        prefix: String,
        after: Option<String>,
        limit: u32,
    },
    Run {
        name: String,
        effect: Effect,
        retry: Retry,
        /// A handler has already begun the first try.
        is_started: bool,
        /// See [`Signature::fingerprint`].
        fingerprint: u32,
    },
    Call {
        function: String,
        key: Option<String>,
        input: String,
        after: Option<Duration>,
        waits: bool,
    },
    Sleep(Duration),
    /// Milliseconds since 1970.
    SleepUntil(u64),
    Promise,
    /// Waits for the signal with this name.
    Signal(String),
    SendSignal {
        to: Recipient,
        name: String,
        value: String,
    },
    /// Takes the next message with this name.
    Receive(String),
    SendMessage {
        to: Recipient,
        name: String,
        value: String,
    },
    Append {
        color: String,
        records: Vec<Outgoing>,
    },
    Cancel(Id),
    Sync,
    /// Does nothing. Journals of version 1 of the handler protocol have one for each request.
    Ask,
    /// Takes the position of a request that was invalid.
    Invalid(Error),
}

impl Request {
    /// Refuses a request that is beyond a limit.
    pub fn check(&self) -> Result<(), Error> {
        match self {
            Self::Read { table, .. } | Self::Write { table, .. } | Self::Scan { table, .. }
                if table.starts_with("flexlog.") =>
            {
                Err(Error::Failed(format!("table names that begin with 'flexlog.' are reserved: rename '{table}'")))
            }
            Self::Write { table, key, value } => {
                check_size("a value with its key", 2 * table.len() + key.len() + value.as_ref().map_or(0, String::len))
            }
            Self::Scan { limit, .. } if !(1..=MAX_SCAN).contains(limit) => {
                Err(Error::Failed(format!("invalid limit {limit} of a scan: expected 1 to {MAX_SCAN}")))
            }
            Self::Call { function, key, input, .. } => {
                check_size("a call's input", 2 * function.len() + key.as_ref().map_or(0, String::len) + input.len())
            }
            Self::Append { color, records } => check_records(records)
                .map_err(|why| Error::Failed(format!("cannot append to color '{color:.300}': {why}"))),
            Self::Signal(name) => signals::check_name("signal", name),
            Self::Receive(name) => signals::check_name("message", name),
            Self::SendMessage { name, value, .. } => messages::check(name, value),
            Self::SendSignal { name, value, .. } => signals::check(name, value),
            _ => Ok(()),
        }
    }

    /// Whether the function can drop it, and a cancellation can end it.
    pub fn is_wait(&self) -> bool {
        use Request::{Call, Promise, Receive, Run, Signal, Sleep, SleepUntil};
        matches!(
            self,
            Sleep(_) | SleepUntil(_) | Promise | Signal(_) | Receive(_) | Run { .. } | Call { waits: true, .. }
        )
    }

    /// Whether it takes place even if it is not awaited, so that its refusal could go unnoticed.
    pub fn is_change(&self) -> bool {
        use Request::{Append, Call, Invalid, SendMessage, SendSignal, Write};
        matches!(
            self,
            Write { .. }
                | Append { .. }
                | SendSignal { .. }
                | SendMessage { .. }
                | Call { waits: false, .. }
                | Invalid(_)
        )
    }

    /// The part that must be the same in a replay.
    pub fn signature(&self) -> Signature {
        self.signature_with(|json| Cow::Owned(value_hash(json).to_string()))
    }

    /// The signature in formats 1 and 2, which compared JSON as text.
    pub fn legacy_signature(&self) -> Signature {
        self.signature_with(|json| Cow::Borrowed(json))
    }

    fn signature_with(&self, digest: fn(&str) -> Cow<'_, str>) -> Signature {
        let (what, arguments) = match self {
            Self::Read { table, key } => (format!("read {table}"), hash(&[key])),
            Self::Write { table, key, value: Some(value) } => (format!("write {table}"), hash(&[key, &digest(value)])),
            Self::Write { table, key, value: None } => (format!("delete {table}"), hash(&[key])),
            Self::Scan { table, prefix, after, limit } => {
                (format!("scan {table}"), hash(&[prefix, after.as_deref().unwrap_or_default(), &limit.to_string()]))
            }
            Self::Run { name, .. } => (format!("run {name}"), 0),
            Self::Call { function, key, input, after, waits } => {
                let kind = if *waits { "call" } else { "send" };
                let after = format!("{after:?}");
                (format!("{kind} {function}"), hash(&[key.as_deref().unwrap_or_default(), &digest(input), &after]))
            }
            Self::Sleep(duration) => ("sleep".to_owned(), duration.as_millis()),
            Self::SleepUntil(time) => ("sleep until".to_owned(), u128::from(*time)),
            Self::Promise => ("promise".to_owned(), 0),
            Self::Append { color, records } => {
                let hashes = records.iter().map(|record| {
                    // A payload is often JSON, whose members may come in another order in a replay.
                    let payload = value_hash(&String::from_utf8_lossy(&record.payload));
                    format!("{payload} {}", record.tags.join(" "))
                });
                (format!("append {color}"), hash(&[&hashes.collect::<String>()]))
            }
            Self::Signal(name) => (format!("signal {name}"), 0),
            Self::Receive(name) => (format!("{RECEIVE}{name}"), 0),
            Self::SendSignal { to, name, value } | Self::SendMessage { to, name, value } => {
                let kind = if matches!(self, Self::SendSignal { .. }) { "notify" } else { "post" };
                let to = match to {
                    Recipient::Call(id) => id.0,
                    Recipient::Key { function, key } => hash(&[function, key]),
                };
                (format!("{kind} {name}"), to ^ hash(&[&digest(value)]))
            }
            Self::Cancel(id) => ("cancel".to_owned(), id.0),
            Self::Sync => ("sync".to_owned(), 0),
            Self::Ask => (ASK.to_owned(), 0),
            Self::Invalid(_) => ("invalid operation".to_owned(), 0),
        };
        let fingerprint = if let Self::Run { fingerprint, .. } = self { *fingerprint } else { 0 };
        Signature { what, arguments: arguments as u32, fingerprint, memo: Box::default(), failure: None }
    }
}

/// The name of [`Request::Ask`] in journals.
pub(super) const ASK: &str = "ask";

fn check_records(records: &[Outgoing]) -> Result<(), String> {
    let bytes: usize = records.iter().map(|record| record.payload.len()).sum();
    if !(1..=MAX_APPENDED).contains(&records.len()) || bytes > MAX_RECORD_BYTES {
        let count = records.len();
        return Err(format!(
            "{count} records with {bytes} bytes: append 1 to {MAX_APPENDED} records, with at most {MAX_RECORD_BYTES} bytes"
        ));
    }
    let is_valid = |tag: &String| (1..=MAX_TAG_BYTES).contains(&tag.len());
    // The runtime adds a tag of its own.
    if records.iter().any(|record| record.tags.len() >= BASE_TAGS || !record.tags.iter().all(is_valid)) {
        return Err(format!("give a record at most {} tags, each of 1 to {MAX_TAG_BYTES} bytes", BASE_TAGS - 1));
    }
    Ok(())
}
