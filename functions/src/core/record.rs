//! What the runtime writes into the log, and under which tags.
//!
//! An application is one color. Its sub-streams: a *journal* for each invocation, the writes of each object and each table, and the
//! *index*, which every worker follows. The payload is the format's number, then the entry in postcard; variants are only ever added at
//! the end of an enum, and fields at the end of an entry, where zeros stand for what an older format lacks.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use flexlog_protocol::{SeqNum, Tag};
use serde::{Deserialize, Serialize};

use super::modes::Modes;
use super::outside::Appended;
use crate::Error;

/// The form of entries that this program writes.
const FORMAT: u8 = 2;
/// The most bytes of a value with its key, of an input, or of a result: 1 MiB, less room for the rest of the record.
pub(crate) const MAX_VALUE_BYTES: usize = flexlog_protocol::limits::MAX_RECORD_BYTES - 4096;

/// Refuses `what` where it has more bytes than a record holds.
pub(crate) fn check_size(what: &str, bytes: usize) -> Result<(), Error> {
    if bytes > MAX_VALUE_BYTES {
        let why = format!(
            "{what} has {bytes} bytes, the limit is {MAX_VALUE_BYTES}: keep it elsewhere, and pass where it is"
        );
        return Err(Error::Failed(why));
    }
    Ok(())
}

/// The answer, or an error where it is too large.
pub(crate) fn bounded(what: &str, answer: Answer) -> Answer {
    if let Ok(text) | Err(Error::Failed(text)) = &answer {
        check_size(what, text.len())?;
    }
    answer
}

/// Names an invocation for good.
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

/// A text that is no [`Id`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("'{0}' is no id of a call: it has 32 digits from 0 to f")]
pub struct NoId(String);

impl FromStr for Id {
    type Err = NoId;
    fn from_str(text: &str) -> Result<Self, NoId> {
        let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u128::from_str_radix(text, 16).ok().filter(|_| digits);
        id.map(Self).ok_or_else(|| NoId(text.to_owned()))
    }
}

/// A worker: one process from its start to its end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerId(pub u128);

impl WorkerId {
    /// Owns what no worker can go on with before it has taken it.
    pub const NOBODY: Self = Self(0);
}

/// How a function, or something that it asked for, ended: JSON, or an error.
pub(crate) type Answer = Result<String, Error>;

/// A record.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The writer's time, in milliseconds since 1970.
    pub at: u64,
    /// The invocation whose journal it is in; unused in a [`Event::Beat`].
    pub id: Id,
    /// What happened.
    pub event: Event,
}

/// What a function asked for, so that a repeat can be told from other code.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Asked {
    /// The kind, and what it was about: `run mail`.
    pub what: String,
    /// A hash of its arguments.
    pub arguments: u32,
}

/// The caller of a function.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub id: Id,
    pub position: u32,
    /// Whether it waits for the end.
    pub waits: bool,
    pub asked: Asked,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The invocation begins; in the journal of its caller, too.
    Init(Init),
    /// Another worker goes on with it.
    Take { owner: WorkerId },
    /// What the function asked for at this position has this answer.
    Step { position: u32, asked: Asked, answer: Answer },
    /// It wrote.
    Write { position: u32, asked: Asked, table: String, key: String, value: Option<String> },
    /// It ended; in the journal of a caller that waits, too.
    End {
        answer: Answer,
        caller: Option<(Id, u32)>,
        /// The queue that it stood in, and the number of its first record.
        queue: Option<(u128, u64)>,
        /// The store may have a snapshot of it.
        has_snapshot: bool,
    },
    /// What came before is in the store: the log need not keep it.
    Pin(Pin),
    /// It is to be tried again on this version: without its answers from a position on, or with another one there.
    Retry { version: u32, from: Option<(u32, Option<String>)> },
    /// An answer from outside to the operation at this position.
    Answered { position: u32, answer: Answer },
    /// It is to end early.
    Cancel,
    /// A worker is there.
    Beat(Beat),
    /// What is logged of the tables changes.
    Mode { before: Modes, after: Modes },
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
    /// It cannot have begun before: its id was drawn for it.
    pub is_new: bool,
}

impl Init {
    /// Where it waits for its key: functions whose names are alike up to the last dot take turns.
    pub fn queue(&self) -> Option<u128> {
        let object = self.function.rsplit_once('.').map_or(&*self.function, |(object, _)| object);
        self.key.as_ref().map(|key| hash(&[object, key]))
    }
}

/// What an invocation waits for, and since when.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Waiting {
    pub what: String,
    pub since: u64,
}

