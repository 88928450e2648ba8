//! Applies a transaction's outcome to its partitions and groups. Each step may be repeated, or arrive late.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_client::{Client, Event, Log, SeqNum};
use flexlog_planted::planted_bug;
use flexlog_protocol::Position;
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::transaction::{Kind, Note, hold_of};
use futures::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::coordinator::change;
use super::state::{Outcome, Serial, Transaction};
use crate::error::{Code, Error, Result};
use crate::gateway::Gateway;
use crate::partition::Partition;
use crate::producer::{marker, producer_tag};
use crate::topics::color_of;

/// The first and the longest pause between two attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The consecutive failures from which a step is reported.
const REPORTED_FAILURES: u32 = 6;
/// The most partitions or groups of one transaction that are finished at once.
const PARTS_AT_ONCE: usize = 256;
/// The releases, and the removals, that a member takes at once from a connection.
const RELEASES_AT_ONCE: usize = 16;
const REMOVALS_AT_ONCE: usize = 8;
/// The most ranges that are collected before they are removed.
const RANGES_AT_ONCE: usize = 4096;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A queue for each sequencer of colors, so that an unreachable shard delays no other.
#[derive(Default)]
pub(crate) struct Queues(RefCell<HashMap<Position, Rc<Semaphore>>>);

impl Queues {
    async fn run<T>(&self, log: &Log, at_once: usize, step: impl Future<Output = T>) -> T {
        let new = || Rc::new(Semaphore::new(at_once));
        let queue = Rc::clone(self.0.borrow_mut().entry(log.color().owner()).or_insert_with(new));
        let _permit = queue.acquire().await;
        step.await
    }
}

/// Finishes an ending transaction. Each partition and group is tried until it succeeds, whatever the others do.
pub(super) async fn run(gateway: &Gateway, id: &str, serial: Serial) {
    let store = &gateway.groups.store;
    let Some(transaction) = store.state().transactions.ending(id, serial).cloned() else { return };
    let Some(outcome) = transaction.outcome_to_apply() else { return };
    let partition = async |(topic, index)| {
        repeat(gateway, (id, serial), || finish_partition(gateway, (id, serial), outcome, topic, index)).await
    };
    let group = async |name: &String| repeat(gateway, (id, serial), || store.settle(name, id, serial)).await;
    let partitions = stream::iter(transaction.each_partition()).map(partition).buffer_unordered(PARTS_AT_ONCE);
    let groups = stream::iter(&transaction.groups).map(group).buffer_unordered(PARTS_AT_ONCE);
    if stream::select(partitions, groups).all(std::future::ready).await {
        let finished = |it: &Transaction| {
            (it.serial() == serial && it.outcome_to_apply().is_some()).then(|| it.clone().finished())
        };
        // After a failure, the coordinator begins again.
        let _ = change(store, id, finished).await;
    }
}

/// Returns whether a step has succeeded. Only the coordinator tries again, and only while the transaction is ending.
async fn repeat<F: Future<Output = Result<()>>>(
    gateway: &Gateway,
    (id, serial): (&str, Serial),
    step: impl Fn() -> F,
) -> bool {
    let mut failures = 0;
    while let Err(error) = step().await {
        if gateway.groups.store.state().transactions.ending(id, serial).is_none() || !gateway.coordinated()(id) {
            return false;
        }
        failures += 1;
        if failures == REPORTED_FAILURES {
            tracing::warn!(id, error = error.message, "cannot finish a Kafka transaction; will retry");
        }
        sleep(BACKOFF.delay(failures - 1)).await;
    }
    true
}

/// Whether a restore has yet to bring this color, or is bringing others with it.
pub(super) async fn is_being_restored(client: &Client, color: &str) -> Result<bool> {
    let cluster = Cluster::new(client.clone(), Client::builder());
    Ok(cluster.reservations().await.map_err(Error::unavailable)?.iter().any(|names| names.contains(color)))
}

