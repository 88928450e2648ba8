//! Enters the records of a learner's SSD files into the ledger. It reads them from the store, and ignores what a refill
//! calls complete.

use flexlog_protocol::refill::RefillStore;
use flexlog_protocol::{Color, Lsn, SeqNum};
use flexlog_storage_pm::ssd::locate;

use crate::ledger::{numbers, runs};
use crate::store::read_one;
use crate::world::World;

impl World {
    fn can_read(&self, at: usize, (color, number): (Color, SeqNum)) -> bool {
        self.member(at).is_some_and(|member| matches!(read_one(member.store(), color, number), Ok(Some(_))))
    }

    /// Called when the entries above `upto` are truncated. Their records that have moved to a file keep their numbers:
    /// they were committed, which a crash has made the replica forget.
    pub(crate) fn note_truncation(&mut self, at: usize, upto: Lsn) {
        self.counts.truncations += 1;
        let Some(ssd) = &self.machines[at].ssd else { return };
        let entries = self.history.ledgers[at].log.iter().zip(&self.history.of(at).committed).skip(upto.0 as usize);
        let committed = entries.take_while(|(own, committed)| own == committed).flat_map(|(entry, _)| runs(entry));
        let keys = committed.flat_map(|run| numbers(run.first, run.count()).map(|number| (run.color, number)));
        let moved: Vec<_> =
            keys.filter(|key| !locate(ssd, key.0, key.1).is_empty() && self.can_read(at, *key)).collect();
        self.history.ledgers[at].copied.extend(moved.into_iter().map(|key| (key, true)));
    }

    /// The committed records that a replica lacks, if its next background job may belong to a refill.
    pub(crate) fn lacking_in_refill(&self, at: usize) -> Vec<(Color, SeqNum)> {
        if self.member(at).is_none_or(|member| member.store().backlog() == 0) {
            return Vec::new();
        }
        let committed = self.history.of(at).committed.iter().flat_map(|entry| runs(entry));
        let keys = committed.flat_map(|run| numbers(run.first, run.count()).map(|number| (run.color, number)));
        keys.filter(|key| !self.can_read(at, *key)).collect()
    }

    /// Called after that job. What it has made readable must be durable.
    pub(crate) fn note_refilled(&mut self, at: usize, lacking: Vec<(Color, SeqNum)>) {
        for key in lacking {
            if self.can_read(at, key) {
                self.counts.refilled += 1;
                self.history.ledgers[at].copied.insert(key, true);
            } else if self.machines[at].armed {
                // A manifest whose write has failed may be there at the next opening.
                self.history.ledgers[at].copied.entry(key).or_insert(false);
            }
        }
    }
}
