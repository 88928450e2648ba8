//! Garbage collection: values and results move into the store, and the log is trimmed of records that are not needed
//! any more.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::StreamExt;
use futures::stream::{BoxStream, Peekable};

use super::calling::StoredResult;
use super::engine::Engine;
use super::history;
use super::index::{Call, Index};
use super::journal::Journal;
use super::leftovers::{HELD, UNREAD};
use super::limits::Pass;
use super::messages::RECEIPTS;
use super::modes::Mode;
use super::outside::{Cell, Followed, StoreError};
use super::record::{Entry, Event, Id, WorkerId};
use super::rerun::FAILED;
use super::settings::STRIPES;
use super::state::{CALLS, MODES, RESULTS};

/// The store's table of the passes of rate limits that still count. A key is the queue, a space and the pass's number.
/// The value is the pass's time.
pub(super) const PASSES: &str = "flexlog.passes";
/// The most records in one move to the store, and their bytes.
const MAX_BATCH_RECORDS: usize = 4096;
const MAX_BATCH_BYTES: usize = 16 << 20;
/// How long a result is kept: a day, in milliseconds.
pub(super) const RESULT_MILLIS: u64 = 24 * 60 * 60 * 1000;
/// Each call and key in the log occupies a tag slot. At an eighth of a shard's slots the log is trimmed early.
const MAX_TAGS: u64 = flexlog_protocol::limits::MAX_TAG_TAILS as u64 / 8;

/// Moves writes into the store, and trims the log. The first worker runs it; two at once do no harm.
pub(super) struct Collector {
    engine: Arc<Engine>,
    /// The store has all writes below it.
    floor: SeqNum,
    /// A subscription from the floor on.
    records: Option<Pin<Box<Peekable<BoxStream<'static, Followed>>>>>,
    /// Earlier floors, with their times and the count of tags by then.
    floors: VecDeque<(u64, SeqNum, u64)>,
    tags: u64,
    trimmed: SeqNum,
}

impl Collector {
    pub fn new(engine: Arc<Engine>) -> Self {
        Self { engine, floor: SeqNum::MIN, records: None, floors: VecDeque::new(), tags: 0, trimmed: SeqNum::MIN }
    }

    pub async fn run(mut self) {
        loop {
            self.engine.host.sleep(self.engine.timing.flush).await;
            if !self.engine.is_first() {
                self.records = None;
            } else if let Some(oldest) = self.step().await {
                self.trim(oldest).await;
            }
        }
    }

    /// Moves the writes below all read points into the store. Returns the first record that a new worker must find.
    pub async fn step(&mut self) -> Option<SeqNum> {
        let (settled, oldest) = self.engine.with_whole_index(|index| {
            index.quiet_since();
            index.settled().zip(index.oldest())
        })??;
        if let Err(error) = self.flush(settled).await {
            self.records = None;
            self.engine.tables.health.pause(&error).await;
            return None;
        }
        Some(oldest)
    }

    /// Moves each key's last value below `settled` into the store.
    async fn flush(&mut self, settled: SeqNum) -> Result<(), StoreError> {
        let seen = self.engine.tables.floor();
        let (_, floor) = self.engine.tables.health.watch(self.engine.tables.store.get(RESULTS, "")).await?;
        if floor < seen {
            let (_, modes) = self.engine.with_index(Index::modes);
            let unlogged = modes
                .0
                .iter()
                .filter(|(_, table)| table.mode == Mode::LogReads || table.is_switching || table.from > floor.to_raw());
            let incomplete_tables: Vec<_> = unlogged.map(|(name, _)| name).collect();
            tracing::error!(%floor, %seen, ?incomplete_tables, "the store has lost writes: those that were logged are restored");
        }
        self.engine.tables.saw_floor(floor);
        if floor != self.floor {
            // Another worker has moved the floor.
            (self.floor, self.records) = (floor, None);
        }
        while self.floor < settled {
            let records = self.records.get_or_insert_with(|| {
                let records = self.engine.log.follow(None, self.floor);
                Box::pin(records.peekable())
            });
            let (mut cells, mut to) = (BTreeMap::new(), settled);
            let mut bytes = 0;
            for nth in 0.. {
                match records.as_mut().peek().await {
                    Some(Followed::Record(number, _)) if *number >= settled => break,
                    Some(Followed::Record(number, _)) if nth == MAX_BATCH_RECORDS || bytes > MAX_BATCH_BYTES => {
                        to = *number;
                        break;
                    }
                    // Another worker has moved the floor, or the store has lost writes.
                    Some(Followed::Trimmed(_)) => {
                        self.records = None;
                        if let Err(why) = self.engine.tables.check_store().await {
                            self.engine.fail(why);
                        }
                        return Ok(());
                    }
                    Some(_) => {}
                    None => return Ok(()),
                }
                if let Some(Followed::Record(number, payload)) = records.next().await {
                    bytes += payload.len();
                    let entry = Entry::of(&payload).map_err(|why| StoreError { store: "the log".to_owned(), why })?;
                    self.tags += u64::from(matches!(entry.event, Event::Init(_)));
                    write_cells(number, entry, |table, key, value, expires| {
                        let is_new = cells
                            .insert((table.to_owned(), key), Cell { value, version: (number, 0), expires })
                            .is_none();
                        let has_tag =
                            [FAILED, RECEIPTS, HELD, UNREAD].contains(&table) || !table.starts_with("flexlog.");
                        self.tags += u64::from(is_new && has_tag);
                    });
                }
            }
            let cells = cells.into_iter().map(|((table, key), cell)| (table, key, cell)).collect();
            if !self.engine.tables.store.advance(self.floor, to, cells).await? {
                self.records = None;
                return Ok(());
            }
            self.floor = to;
            self.engine.tables.saw_floor(to);
        }
        Ok(())
    }

