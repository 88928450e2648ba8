//! Scans of a table: the store's cells, merged with the log's writes from the floor on.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use flexlog_protocol::SeqNum;
use parking_lot::Mutex;

use super::calling::CallError;
use super::engine::Engine;
use super::journal::Stop;
use super::outage::PAUSE;
use super::outside::StoreError;
use super::record::{Answer, Event, MAX_VALUE_BYTES, bounded, tags};
use super::state::PAGE;

/// Entries of a table, and the key up to which they are complete; `None` if they reach the end.
type Range = (BTreeMap<String, String>, Option<String>);

/// The recent writes of each table that a call is paging through, so that it reads them once and not for each page. An
/// entry is kept from the second page on, since many calls read only one, until the last page or the call's next pin.
pub(super) type ScanCache = Mutex<HashMap<String, RecentWrites>>;

/// The last logged write of each key of a table, within a range of the log.
#[derive(Default)]
pub(super) struct RecentWrites {
    numbers: Option<std::ops::Range<SeqNum>>,
    writes: BTreeMap<String, (SeqNum, Option<String>)>,
}

impl RecentWrites {
    /// Extends the range to cover the log from `floor` to its end. Returns `false` if part of that is trimmed.
    async fn update(&mut self, engine: &Engine, name: &str, floor: SeqNum) -> Result<bool, CallError> {
        let known = self.numbers.take().filter(|numbers| (numbers.start..=numbers.end).contains(&floor));
        let mut numbers = known.unwrap_or_else(|| {
            self.writes.clear();
            floor..floor
        });
        let (entries, is_trimmed) = engine.entries(&tags::table(name), numbers.end).await?;
        for (number, entry) in entries {
            numbers.end = number.above();
            if let Event::Write { table, key, value, .. } = entry.event
                && table == name
            {
                self.writes.insert(key, (number, value));
            }
        }
        self.numbers = (!is_trimmed).then_some(numbers);
        Ok(!is_trimmed)
    }
}

impl Engine {
    /// The current entries with a prefix and above a key, as far as `limit` cells or recent writes reach.
    async fn range(
        &self,
        name: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        recent: &mut RecentWrites,
    ) -> Result<Range, CallError> {
        let unavailable = |error: StoreError| CallError::Unavailable(error.to_string());
        let after = after.filter(|after| *after >= prefix);
        let is_wanted = |key: &str| key.starts_with(prefix) && after.is_none_or(|after| key > after);
        loop {
            self.check_running()?;
            let least = self.tables.floor();
            let mut found = BTreeMap::new();
            let mut floor = SeqNum::MAX;
            // A listing begins above a key, so it misses the prefix itself.
            if after.is_none() {
                let (cell, at) =
                    self.tables.health.watch(self.tables.store.get(name, prefix)).await.map_err(unavailable)?;
                found.extend(cell.map(|cell| (prefix.to_owned(), (cell.version.0, cell.value))));
                floor = at;
            }
            let mut position = after.unwrap_or(prefix).to_owned();
            let mut rest = limit;
            let end = loop {
                let count = rest.min(PAGE);
                let (cells, at) = self
                    .tables
                    .health
                    .watch(self.tables.store.list(name, &position, count))
                    .await
                    .map_err(unavailable)?;
                floor = floor.min(at);
                rest -= cells.len();
                let last =
                    cells.last().filter(|(key, _)| cells.len() == count && is_wanted(key)).map(|(key, _)| key.clone());
                let wanted = cells.into_iter().filter(|(key, _)| is_wanted(key));
                found.extend(wanted.map(|(key, cell)| (key, (cell.version.0, cell.value))));
                match last {
                    Some(last) if rest > 0 => position = last,
                    end => break end,
                }
            };
            if floor < least || !recent.update(self, name, floor).await? {
                self.host.sleep(PAUSE).await;
                continue;
            }
            let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
            let mut writes = (recent.writes.range::<str, _>((from, Bound::Unbounded)))
                .take_while(|(key, _)| is_wanted(key) && end.as_ref().is_none_or(|end| *key <= end))
                .filter(|(_, (number, _))| *number >= floor);
            let mut last = None;
            for (key, write) in writes.by_ref().take(limit) {
                if found.get(key).is_none_or(|(version, _)| *version < write.0) {
                    found.insert(key.clone(), write.clone());
                }
                last = Some(key);
            }
            let end = if writes.next().is_some() { last.cloned() } else { end.clone() };
            found.retain(|key, _| end.as_ref().is_none_or(|end| key <= end));
            return Ok((found.into_iter().filter_map(|(key, (_, value))| Some((key, value?))).collect(), end));
        }
    }

    /// All entries of a table, as JSON by key.
    pub async fn all(&self, name: &str) -> Result<BTreeMap<String, String>, CallError> {
        Ok(self.range(name, "", None, usize::MAX, &mut RecentWrites::default()).await?.0)
    }

    /// A [`Page`](crate::Page) as JSON. Waits while the store is unavailable.
    pub(super) async fn scan(
        &self,
        table: &str,
        prefix: &str,
        mut after: Option<String>,
        limit: usize,
        cache: &ScanCache,
    ) -> Result<Answer, Stop> {
        let is_paging = after.is_some();
        let mut recent = cache.lock().remove(table).unwrap_or_default();
        let quoted = |key: &str| serde_json::Value::from(key).to_string();
        let mut entries: Vec<String> = Vec::new();
        let mut bytes = 0;
        let mut last_key = None;
        let next = 'pages: loop {
            // One more than the page needs shows whether another page follows.
            let (found, end) = match self.range(table, prefix, after.as_deref(), limit + 1, &mut recent).await {
                Ok(range) => range,
                Err(CallError::Unavailable(why)) => {
                    self.tables.health.pause(&StoreError { store: "a scan".to_owned(), why }).await;
                    continue;
                }
                Err(_) => return Err(Stop::Taken),
            };
            for (key, value) in found {
                let entry = format!("[{},{value}]", quoted(&key));
                // The last key stands twice in the page.
                let is_full = bytes + entry.len() + 6 * key.len() + 64 > MAX_VALUE_BYTES;
                if entries.len() == limit || is_full && !entries.is_empty() {
                    break 'pages last_key;
                }
                bytes += entry.len() + 1;
                entries.push(entry);
                last_key = Some(key);
            }
            if end.is_none() {
                break None;
            }
            after = end;
        };
        if is_paging && next.is_some() {
            cache.lock().insert(table.to_owned(), recent);
        }
        let next = next.map_or_else(|| "null".to_owned(), |key| quoted(&key));
        Ok(bounded("a page of a scan", Ok(format!(r#"{{"entries":[{}],"next":{next}}}"#, entries.join(",")))))
    }
}
