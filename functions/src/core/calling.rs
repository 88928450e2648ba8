//! Starting calls, and waiting for their results.

use std::collections::hash_map;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::channel::oneshot;
use futures::future::{Either, select};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::context::Ctx;
use super::engine::Engine;
use super::json::{check_readable, value_hash};
use super::limits::gates;
use super::outside::{Cell, NotAppended};
use super::record::{Answer, Entry, Event, Id, Init, Options, Pin, WorkerId, check_size, hash, preview, tags};
use super::state::RESULTS;
use super::trace::Trace;
use super::triggers::dead_letter::{DEAD_LETTER, DEAD_LETTER_VERSION};
use crate::{Error, Target};

/// The built-in function that sleeps, and then calls another.
pub(crate) const AFTER: &str = "flexlog.after";
/// With this many unfinished calls an application takes no more from outside.
pub(super) const MAX_UNFINISHED: usize = 200_000;
/// A worker with this many attempts spreads new calls over all workers.
const SPREAD_FROM: usize = 8;
/// How long a new call waits for the store to say whether its idempotency key was used.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a call was not started, or a request about one has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No live worker serves the function.
    #[error("no worker serves a function '{0}': start one that does, or check the spelling")]
    NoFunction(String),
    /// The function does not accept the input.
    #[error("invalid input for '{function}': {why}")]
    Input {
        /// The function's name.
        function: String,
        /// The reason.
        why: String,
    },
    /// The idempotency key was used with another input.
    #[error("the idempotency key was used before, by call {0} with another input or delay: use a new key")]
    Other(Id),
    /// The call has never begun, or it ended long ago.
    #[error("there is no call {0}: check the id; results are kept for a day")]
    NoCall(Id),
    /// The log refuses it.
    #[error("the call cannot be stored: {0}")]
    Refused(String),
    /// This worker has stopped.
    #[error("this worker has stopped: {0}")]
    Stopped(String),
    /// It is not possible now; trying again is safe.
    #[error("{0}")]
    Unavailable(String),
    /// The call's state does not allow this.
    #[error("{0}")]
    Conflict(String),
    /// The function has run, and failed.
    #[error(transparent)]
    Ended(#[from] Error),
    /// The call has too many unread messages; trying again later is safe.
    #[error("{0}")]
    Full(String),
}

/// A call to start.
#[derive(Clone, Debug)]
pub(crate) struct NewCall {
    pub id: Id,
    pub function: String,
    pub key: Option<String>,
    /// JSON.
    pub input: String,
    pub trace: Option<Trace>,
}

/// How a call came to exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Started {
    /// This request started it.
    pub is_now: bool,
    /// The request's input hash, if the store could not say whether the idempotency key was used with another.
    unchecked_input: Option<u64>,
}

/// The input of [`AFTER`].
#[derive(Serialize, Deserialize)]
pub(super) struct After {
    millis: u64,
    pub function: String,
    pub key: Option<String>,
    pub input: Box<RawValue>,
}

pub(super) async fn after(ctx: Ctx, input: String) -> Answer {
    let After { millis, function, key, input } = serde_json::from_str(&input).map_err(Error::of)?;
    ctx.sleep(Duration::from_millis(millis)).await?;
    let answer: Box<RawValue> = ctx.call(Target::named(function, key), &input).await?;
    Ok(answer.get().to_owned())
}

/// A cell of [`RESULTS`]: the answer as JSON, in an array with the input's hash if the call had an idempotency key.
pub(super) struct StoredResult {
    pub answer: Answer,
    pub input_hash: u64,
}

impl StoredResult {
    pub fn encode(answer: &Answer, input_hash: u64) -> Option<String> {
        planted_bug!(ForgetsInput => let input_hash = 0);
        if input_hash == 0 { serde_json::to_string(answer) } else { serde_json::to_string(&(answer, input_hash)) }.ok()
    }

    fn decode(cell: Cell) -> Option<Self> {
        let json = cell.value?;
        let decoded = serde_json::from_str(&json).or_else(|_| serde_json::from_str(&json).map(|answer| (answer, 0)));
        decoded.ok().map(|(answer, input_hash)| Self { answer, input_hash })
    }
}

fn input_hash(init: &Init) -> u64 {
    (hash(&[&init.function, &value_hash(&init.input).to_string()]) as u64).max(1)
}

