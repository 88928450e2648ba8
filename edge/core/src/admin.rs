//! The system calls behind listing, exporting and importing a domain. [`crate::system`] has the others.

use std::ops::Bound;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::alarm::{self, Alarm};
use crate::call::{Input, Reply};
use crate::data::{Data, Key, Value};
use crate::deployment;
use crate::limits::{KEY_BYTES, KEYS, PAGE_KEYS, REPLY_BYTES, SYSTEM_BYTES, VALUE_BYTES};
use crate::listing::Listing;
use crate::record::to_bytes;
use crate::reserved::{ALARM, IMPORT, expiry_key, millis};
use crate::run::{Run, Source, Stop};
use crate::system::{self, Code, ONCE, encode, failed, read_as};

const FUNCTION: &str = "~admin";
/// Precedes the encoded call. No `SystemCall` begins with it.
const TAG: u8 = 0x7f;

/// A system call that must be sent to the primary without a run at the edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminCall {
    /// Replies with the next users' keys as a `Vec<Key>` in postcard, which is empty at the end.
    List {
        /// The key prefix.
        prefix: String,
        /// The last key of the previous reply.
        after: Option<Key>,
    },
    /// Does nothing, but waits for all earlier calls: its job's snapshot has the writes of every acknowledged call.
    Snapshot,
    /// Begins or resumes the import with this id, in a domain without users' keys and alarms. No function runs until
    /// the import is finished. Replies `done` if it is finished already.
    BeginImport(u128),
    /// Writes up to 256 entries of an import. It may be repeated.
    Import(u128, Vec<Entry>),
    /// Finishes an import, and deploys a module whose parts are stored.
    FinishImport(u128, Option<Code>),
    /// Deletes those of these keys that have expired at this time since 1970. The leader makes this call.
    DeleteExpired(Vec<Key>, Duration),
    /// Gives those of up to 256 named alarms that have failed all their attempts again. Replies with their number, as
    /// a `u64` in postcard.
    RetryAlarms(Vec<String>),
    /// As [`system::SystemCall::Deploy`], even if the domain then has no named callers any more.
    DeployDroppingCallers(Code),
}

/// An item of a domain's data, as it is exported and imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Entry {
    /// A user's key.
    Value {
        /// The key.
        key: Key,
        /// The value.
        value: Value,
        /// The expiry time, since 1970.
        expires: Option<Duration>,
    },
    /// A pending or failed alarm.
    Alarm {
        /// The alarm's name.
        name: String,
        /// See [`Alarm::function`].
        function: String,
        /// See [`Alarm::time`].
        time: Duration,
        /// See [`Alarm::payload`].
        payload: Value,
        /// The number of failed attempts. Failure is permanent at [`ALARM_ATTEMPTS`](crate::limits::ALARM_ATTEMPTS).
        failures: u32,
        /// See [`Alarm::error`].
        error: Option<String>,
    },
    /// A reply stored for the retries of a call with an idempotency key.
    Reply {
        /// The reserved key.
        key: Key,
        /// The stored value, which is opaque.
        bytes: Value,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Import {
    Running(u128),
    Finished(u128),
}

impl AdminCall {
    /// Encodes this call as an [`Input`].
    #[must_use]
    pub fn input(&self) -> Input {
        Input { function: FUNCTION.into(), once: None, time: Duration::ZERO, bytes: encode(&(TAG, self)) }
    }

    /// The reverse of [`AdminCall::input`]; `None` for any other call.
    #[must_use]
    pub fn of(input: &Input) -> Option<Self> {
        let bytes = input.bytes.strip_prefix(&[TAG]).filter(|_| *input.function == *FUNCTION)?;
        postcard::from_bytes(bytes).ok()
    }

    pub(crate) fn is_snapshot(input: &Input) -> bool {
        *input.function == *FUNCTION && *input.bytes == to_bytes(&(TAG, Self::Snapshot))
    }

    pub(crate) fn execute<S: Source>(self, run: &mut Run<S>, time: Duration) -> Result<Reply, Stop> {
        let mut body = Value::default();
        match self {
            Self::List { prefix, after } => body = list(run, &prefix, after.as_deref())?,
            Self::Snapshot => {}
            Self::RetryAlarms(names) => body = encode(&retry_alarms(run, &names)?),
            Self::DeployDroppingCallers(code) => {
                refuse_during_import(run, 409)?;
                deployment::deploy(run, code, time, true)?;
            }
            Self::BeginImport(id) => body = begin_import(run, id)?,
            Self::Import(id, entries) => {
                require_running(read_as(run, IMPORT)?, id)?;
                if entries.len() > KEYS {
                    return Err(failed(413, format_args!("a call imports at most {KEYS} entries: split it")));
                }
                for entry in entries {
                    for (key, value) in entry.writes().map_err(|why| failed(400, why))? {
                        run.write(key, Some(value))?;
                    }
                }
            }
            Self::FinishImport(id, code) => finish_import(run, id, code, time)?,
            Self::DeleteExpired(keys, date) => {
                for key in keys.into_iter().take(KEYS) {
                    if read_as::<S, u64>(run, &expiry_key(&key))?.is_some_and(|expiry| expiry <= millis(date)) {
                        run.write(key, None)?;
                    }
                }
            }
        }
        Ok(Reply::new(200, body))
    }
}

impl Entry {
    /// Checks that the entry can be imported.
    ///
    /// # Errors
    /// The entry exceeds a limit, which the message names.
    pub fn check(&self) -> Result<(), String> {
        self.clone().writes().map(drop)
    }

    fn writes(self) -> Result<Vec<(Key, Value)>, String> {
        match self {
            Self::Value { key, value, expires } => {
                if !system::is_user_key(&key) {
                    return Err(format!("a key has 1 to {KEY_BYTES} bytes, and does not begin with ~"));
                }
                if value.len() > VALUE_BYTES {
                    return Err(format!("a value has at most {VALUE_BYTES} bytes: split it"));
                }
                let expiry = expires.map(|expires| (expiry_key(&key), encode(&millis(expires))));
                Ok([(key, value)].into_iter().chain(expiry).collect())
            }
            Self::Alarm { name, function, time, payload, failures, error } => {
                let mut alarm = Alarm::new(function, time, payload);
                alarm.failures = failures;
                alarm.error = error;
                alarm.check()?;
                Ok(vec![(alarm::key(&name)?, encode(&alarm))])
            }
            Self::Reply { key, bytes } => {
                let fits = key.len() <= KEY_BYTES && bytes.len() <= REPLY_BYTES + SYSTEM_BYTES;
                if !(fits && key.starts_with(ONCE) && crate::idempotency::is_older(&bytes, Duration::MAX)) {
                    return Err("a kept reply is damaged: remove it from the file, or export again".to_owned());
                }
                Ok(vec![(key, bytes)])
            }
        }
    }
}

/// All users' keys, alarms and kept replies, in the order of their keys. Expired keys that are not deleted yet are
/// included, with their expiry times.
pub fn entries(data: &Data) -> impl Iterator<Item = Entry> + Send + '_ {
    data.above(Bound::Unbounded).filter_map(|(key, entry)| {
        let value = entry.value.clone()?;
        if let Some(name) = alarm::name(key) {
            let Alarm { function, time, payload, failures, error, .. } = Alarm::decode(&value)?;
            Some(Entry::Alarm { name: name.to_owned(), function, time, payload, failures, error })
        } else if key.starts_with(ONCE) {
            Some(Entry::Reply { key: key.clone(), bytes: value })
        } else {
            system::is_user_key(key).then(|| Entry::Value { key: key.clone(), value, expires: data.expiry(key) })
        }
    })
}

