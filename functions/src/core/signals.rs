//! Named signals: values that are sent to a call, before or after it waits for them.
//!
//! A signal is a record in the recipient's journal. The first of each name counts, and answers every wait for it.
//! So sending is safe to repeat, and a wait that has lost a race takes nothing from a later one.
//!
//! A delayed call runs its function as a callee. That copies the signals so far, and their senders pass on later ones.

use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::FutureExt;
use futures::channel::oneshot;

use super::admin::has_ended;
use super::attempt::Task;
use super::calling::{AFTER, CallError};
use super::engine::Engine;
use super::index::Index;
use super::journal::{Journal, Stop};
use super::json::value_hash;
use super::recipients::Reader;
use super::record::{Answer, Event, Id, Message, Progress, Route, check_size, tags};
use crate::{Error, Target};

const MAX_NAME_BYTES: usize = 256;
/// The most signals of one call, and their bytes.
const MAX_SIGNALS: usize = 10_000;
const MAX_BYTES: usize = 16 << 20;

/// The call that gets a signal or a message: an [`Id`], or a [`Target`] with a key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Recipient {
    /// The call with this id.
    Call(Id),
    /// The oldest unfinished call of a function with this key.
    Key {
        /// The function's name.
        function: String,
        /// The key.
        key: String,
    },
}

impl Recipient {
    pub(super) fn route(&self) -> Route {
        if matches!(self, Self::Call(_)) { Route::Call } else { Route::Key }
    }
}

impl From<Id> for Recipient {
    fn from(id: Id) -> Self {
        Self::Call(id)
    }
}

impl<I, O> From<Target<I, O>> for Recipient {
    fn from(target: Target<I, O>) -> Self {
        Self::Key { function: target.function.into_owned(), key: target.key.unwrap_or_default() }
    }
}

/// What a function sends to a call.
#[derive(Clone)]
pub(super) enum Sent {
    Signal {
        name: String,
        value: String,
    },
    /// No attempt has appended it below the number `since`.
    Message {
        message: Message,
        since: SeqNum,
    },
}

pub(super) fn check_name(kind: &str, name: &str) -> Result<(), Error> {
    if (1..=MAX_NAME_BYTES).contains(&name.len()) {
        return Ok(());
    }
    Err(Error::Failed(format!("invalid {kind} name '{name:.40}': use 1 to {MAX_NAME_BYTES} bytes")))
}

pub(super) fn check(name: &str, value: &str) -> Result<(), Error> {
    check_name("signal", name)?;
    check_size("a signal's value", value.len())
}

impl Engine {
    /// Sends a signal, and returns the call that has it.
    pub async fn send_signal(self: &Arc<Self>, to: &Recipient, name: &str, value: &str) -> Result<Id, CallError> {
        check(name, value).map_err(|error| CallError::Input { function: "signal".into(), why: error.to_string() })?;
        let id = self.find_recipient(to).await?;
        self.signal_call(id, name, value).await.map(|()| id)
    }

    pub(super) async fn find_recipient(&self, to: &Recipient) -> Result<Id, CallError> {
        self.catch_up().await?;
        let found = self.with_whole_index(|index| find(index, to));
        found.unwrap_or_else(|| Err(CallError::Unavailable("this worker is catching up: send it again".to_owned())))
    }

    async fn signal_call(self: &Arc<Self>, id: Id, name: &str, value: &str) -> Result<(), CallError> {
        let (mut first, callee) = self.append_signal(id, name, value).await?;
        if let Some(callee) = callee {
            first = self.append_signal(callee, name, &first).await?.0;
        }
        if value_hash(&first) == value_hash(value) {
            return Ok(());
        }
        Err(CallError::Conflict(format!(
            "call {id} already has the signal '{name}' with another value, and only the first counts: use a new name"
        )))
    }

    /// Returns the first value of the name, and the callee of a delayed call whose delay is over.
    async fn append_signal(
        self: &Arc<Self>,
        id: Id,
        name: &str,
        value: &str,
    ) -> Result<(String, Option<Id>), CallError> {
        let mut reader = Reader::open(self, id).await;
        // The append has no condition, which a busy call would always fail. The second pass reads which signal won.
        loop {
            let Some(journal) = reader.read().await else {
                return Ok((self.signal_of_ended(id, name).await?, None));
            };
            let signals = &journal.body.signals;
            if let Some(signal) = signals.get(name) {
                return Ok((signal.value.clone(), delayed_callee(journal)));
            }
            if signals.len() >= MAX_SIGNALS || journal.body.signal_bytes() + value.len() > MAX_BYTES {
                return Err(CallError::Conflict(format!(
                    "call {id} is at its limit of {MAX_SIGNALS} signals or {MAX_BYTES} bytes: continue in a new call"
                )));
            }
            let entries = [journal.entry(Event::Signal { name: name.to_owned(), value: value.to_owned() })];
            self.append(&entries, None, false).await.map_err(|error| CallError::Refused(error.to_string()))?;
        }
    }

