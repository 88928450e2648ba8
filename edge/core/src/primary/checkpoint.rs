//! Writing and reading checkpoints, and trimming the records that they make obsolete.
//!
//! A state is a sequence of [`Item`]s, cut into [`Part`]s. Each part carries its snapshot's id and its own index, since
//! parts of a deposed leader and parts that were sent twice may lie between them.

use std::ops::Bound;

use flexlog_planted::planted_bug;
use serde::{Deserialize, Serialize};

use super::LoadError;
use super::chain::retry;
use super::host::{Host, Last, LogError, Read};
use crate::admin;
use crate::call::Exec;
use crate::callers::Callers;
use crate::data::{Data, Key, Keys, Place, Value, Versioned};
use crate::idempotency::has_named_replies;
use crate::listing::Scan;
use crate::record::{self, Checkpoint, FORMAT, FORMAT_2, FORMAT_3, FormatError, Home, Intent, Number};
use crate::reserved::{ALARM, expiry_key};
use crate::state::{CommitSummary, Head, OpenIntent, State};
use crate::system::Code;

/// The maximum size of a part. The rest of a record's capacity is enough for the largest item.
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
    Commit(Exec, CommitSummary),
    /// Comes after all values.
    Intent(Intent, Place),
    /// The former value of a key that an intent needs, and that has changed since.
    Before(Exec, Key, Versioned),
}

fn items(state: &State) -> impl Iterator<Item = Item> {
    let values = state.data.above(Bound::Unbounded).map(|(key, entry)| Item::Value(key.clone(), entry.clone()));
    let commits =
        state.commit_order.iter().filter_map(|exec| Some(Item::Commit(*exec, state.commits.get(exec)?.clone())));
    let intents = state.intents.values().flat_map(|open| {
        let OpenIntent { intent, place, snapshot } = open;
        let needed = needed_keys(open, &state.data);
        planted_bug!(TrimmedInput => let needed = Keys::new());
        let changed = needed.into_iter().filter(|key| snapshot.get(key).version != state.data.get(key).version);
        let before = changed.map(|key| Item::Before(intent.exec, key.clone(), snapshot.get(&key)));
        std::iter::once(Item::Intent(intent.clone(), *place)).chain(before)
    });
    std::iter::once(Item::Head(state.head.clone())).chain(values).chain(commits).chain(intents)
}

/// The keys that must be as in an intent's snapshot when it is finished.
fn needed_keys(open: &OpenIntent, current: &Data) -> Keys {
    let mut needed: Keys = open.intent.reads.keys().cloned().collect();
    for scan in open.intent.reads.keys().filter_map(|key| Scan::from_key(key)) {
        // Keys that were added to the range since must be absent again.
        let covered = scan.covered_by(&open.view().page(&scan));
        needed.extend(open.snapshot.scan(&covered).chain(current.scan(&covered)).map(|(key, _)| key.clone()));
    }
    let expiries: Vec<Key> = needed.iter().map(|key| expiry_key(key)).collect();
    needed.extend(expiries);
    needed.extend(Code::in_data(&open.snapshot).iter().flat_map(Code::parts));
    needed
}

/// The lowest format in which a state may be written.
fn format(state: &State) -> u8 {
    let data = &state.data;
    let names_callers = !Callers::in_data(data).is_empty() || has_named_replies(data);
    if names_callers || state.intents.values().any(|open| open.intent.needs_format_3()) {
        return FORMAT_3;
    }
    let has_alarms = data.above(Bound::Included(ALARM.into())).next().is_some_and(|(key, _)| key.starts_with(ALARM));
    let needs_format_2 = has_alarms
        || !data.expiry_schedule().is_empty()
        || admin::is_importing(data)
        || state.intents.values().any(|open| open.intent.needs_format_2());
    if needs_format_2 { FORMAT_2 } else { FORMAT }
}