async fn finish_partition(
    gateway: &Gateway,
    (id, serial): (&str, Serial),
    outcome: Outcome,
    topic: &str,
    index: i32,
) -> Result<()> {
    let store = &gateway.groups.store;
    let is_ending = async || store.catch_up().await.map(|()| store.state().transactions.ending(id, serial).is_some());
    let finish = async |partition: Rc<Partition>| {
        let finished = match outcome {
            // It has replaced a deleted color, and has no holds.
            _ if partition.log.color().is_wide() => Ok(()),
            Outcome::Commit => commit(gateway, &partition.log, serial, is_ending).await,
            Outcome::Abort => abort(gateway, &partition.log, serial, async |_| is_ending().await).await,
        };
        if outcome == Outcome::Abort {
            partition.producers.forget(serial.0);
        }
        partition.observe(finished)
    };
    let is_gone = |error: &Error| error.is_unknown_topic() || error.code == Code::INVALID_TOPIC;
    match gateway.topics.query(topic, index, finish).await {
        Err(error) if is_gone(&error) => {}
        finished => return finished,
    }
    if is_being_restored(&gateway.client, topic).await?
        || is_being_restored(&gateway.client, &color_of(topic, index as u32)).await?
    {
        return Err(Error::unavailable(format_args!("the topic '{topic}' is being restored: let the restore finish")));
    }
    // A restore may have ended in between. Otherwise the topic is deleted, with the transaction's records.
    gateway.topics.query(topic, index, finish).await.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
}

pub(super) async fn hold_number(log: &Log, producer: i64) -> Result<Option<SeqNum>> {
    Ok(log.stable(Some(hold_of(producer)?)).await?.hold.map(|(_, number)| number))
}

/// Releases the hold, unless it has passed to a later transaction.
async fn release(gateway: &Gateway, log: &Log, producer: i64, hold: SeqNum) -> Result<()> {
    Ok(gateway.transactions.releases.run(log, RELEASES_AT_ONCE, log.release_tags([hold_of(producer)?], hold)).await?)
}

async fn commit(
    gateway: &Gateway,
    log: &Log,
    (producer, count): Serial,
    is_ending: impl AsyncFn() -> Result<bool>,
) -> Result<()> {
    // T4: a hold that is read before the check is not the next transaction's.
    let own = log.tag(producer_tag(producer)?);
    let (hold, last) = futures::future::join(hold_number(log, producer), own.last()).await;
    let Some(hold) = hold? else { return Ok(()) };
    planted_bug!(ReleasesUnchecked => return release(gateway, log, producer, hold).await);
    // A restore may have brought back the hold of an earlier transaction, which is left to be aborted.
    let is_own = last?.and_then(|(_, record)| Note::of(&record)).is_none_or(|note| note.transaction == count);
    if is_own && is_ending().await? { release(gateway, log, producer, hold).await } else { Ok(()) }
}

/// Aborts a producer's records in a color, if `is_due` holds given the note on its last record.
pub(super) async fn abort(
    gateway: &Gateway,
    log: &Log,
    (producer, count): Serial,
    is_due: impl AsyncFn(Option<Note>) -> Result<bool>,
) -> Result<()> {
    planted_bug!(NoMarkerWithoutRecords => if hold_number(log, producer).await?.is_none() { return Ok(()) });
    // T2: no batch of this transaction can follow its marker. So a later hold is another transaction's.
    let Some(marker) = marker::append(log, producer, count, is_due).await? else { return Ok(()) };
    let Some(hold) = hold_number(log, producer).await?.filter(|hold| *hold < marker) else { return Ok(()) };
    planted_bug!(ReleasesBeforeRemoval => release(gateway, log, producer, hold).await?);
    // T3: readers pass the hold only once the records are gone.
    gateway.transactions.removals.run(log, REMOVALS_AT_ONCE, remove(log, producer, hold..marker)).await?;
    release(gateway, log, producer, hold).await
}

/// Removes the producer's transactional appends among these numbers. The last record of each has the producer's tag.
async fn remove(log: &Log, producer: i64, numbers: Range<SeqNum>) -> Result<()> {
    let mut events = log.tag(producer_tag(producer)?).subscribe(numbers.start);
    let mut ranges: Vec<Range<SeqNum>> = Vec::new();
    loop {
        let Ok(Some(event)) = timeout(READ_TIMEOUT, events.next()).await else {
            return Err(Error::unavailable(format_args!("'{}' delivers no records: see `flexlog status`", log.name())));
        };
        let (number, record) = match event? {
            Event::Record { number, record } if number < numbers.end => (number, record),
            Event::Progress { upto } if upto < numbers.end => continue,
            Event::Trimmed { .. } => continue,
            Event::Record { .. } | Event::Progress { .. } => return Ok(log.remove_records(&ranges).await?),
        };
        let Some(Note { kind: Kind::Append { before, .. }, .. }) = Note::of(&record) else { continue };
        // Whoever may append can forge a note, which must not reach into the records before the hold.
        let first = SeqNum::new(number.epoch(), number.counter().saturating_sub(before)).max(numbers.start);
        match ranges.last_mut() {
            Some(last) if first <= last.end => last.end = number.above(),
            _ => ranges.push(first..number.above()),
        }
        if ranges.len() == RANGES_AT_ONCE {
            log.remove_records(&std::mem::take(&mut ranges)).await?;
        }
    }
}
