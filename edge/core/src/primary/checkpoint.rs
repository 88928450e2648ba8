//! Writing a state down and reading it back, and trimming what that makes needless.
//!
//! A state is a row of [`Item`]s, cut into [`Part`]s. Parts bear their snapshot's name and their count, since those of a deposed
//! leader and those that were sent twice may stand between them.

use std::ops::Bound;

use flexlog_planted::planted_bug;
use serde::{Deserialize, Serialize};

use super::Trouble;
use super::chain::persist;
use super::host::{Host, Last, LogError, Read};
use crate::call::Exec;
use crate::data::{Key, Keys, Place, Value, Versioned};
use crate::record::{self, Checkpoint, FormatError, Home, Intent, Number};
use crate::state::{Head, Kept, OpenIntent, State};
use crate::system::Code;

/// No item is larger than what this leaves of a record.
pub(super) const PART_BYTES: usize = 512 << 10;

#[derive(Serialize, Deserialize)]
struct Part {
    snapshot: u128,
    nth: u32,
    /// Whole items, one after the other.
    items: Value,
}

#[derive(Serialize, Deserialize)]
enum Item {
    Head(Head),
    Value(Key, Versioned),
    Commit(Exec, Kept),
    /// Comes behind all values.
    Intent(Intent, Place),
    /// What an intent needs, and has changed since.
    Before(Exec, Key, Versioned),
}

fn items(state: &State) -> impl Iterator<Item = Item> {
    let values = state.data.above(Bound::Unbounded).map(|(key, held)| Item::Value(key.clone(), held.clone()));
    let commits = state.order.iter().filter_map(|exec| Some(Item::Commit(*exec, state.commits.get(exec)?.clone())));
    let intents = state.intents.values().flat_map(|OpenIntent { intent, place, snapshot }| {
        let module = Code::in_data(snapshot).into_iter().flat_map(|code| code.parts());
        let needed: Keys = intent.reads.keys().cloned().chain(module).collect();
        planted_bug!(TrimmedInput => let needed = Keys::new());
        let changed = needed.into_iter().filter(|key| snapshot.get(key).version != state.data.get(key).version);
        let before = changed.map(|key| Item::Before(intent.exec, key.clone(), snapshot.get(&key)));
        std::iter::once(Item::Intent(intent.clone(), *place)).chain(before)
    });
    std::iter::once(Item::Head(state.head.clone())).chain(values).chain(commits).chain(intents)
}

/// Writes a state into its home's color for that. It counts once the record is appended that this gives.
pub(super) async fn write(host: &impl Host, state: State, part_bytes: usize) -> Checkpoint {
    let (color, snapshot) = (state.head.home.state_color(), host.random());
    let mut checkpoint = Checkpoint { upto: state.head.last, snapshot, first: Number(0), parts: 0 };
    let mut items = items(&state).map(|item| record::to_bytes(&item)).peekable();
    while let Some(mut bytes) = items.next() {
        while let Some(item) = items.next_if(|item| bytes.len() + item.len() <= part_bytes) {
            bytes.extend(item);
        }
        let part = Value::from(record::encode(&Part { snapshot, nth: checkpoint.parts, items: bytes.into() }));
        let number = persist(host, || host.put(&color, part.clone())).await;
        if checkpoint.parts == 0 {
            checkpoint.first = number;
        }
        checkpoint.parts += 1;
    }
    checkpoint
}

/// Reads the state of a checkpoint into an empty one of its home.
pub(super) async fn read(host: &impl Host, checkpoint: Checkpoint, state: &mut State) -> Result<(), Trouble> {
    let (color, mut from, mut next) = (state.head.home.state_color(), checkpoint.first, 0);
    while next < checkpoint.parts {
        let records = match host.read(&color, from).await? {
            Read::Records(records) if !records.is_empty() => records,
            Read::Records(_) | Read::Trimmed(_) => return Err(Trouble::Gone(color)),
        };
        for (number, bytes) in records {
            let unreadable = |why| Trouble::Unreadable(color.clone(), why);
            let part: Part = record::decode(&bytes).map_err(unreadable)?;
            if part.nth == next && part.snapshot == checkpoint.snapshot {
                take_in(state, &part.items).map_err(|_| unreadable(FormatError::Foreign))?;
                next += 1;
            }
            from = Number::behind(Some(number));
        }
    }
    Ok(())
}

fn take_in(state: &mut State, mut items: &[u8]) -> postcard::Result<()> {
    while !items.is_empty() {
        let item;
        (item, items) = postcard::take_from_bytes(items)?;
        match item {
            Item::Head(head) => state.head = head,
            Item::Value(key, held) => state.data.set(key, held),
            Item::Commit(exec, kept) => state.keep(exec, kept),
            Item::Intent(intent, place) => {
                state.intents.insert(intent.exec, OpenIntent { intent, place, snapshot: state.data.clone() });
            }
            Item::Before(exec, key, held) => {
                if let Some(open) = state.intents.get_mut(&exec) {
                    open.snapshot.set(key, held);
                }
            }
        }
    }
    Ok(())
}

/// Trims what the last checkpoint of a home makes needless, and all of earlier homes but their `Moved`.
pub(super) async fn trim(host: &impl Host, home: Home, former: Vec<(Home, Number)>) {
    persist(host, || trim_home(host, &home)).await;
    for (home, moved) in &former {
        persist(host, || trim_former(host, home, *moved)).await;
    }
}

async fn trim_home(host: &impl Host, home: &Home) -> Result<(), LogError> {
    // Only a checkpoint that is in the log counts.
    let Ok(Some(Checkpoint { upto, first, .. })) = last(host, home).await? else { return Ok(()) };
    if let Some(upto) = upto {
        host.trim(&home.color, upto).await?;
    }
    trim_below(host, &home.state_color(), first).await
}

async fn trim_former(host: &impl Host, home: &Home, moved: Number) -> Result<(), LogError> {
    trim_below(host, &home.color, moved).await?;
    let color = home.state_color();
    match host.last(&color, Last::Record).await? {
        Some((last, _)) => host.trim(&color, last).await,
        None => Ok(()),
    }
}

async fn trim_below(host: &impl Host, color: &str, number: Number) -> Result<(), LogError> {
    match number.0.checked_sub(1) {
        Some(upto) => host.trim(color, Number(upto)).await,
        None => Ok(()),
    }
}

/// The last checkpoint of a home.
pub(super) async fn last(host: &impl Host, home: &Home) -> Result<Result<Option<Checkpoint>, FormatError>, LogError> {
    let Some((_, bytes)) = host.last(&home.color, Last::Checkpoint).await? else { return Ok(Ok(None)) };
    Ok(record::decode(&bytes).and_then(|record: record::Record| match record.body {
        record::Body::Checkpoint(checkpoint) => Ok(Some(checkpoint)),
        _ => Err(FormatError::Foreign),
    }))
}
