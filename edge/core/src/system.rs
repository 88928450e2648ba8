//! The system's keys, and the calls that work on them. They are calls like any other, so a deployment is a write.
//!
//! | key | value |
//! |---|---|
//! | `~code` | the [`Code`] that is deployed |
//! | `~part/HASH/N` | a part of a module |
//! | `~parts` | the keys of all parts, the oldest first |
//! | `~once/HASH` | the reply to a call with an idempotency key |

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::call::{Input, Reply};
use crate::data::{Data, Key, Value};
use crate::limits::{KEY_BYTES, KEYS, MODULE_BYTES, VALUE_BYTES};
use crate::record::to_bytes;
use crate::run::{Run, Source, Stop};

/// The key of the [`Code`].
pub const CODE: &str = "~code";
pub(crate) const ONCE: &str = "~once/";
const PARTS: &str = "~parts";
const FUNCTION: &str = "~system";
const PART_BYTES: usize = 250_000;
/// Parts that are kept: those of the module, and of three deployments under way.
const MOST_PARTS: usize = 4 * MODULE_BYTES / PART_BYTES;

/// A module, and how it is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// BLAKE3 of its bytes.
    pub hash: [u8; 32],
    /// How many those are.
    pub bytes: u32,
    /// What a run may use. It is data, so all nodes agree on it.
    pub fuel: u64,
}

impl Code {
    /// Of a module.
    #[must_use]
    pub fn of(module: &[u8], fuel: u64) -> Self {
        Self { hash: blake3::hash(module).into(), bytes: u32::try_from(module.len()).unwrap_or(u32::MAX), fuel }
    }

    /// What is deployed.
    #[must_use]
    pub fn in_data(data: &Data) -> Option<Self> {
        decode(&data.get(CODE).value?).ok()
    }

    /// Its hash in hexadecimal, shortened to 128 bits.
    #[must_use]
    pub fn name(&self) -> String {
        hex(self.hash.into())
    }

    /// The keys of its parts, in order.
    pub fn parts(&self) -> impl Iterator<Item = Key> + use<> {
        let (name, count) = (self.name(), (self.bytes as usize).min(MODULE_BYTES).div_ceil(PART_BYTES));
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

/// The key for the reply to a request, from its idempotency key and all that tells it from other requests.
pub fn once_key<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Key {
    let mut hasher = blake3::Hasher::new();
    for field in fields {
        hasher.update(&(field.len() as u64).to_le_bytes()).update(field);
    }
    format!("{ONCE}{}", hex(hasher.finalize())).into()
}

/// A reply that is kept for retries.
#[derive(Serialize, Deserialize)]
pub(crate) struct Once {
    pub(crate) time: Duration,
    pub(crate) reply: Reply,
}

/// Whether a value of `~once/` was put before a time.
pub(crate) fn is_older(once: &[u8], than: Duration) -> bool {
    postcard::take_from_bytes::<Duration>(once).is_ok_and(|(time, _)| time < than)
}

/// What the system's function does.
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
        /// Which part, from 0.
        nth: u32,
        /// It.
        bytes: Value,
    },
    /// Checks the parts of a module, makes it the domain's, and deletes all other parts.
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

    /// As a call's input.
    #[must_use]
    pub fn input(&self) -> Input {
        Input { function: FUNCTION.into(), once: None, time: Duration::ZERO, bytes: encode(self) }
    }
}

/// Whether a write is done even in a full domain. Parts are few, and a new module may be what makes room.
pub(crate) fn is_deployment(key: &str) -> bool {
    key.starts_with("~part") || key == CODE
}

pub(crate) fn encode(value: &impl Serialize) -> Value {
    to_bytes(value).into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Stop> {
    postcard::from_bytes(bytes).map_err(|_| failed(500, "a value of the system cannot be read: update this node"))
}

fn failed(status: u16, why: impl std::fmt::Display) -> Stop {
    Stop::Failed(Reply::error(status, why))
}

pub(crate) fn execute<S: Source>(run: &mut Run<S>, input: &Input) -> Result<Reply, Stop> {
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
        SystemCall::Put(key, value) if is_key(&key) && !key.starts_with('~') => run.write(key, value)?,
        SystemCall::Part { code, nth, bytes } => put_part(run, &code, nth, bytes)?,
        SystemCall::Deploy(code) => deploy(run, &code)?,
        SystemCall::Expire(keys, before) => {
            for key in keys.into_iter().filter(|key| is_key(key) && key.starts_with(ONCE)).take(KEYS) {
                if run.read(key.clone())?.is_some_and(|once| is_older(&once, before)) {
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

fn read_as<S: Source, T: for<'a> Deserialize<'a>>(run: &mut Run<S>, key: &str) -> Result<Option<T>, Stop> {
    run.read(key.into())?.map(|value| decode(&value)).transpose()
}

fn put_part<S: Source>(run: &mut Run<S>, code: &Code, nth: u32, bytes: Value) -> Result<(), Stop> {
    let Some(key) = code.parts().nth(nth as usize).filter(|_| bytes.len() <= PART_BYTES) else {
        return Err(failed(413, format_args!("a module has at most {MODULE_BYTES} bytes: build it with --release")));
    };
    let in_use: Vec<Key> = read_as::<S, Code>(run, CODE)?.iter().flat_map(Code::parts).collect();
    if in_use.contains(&key) {
        return Ok(());
    }
    let mut parts: Vec<Key> = read_as(run, PARTS)?.unwrap_or_default();
    parts.retain(|part| *part != key);
    // Deployments that were given up must not pile up.
    if parts.len() >= MOST_PARTS
        && let Some(oldest) = parts.iter().position(|part| !in_use.contains(part))
    {
        run.write(parts.remove(oldest), None)?;
    }
    parts.push(key.clone());
    run.write(key, Some(bytes))?;
    run.write(PARTS.into(), Some(encode(&parts)))
}

fn deploy<S: Source>(run: &mut Run<S>, code: &Code) -> Result<(), Stop> {
    let own: Vec<Key> = code.parts().collect();
    let found: Vec<_> = own.iter().map(|key| run.read(key.clone())).collect::<Result<_, _>>()?;
    if code.join(found.into_iter().flatten()).is_none() {
        return Err(failed(409, "another deployment came between, and deleted parts of this module: deploy again"));
    }
    for other in read_as::<S, Vec<Key>>(run, PARTS)?.into_iter().flatten().filter(|part| !own.contains(part)) {
        run.write(other, None)?;
    }
    run.write(PARTS.into(), Some(encode(&own)))?;
    run.write(CODE.into(), Some(encode(code)))
}
