//! Shared state. A key's value is in the log or, below the floor, in the store. The log is read first, because whatever
//! it no longer has is in the store by then.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::journal::Stop;
use super::outage::StoreWatch;
use super::outside::{Cell, Last, Log, Store, StoreError};
use super::record::{Entry, Event, tags};

/// The store's table of journal snapshots.
pub(super) const CALLS: &str = "flexlog.calls";
/// Its table of results.
pub(super) const RESULTS: &str = "flexlog.results";
/// Its table with the modes.
pub(super) const MODES: &str = "flexlog.modes";
/// The most cells in one request to the store.
pub(super) const PAGE: usize = 1000;

fn written(payload: &[u8]) -> Result<Option<String>, Stop> {
    match Entry::of(payload).map_err(Stop::Stuck)?.event {
        Event::Write { value, .. } | Event::Set { value, .. } => Ok(value),
        Event::Message(message) => Ok(message.receipt_cell().map(|(_, value)| value)),
        _ => Err(Stop::Stuck("a record with a key's tag is not a write: does another program use this color?".into())),
    }
}

/// Reads and writes the cells of all tables.
pub(crate) struct Tables {
    log: Arc<dyn Log>,
    pub store: Arc<dyn Store>,
    pub health: StoreWatch,
    /// The highest floor that any worker has seen.
    floor: AtomicU64,
}

impl Tables {
    pub(super) fn new(log: Arc<dyn Log>, store: Arc<dyn Store>, health: StoreWatch) -> Self {
        Self { log, store, health, floor: AtomicU64::new(0) }
    }

    pub(super) fn floor(&self) -> SeqNum {
        SeqNum::from_raw(self.floor.load(Ordering::Acquire))
    }

    pub(super) fn saw_floor(&self, floor: SeqNum) {
        self.floor.fetch_max(floor.to_raw(), Ordering::AcqRel);
    }

    /// The value of a key at a read point, in a table whose writes are logged from `from` on.
    pub(super) async fn read_at(
        &self,
        table: &str,
        key: &str,
        read_point: SeqNum,
        from: SeqNum,
    ) -> Result<Option<String>, Stop> {
        let least = match self.log.last(&tags::object(table, key), read_point).await {
            Last::Record(number, payload) if number >= from => return written(&payload),
            Last::Trimmed(point) => from.max(point.above()),
            Last::Record(..) | Last::None => from,
        };
        let (cell, floor) = self.get(table, key, least).await;
        // The floor passes a read point only when another attempt has continued, and the cell may then be too new.
        let is_overtaken = floor > read_point;
        planted_bug!(NoFloor => let is_overtaken = false);
        if is_overtaken { Err(Stop::Taken) } else { Ok(cell.and_then(|cell| cell.value)) }
    }

    /// The newest value of a key.
    pub(super) async fn read_now(&self, table: &str, key: &str) -> Result<Option<String>, Stop> {
        Ok(self.read_numbered(table, key).await?.map(|(_, value)| value))
    }

    /// The newest value of a key, with the number of its record.
    pub(super) async fn read_numbered(&self, table: &str, key: &str) -> Result<Option<(SeqNum, String)>, Stop> {
        let last = self.log.last(&tags::object(table, key), SeqNum::MAX).await;
        let least = if let Last::Trimmed(point) = last { point.above() } else { SeqNum::MIN };
        let (cell, floor) = self.get(table, key, least).await;
        let is_newer = |number| number >= floor && cell.as_ref().is_none_or(|cell| cell.version < (number, 0));
        match last {
            Last::Record(number, payload) if is_newer(number) => Ok(written(&payload)?.map(|value| (number, value))),
            _ => Ok(cell.and_then(|cell| Some((cell.version.0, cell.value?)))),
        }
    }

    /// A cell and the floor. Waits while the store is unavailable, or its floor is below `least` or an earlier one.
    pub(super) async fn get(&self, table: &str, key: &str, least: SeqNum) -> (Option<Cell>, SeqNum) {
        let least = least.max(self.floor());
        loop {
            match self.get_any(table, key).await {
                (_, floor) if floor < least => self.health.pause(&went_back(floor)).await,
                found => return found,
            }
        }
    }

    /// As [`Self::get`], whatever the floor is.
    pub(super) async fn get_any(&self, table: &str, key: &str) -> (Option<Cell>, SeqNum) {
        loop {
            match self.health.watch(self.store.get(table, key)).await {
                Ok(found) => return found,
                Err(error) => self.health.pause(&error).await,
            }
        }
    }

    /// Puts a cell, unless the store has a newer one. Waits while the store is unavailable.
    pub(super) async fn put(&self, table: &str, key: &str, cell: Cell) {
        while let Err(error) = self.health.watch(self.store.put(table, key, cell.clone())).await {
            self.health.pause(&error).await;
        }
    }

    /// All cells of one of the runtime's tables. Waits while the store is unavailable.
    pub(super) async fn cells(&self, table: &str) -> Vec<(String, Cell)> {
        let mut cells: Vec<(String, Cell)> = Vec::new();
        loop {
            let after = cells.last().map(|(key, _)| key.clone()).unwrap_or_default();
            match self.health.watch(self.store.list(table, &after, PAGE)).await {
                Ok((page, _)) => {
                    let is_last = page.len() < PAGE;
                    cells.extend(page);
                    if is_last {
                        return cells;
                    }
                }
                Err(error) => self.health.pause(&error).await,
            }
        }
    }

    /// Refuses a store that does not belong to the log.
    pub(super) async fn check_store(&self) -> Result<(), String> {
        let start = self.log.last(&tags::index(), SeqNum::MIN).await;
        let (_, floor) = self.get_any(RESULTS, "").await;
        match (start, self.log.last(&tags::index(), SeqNum::MAX).await) {
            (Last::Trimmed(point), _) if floor <= point => Err(format!(
                "the store has the log below {floor}, and the log is trimmed up to {point}: the store was emptied, or \
                 is an old backup. Restore its newest backup, or begin anew under another name or in another folder"
            )),
            (_, Last::Record(last, _)) if floor <= last => Ok(()),
            _ if floor == SeqNum::MIN => Ok(()),
            _ => Err(format!(
                "the store has the log below {floor}, and the log ends before that: it is another log's. Name the \
                 cluster that this store was used with, or an empty store"
            )),
        }
    }
}

fn went_back(floor: SeqNum) -> StoreError {
    StoreError {
        store: "the store".to_owned(),
        why: format!("it has lost what was written from {floor} on, and is being restored from the log"),
    }
}