    /// Trims the records that the store has had for a while, up to the oldest anchor of an unfinished call.
    async fn trim(&mut self, oldest: SeqNum) {
        let now = self.engine.host.now();
        let retention = self.engine.timing.retention.as_millis() as u64;
        if self.floors.back().is_none_or(|(_, floor, _)| *floor < self.floor) {
            self.floors.push_back((now, self.floor, self.tags));
        }
        let mut upto = None;
        while let Some((_, floor, _)) =
            self.floors.pop_front_if(|(at, _, tags)| *at + retention <= now || *tags + MAX_TAGS < self.tags)
        {
            upto = Some(floor);
        }
        if let Some(upto) = upto.map(|upto| upto.min(oldest).min(self.floor))
            && upto > self.trimmed
            && let Some(last) = upto.below()
        {
            self.engine.log.trim(last).await;
            self.trimmed = upto;
        }
    }
}

/// The queue in a key of [`PASSES`].
pub(super) fn parse_pass(key: &str) -> Option<u128> {
    u128::from_str_radix(key.split_once(' ')?.0, 16).ok()
}

/// Writes a record's cells, with `put(table, key, value, expires)`.
fn write_cells(number: SeqNum, entry: Entry, mut put: impl FnMut(&str, String, Option<String>, u64)) {
    match entry.event {
        Event::Write { table, key, value, .. } if table == FAILED || table == UNREAD => {
            put(&table, key, value, entry.at + RESULT_MILLIS);
        }
        Event::Write { table, key, value, .. } => put(&table, key, value, 0),
        Event::Message(message) => {
            if let Some((key, value)) = message.receipt_cell() {
                put(RECEIPTS, key, Some(value), entry.at + RESULT_MILLIS);
            }
        }
        Event::Mode { after, .. } => put(MODES, String::new(), serde_json::to_string(&after).ok(), 0),
        Event::Set { space, name, value } => {
            put(STRIPES, space.stripe(&name).to_string(), Some("null".to_owned()), 0);
            put(space.table(), name, value, 0);
        }
        Event::Admitted { passes, .. } => {
            // The log always has the last second.
            for Pass { queue, period } in passes.into_iter().filter(|pass| pass.period > 1000) {
                put(PASSES, format!("{queue:032x} {number}"), Some(entry.at.to_string()), entry.at + period);
            }
        }
        Event::End { answer, caller, has_snapshot, input_hash, summary, .. } => {
            if let Some(summary) = &summary {
                history::write_cells(entry.id, entry.at, &answer, summary, &mut put);
            }
            // The result of an awaited callee is in its caller's journal.
            if caller.is_none() {
                put(RESULTS, entry.id.to_string(), StoredResult::encode(&answer, input_hash), entry.at + RESULT_MILLIS);
            }
            if has_snapshot {
                put(CALLS, entry.id.to_string(), None, 0);
            }
        }
        _ => {}
    }
}

impl Engine {
    /// Pins calls that no worker runs, so that they hold up neither the trim nor a switch; and ends switches.
    pub(super) async fn maintain(self: Arc<Self>) {
        loop {
            self.host.sleep(self.timing.flush).await;
            if self.is_first() {
                let due = self.with_index(|index| {
                    let due = index.calls().filter(|(id, call)| self.needs_pin(index, **id, call));
                    due.map(|(id, _)| *id).collect::<Vec<_>>()
                });
                futures::stream::iter(due).for_each_concurrent(16, |id| self.pin(id)).await;
                self.end_switch().await;
            }
        }
    }

    fn needs_pin(&self, index: &Index, id: Id, call: &Call) -> bool {
        if call.parked_until.is_some() {
            return false;
        }
        let is_pinned = matches!(call.pin, Some((_, None)));
        let timing = if is_pinned { self.timing.pin_again } else { self.timing.pin };
        let is_due = call.pinned_at + timing.as_millis() as u64 <= self.host.now()
            || index.switch().is_some_and(|switch| call.anchor() < switch || !is_pinned);
        is_due && is_at_rest(is_pinned, call.init.owner) && (call.stuck.is_some() || index.owner(id, call).is_none())
    }

    async fn pin(self: &Arc<Self>, id: Id) {
        if let Some(mut journal) = Journal::load(self, id).await
            && journal.ended.is_none()
            && is_at_rest(journal.is_pinned(), journal.head.init.owner)
        {
            // If the journal has grown meanwhile, the next round tries again.
            _ = journal.pin(WorkerId::NOBODY, journal.head.stuck.clone()).await;
        }
    }
}

/// Whether no attempt, however long it was paused, can be ahead of the journal.
fn is_at_rest(is_pinned: bool, owner: WorkerId) -> bool {
    planted_bug!(PinsAnywhere => return true);
    planted_bug!(NoRepin => return false);
    is_pinned || owner == WorkerId::NOBODY
}
