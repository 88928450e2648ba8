//! The stored transactional ids. Each record of an id has its whole state, so only the last one is needed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Instant;

use flexlog_client::SeqNum;

use super::state::{Phase, Serial, Transaction};

/// The size of all ids, which every gateway has in memory. While rights are on, one principal gets half.
const MAX_BYTES: usize = 64 << 20;
/// The most ids that one search chooses for eviction, which spreads its cost.
const MAX_EVICTED: usize = 1024;
/// From this many on, ids that differ only in their numbers are taken for a series whose old members are spent.
const MIN_SERIES: usize = 256;

/// When this gateway has learned of an id's changes that a late request must not undo.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Learned {
    /// Its producer, or that producer's epoch.
    pub producer: Instant,
    /// The beginning or the outcome of its transaction.
    pub transaction: Instant,
}

impl Learned {
    pub fn at(now: Instant) -> Self {
        Self { producer: now, transaction: now }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Stored {
    /// The principal that first used the id; empty while rights are off.
    pub owner: String,
    /// In seconds since 1970.
    pub used_at: i64,
    pub transaction: Transaction,
    /// The number of its record, and the size of all records up to that.
    pub last: SeqNum,
    pub base_bytes: u64,
    pub learned: Learned,
}

/// A hash of an id without the words that have digits, such as a checkpoint's number or the parts of a UUID.
fn series_of(id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    for word in id.split(|it: char| !it.is_alphanumeric()) {
        if !word.bytes().any(|byte| byte.is_ascii_digit()) {
            word.hash(&mut hasher);
        }
    }
    hasher.finish()
}

pub(crate) fn bytes_of(id: &str, transaction: &Transaction) -> usize {
    2 * id.len() + transaction.bytes()
}

#[derive(Default)]
pub(crate) struct Table {
    all: BTreeMap<String, Stored>,
    unfinished: BTreeSet<String>,
    bytes_by_owner: HashMap<String, usize>,
    bytes: usize,
}

impl Table {
    pub fn get(&self, id: &str) -> Option<&Stored> {
        self.all.get(id)
    }

    pub fn all(&self) -> impl Iterator<Item = (&String, &Stored)> {
        self.all.iter()
    }

    pub fn unfinished(&self) -> impl Iterator<Item = (&String, &Transaction)> {
        self.unfinished.iter().filter_map(|id| Some((id, &self.all.get(id)?.transaction)))
    }

    /// The id's transaction, if it is this one and is ending.
    pub fn ending(&self, id: &str, serial: Serial) -> Option<&Transaction> {
        let transaction = &self.all.get(id)?.transaction;
        (transaction.serial() == serial && transaction.outcome_to_apply().is_some()).then_some(transaction)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn has_space(&self, owner: &str, growth: usize) -> bool {
        let own = self.bytes_by_owner.get(owner).copied().unwrap_or(0);
        growth == 0 || (owner.is_empty() || own + growth <= MAX_BYTES / 2) && self.bytes + growth <= MAX_BYTES
    }

    /// The percentage of its limit that the whole table has, or the fullest principal.
    pub fn percent_used(&self) -> usize {
        let shares = self.bytes_by_owner.iter().filter(|(owner, _)| !owner.is_empty()).map(|(_, bytes)| 2 * bytes);
        shares.fold(self.bytes, usize::max) / (MAX_BYTES / 100)
    }

    /// Some finished ids of this owner that are least likely to be used again, each with its record. The last is the
    /// first to evict.
    pub fn evictable(&self, owner: &str) -> Vec<(String, SeqNum)> {
        let mut ids =
            Vec::from_iter(self.all().filter(|(_, it)| it.owner == owner && !it.transaction.phase.is_unfinished()));

        // Ids that were used once go first. If they are few, they are producers that have just started.
        let is_one_time = |(_, it): &(&String, &Stored)| it.transaction.count <= 1;
        if ids.iter().filter(|id| is_one_time(id)).count() > ids.len() / 4 {
            ids.retain(is_one_time);
        }

        // The application that has most of them loses its own.
        let mut series: BTreeMap<u64, Vec<(&String, &Stored)>> = BTreeMap::new();
        for &(id, stored) in &ids {
            series.entry(series_of(id)).or_default().push((id, stored));
        }
        if let Some(largest) = series.into_values().max_by_key(Vec::len).filter(|it| it.len() >= MIN_SERIES) {
            ids = largest;
        }

        ids.sort_unstable_by_key(|(_, stored)| (stored.used_at, stored.last));
        ids.truncate(ids.len().div_ceil(4).min(MAX_EVICTED));
        ids.into_iter().rev().map(|(id, stored)| (id.clone(), stored.last)).collect()
    }

    /// Replaces or deletes an id.
    pub fn put(&mut self, id: String, mut stored: Option<Stored>) {
        if let Some(Stored { owner, transaction, learned, .. }) = self.all.remove(&id) {
            let bytes = bytes_of(&id, &transaction);
            self.bytes -= bytes;
            self.bytes_by_owner.entry(owner).and_modify(|own| *own -= bytes);
            self.unfinished.remove(&id);
            if let Some(new) = stored.as_mut().filter(|new| new.transaction.producer == transaction.producer) {
                let turn = |it: &Transaction| (it.count, it.phase == Phase::Open);
                new.learned.producer = learned.producer;
                if turn(&new.transaction) == turn(&transaction) {
                    new.learned.transaction = learned.transaction;
                }
            }
        }
        let Some(stored) = stored else { return };
        let bytes = bytes_of(&id, &stored.transaction);
        self.bytes += bytes;
        *self.bytes_by_owner.entry(stored.owner.clone()).or_default() += bytes;
        if stored.transaction.phase.is_unfinished() {
            self.unfinished.insert(id.clone());
        }
        self.all.insert(id, stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(owner: &str, used_at: i64, transaction: Transaction) -> Stored {
        let learned = Learned::at(Instant::now());
        Stored { owner: owner.into(), used_at, transaction, last: SeqNum::MIN, base_bytes: 0, learned }
    }

    /// The first id to evict from ids with these numbers of transactions, of which the first is the oldest.
    fn first_evicted(ids: impl IntoIterator<Item = (String, u64)>) -> String {
        let mut table = Table::default();
        for (used_at, (id, count)) in (0..).zip(ids) {
            let mut transaction = Transaction::new(1, None, 1000);
            transaction.count = count;
            table.put(id, Some(stored("", used_at, transaction)));
        }
        table.evictable("").pop().unwrap().0
    }

    #[test]
    fn an_application_that_keeps_taking_new_ids_loses_its_own() {
        let idle = || [("till-1", 5), ("seldom", 1), ("new", 0)].map(|(id, count)| (id.to_owned(), count)).into_iter();
        for uses in [0, 1, 3] {
            let sink = (0..1000).map(|number| (format!("sink-{}-{number}", number % 32), uses));
            assert_eq!(first_evicted(idle().chain(sink)), "sink-0-0");
        }
        let unrelated = (1..1000).map(|length| ("x".repeat(length), 1));
        assert_eq!(first_evicted(idle().take(1).chain(unrelated)), "x");
    }

    #[test]
    fn a_principal_fills_only_its_half_and_loses_only_its_own_finished_ids() {
        let mut table = Table::default();
        let stored = |owner: &str, used_at, transaction| Some(stored(owner, used_at, transaction));
        let new = Transaction::new(1, None, 1000);
        table.put("other".into(), stored("b", -2, new.clone()));
        table.put("open".into(), stored("a", -1, new.clone().extend(new.producer, 0, |_| {}).unwrap()));
        let mut count = 0;
        while table.has_space("a", 1000) {
            table.put(count.to_string(), stored("a", count, new.clone()));
            count += 1;
        }
        assert!(count > 60_000 && table.has_space("b", MAX_BYTES / 3) && table.has_space("a", 0));
        assert_eq!((table.evictable("a").pop().unwrap().0.as_str(), table.unfinished().count()), ("0", 1));
        assert_eq!(table.percent_used(), 99);
        for id in Vec::from_iter(table.all.keys().cloned()) {
            table.put(id, None);
        }
        assert_eq!((table.bytes(), table.unfinished.len()), (0, 0));
    }
}