/// Writes a state into its home's state color. The checkpoint commits when the returned record is appended.
pub(super) async fn write(host: &impl Host, state: State, part_bytes: usize) -> Checkpoint {
    let color = state.head.home.state_color();
    let snapshot = host.random();
    let format = format(&state);
    let mut checkpoint = Checkpoint { upto: state.head.last, snapshot, first: Number(0), parts: 0 };
    let mut items = items(&state).map(|item| record::to_bytes(&item)).peekable();
    while let Some(mut bytes) = items.next() {
        while let Some(item) = items.next_if(|item| bytes.len() + item.len() <= part_bytes) {
            bytes.extend(item);
        }
        let part = Part { snapshot, nth: checkpoint.parts, items: bytes.into() };
        let part = Value::from(record::encode_as(format, &part));
        let number = retry(host, || host.put(&color, part.clone())).await;
        if checkpoint.parts == 0 {
            checkpoint.first = number;
        }
        checkpoint.parts += 1;
    }
    checkpoint
}

/// Reads the state of a checkpoint into an empty one of its home.
pub(super) async fn read(host: &impl Host, checkpoint: Checkpoint, state: &mut State) -> Result<(), LoadError> {
    let color = state.head.home.state_color();
    let mut from = checkpoint.first;
    let mut next = 0;
    while next < checkpoint.parts {
        let records = match host.read(&color, from).await? {
            Read::Records(records) if !records.is_empty() => records,
            Read::Records(_) | Read::Trimmed(_) => return Err(LoadError::Gone(color)),
        };
        for (number, bytes) in records {
            let unreadable = |why| LoadError::Unreadable(color.clone(), why);
            let part: Part = record::decode(&bytes).map_err(unreadable)?;
            if part.nth == next && part.snapshot == checkpoint.snapshot {
                load_items(state, &part.items).map_err(unreadable)?;
                next += 1;
            }
            from = Number::after(Some(number));
        }
    }
    Ok(())
}

fn load_items(state: &mut State, mut items: &[u8]) -> Result<(), FormatError> {
    while !items.is_empty() {
        let item;
        (item, items) = postcard::take_from_bytes(items).map_err(|_| FormatError::Foreign)?;
        match item {
            Item::Head(head) => state.head = head,
            Item::Value(key, entry) => state.data.set(key, entry),
            Item::Commit(exec, summary) => state.retain_commit(exec, summary),
            Item::Intent(intent, place) => {
                state.intents.insert(intent.exec, OpenIntent { intent, place, snapshot: state.data.clone() });
            }
            Item::Before(exec, key, entry) => {
                if let Some(open) = state.intents.get_mut(&exec) {
                    open.snapshot.set(key, entry);
                }
            }
        }
    }
    Ok(())
}

/// Trims what the last checkpoint of a home makes obsolete, and all of earlier homes except their `Moved`.
pub(super) async fn trim(host: &impl Host, home: Home, former: Vec<(Home, Number)>) {
    retry(host, || trim_home(host, &home)).await;
    for (home, moved) in &former {
        retry(host, || trim_former(host, home, *moved)).await;
    }
}

async fn trim_home(host: &impl Host, home: &Home) -> Result<(), LogError> {
    // Only a checkpoint that is in the log has committed.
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::call::Reply;
    use crate::system::once_key;

    #[test]
    fn a_reply_for_a_named_caller_needs_format_3() {
        let format_with = |value: Vec<u8>| {
            let mut state = State::new(Home { color: "d".to_owned(), site: String::new() }, 0);
            state.data.set(once_key([]), Versioned { version: Place(1), value: Some(value.into()) });
            format(&state)
        };
        // The fingerprint is a digest, and no headers.
        let kept = (Duration::ZERO, Reply::new(200, Value::default()), [0_u8; 16], 0_u8);
        assert_eq!(format_with(Callers::new(&["x-uid"], &[]).unwrap().encode_after(&kept)), FORMAT_3);
        assert_eq!(format_with(Callers::default().encode_after(&kept)), FORMAT);
        let index_entry = (Duration::ZERO, once_key([]));
        assert_eq!(format_with(record::to_bytes(&index_entry)), FORMAT);
    }
}