/// Whether an import has begun and is not finished.
#[must_use]
pub fn is_importing(data: &Data) -> bool {
    data.get(IMPORT).value.is_some_and(|value| matches!(system::decode(&value), Ok(Import::Running(_))))
}

/// Fails with `status` while an import is running.
pub(crate) fn refuse_during_import<S: Source>(run: &mut Run<S>, status: u16) -> Result<(), Stop> {
    match read_as(run, IMPORT)? {
        Some(Import::Running(_)) => {
            Err(failed(status, "the domain is being imported: run `flexlog-edge import` again to finish"))
        }
        Some(Import::Finished(_)) | None => Ok(()),
    }
}

fn list<S: Source>(run: &mut Run<S>, prefix: &str, after: Option<&str>) -> Result<Value, Stop> {
    if prefix.starts_with('~') || prefix.len().max(after.map_or(0, str::len)) > KEY_BYTES {
        return Err(failed(400, format_args!("a prefix has at most {KEY_BYTES} bytes, and does not begin with ~")));
    }
    let page = run.read_page(&Listing { after, ..Listing::new(prefix, PAGE_KEYS) })?;
    Ok(encode(&page.entries.into_iter().map(|(key, _)| key).collect::<Vec<_>>()))
}

fn retry_alarms<S: Source>(run: &mut Run<S>, names: &[String]) -> Result<u64, Stop> {
    refuse_during_import(run, 409)?;
    let mut retried = 0;
    for name in names {
        // It may have been retried, replaced or cancelled since it was listed.
        if let Some(Alarm { function, time, payload, .. }) = run.alarm(name)?.filter(Alarm::has_failed) {
            run.set_alarm(name, Some(&Alarm::new(function, time, payload)))?;
            retried += 1;
        }
    }
    Ok(retried)
}

fn begin_import<S: Source>(run: &mut Run<S>, id: u128) -> Result<Value, Stop> {
    match read_as(run, IMPORT)? {
        Some(Import::Finished(finished)) if finished == id => return Ok(b"done"[..].into()),
        Some(Import::Running(running)) if running == id => return Ok(Value::default()),
        Some(Import::Running(_)) => {
            return Err(failed(409, "another file is being imported: import that file again, or delete the domain"));
        }
        Some(Import::Finished(_)) | None => {}
    }
    for prefix in ["", ALARM] {
        if !run.read_page(&Listing::new(prefix, 1))?.entries.is_empty() {
            return Err(failed(
                409,
                "the domain has keys or alarms: import into a new domain, or delete this one first",
            ));
        }
    }
    deployment::undeploy(run)?;
    run.write(IMPORT.into(), Some(encode(&Import::Running(id))))?;
    Ok(Value::default())
}

fn require_running(import: Option<Import>, id: u128) -> Result<(), Stop> {
    if import == Some(Import::Running(id)) {
        return Ok(());
    }
    Err(failed(409, "this import is not running: run `flexlog-edge import` again"))
}

fn finish_import<S: Source>(run: &mut Run<S>, id: u128, code: Option<Code>, time: Duration) -> Result<(), Stop> {
    let import = read_as(run, IMPORT)?;
    if import == Some(Import::Finished(id)) {
        return Ok(());
    }
    require_running(import, id)?;
    if let Some(code) = code {
        deployment::deploy(run, code, time, false)?;
    }
    run.write(IMPORT.into(), Some(encode(&Import::Finished(id))))
}
