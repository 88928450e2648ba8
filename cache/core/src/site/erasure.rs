//! Erasure: an operator deletes objects with nothing but the right to append to a site's history.
//!
//! ```text
//! order = 1  127  postcard(run, count, names)
//! ```
//!
//! An order has no dot, and is not a [`Record`], so other sites and standbys skip it. The writer that
//! reads it deletes the objects in an ordinary transaction with the order's run and count. Hence an order takes effect
//! at most once, and the operator can repeat it until that transaction appears in the history.
//!
//! Each site recognizes the transaction by its run. Once it is stable, the site writes a snapshot and trims.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Record, SiteCore, Transaction};
use crate::limits::MAX_OBJECT_BYTES;
use crate::message::Body;
use crate::{Draft, Name, RunId, Stop, Txn, Write, Writes, frame};

/// The first format, and a variant that [`Record`] does not have.
const HEADER: &[u8] = &[1, 127];
/// A cache's run is a hash of its secret, so a cache cannot choose one that begins like this.
const RUN_PREFIX: &[u8] = b"erasure";

/// An operator's order to delete objects, regardless of rights and strict prefixes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Erasure {
    run: RunId,
    count: u64,
    names: Vec<Name>,
}

impl Erasure {
    /// The most names in one order. With these, the order fits into one record of the log.
    pub const MAX_NAMES: usize = 1000;

    /// The orders that delete these objects, to be carried out in sequence. There is at least one.
    #[must_use]
    pub fn orders(random: [u8; 12], names: &[Name]) -> Vec<Self> {
        let mut run = RunId(random);
        run.0[..RUN_PREFIX.len()].copy_from_slice(RUN_PREFIX);
        let batches = names.chunks(Self::MAX_NAMES).chain(names.is_empty().then_some(names));
        batches.zip(1..).map(|(names, count)| Self { run, count, names: names.to_vec() }).collect()
    }

    /// The bytes to append to a history.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [HEADER, &frame::encode(self)].concat()
    }

    /// Whether this transaction is the result of the order.
    #[must_use]
    pub fn has_caused(&self, txn: &Transaction) -> bool {
        txn.run == self.run && txn.count == self.count
    }
}

pub(super) fn is_erasure(run: RunId) -> bool {
    run.0.starts_with(RUN_PREFIX)
}

impl SiteCore {
    /// Carries out an order in the own history. Any other bytes are ignored.
    pub(super) fn erase_if_ordered(&mut self, bytes: &[u8]) {
        let Some(Erasure { run, count, mut names }) = bytes.strip_prefix(HEADER).and_then(frame::decode) else {
            return;
        };
        let is_next = is_erasure(run) && count == self.ledger.last(run) + 1;
        if !is_next || !self.is_writing() || names.len() > Erasure::MAX_NAMES {
            return;
        }
        names.sort();
        names.dedup();
        // The record must stay within what parts can hold. The operator sees which names the transaction lacks.
        let mut deletions = Vec::new();
        let mut bytes = 0;
        for name in &names {
            if bytes > MAX_OBJECT_BYTES {
                break;
            }
            for write in self.deletion(name).unwrap_or_default().iter() {
                bytes += write.size();
                deletions.push(Arc::clone(write));
            }
        }
        let body = Body::Writes(deletions.into());
        let time = self.ledger.time().saturating_add(1);
        self.queue(Record::Txn(self.next_dot(), Transaction { run, day: self.mark.day, count, time, body }), None);
    }

    /// Stops offering the erased writes to returning caches, and makes a snapshot due.
    pub(super) fn on_stable_erasure(&mut self, writes: &[Arc<Write>]) {
        writes.iter().for_each(|write| self.recent.forget(&write.name));
        self.pruning.erasure.get_or_insert_default().extend(self.sessions.compacting.iter().cloned());
    }

    /// It may be larger than a transaction of a cache, if very many runs have written the object.
    fn deletion(&self, name: &Name) -> Result<Writes, Stop> {
        // Deleting an empty name would store that name, with a marker.
        if self.ledger.store().view(name.as_str()).is_empty() {
            return Ok(Writes::default());
        }
        let mut draft = Draft::default();
        Txn::new(&self.ledger, &mut draft).delete(name.as_str())?;
        Ok(draft.into_writes())
    }
}
