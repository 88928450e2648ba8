//! Starting calls, and waiting for their results.

use std::collections::{BTreeMap, hash_map};
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::SeqNum;
use futures::channel::oneshot;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::context::Ctx;
use super::engine::{Engine, Handler};
use super::outside::NotAppended;
use super::record::{Answer, Entry, Event, Id, Init, WorkerId, check_size, journal};
use super::state::RESULTS;
use crate::{Error, Target};

/// The function that sleeps, and then calls another.
pub(super) const AFTER: &str = "flexlog.after";
/// With so many unfinished calls an application takes no more from outside.
const MAX_UNFINISHED: usize = 200_000;

/// Why a call was not begun, or what was asked about one was not done.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No worker that is there serves it.
    #[error("no worker serves a function '{0}': start one that does, or look for a slip in its name")]
    NoFunction(String),
    /// The input is not what the function takes.
    #[error("this is no input of '{function}': {why}")]
    Input {
        /// The function's name.
        function: String,
        /// What is wrong.
        why: String,
    },
    /// Its idempotency key was used with another input.
    #[error(
        "its idempotency key was used before, for a call with another input or time, {0}: take a new one for a new call"
    )]
    Other(Id),
    /// It has not begun, or it ended long ago.
    #[error("there is no call {0}: look for a slip in its id; results are kept for a day")]
    NoCall(Id),
    /// The log will not take it.
    #[error("the call cannot be kept: {0}")]
    Refused(String),
    /// This worker has stopped.
    #[error("this worker has stopped: {0}")]
    Stopped(String),
    /// Not now; asking again is safe.
    #[error("{0}")]
    Unavailable(String),
    /// The call is not in a state that allows this.
    #[error("{0}")]
    Conflict(String),
    /// The function was run, and failed.
    #[error(transparent)]
    Ended(#[from] Error),
}

#[derive(Serialize, Deserialize)]
struct After {
    millis: u64,
    function: String,
    key: Option<String>,
    input: Box<RawValue>,
}

pub(super) async fn after(ctx: Ctx, input: String) -> Answer {
    let After { millis, function, key, input } = serde_json::from_str(&input).map_err(Error::of)?;
    ctx.sleep(Duration::from_millis(millis)).await?;
    let answer: Box<RawValue> = ctx.call(Target::named(function, key), &input).await?;
    Ok(answer.get().to_owned())
}

impl Engine {
    /// The newest version of a function that this worker serves.
    fn newest(&self, function: &str) -> Option<(&u32, &Handler)> {
        self.config.handlers.get(function)?.last_key_value()
    }

    /// The newest version of any function that this worker serves.
    pub fn version(&self) -> u32 {
        self.config.handlers.values().flat_map(BTreeMap::keys).max().copied().unwrap_or(1)
    }

    /// The functions that this worker serves, by name, and whether they have keys.
    pub fn functions(&self) -> BTreeMap<&str, bool> {
        self.config.handlers.keys().filter_map(|name| Some((&**name, self.is_keyed(name)?))).collect()
    }

    /// Whether a function that this worker serves has keys.
    pub fn is_keyed(&self, function: &str) -> Option<bool> {
        self.newest(function).map(|(_, handler)| handler.is_keyed)
    }

    /// The first record of a call: on the newest version here, or else at any worker.
    pub(super) fn init(
        &self,
        id: Id,
        (function, key, input): (String, Option<String>, String),
        after: Option<Duration>,
    ) -> Init {
        let (function, key, input) = match after {
            None => (function, key, input),
            Some(after) => {
                let millis = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
                let later = RawValue::from_string(input)
                    .and_then(|input| serde_json::to_string(&After { millis, function, key, input }));
                // What came out of JSON goes into it.
                (AFTER.to_owned(), None, later.unwrap_or_default())
            }
        };
        let here =
            if function == AFTER { Some(self.version()) } else { self.newest(&function).map(|(version, _)| *version) };
        let (version, owner) = match here {
            Some(version) => (version, self.me),
            None => self.with_index(|index| {
                let version = index.newest(&function).unwrap_or_else(|| self.version());
                (version, index.server(id, &function, version).unwrap_or(WorkerId::NOBODY))
            }),
        };
        if owner == WorkerId::NOBODY {
            tracing::warn!(%id, function, "a call waits until a worker serves its function");
        }
        Init { version, owner, function, key, input, caller: None, is_new: true }
    }