    /// The value that an ended call had got, while the log has it.
    async fn signal_of_ended(&self, id: Id, wanted: &str) -> Result<String, CallError> {
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        for (_, entry) in entries {
            match entry.event {
                Event::Signal { name, value } if name == wanted => return Ok(value),
                Event::End { .. } if entry.id == id => break,
                _ => {}
            }
        }
        self.ended_with(id).await?;
        Err(has_ended(id))
    }
}

fn find(index: &Index, to: &Recipient) -> Result<Id, CallError> {
    match to {
        Recipient::Call(id) => Ok(*id),
        Recipient::Key { function, key } => index.oldest_with_key(function, key).ok_or_else(|| {
            CallError::Conflict(format!("'{function:.256}' has no unfinished call for '{key:.256}': start one first"))
        }),
    }
}

pub(super) fn is_delayed(journal: &Journal) -> bool {
    journal.head.init.function == AFTER
}

/// The callee of a delayed call whose delay is over.
pub(super) fn delayed_callee(journal: &Journal) -> Option<Id> {
    if is_delayed(journal) { journal.body.callees.values().next().copied() } else { None }
}

/// The delayed call whose function this call runs.
pub(super) fn delayed_caller(journal: &Journal) -> Option<Id> {
    let id = journal.head.init.caller.as_ref()?.id;
    journal.engine.with_index(|index| (index.call(id)?.init.function == AFTER).then_some(id))
}

/// Copies the signals and the messages of a delayed call to its callee, in their order.
pub(super) async fn inherit(journal: &mut Journal, delayed: Id) -> Result<(), Stop> {
    let Some(delayed) = Journal::load(&journal.engine, delayed).await else { return Ok(()) };
    let mut signals: Vec<_> = delayed.body.signals.into_iter().collect();
    signals.sort_by_key(|(_, signal)| signal.number);
    for (name, signal) in signals {
        let entries = [journal.entry(Event::Signal { name: name.clone(), value: signal.value })];
        while !journal.body.signals.contains_key(&name) {
            journal.append(&entries).await?;
        }
    }
    for message in delayed.body.inbox.missing_in(&journal.body.inbox) {
        let key = message.key;
        let entries = [journal.entry(Event::Message(message))];
        while !journal.body.inbox.has_seen(key) {
            journal.append(&entries).await?;
        }
    }
    Ok(())
}

/// Sends a function's signal or message. The recipient is journaled first, since a key may have another call in a
/// replay.
pub(super) async fn send_once(task: Task, to: Recipient, sent: Sent) -> Result<Answer, Stop> {
    let engine = &task.engine;
    let mut journaled = if let Some(Progress::Signal { to }) = task.progress { Some(to) } else { None };
    planted_bug!(ForgetsRecipient => journaled = None);
    let outcome = loop {
        let found = match journaled {
            Some(id) => Ok(id),
            None => engine.find_recipient(&to).await,
        };
        match found {
            Ok(id) => {
                task.status.set_note(None);
                if journaled.take().is_none() {
                    task.record(Progress::Signal { to: id }).await;
                }
                match send_detached(engine, id, sent.clone()).await {
                    Ok(false) => {}
                    outcome => break outcome.map(drop),
                }
            }
            Err(CallError::Unavailable(why)) => {
                task.status.set_note(Some(why));
                engine.host.sleep(engine.timing.heartbeat).await;
            }
            Err(error) => break Err(error),
        }
    };
    match outcome {
        Err(CallError::Stopped(_)) => Err(Stop::Taken),
        outcome => Ok(outcome.map(|()| "null".to_owned()).map_err(Error::of)),
    }
}

/// Sends in a task of its own. An attempt polls no operation while it waits for its handler, and all other senders
/// would wait as long for their turn with the recipient. Returns as [`Engine::deliver`].
async fn send_detached(engine: &Arc<Engine>, id: Id, sent: Sent) -> Result<bool, CallError> {
    let (sender, receiver) = oneshot::channel();
    let owned = Arc::clone(engine);
    let send = async move {
        let outcome = match sent {
            Sent::Signal { name, value } => owned.signal_call(id, &name, &value).await.map(|()| true),
            Sent::Message { message, since } => owned.deliver(id, &message, since).await,
        };
        // The attempt may have ended.
        _ = sender.send(outcome);
    };
    engine.host.spawn(send.boxed());
    receiver.await.unwrap_or_else(|_| Err(CallError::Stopped("its tasks have ended".to_owned())))
}
