//! The records that the runtime appends to the log.
//!
//! An application is one color, divided by [`tags`]. A payload is the format's number, then an [`Entry`] in postcard.
//! postcard has no optional fields, so any change to these types needs a new format; [`legacy`] reads the older ones.
//! Fields that older programs may ignore are in a [`trailer`].

mod legacy;
pub(crate) mod tags;
mod trailer;

use std::fmt;
use std::str::FromStr;

use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

use super::admin::CallFailure;
use super::diagnosis::{Diagnosis, Failure};
use super::limits::{Gate, Pass};
use super::messages::{RECEIPTS, receipt_name};
use super::modes::Modes;
use super::outside::Appended;
use super::settings::Space;
use super::trace::Trace;
use crate::Error;

/// The format that this program writes.
const FORMAT: u8 = 3;
/// The same with signals. Only their records have it.
const SIGNAL_FORMAT: u8 = 4;
/// The same with messages. The pins of a call with messages have it too.
const MESSAGE_FORMAT: u8 = 5;
/// The same for the first record and the pins of a [seeded](Options::is_seeded) call.
const SEEDED_FORMAT: u8 = 6;
/// The maximum size of a value with its key, an input or a result: 1 MiB, less space for the rest of the record.
pub(crate) const MAX_VALUE_BYTES: usize = flexlog_protocol::limits::MAX_RECORD_BYTES - 4096;

/// Refuses `what` if it does not fit into a record.
pub(crate) fn check_size(what: &str, bytes: usize) -> Result<(), Error> {
    if bytes > MAX_VALUE_BYTES {
        let why = format!(
            "{what} has {bytes} bytes, the limit is {MAX_VALUE_BYTES}: store it elsewhere, and pass a reference"
        );
        return Err(Error::Failed(why));
    }
    Ok(())
}

/// Replaces an answer that is too large by an error.
pub(crate) fn bounded(what: &str, answer: Answer) -> Answer {
    if let Ok(text) | Err(Error::Failed(text)) = &answer {
        check_size(what, text.len())?;
    }
    answer
}

/// At most `bytes` of a text, and an ellipsis if it is longer.
pub(crate) fn preview(text: &str, bytes: usize) -> String {
    if text.len() <= bytes { text.to_owned() } else { format!("{}…", &text[..text.floor_char_boundary(bytes)]) }
}

/// The id of a call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(pub(crate) u128);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error of parsing an [`Id`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid call id '{0}': expected 32 hexadecimal digits")]
pub struct NoId(String);

impl FromStr for Id {
    type Err = NoId;
    fn from_str(text: &str) -> Result<Self, NoId> {
        let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u128::from_str_radix(text, 16).ok().filter(|_| digits);
        id.map(Self).ok_or_else(|| NoId(text.to_owned()))
    }
}

/// The id of one worker process. A restart draws a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerId(pub u128);

impl WorkerId {
    /// The owner of calls that a worker must take over before it runs them.
    pub const NOBODY: Self = Self(0);
}

/// The outcome of a call or an operation: JSON, or an error.
pub(crate) type Answer = Result<String, Error>;

/// The content of a record.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The writer's time, in milliseconds since 1970.
    pub at: u64,
    /// The call whose journal it belongs to; 0 for heartbeats, modes and settings.
    pub id: Id,
    pub event: Event,
}

/// Identifies an operation, so that a replay notices changed code.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Signature {
    /// The kind and the name, such as `run mail`.
    pub what: String,
    /// A hash of the arguments.
    pub arguments: u32,
    /// Of an effect: a hash of its arguments, or 0 if they are unknown.
    #[serde(skip)]
    pub fingerprint: u32,
    /// Of an effect: a text by which its handler recognizes it in a replay. Empty if there is none.
    #[serde(skip)]
    pub memo: Box<str>,
    /// Of an effect that has not succeeded: its last failed try.
    #[serde(skip)]
    pub failure: Option<Box<Failure>>,
}

