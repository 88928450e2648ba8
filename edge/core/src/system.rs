//! The reserved keys, and the system calls that work on them. They are ordinary calls, so a deployment is a write.
//!
//! | key | value |
//! |---|---|
//! | `~code` | the [`Code`] that is deployed, and the headers and cookies that identify its callers |
//! | `~deployments` | the last [`Deployment`]s, the newest first |
//! | `~part/HASH/N` | a part of a module |
//! | `~parts` | the keys of all parts; the one that was stored last is at the end |
//! | `~once/HASH` | the reply to a call with an idempotency key, or the key of that reply |
//! | `~alarm/NAME` | an [`Alarm`](crate::alarm::Alarm) |
//! | `~ttl/KEY` | when a key expires, in milliseconds since 1970 |
//! | `~import` | the id and state of the last import |
//! | `~range/…`, `~format`, `~format3`, `~date` | never stored; among a call's reads, and `~date` in expiry marks |

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admin::{self, AdminCall};
use crate::call::{Input, Reply};
use crate::data::{Data, Key, Value};
pub use crate::deployment::{Deployment, deployments, staged};
use crate::limits::{KEY_BYTES, KEYS, MODULE_BYTES, VALUE_BYTES};
use crate::record::to_bytes;
use crate::run::{Run, Source, Stop};
use crate::{deployment, idempotency};

/// The key of the [`Code`].
pub const CODE: &str = "~code";
/// The key that lists the stored parts. It is written with each new part.
pub const PARTS: &str = "~parts";
pub(crate) const ONCE: &str = "~once/";
pub(crate) const PART_BYTES: usize = 250_000;
const FUNCTION: &str = "~system";

/// The identity of a module, and its fuel limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The BLAKE3 hash of the module.
    pub hash: [u8; 32],
    /// The module's size in bytes.
    pub bytes: u32,
    /// The fuel of one run. It is stored with the module, so all nodes agree on it.
    pub fuel: u64,
}

impl Code {
    /// Describes a module.
    #[must_use]
    pub fn of(module: &[u8], fuel: u64) -> Self {
        Self { hash: blake3::hash(module).into(), bytes: u32::try_from(module.len()).unwrap_or(u32::MAX), fuel }
    }

    /// The deployed code.
    #[must_use]
    pub fn in_data(data: &Data) -> Option<Self> {
        decode(&data.get(CODE).value?).ok()
    }

    /// The hash in hexadecimal, shortened to 128 bits.
    #[must_use]
    pub fn name(&self) -> String {
        hex(self.hash.into())
    }

    /// The keys of the module's parts, in order.
    pub fn parts(&self) -> impl Iterator<Item = Key> + use<> {
        let name = self.name();
        let count = (self.bytes as usize).min(MODULE_BYTES).div_ceil(PART_BYTES);
        (0..count).map(move |nth| format!("~part/{name}/{nth}").into())
    }

    /// The module, if these are its parts.
    pub fn join(&self, parts: impl IntoIterator<Item = Value>) -> Option<Vec<u8>> {
        let mut module = Vec::new();
        parts.into_iter().for_each(|part| module.extend_from_slice(&part));
        (Self::of(&module, self.fuel) == *self).then_some(module)
    }

    /// The module, from the data that has it.
    #[must_use]
    pub fn module(&self, data: &Data) -> Option<Vec<u8>> {
        self.join(self.parts().filter_map(|key| data.get(&key).value))
    }
}

fn hex(hash: blake3::Hash) -> String {
    hash.to_hex()[..32].to_owned()
}

/// The key for the reply to a request, from its idempotency key and the fields that identify the request.
pub fn once_key<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Key {
    let mut hasher = blake3::Hasher::new();
    for field in fields {
        hasher.update(&(field.len() as u64).to_le_bytes()).update(field);
    }
    format!("{ONCE}{}", hex(hasher.finalize())).into()
}