impl Engine {
    /// The first record of a call. It gets this worker's newest version, or else the newest of any worker. With
    /// `spread`, or when this worker is busy, any worker of that version may own it.
    pub(super) fn init(&self, call: NewCall, after: Option<Duration>, spread: bool) -> Init {
        let NewCall { id, mut function, mut key, mut input, trace } = call;
        let mut options = Options { trace, ..Options::default() };
        if let Some(after) = after {
            options.target = Some((preview(&function, 256), key.as_deref().map(|key| preview(key, 256))));
            let (millis, key) = (super::millis(after), key.take());
            let function = std::mem::replace(&mut function, AFTER.to_owned());
            let delayed = RawValue::from_string(input)
                .and_then(|input| serde_json::to_string(&After { millis, function, key, input }));
            // The input is valid JSON, so this cannot fail.
            input = delayed.unwrap_or_default();
        }
        if let Some(limits) = self.with_index(|index| index.limits(&function)) {
            options.gates = gates(&limits, &function, key.as_deref(), &input);
        }
        let newest = self.handlers.newest(&function);
        let has_secret = self.secret().is_some();
        let local = match function.as_str() {
            AFTER => Some(self.handlers.version()),
            DEAD_LETTER => Some(DEAD_LETTER_VERSION),
            _ => newest.as_ref().map(|newest| newest.0),
        };
        let spread = spread || !options.gates.is_empty() || self.heartbeat.is_draining();
        let state = self.state.lock();
        let version = local.or_else(|| state.index.newest(&function));
        let is_local = local.is_some() && !spread && state.running.len() < SPREAD_FROM;
        let chosen = version.filter(|_| !is_local).and_then(|version| state.index.server(id, &function, version));
        // Every worker serves the deployments, so a function that only others serve needs no SDK.
        let knows_seeds = newest.map_or(version.is_some(), |(_, handler)| handler.knows_seeds);
        options.is_seeded = has_secret && knows_seeds && state.index.reads_seeded_calls();
        drop(state);
        let owner = chosen.or(local.map(|_| self.me)).unwrap_or(WorkerId::NOBODY);
        options.is_unbound = version.is_none();
        planted_bug!(CallersVersion => options.is_unbound = false);
        if version.is_none() {
            tracing::warn!(%id, function, "a call waits until a worker serves its function");
        }
        let version = version.unwrap_or_else(|| self.handlers.version());
        Init { version, owner, function, key, input, caller: None, is_new: true, options }
    }

    /// Checks that a call from outside can be started.
    pub(super) fn check(&self, NewCall { function, key, input, .. }: &NewCall) -> Result<(), CallError> {
        self.check_running()?;
        if self.heartbeat.is_draining() {
            return Err(CallError::Unavailable("this worker is shutting down: send the call again".to_owned()));
        }
        check_size("its input", key.as_ref().map_or(0, String::len) + input.len())
            .map_err(|error| CallError::Refused(error.to_string()))?;
        if self.with_index(|index| index.calls().len()) >= MAX_UNFINISHED {
            return Err(CallError::Unavailable(format!(
                "the application has {MAX_UNFINISHED} unfinished calls, its limit: try again later; \
                 `flexlog-functions ls` shows what they wait for"
            )));
        }
        if function == DEAD_LETTER {
            return Err(CallError::NoFunction(function.clone()));
        }
        let refuse = |why: String| Err(CallError::Input { function: function.clone(), why });
        check_readable(input).or_else(refuse)?;
        let Some((_, handler)) = self.handlers.newest(function) else {
            let other = self.with_index(|index| index.newest(function));
            return other.map(|_| ()).ok_or_else(|| CallError::NoFunction(function.clone()));
        };
        if handler.is_replaced {
            let why = "the newest deployment no longer has this function: see `flexlog-functions deployments`";
            return refuse(why.to_owned());
        }
        if handler.is_keyed != key.is_some() {
            return refuse(key_mismatch(handler.is_keyed).to_owned());
        }
        (handler.check)(input).or_else(refuse)
    }

    /// Starts a call unless one with its id exists. `is_new` says that the id is random.
    pub async fn call(&self, call: NewCall, is_new: bool, after: Option<Duration>) -> Result<Started, CallError> {
        self.wait_for_parking().await;
        self.check(&call)?;
        let id = call.id;
        let init = Init { is_new, ..self.init(call, after, false) };
        self.append_init(id, init).await
    }

    /// Appends the first record of a checked call, unless one with its id exists.
    pub(super) async fn append_init(&self, id: Id, mut init: Init) -> Result<Started, CallError> {
        let (is_new, at) = (init.is_new, self.host.now());
        if !is_new {
            init.options.input_hash = input_hash(&init);
            // While the store is unavailable the call is accepted, and its attempt looks for a result.
            match self.try_result(id).await {
                Some(Some(stored)) if stored.input_hash == init.options.input_hash => return Ok(Started::default()),
                Some(Some(stored)) if stored.input_hash == 0 => {
                    return self.check_same(id, init.options.input_hash).await.map(|()| Started::default());
                }
                Some(Some(_)) => return Err(CallError::Other(id)),
                found => init.is_new = found.is_some(),
            }
        }
        let input_hash = init.options.input_hash;
        let started = Started { is_now: false, unchecked_input: (!init.is_new).then_some(input_hash) };
        match self.append(&[Entry { at, id, event: Event::Init(init) }], Some((tags::journal(id), None)), false).await {
            Ok(_) => Ok(Started { is_now: true, ..started }),
            Err(NotAppended::Moved) if is_new => Ok(started),
            Err(NotAppended::Moved) => self.check_same(id, input_hash).await.map(|()| started),
            Err(NotAppended::Refused(why)) => Err(CallError::Refused(why)),
        }
    }