/// All that the index needs to know of an invocation whose first record may be gone.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Pin {
    /// The number and the time of its first record.
    pub number: u64,
    pub at: u64,
    /// Without its input.
    pub init: Init,
    /// Why it does not go on.
    pub stuck: Option<String>,
    /// The snapshot covers the journal up to here at least.
    pub snapshot: u64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Beat {
    pub worker: WorkerId,
    /// Counts its beats.
    pub nth: u64,
    /// No other worker can be there: it has the only folder of log and store.
    pub alone: bool,
    /// What a worker of format 1 serves.
    pub format_1: (Vec<String>, u32),
    /// The functions that it serves, with their versions.
    pub serves: Vec<(String, u32)>,
    /// The highest floor that it has seen.
    pub floor: u64,
    /// What those of its invocations wait for of which that is news.
    pub waits: Vec<(Id, Waiting)>,
}

impl Entry {
    /// The record, under its tags; in the index if it always is, or `indexed`.
    pub fn record(&self, indexed: bool) -> Appended {
        let mut tags = Vec::with_capacity(3);
        if !matches!(self.event, Event::Beat(_) | Event::Mode { .. }) {
            tags.push(journal(self.id));
        }
        match &self.event {
            Event::Write { table, key, .. } => tags.extend([object(table, key), self::table(table)]),
            Event::Init(Init { caller, .. }) => tags.extend(caller.as_ref().map(|caller| journal(caller.id))),
            Event::End { caller, .. } => tags.extend(caller.map(|(caller, _)| journal(caller))),
            Event::Mode { .. } => tags.push(modes()),
            _ => {}
        }
        if indexed || !matches!(self.event, Event::Step { .. } | Event::Write { .. }) {
            tags.push(index());
        }
        let payload = postcard::to_extend(self, vec![FORMAT]).map(Bytes::from);
        // Only types that cannot be written fail, and there are none.
        Appended { tags, payload: payload.unwrap_or_default() }
    }

    /// Bytes of its payload.
    pub fn encoded_len(&self) -> usize {
        1 + postcard::serialize_with_flavor(self, postcard::ser_flavors::Size::default()).unwrap_or_default()
    }

    /// What a record says.
    pub fn of(payload: &[u8]) -> Result<Self, String> {
        match payload.split_first() {
            Some((&FORMAT, entry)) => {
                postcard::from_bytes(entry).map_err(|error| format!("a record of the runtime's is damaged: {error}"))
            }
            Some((1, entry)) => Self::of(&[&[FORMAT], entry, &[0; 3]].concat()),
            Some((format, _)) => {
                Err(format!("the log has records of format {format}, and this program knows {FORMAT}: use a newer one"))
            }
            None => Err("an empty record is none of the runtime's: does another program use this color?".to_owned()),
        }
    }
}

fn tag(kind: u8, rest: &[u8]) -> Tag {
    let mut bytes = vec![kind];
    bytes.extend_from_slice(rest);
    Tag::new(bytes).unwrap_or_else(|_| unreachable!("a tag of the runtime's has at most 33 bytes"))
}

/// The tag of an invocation's journal.
pub(crate) fn journal(id: Id) -> Tag {
    tag(b's', &id.0.to_be_bytes())
}

/// The tag of all that is written under a table's key.
pub(crate) fn object(table: &str, key: &str) -> Tag {
    tag(b'k', &hash(&[table, key]).to_be_bytes())
}

/// The tag of all that is written in a table; others may have it, too.
pub(crate) fn table(name: &str) -> Tag {
    tag(b't', &(hash(&[name]) as u64).to_be_bytes())
}

/// The tag of all that every worker needs to know.
pub(crate) fn index() -> Tag {
    tag(b'i', &[])
}

/// The tag of changes of what is logged.
pub(crate) fn modes() -> Tag {
    tag(b'm', &[])
}

/// Texts that differ in any way have another hash.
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
    fn an_older_format_is_read_and_a_newer_one_refused() {
        let end = Event::End { answer: Ok("5".to_owned()), caller: None, queue: None, has_snapshot: false };
        assert_eq!(Entry::of(&[1, 9, 7, 4, 0, 1, b'5', 0]), Ok(Entry { at: 9, id: Id(7), event: end }));
        let beat = Entry::of(&[1, 9, 7, 9, 7, 1, 1, 1, 1, b'f', 1]).unwrap().event;
        assert!(matches!(beat, Event::Beat(Beat { alone: true, floor: 0, .. })), "{beat:?}");
        assert!(Entry::of(&[3, 0]).unwrap_err().contains("format 3, and this program knows 2: use a newer one"));
    }
}
