//! Shared state: a key's value is in the log, or below the floor in the store. The log is read first: what it no longer
//! has is in the store by then.

use std::collections::BTreeMap;
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::calling::CallError;
use super::engine::Engine;
use super::journal::Stop;
use super::outside::{Cell, Last, StoreError};
use super::record::{self, Entry, Event, object};

/// Where the store has the snapshots of journals.
pub(super) const CALLS: &str = "flexlog.calls";
/// Where it has how calls ended.
pub(super) const RESULTS: &str = "flexlog.results";
/// Where it has the modes.
pub(super) const MODES: &str = "flexlog.modes";
/// Cells that are read from the store at once.
const PAGE: usize = 1000;
/// The pause after the store has failed.
const PAUSE: Duration = Duration::from_millis(200);
/// A store that fails is reported once in so many milliseconds, and counts as well again after as many without a failure.
const REPORT_MILLIS: u64 = 3000;

/// The store fails.
pub(super) struct Outage {
    why: String,
    since: u64,
    last: u64,
    reported: u64,
}

fn written(payload: &[u8]) -> Result<Option<String>, Stop> {
    match Entry::of(payload).map_err(Stop::Stuck)?.event {
        Event::Write { value, .. } => Ok(value),
        _ => {
            Err(Stop::Stuck("a record under a key's tag is no write: does another program use this color?".to_owned()))
        }
    }
}

impl Engine {
    /// The value of a key as of `cursor`, where writes are logged from `from` on.
    pub(super) async fn read_at(
        &self,
        table: &str,
        key: &str,
        cursor: SeqNum,
        from: SeqNum,
    ) -> Result<Option<String>, Stop> {
        let least = match self.log.last(&object(table, key), cursor).await {
            Last::Record(number, payload) if number >= from => return written(&payload),
            Last::Trimmed(point) => from.max(point.above()),
            Last::Record(..) | Last::None => from,
        };
        let (cell, floor) = self.get(table, key, least).await;
        // The cell may be newer than this attempt can know: another one has gone on.
        let is_overtaken = floor > cursor;
        planted_bug!(NoFloor => let is_overtaken = false);
        if is_overtaken { Err(Stop::Taken) } else { Ok(cell.and_then(|cell| cell.value)) }
    }

    /// The newest value of a key.
    pub(super) async fn read_now(&self, table: &str, key: &str) -> Result<Option<String>, Stop> {
        let last = self.log.last(&object(table, key), SeqNum::MAX).await;
        let least = if let Last::Trimmed(point) = last { point.above() } else { SeqNum::MIN };
        let (cell, floor) = self.get(table, key, least).await;
        let counts = |number| number >= floor && cell.as_ref().is_none_or(|cell| cell.version < (number, 0));
        match last {
            Last::Record(number, payload) if counts(number) => written(&payload),
            _ => Ok(cell.and_then(|cell| cell.value)),
        }
    }

    /// A cell and the floor. Waits while the store is away, or its floor is below `least` or below what it was.
    pub(super) async fn get(&self, table: &str, key: &str, least: SeqNum) -> (Option<Cell>, SeqNum) {
        let least = least.max(self.floor());
        loop {
            match self.get_any(table, key).await {
                (_, floor) if floor < least => self.pause(&went_back(floor)).await,
                found => return found,
            }
        }
    }

    /// As [`Engine::get`], whatever the floor is.
    pub(super) async fn get_any(&self, table: &str, key: &str) -> (Option<Cell>, SeqNum) {
        loop {
            match self.store.get(table, key).await {
                Ok(found) => return found,
                Err(error) => self.pause(&error).await,
            }
        }
    }

    /// Puts a cell, unless the store has gone past it. Waits while the store is away.
    pub(super) async fn put(&self, table: &str, key: &str, cell: Cell) {
        while let Err(error) = self.store.put(table, key, cell.clone()).await {
            self.pause(&error).await;
        }
    }

    pub(super) async fn pause(&self, error: &StoreError) {
        self.metrics.store_errors.inc();
        {
            let (mut outage, now) = (self.outage.lock(), self.host.now());
            outage.take_if(|outage| outage.last + REPORT_MILLIS < now);
            let outage = outage.get_or_insert(Outage { why: String::new(), since: now, last: now, reported: 0 });
            (outage.why, outage.last) = (error.to_string(), now);
            if outage.reported + REPORT_MILLIS <= now {
                outage.reported = now;
                tracing::warn!(%error, "the store is asked again");
            }
        }
        self.host.sleep(PAUSE).await;
    }

    /// What is the matter with the store, if it has failed for some seconds.
    pub fn store_trouble(&self) -> Option<String> {
        let lasts = |outage: &&Outage| {
            outage.since + REPORT_MILLIS <= outage.last && self.host.now() <= outage.last + REPORT_MILLIS
        };
        self.outage.lock().as_ref().filter(lasts).map(|outage| outage.why.clone())
    }

    /// All that a table has: JSON by key. What the log has behind the store's floor comes on top.
    pub async fn all(&self, name: &str) -> Result<BTreeMap<String, String>, CallError> {
        loop {
            self.check_running()?;
            let (mut found, mut floor, mut after) = (BTreeMap::new(), SeqNum::MAX, String::new());
            loop {
                let listed = self.store.list(name, &after, PAGE).await;
                let (cells, at) = listed.map_err(|error| CallError::Unavailable(error.to_string()))?;
                floor = floor.min(at);
                let is_last = cells.len() < PAGE;
                after = cells.last().map_or(after, |(last, _)| last.clone());
                found.extend(cells.into_iter().map(|(key, cell)| (key, (cell.version.0, cell.value))));
                if is_last {
                    break;
                }
            }
            let (entries, is_trimmed) = self.entries(&record::table(name), floor).await?;
            if is_trimmed {
                self.host.sleep(PAUSE).await;
                continue;
            }
            for (number, entry) in entries {
                if let Event::Write { table, key, value, .. } = entry.event
                    && table == name
                    && found.get(&key).is_none_or(|(version, _)| *version < number)
                {
                    found.insert(key, (number, value));
                }
            }
            return Ok(found.into_iter().filter_map(|(key, (_, value))| Some((key, value?))).collect());
        }
    }

    /// Refuses a store that does not fit the log.
    pub(super) async fn check_store(&self) -> Result<(), String> {
        let start = self.log.last(&record::index(), SeqNum::MIN).await;
        let (_, floor) = self.get_any(RESULTS, "").await;
        match (start, self.log.last(&record::index(), SeqNum::MAX).await) {
            (Last::Trimmed(point), _) if floor <= point => Err(format!(
                "the store has the log below {floor}, and the log is trimmed up to {point}: the store was emptied, or is an old \
                 backup. Put the newest backup of it in place, or begin anew under another name or in another folder"
            )),
            (_, Last::Record(last, _)) if floor <= last => Ok(()),
            _ if floor == SeqNum::MIN => Ok(()),
            _ => Err(format!(
                "the store has the log below {floor}, and the log ends before that: it is another log's. Name the cluster \
                 that this store was used with, or an empty store"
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