    /// Refuses an idempotency key whose call had another input.
    async fn check_same(&self, id: Id, expected: u64) -> Result<(), CallError> {
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        // From the end, which has the hash of the original call if this one only repeated its result.
        let logged =
            entries.iter().rev().filter(|(_, entry)| entry.id == id).find_map(|(_, entry)| match &entry.event {
                Event::Init(init) => Some(input_hash(init)),
                Event::Pin(Pin { init, .. }) => Some(init.options.input_hash),
                Event::End { input_hash, .. } => Some(*input_hash),
                _ => None,
            });
        let known = match logged {
            Some(hash) => hash,
            None => self.result(id).await.map_or(0, |stored| stored.input_hash),
        };
        // Older formats kept no hash.
        if [0, expected].contains(&known) { Ok(()) } else { Err(CallError::Other(id)) }
    }

    /// Listens for the end of a call from now on.
    pub fn listen(self: &Arc<Self>, id: Id) -> Listener {
        let (ended, answer) = oneshot::channel();
        self.state.lock().listeners.entry(id).or_default().push(ended);
        Listener { engine: self.clone(), id, answer, started: Started::default() }
    }

    /// The result of a call; `None` while it is unfinished.
    pub async fn ended_with(&self, id: Id) -> Result<Option<Answer>, CallError> {
        let mut is_unfinished = false;
        for (_, entry) in self.entries(&tags::journal(id), SeqNum::MIN).await?.0 {
            match entry.event {
                Event::End { answer, .. } if entry.id == id => return Ok(Some(answer)),
                Event::Init(_) | Event::Pin(_) if entry.id == id => is_unfinished = true,
                _ => {}
            }
        }
        if is_unfinished {
            return Ok(None);
        }
        self.result(id).await.map(|stored| Some(stored.answer)).ok_or(CallError::NoCall(id))
    }

    /// The result of a call, if the store has it.
    pub(super) async fn result(&self, id: Id) -> Option<StoredResult> {
        StoredResult::decode(self.tables.get(RESULTS, &id.to_string(), SeqNum::MIN).await.0?)
    }

    /// As [`Engine::result`], with one try; `None` if that fails.
    async fn try_result(&self, id: Id) -> Option<Option<StoredResult>> {
        let (least, key) = (self.tables.floor(), id.to_string());
        let lookup = pin!(self.tables.health.watch(self.tables.store.get(RESULTS, &key)));
        match select(lookup, self.host.sleep(LOOKUP_TIMEOUT)).await {
            Either::Left((Ok((cell, floor)), _)) if floor >= least => Some(cell.and_then(StoredResult::decode)),
            _ => None,
        }
    }

    /// Appends a cancellation or a promise's answer to a call's journal. Returns `false` if the call has ended.
    pub async fn signal(&self, id: Id, event: Event) -> Result<bool, CallError> {
        if self.ended_with(id).await?.is_some() {
            return Ok(false);
        }
        let appended = self.append(&[Entry { at: self.host.now(), id, event }], None, false).await;
        appended.map(|_| true).map_err(|error| CallError::Refused(error.to_string()))
    }
}

pub(super) fn key_mismatch(is_keyed: bool) -> &'static str {
    if is_keyed { "it runs for a key, and none was given" } else { "it has no keys, and one was given" }
}

/// A client that waits for the end of a call. Dropping it frees its entry.
pub(crate) struct Listener {
    engine: Arc<Engine>,
    pub id: Id,
    answer: oneshot::Receiver<Answer>,
    /// If the call began after the listener did, its end cannot have been missed.
    pub started: Started,
}

impl Listener {
    pub async fn end(mut self) -> Result<String, CallError> {
        let unchecked_input = self.started.unchecked_input;
        let answer = loop {
            self.engine.check_running()?;
            if !self.started.is_now
                && let Some(answer) = self.engine.ended_with(self.id).await?
            {
                break answer;
            }
            if let Ok(answer) = (&mut self.answer).await {
                break answer;
            }
            self = self.engine.listen(self.id);
        };
        if let Some(input_hash) = unchecked_input {
            self.engine.check_same(self.id, input_hash).await?;
        }
        Ok(answer?)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.answer.close();
        if let hash_map::Entry::Occupied(mut listeners) = self.engine.state.lock().listeners.entry(self.id) {
            listeners.get_mut().retain(|listener| !listener.is_canceled());
            if listeners.get().is_empty() {
                listeners.remove();
            }
        }
    }
}