/// A call that works on the data without a module. [`AdminCall`] has more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SystemCall {
    /// Replies with the value of any key, or with 404.
    Get(Key),
    /// Sets or deletes a key that is not the system's.
    Put(Key, Option<Value>),
    /// Stores a part of a module that is going to be deployed.
    Part {
        /// The module.
        code: Code,
        /// The part's index, from 0.
        nth: u32,
        /// The part's bytes.
        bytes: Value,
    },
    /// Checks the parts of a module, makes it the domain's, and deletes the parts of all but the last deployments.
    /// It is refused if the live module names its callers, and this one does not.
    Deploy(Code),
    /// Deletes those of these replies that are older than a time.
    Expire(Vec<Key>, Duration),
}

impl SystemCall {
    /// The calls that deploy a module, in order.
    #[must_use]
    pub fn deployment(module: &[u8], fuel: u64) -> Vec<Self> {
        let code = Code::of(module, fuel);
        let parts =
            (0..).zip(module.chunks(PART_BYTES)).map(|(nth, part)| Self::Part { code, nth, bytes: part.into() });
        parts.chain([Self::Deploy(code)]).collect()
    }

    /// Encodes this call as an [`Input`].
    #[must_use]
    pub fn input(&self) -> Input {
        Input { function: FUNCTION.into(), once: None, time: Duration::ZERO, bytes: encode(self) }
    }
}

pub(crate) fn is_user_key(key: &str) -> bool {
    (1..=KEY_BYTES).contains(&key.len()) && !key.starts_with('~')
}

pub(crate) fn encode(value: &impl Serialize) -> Value {
    to_bytes(value).into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Stop> {
    decode_front(bytes).map(|(value, _)| value)
}

/// Decodes a value, and returns the bytes after it too.
pub(crate) fn decode_front<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Stop> {
    postcard::take_from_bytes(bytes).map_err(|_| failed(500, "a value of the system cannot be read: update this node"))
}

pub(crate) fn failed(status: u16, why: impl std::fmt::Display) -> Stop {
    Stop::Failed(Reply::error(status, why))
}

pub(crate) fn execute<S: Source>(run: &mut Run<S>, input: &Input) -> Result<Reply, Stop> {
    if let Some(call) = AdminCall::of(input) {
        return call.execute(run, input.time);
    }
    let is_key = |key: &Key| (1..=KEY_BYTES).contains(&key.len());
    match decode(&input.bytes)? {
        SystemCall::Get(key) if is_key(&key) => {
            return Ok(run
                .read(key)?
                .map_or_else(|| Reply::error(404, "it has no value"), |value| Reply::new(200, value)));
        }
        SystemCall::Put(_, Some(value)) if value.len() > VALUE_BYTES => {
            return Err(failed(413, format_args!("a value has at most {VALUE_BYTES} bytes: split it")));
        }
        SystemCall::Put(key, value) if is_user_key(&key) => run.write(key, value)?,
        SystemCall::Part { code, nth, bytes } => deployment::put_part(run, &code, nth, bytes)?,
        SystemCall::Deploy(code) => {
            admin::refuse_during_import(run, 409)?;
            deployment::deploy(run, code, input.time, false)?;
        }
        SystemCall::Expire(keys, before) => {
            for key in keys.into_iter().filter(|key| is_key(key) && key.starts_with(ONCE)).take(KEYS) {
                if run.read(key.clone())?.is_some_and(|once| idempotency::is_older(&once, before)) {
                    run.write(key, None)?;
                }
            }
        }
        SystemCall::Get(_) | SystemCall::Put(..) => {
            return Err(failed(400, format_args!("a key has 1 to {KEY_BYTES} bytes, and does not begin with ~")));
        }
    }
    Ok(Reply::new(200, Value::default()))
}

pub(crate) fn read_as<S: Source, T: for<'a> Deserialize<'a>>(run: &mut Run<S>, key: &str) -> Result<Option<T>, Stop> {
    run.read(key.into())?.map(|value| decode(&value)).transpose()
}