    /// Whether a call can be begun.
    fn check(&self, function: &str, key: Option<&str>, input: &str) -> Result<(), CallError> {
        self.check_running()?;
        check_size("its input", key.map_or(0, str::len) + input.len())
            .map_err(|error| CallError::Refused(error.to_string()))?;
        if self.with_index(|index| index.calls().len()) >= MAX_UNFINISHED {
            return Err(CallError::Unavailable(format!(
                "the application has {MAX_UNFINISHED} unfinished calls, its limit: try again later; `flexlog-functions ls` says what they wait for"
            )));
        }
        let refuse = |why: String| Err(CallError::Input { function: function.to_owned(), why });
        let Some((_, handler)) = self.newest(function) else {
            let other = self.with_index(|index| index.newest(function));
            return other.map(|_| ()).ok_or_else(|| CallError::NoFunction(function.to_owned()));
        };
        if handler.is_keyed != key.is_some() {
            return refuse(key_misfit(handler.is_keyed).to_owned());
        }
        (handler.check)(input).or_else(refuse)
    }

    /// Begins a call, unless it was begun before. Returns whether it did.
    pub async fn call(
        &self,
        (id, is_new): (Id, bool),
        function: &str,
        key: Option<String>,
        input: String,
        after: Option<Duration>,
    ) -> Result<bool, CallError> {
        self.check(function, key.as_deref(), &input)?;
        let init = Init { is_new, ..self.init(id, (function.to_owned(), key, input), after) };
        let entry = Entry { at: self.host.now(), id, event: Event::Init(init.clone()) };
        match self.append(&[entry], Some((journal(id), None)), false).await {
            Ok(_) => Ok(true),
            Err(NotAppended::Moved) => self.is_same(id, &init).await.map(|()| false),
            Err(NotAppended::Refused(why)) => Err(CallError::Refused(why)),
        }
    }

    /// Refuses a call that has the id of another one, as long as the log has that one's input.
    async fn is_same(&self, id: Id, init: &Init) -> Result<(), CallError> {
        let json = |input: &str| serde_json::from_str::<Value>(input).ok();
        let differs = |before: &Init| before.function != init.function || json(&before.input) != json(&init.input);
        match self.entries(&journal(id), SeqNum::MIN).await?.0.first() {
            Some((_, Entry { id: whose, event: Event::Init(before), .. })) if *whose == id && differs(before) => {
                Err(CallError::Other(id))
            }
            _ => Ok(()),
        }
    }

    /// Listens for the end of a call from now on.
    pub fn listen(self: &Arc<Self>, id: Id) -> Listener {
        let (ended, answer) = oneshot::channel();
        self.state.lock().waiting.entry(id).or_default().push(ended);
        Listener { engine: self.clone(), id, answer, began_since: false }
    }

    /// How a call ended; `None` while it goes on.
    pub async fn ended_with(&self, id: Id) -> Result<Option<Answer>, CallError> {
        let mut goes_on = false;
        for (_, entry) in self.entries(&journal(id), SeqNum::MIN).await?.0 {
            match entry.event {
                Event::End { answer, .. } if entry.id == id => return Ok(Some(answer)),
                Event::Init(_) | Event::Pin(_) if entry.id == id => goes_on = true,
                _ => {}
            }
        }
        if goes_on { Ok(None) } else { self.result(id).await.map(Some).ok_or(CallError::NoCall(id)) }
    }

    /// How a call ended, if the store has that.
    pub(super) async fn result(&self, id: Id) -> Option<Answer> {
        serde_json::from_str(&self.get(RESULTS, &id.to_string(), SeqNum::MIN).await.0?.value?).ok()
    }

    /// Writes something into the journal of a call from outside, unless it has ended. Returns whether it did.
    pub async fn tell(&self, id: Id, event: Event) -> Result<bool, CallError> {
        if self.ended_with(id).await?.is_some() {
            return Ok(false);
        }
        let appended = self.append(&[Entry { at: self.host.now(), id, event }], None, false).await;
        appended.map(|_| true).map_err(|error| CallError::Refused(error.to_string()))
    }
}

pub(super) fn key_misfit(is_keyed: bool) -> &'static str {
    if is_keyed { "it runs for a key, and none was given" } else { "it has no keys, and one was given" }
}

/// A client that waits for the end of a call. One that goes away leaves nothing behind.
pub(crate) struct Listener {
    engine: Arc<Engine>,
    pub id: Id,
    answer: oneshot::Receiver<Answer>,
    /// The call began after this did: its end cannot have been missed.
    pub began_since: bool,
}

impl Listener {
    pub async fn end(mut self) -> Result<String, CallError> {
        loop {
            self.engine.check_running()?;
            if !self.began_since
                && let Some(answer) = self.engine.ended_with(self.id).await?
            {
                return Ok(answer?);
            }
            if let Ok(answer) = (&mut self.answer).await {
                return Ok(answer?);
            }
            self = self.engine.listen(self.id);
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.answer.close();
        if let hash_map::Entry::Occupied(mut waiting) = self.engine.state.lock().waiting.entry(self.id) {
            waiting.get_mut().retain(|one| !one.is_canceled());
            if waiting.get().is_empty() {
                waiting.remove();
            }
        }
    }
}
