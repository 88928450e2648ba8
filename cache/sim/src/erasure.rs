//! The operator's erasure orders. The model treats an order's transaction as a deletion that saw the site's whole
//! history.

use flexlog_cache_core::site::{Erasure, Transaction};
use flexlog_cache_core::{Name, Stamp};

use crate::model::Commit;
use crate::users::NAMES;
use crate::world::World;

/// The most orders of a seed.
pub(crate) const MAX_ORDERS: usize = 3;

impl World {
    /// Appends an order. The same `id` repeats it, as the command does until its transaction appears.
    pub(crate) fn order_erasure(&mut self, site: usize, name: usize, id: u8) {
        let names: Vec<Name> = NAMES[name].try_into().into_iter().collect();
        for order in Erasure::orders([id; 12], &names) {
            if !self.sites[site].is_destroyed {
                self.sites[site].log.push(order.encode().into());
                self.orders.push((order, name));
            }
        }
    }

    /// Adds a transaction that originates at this site to the model, if an order has caused it.
    pub(crate) fn record_erasure(&mut self, site: usize, txn: &Transaction) {
        let Some(&(_, name)) = self.orders.iter().find(|(order, _)| order.has_caused(txn)) else { return };
        // A second execution keeps the first one's commit, so that Once reports it.
        if self.model.by_count.contains_key(&(txn.run, txn.count)) {
            return;
        }
        let saw = self.model.within(&self.sites[site].log.vector);
        let effects = self.deletion_effects(saw, name).into_iter().map(|effect| (name, effect)).collect();
        let stamp = Some(Stamp { time: txn.time, run: txn.run });
        let commit = self.model.add(Commit { stamp, effects, saw, causes: saw, ..Commit::default() });
        self.model.by_count.insert((txn.run, txn.count), commit);
        self.model.erasures.push(commit);
        self.count("erasures");
    }
}
