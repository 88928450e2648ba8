//! The stored transactional ids. Each record of an id has its whole state, so only the last one is needed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use flexlog_client::SeqNum;

use super::state::{Serial, Transaction};

/// The size of all ids, which every gateway has in memory. While rights are on, one principal gets half.
const MAX_BYTES: usize = 64 << 20;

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

    /// The ids of this owner that have been finished for longest.
    pub fn oldest_finished(&self, owner: &str, count: usize) -> Vec<String> {
        let is_candidate = |stored: &Stored| stored.owner == owner && !stored.transaction.phase.is_unfinished();
        let mut ids =
            Vec::from_iter(self.all.iter().filter(|(_, it)| is_candidate(it)).map(|(id, it)| (it.used_at, id)));
        ids.sort_unstable();
        ids.into_iter().take(count).map(|(_, id)| id.clone()).collect()
    }

    /// Replaces or deletes an id.
    pub fn put(&mut self, id: String, stored: Option<Stored>) {
        if let Some(Stored { owner, transaction, .. }) = self.all.remove(&id) {
            let bytes = bytes_of(&id, &transaction);
            self.bytes -= bytes;
            self.bytes_by_owner.entry(owner).and_modify(|own| *own -= bytes);
            self.unfinished.remove(&id);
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

    #[test]
    fn a_principal_fills_only_its_half_and_loses_only_its_own_finished_ids() {
        let mut table = Table::default();
        let stored = |owner: &str, used_at, transaction| {
            Some(Stored { owner: owner.into(), used_at, transaction, last: SeqNum::MIN, base_bytes: 0 })
        };
        let new = Transaction::new(1, None, 1000);
        table.put("other".into(), stored("b", -2, new.clone()));
        table.put("open".into(), stored("a", -1, new.clone().extend(new.producer, 0, |_| {}).unwrap()));
        let mut count = 0;
        while table.has_space("a", 1000) {
            table.put(count.to_string(), stored("a", count, new.clone()));
            count += 1;
        }
        assert!(count > 60_000 && table.has_space("b", MAX_BYTES / 3) && table.has_space("a", 0));
        assert_eq!((table.oldest_finished("a", 2), table.unfinished().count()), (vec!["0".into(), "1".into()], 1));
        for id in Vec::from_iter(table.all.keys().cloned()) {
            table.put(id, None);
        }
        assert_eq!((table.bytes(), table.unfinished.len()), (0, 0));
    }
}