/// How the SDKs begin a result that JSON cannot express. Earlier SDKs would take it for data.
const ENVELOPES: [&str; 2] = [r#"{"$flexlog":["result","#, r#"{"flexlog.python":["#];
/// Follows the name of an effect with such a result. An earlier worker finds a mismatch, and shows this text.
const ENVELOPE_MARK: &str = " (its result has a newer format: upgrade this worker)";

pub(crate) fn is_envelope(json: &str) -> bool {
    ENVELOPES.iter().any(|start| json.starts_with(*start))
}

impl Signature {
    /// That of a record which belongs to no operation of the function.
    pub fn of_runtime(what: &str) -> Self {
        Self { what: what.to_owned(), arguments: 0, fingerprint: 0, memo: Box::default(), failure: None }
    }

    /// The signature to record with this answer.
    pub fn for_answer(mut self, answer: &Answer) -> Self {
        if answer.as_deref().is_ok_and(is_envelope) {
            self.what.push_str(ENVELOPE_MARK);
        }
        self
    }

    /// The kind and the name, without the mark of an envelope.
    pub fn name(&self) -> &str {
        self.what.strip_suffix(ENVELOPE_MARK).unwrap_or(&self.what)
    }
}

/// The operation that started a call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub id: Id,
    pub position: u32,
    /// Whether it waits for the result.
    pub waits: bool,
    pub signature: Signature,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The call begins. The record is also in its caller's journal.
    Init(Init),
    /// Another worker takes the call over, and chooses the version of one that had none.
    Take { owner: WorkerId, version: Option<u32> },
    /// The answer to the operation at this position.
    Step { position: u32, signature: Signature, answer: Answer },
    /// A logged write.
    Write { position: u32, signature: Signature, table: String, key: String, value: Option<String> },
    /// The call ends. The record is also in the journal of a caller that waits.
    End {
        answer: Answer,
        caller: Option<(Id, u32)>,
        /// The queue of its key, and the number of its first record.
        queue: Option<(u128, u64)>,
        /// The store may have a snapshot of its journal.
        has_snapshot: bool,
        /// See [`Options::input_hash`].
        input_hash: u64,
        /// `None` in older formats, and if the call only repeated a stored result.
        summary: Option<Box<Summary>>,
    },
    /// The journal so far is in the store, so the log need not keep it.
    Pin(Pin),
    /// An operator replays the call on this version, optionally without its answers from a position on, or with another
    /// answer there.
    Retry { version: u32, from: Option<(u32, Option<String>)> },
    /// Resolves the promise at this position.
    Answered { position: u32, answer: Answer },
    /// Cancels the call.
    Cancel,
    /// A worker's heartbeat.
    Beat(Beat),
    /// The modes of the tables change.
    Mode { before: Modes, after: Modes },
    /// The state of an operation that has no answer yet. The function does not see it.
    Progress {
        position: u32,
        signature: Signature,
        progress: Progress,
        /// The function no longer waits for this promise.
        #[serde(skip)]
        is_dropped: bool,
    },
    /// The call only waits, so it was not the reason why earlier workers stopped.
    Idle,
    /// The call has its key, has passed all gates before this one, and joins this one's queue.
    Admitted {
        gate: u8,
        /// If it has passed all gates: one for each rate.
        passes: Vec<Pass>,
    },
    /// A setting or a cursor changes.
    Set { space: Space, name: String, value: Option<String> },
    /// The call gets a signal. The value is JSON.
    Signal { name: String, value: String },
    /// The call gets a message.
    Message(Message),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Message {
    pub name: String,
    /// JSON.
    pub value: String,
    /// Tells it from the other messages of its recipient.
    pub key: u64,
    pub receipt: Option<Receipt>,
    /// Only the record has it, in its trailer.
    #[serde(skip)]
    pub route: Route,
}

/// How a message has reached its call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Route {
    /// It was sent to the call's id.
    #[default]
    Call,
    /// It was sent to the call's key.
    Key,
    /// An earlier call of the key has [left](super::leftovers) it.
    Held,
}

/// Says that the message with an idempotency key was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    /// A hash of the idempotency key, the message's name, and the recipient as the sender has named it.
    pub key: u128,
    pub call: Id,
}

