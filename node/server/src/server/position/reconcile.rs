//! Reconciles a position's cores with the metadata: its shards' replicas, and the epoch that it has served in.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::{Incarnation, ReplicaId, ShardId};
use flexlog_sequencer::ShardLeader;
use flexlog_tree_config::operations;

use crate::links::Peer;
use crate::logging;
use crate::server::colors::catalog::Catalog;
use crate::server::driver::Driver;
use crate::server::mode::Mode;
use crate::server::position::Claim;

/// Delay before a metadata operation is retried.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The replicas that a position's shards may have in their views.
pub(crate) struct Roster {
    /// Replicas that are kept out of their views until they restart or are needed.
    drained: RefCell<BTreeSet<ReplicaId>>,
    claim: Rc<Claim>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Roster {
    pub(crate) fn new(claim: &Rc<Claim>, driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self {
            drained: RefCell::default(),
            claim: Rc::clone(claim),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    /// Tells a shard's leader, if it is in this server, which replicas it may add and must keep.
    pub(crate) fn replicas_changed(&self, shard: ShardId) {
        let tree = self.catalog.tree();
        let leaf = tree.shard(shard).map(|record| record.leaf);
        let replicas = tree.replicas_of(shard).map(|record| record.replica).collect();
        drop(tree);
        if leaf == Some(self.claim.position()) {
            self.set_replicas(shard, replicas);
            self.driver.run();
        }
    }

    /// Connects to a shard's replicas, and assigns those that are not drained to its leader. Call [`Driver::run`] next.
    pub(crate) fn set_replicas(&self, shard: ShardId, mut replicas: Vec<ReplicaId>) {
        if let Some(links) = self.mode.links()
            && self.claim.is_held()
        {
            let remote = replicas.iter().filter(|replica| self.mode.replica().is_none_or(|(own, _)| own != **replica));
            remote.for_each(|replica| links.reach(Peer::Replica(*replica)));
        }
        replicas.retain(|replica| !self.drained.borrow().contains(replica));
        self.driver.engine_mut().set_replicas(shard, replicas);
    }

    /// Keeps a replica out of its shard's view until it restarts, or lets it rejoin. Returns `false` if this server
    /// does not lead its shard.
    pub(crate) fn drain(&self, replica: ReplicaId, is_drained: bool) -> bool {
        let tree = self.catalog.tree();
        let shard = tree.replica(replica).and_then(|record| tree.shard(record.shard)).map(|it| (it.shard, it.leaf));
        drop(tree);
        let led = shard.filter(|(_, leaf)| self.claim.position() == *leaf && self.claim.is_held());
        let Some((shard, _)) = led else { return false };
        let mut drained = self.drained.borrow_mut();
        let has_changed = if is_drained { drained.insert(replica) } else { drained.remove(&replica) };
        drop(drained);
        if has_changed {
            self.replicas_changed(shard);
        }
        true
    }

    /// Forgets all drains, because the position was lost.
    pub(crate) fn clear_drains(&self) {
        self.drained.take();
    }

    /// The replicas that this process keeps out of their views.
    pub(crate) fn drained(&self) -> Vec<ReplicaId> {
        let mut drained = self.drained.borrow_mut();
        drained.retain(|replica| self.catalog.tree().replica(*replica).is_some());
        drained.iter().copied().collect()
    }

    pub(crate) fn drain_warnings(&self, is_node: bool) -> impl Iterator<Item = String> {
        self.drained().into_iter().map(move |replica| match is_node {
            true => format!("replica {replica} has left its view, because its node stops or placement moves it"),
            false => {
                format!("replica {replica} is drained: restart it, or run `flexlog drain replica-{replica} --undo`")
            }
        })
    }

    /// Ends the drain of replicas whose shards cannot continue without them. Returns whether the engine must run again.
    pub(crate) fn recall_drained(&self) -> bool {
        let mut needed = self.drained();
        needed.retain(|replica| {
            let shard = self.catalog.tree().replica(*replica).map(|record| record.shard);
            shard.is_some_and(|shard| self.driver.engine().leader(shard).is_some_and(ShardLeader::lacks_members))
        });
        for replica in &needed {
            logging::warn!(%replica, "recalling the drained replica, because its shard has too few members");
            self.end_drain(*replica);
        }
        !needed.is_empty()
    }

    /// Ends the drain of a replica that is needed, or has restarted or reconnected. Call [`Driver::run`] next.
    pub(crate) fn end_drain(&self, replica: ReplicaId) {
        let was_drained = self.drained.borrow_mut().remove(&replica);
        let tree = self.catalog.tree();
        if let Some(shard) = tree.replica(replica).filter(|_| was_drained).map(|record| record.shard) {
            self.set_replicas(shard, tree.replicas_of(shard).map(|record| record.replica).collect());
        }
    }
}

pub(crate) async fn note_served_without(catalog: Rc<Catalog>, me: Incarnation, missing: Vec<ShardId>) {
    while operations::note_served_without(catalog.metadata(), me, &missing).await.is_err() {
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

pub(crate) async fn note_served(catalog: Rc<Catalog>, me: Incarnation) {
    while operations::note_served(catalog.metadata(), me).await.is_err() {
        tokio::time::sleep(RETRY_AFTER).await;
    }
}
