//! Reads formats 1 and 2. Format 1 lacks the last fields of some entries, for which zeros stand.

use serde::Deserialize;

use super::{Answer, Caller, Id, Options, Phase, Signature, Waiting, WorkerId};
use crate::core::modes::Modes;

#[derive(Deserialize)]
struct Entry {
    at: u64,
    id: Id,
    event: Event,
}

#[derive(Deserialize)]
enum Event {
    Init(Init),
    Take { owner: WorkerId },
    Step { position: u32, signature: Signature, answer: Answer },
    Write { position: u32, signature: Signature, table: String, key: String, value: Option<String> },
    End { answer: Answer, caller: Option<(Id, u32)>, queue: Option<(u128, u64)>, has_snapshot: bool },
    Pin { number: u64, at: u64, init: Init, stuck: Option<String>, snapshot: u64 },
    Retry { version: u32, from: Option<(u32, Option<String>)> },
    Answered { position: u32, answer: Answer },
    Cancel,
    Beat(Beat),
    Mode { before: Modes, after: Modes },
}

#[derive(Deserialize)]
struct Init {
    function: String,
    version: u32,
    key: Option<String>,
    input: String,
    owner: WorkerId,
    caller: Option<Caller>,
    is_new: bool,
}

#[derive(Deserialize)]
struct Beat {
    worker: WorkerId,
    nth: u64,
    alone: bool,
    /// The functions and the version of a worker of format 1.
    _format_1: (Vec<String>, u32),
    serves: Vec<(String, u32)>,
    floor: u64,
    waits: Vec<(Id, String, u64)>,
}

impl From<Init> for super::Init {
    fn from(Init { function, version, key, input, owner, caller, is_new }: Init) -> Self {
        let options = Options { is_legacy: true, ..Options::default() };
        Self { function, version, key, input, owner, caller, is_new, options }
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<super::Entry, super::DecodeError> {
    use super::Event as New;
    let Entry { at, id, event } = postcard::from_bytes(&[bytes, &[0; 3]].concat())?;
    let event = match event {
        Event::Init(init) => New::Init(init.into()),
        Event::Take { owner } => New::Take { owner, version: None },
        Event::Step { position, signature, answer } => New::Step { position, signature, answer },
        Event::Write { position, signature, table, key, value } => {
            New::Write { position, signature, table, key, value }
        }
        Event::End { answer, caller, queue, has_snapshot } => {
            New::End { answer, caller, queue, has_snapshot, input_hash: 0, summary: None }
        }
        Event::Pin { number, at, init, stuck, snapshot } => {
            let first = super::Pin::first(flexlog_protocol::SeqNum::from_raw(number), at, init.into());
            New::Pin(super::Pin { stuck, snapshot, ..first })
        }
        Event::Retry { version, from } => New::Retry { version, from },
        Event::Answered { position, answer } => New::Answered { position, answer },
        Event::Cancel => New::Cancel,
        Event::Beat(Beat { worker, nth, alone, serves, floor, waits, .. }) => {
            let waits = waits.into_iter().map(|(id, what, since)| (id, Waiting::new(what, since))).collect();
            let phase = Phase::Serving;
            New::Beat(super::Beat { worker, nth, alone, serves, floor, waits, phase, usage: Vec::new() })
        }
        Event::Mode { before, after } => New::Mode { before, after },
    };
    Ok(super::Entry { at, id, event })
}