/// The part of an open operation's state that must survive a takeover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Progress {
    /// A sleep ends at this time.
    Sleep { until: u64 },
    /// An effect has used this many tries, and the next one must not begin earlier than this.
    Tries { count: u32, not_before: u64 },
    /// An append to another color commits if this lane still ends at this number.
    Append { lane: u128, last: Option<u64> },
    /// A promise was created, or a wait for a signal or a message has begun.
    Promise,
    /// A signal or a message goes to this call.
    Signal { to: Id },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Init {
    pub function: String,
    pub version: u32,
    pub key: Option<String>,
    /// JSON.
    pub input: String,
    pub owner: WorkerId,
    pub caller: Option<Caller>,
    /// The store had no result for this id at the record's time: the id is random, or the writer has checked.
    pub is_new: bool,
    pub options: Options,
}

/// The fields of an [`Init`] that most calls lack.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Options {
    /// The call began in format 1 or 2. Its effects' idempotency keys follow from their positions, and it may have a
    /// sleep without a [`Progress`].
    pub is_legacy: bool,
    /// No worker served the function, so the first one that does chooses the version.
    pub is_unbound: bool,
    /// A schedule or a consumer started it, so no caller would learn that it does not fit its function.
    pub is_triggered: bool,
    /// Of a delayed call: previews of the function and the key that it will call.
    pub target: Option<(String, Option<String>)>,
    /// Of a call with an idempotency key: a hash of its function, input and delay. Otherwise 0.
    pub input_hash: u64,
    pub trace: Option<Trace>,
    /// The limits that it must pass, in order.
    pub gates: Vec<Gate>,
    /// Its random values and its effects' keys follow from the application's secret. The record's format says so.
    #[serde(skip)]
    pub is_seeded: bool,
}

/// The queue of a key. Functions whose names are equal up to the last dot share their queues.
pub(crate) fn queue_of(function: &str, key: &str) -> u128 {
    hash(&[function.rsplit_once('.').map_or(function, |(object, _)| object), key])
}

impl Init {
    /// The queue of its key.
    pub fn queue(&self) -> Option<u128> {
        self.key.as_ref().map(|key| queue_of(&self.function, key))
    }

    /// Applies an [`Event::Take`] or an [`Event::Retry`].
    pub fn assign(&mut self, owner: WorkerId, version: Option<u32>) {
        self.owner = owner;
        if let Some(version) = version {
            self.version = version;
            self.options.is_unbound = false;
        }
    }
}

/// Describes an ended call for operators. Its texts are previews.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub function: String,
    pub key: Option<String>,
    pub version: u32,
    pub began: u64,
    pub input: String,
    pub trace: Option<Trace>,
    pub caller: Option<Id>,
    /// The number of operations. The timeline has only the first and the last ones.
    pub operations: u32,
    pub timeline: Vec<TimelineItem>,
    #[serde(skip)]
    pub diagnosis: Diagnosis,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct TimelineItem {
    pub position: u32,
    pub what: String,
    /// The time of its answer; for an open or unlogged one, that of the last logged answer before.
    pub at: u64,
    pub answer: Option<Answer>,
}

/// Describes the operations that a call waits for, and since when.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Waiting {
    pub what: String,
    pub since: u64,
    /// Only a callee's end, its key or a slot of a limit can make it continue.
    pub only_calls: bool,
    /// Since when its handler has been failing.
    pub failing_since: Option<u64>,
    /// Only heartbeats carry it, in their trailer.
    #[serde(skip)]
    pub failure: Option<Box<CallFailure>>,
}

impl Waiting {
    pub fn new(what: impl Into<String>, since: u64) -> Self {
        Self { what: what.into(), since, only_calls: false, failing_since: None, failure: None }
    }
}

/// The index's state of a call whose first record may be trimmed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Pin {
    /// The number and the time of its first record.
    pub number: u64,
    pub at: u64,
    /// Without its input.
    pub init: Init,
    /// Why it is stuck.
    pub stuck: Option<String>,
    /// The snapshot covers the journal at least up to this number.
    pub snapshot: u64,
    /// The number at which it joined each gate's queue, and one more once it has passed them all.
    pub entered: Vec<u64>,
    #[serde(skip)]
    pub parked: Option<Parked>,
    /// Where the function was when it got stuck.
    #[serde(skip)]
    pub stack: Option<String>,
    /// The call has been sent a message, and is not seeded. The record's format says so.
    #[serde(skip)]
    pub has_messages: bool,
}

/// A pinned call that needs no attempt until its journal has another record, or a sleep ends.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Parked {
    /// The end of its first sleep, less the expected time of its replay; `u64::MAX` without a sleep.
    /// A queued call has 0, and is due once it moves up.
    pub until: u64,
    pub waiting: Waiting,
}

impl Pin {
    /// The state of a call at its first record.
    pub fn first(number: SeqNum, at: u64, init: Init) -> Self {
        let number = number.to_raw();
        let is_at_gate = init.key.is_none() && !init.options.gates.is_empty();
        let entered = if is_at_gate { vec![number] } else { Vec::new() };
        Self { number, at, init, stuck: None, snapshot: 0, entered, parked: None, stack: None, has_messages: false }
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Beat {
    pub worker: WorkerId,
    /// Counts its heartbeats.
    pub nth: u64,
    /// It holds the only folder of log and store, so all other workers are dead.
    pub alone: bool,
    /// The functions that it serves, with their versions.
    pub serves: Vec<(String, u32)>,
    /// The highest floor that it has seen.
    pub floor: u64,
    /// Its calls that wait for something new.
    pub waits: Vec<(Id, Waiting)>,
    pub phase: Phase,
    /// The reads and writes of tables in the mode `auto` since its last heartbeat.
    pub usage: Vec<(String, u64, u64)>,
}

/// How far a worker is in its shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Serving,
    /// It keeps its calls, and gets no new ones.
    Draining,
    /// Others take over its calls at once.
    Left,
}

impl Entry {
    /// The record with its tags. `force_index` adds the index tag to kinds that usually lack it.
    pub fn record(&self, force_index: bool) -> Appended {
        let mut list = Vec::with_capacity(3);
        if !matches!(self.event, Event::Beat(_) | Event::Mode { .. } | Event::Set { .. }) {
            list.push(tags::journal(self.id));
        }
        match &self.event {
            Event::Write { table, key, .. } => list.extend([tags::object(table, key), tags::table(table)]),
            Event::Init(Init { caller, .. }) => list.extend(caller.as_ref().map(|caller| tags::journal(caller.id))),
            Event::End { caller, .. } => list.extend(caller.map(|(caller, _)| tags::journal(caller))),
            Event::Message(Message { receipt: Some(receipt), .. }) => {
                list.push(tags::object(RECEIPTS, &receipt_name(receipt.key)));
            }
            Event::Mode { .. } => list.push(tags::modes()),
            Event::Set { space, name, .. } => {
                list.extend([tags::object(space.table(), name), tags::stripe(space.stripe(name))]);
            }
            _ => {}
        }
        let is_private = matches!(
            self.event,
            Event::Step { .. }
                | Event::Write { .. }
                | Event::Progress { .. }
                | Event::Idle
                | Event::Set { space: Space::Cursors, .. }
        );
        if force_index || !is_private {
            list.push(tags::index());
        }
        // postcard fails only for types that it does not support, and an entry has none.
        let payload = postcard::to_vec(&(self.format(), self))
            .and_then(|mut bytes| trailer::append(&self.event, &mut bytes).map(|()| bytes.into()))
            .unwrap_or_default();
        Appended { tags: list, payload }
    }

    fn format(&self) -> u8 {
        match &self.event {
            Event::Init(init) | Event::Pin(Pin { init, .. }) if init.options.is_seeded => SEEDED_FORMAT,
            Event::Signal { .. } | Event::Progress { progress: Progress::Signal { .. }, .. } => SIGNAL_FORMAT,
            Event::Message(_) | Event::Pin(Pin { has_messages: true, .. }) => MESSAGE_FORMAT,
            _ => FORMAT,
        }
    }

    /// The size of its payload, without a trailer but with an effect's failure.
    pub fn encoded_len(&self) -> usize {
        let failure = match &self.event {
            Event::Step { signature, .. } | Event::Progress { signature, .. } => signature.failure.as_deref(),
            _ => None,
        };
        let entry = postcard::serialized_size(self).unwrap_or_default();
        1 + entry + failure.map_or(0, Failure::bytes)
    }

    /// Decodes a payload.
    pub fn of(payload: &[u8]) -> Result<Self, String> {
        let decoded = match payload.split_first() {
            Some((&(FORMAT | SIGNAL_FORMAT), entry)) => trailer::decode(entry),
            Some((&MESSAGE_FORMAT, entry)) => trailer::decode(entry).map(|mut entry| {
                if let Event::Pin(pin) = &mut entry.event {
                    pin.has_messages = true;
                }
                entry
            }),
            Some((&SEEDED_FORMAT, entry)) => trailer::decode(entry).map(|mut entry| {
                if let Event::Init(init) | Event::Pin(Pin { init, .. }) = &mut entry.event {
                    init.options.is_seeded = true;
                }
                entry
            }),
            Some((1 | 2, entry)) => legacy::decode(entry),
            Some((format, _)) => {
                return Err(format!(
                    "the log has records of format {format}, and this program knows {SEEDED_FORMAT}: use a newer one"
                ));
            }
            None => return Err("the application's color has an empty record: does another program use it?".to_owned()),
        };
        decoded.map_err(|_| "a record of the application is damaged: restore the log".to_owned())
    }
}

type EncodeError = postcard::SerializerError<!, !>;
type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, !>;

/// A collision-resistant hash of a list of texts.
pub(crate) fn hash(texts: &[&str]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    for text in texts {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    }
    let mut first = [0; 16];
    hasher.finalize_xof().fill(&mut first);
    u128::from_be_bytes(first)
}

/// The numbers of records that were appended together.
pub(crate) fn numbers(first: SeqNum) -> impl Iterator<Item = SeqNum> {
    (0..).map_while(move |nth| first.plus(nth))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_formats_are_read_and_a_newer_one_is_refused() {
        let answer = Ok("5".to_owned());
        let end = Event::End { answer, caller: None, queue: None, has_snapshot: false, input_hash: 0, summary: None };
        let end = Entry { at: 9, id: Id(7), event: end };
        assert_eq!(Entry::of(&[1, 9, 7, 4, 0, 1, b'5', 0]).as_ref(), Ok(&end));
        assert_eq!(Entry::of(&[2, 9, 7, 4, 0, 1, b'5', 0, 0, 0]).as_ref(), Ok(&end));
        assert_eq!(&*end.record(false).payload, [3, 9, 7, 4, 0, 1, b'5', 0, 0, 0, 0, 0]);
        let beat = Entry::of(&[1, 9, 7, 9, 7, 1, 1, 1, 1, b'f', 1]).unwrap().event;
        assert!(matches!(beat, Event::Beat(Beat { alone: true, floor: 0, .. })), "{beat:?}");
        let init = Entry::of(&[2, 9, 7, 0, 1, b'f', 1, 0, 1, b'5', 8, 0, 1]).unwrap().event;
        assert!(matches!(init, Event::Init(Init { options: Options { is_legacy: true, .. }, .. })), "{init:?}");
        let signal = Entry { event: Event::Signal { name: "a".into(), value: "5".into() }, ..end };
        assert_eq!(&*signal.record(false).payload, [4, 9, 7, 15, 1, b'a', 1, b'5']);
        let receipt = Some(Receipt { key: 3, call: Id(7) });
        let message = Message { name: "a".into(), value: "5".into(), key: 2, receipt, route: Route::Call };
        let for_key = Entry { event: Event::Message(Message { route: Route::Key, ..message.clone() }), ..signal };
        let message = Entry { event: Event::Message(message), ..signal };
        assert_eq!(&*message.record(false).payload, [5, 9, 7, 16, 1, b'a', 1, b'5', 2, 1, 3, 7]);
        assert_eq!(&for_key.record(false).payload[12..], [0, 0, 0, 0, 1]);
        assert_eq!(Entry::of(&for_key.record(false).payload), Ok(for_key));
        let seeded = [6, 9, 7, 0, 1, b'f', 1, 0, 1, b'5', 8, 0, 1, 0, 0, 0, 0, 0, 0, 0];
        let init = Entry::of(&seeded).unwrap();
        assert!(matches!(&init.event, Event::Init(init) if init.options.is_seeded), "{init:?}");
        assert_eq!(&*init.record(false).payload, seeded);
        assert!(Entry::of(&[7, 0]).unwrap_err().contains("format 7, and this program knows 6: use a newer one"));
    }
}
