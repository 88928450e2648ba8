//! Reconciles a position's cores with the metadata: its children, shards, replicas and epoch.

use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::Duty;
use flexlog_engine::standby::Input;
use flexlog_protocol::api::Failure;
use flexlog_protocol::{Incarnation, ReplicaId, ShardId};
use flexlog_sequencer::ShardLeader;
use flexlog_tree_config::operations;
use tokio::task::spawn_local;

use super::Server;
use crate::links::Peer;
use crate::logging;

/// Delay before a metadata operation is retried.
const RETRY_AFTER: Duration = Duration::from_millis(100);

impl Server {
    /// Claims the position again if a child or shard was added or removed, or a later epoch is requested. A new
    /// incarnation starts from the metadata, so the cores need no other way to reconfigure.
    pub(super) fn check_position(self: &Rc<Self>) {
        let duty = self.engine.borrow().duty(&self.catalog.tree(), self.peers.is_none());
        match duty {
            Some(Duty::Renew(epoch)) => self.drive_standby(Input::Renew(epoch)),
            Some(Duty::NoteServed(me)) => drop(spawn_local(Rc::clone(self).note_served(me))),
            Some(Duty::NoteServedWithout(me, missing)) => {
                spawn_local(Rc::clone(self).note_served_without(me, missing));
            }
            None => {}
        }
    }

    async fn note_served_without(self: Rc<Self>, me: Incarnation, missing: Vec<ShardId>) {
        while operations::note_served_without(&*self.metadata, me, &missing).await.is_err() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    async fn note_served(self: Rc<Self>, me: Incarnation) {
        while operations::note_served(&*self.metadata, me).await.is_err() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Tells a shard's leader, if it is in this server, which replicas it may add and must keep.
    pub(super) fn replicas_changed(self: &Rc<Self>, shard: ShardId) {
        let tree = self.catalog.tree();
        let leaf = tree.shard(shard).map(|record| record.leaf);
        let replicas = tree.replicas_of(shard).map(|record| record.replica).collect();
        drop(tree);
        if self.holder.as_ref().is_some_and(|holder| Some(holder.position()) == leaf) {
            self.set_replicas(shard, replicas);
            self.run();
        }
    }

    /// Connects to a shard's replicas, and assigns those that are not drained to its leader. Call [`Server::run`] next.
    pub(super) fn set_replicas(&self, shard: ShardId, mut replicas: Vec<ReplicaId>) {
        let Some(holder) = &self.holder else { return };
        if let Some(peers) = self.peers.as_ref().filter(|_| holder.is_held()) {
            let remote = replicas.iter().filter(|replica| peers.replica.is_none_or(|(own, _)| own != **replica));
            remote.for_each(|replica| peers.links.reach(Peer::Replica(*replica)));
        }
        replicas.retain(|replica| !holder.drained.borrow().contains(replica));
        self.engine.borrow_mut().set_replicas(shard, replicas);
    }

    /// Keeps a replica out of its shard's view until it restarts, or lets it rejoin.
    pub(super) fn drain(self: &Rc<Self>, replica: ReplicaId, is_drained: bool) -> Result<(), Failure> {
        let tree = self.catalog.tree();
        let shard = tree.replica(replica).and_then(|record| tree.shard(record.shard)).map(|it| (it.shard, it.leaf));
        drop(tree);
        let led = shard.zip(self.holder.as_ref()).filter(|((_, leaf), it)| it.position() == *leaf && it.is_held());
        let Some(((shard, _), holder)) = led else {
            return Err(Failure::Metadata(format!("'{}' does not lead replica {replica} now: try again", self.name)));
        };
        let mut drained = holder.drained.borrow_mut();
        let has_changed = if is_drained { drained.insert(replica) } else { drained.remove(&replica) };
        drop(drained);
        if has_changed {
            self.replicas_changed(shard);
        }
        Ok(())
    }

    /// The replicas that this process keeps out of their views.
    pub(super) fn drained(&self) -> Vec<ReplicaId> {
        let Some(holder) = &self.holder else { return Vec::new() };
        let mut drained = holder.drained.borrow_mut();
        drained.retain(|replica| self.catalog.tree().replica(*replica).is_some());
        drained.iter().copied().collect()
    }

    pub(super) fn drain_warnings(&self) -> impl Iterator<Item = String> {
        self.drained().into_iter().map(|replica| {
            format!("replica {replica} is drained: restart it, or run `flexlog drain replica-{replica} --undo`")
        })
    }

    /// Ends the drain of replicas whose shards cannot continue without them. Returns whether the engine must run again.
    pub(super) fn recall_drained(&self) -> bool {
        let mut needed = self.drained();
        needed.retain(|replica| {
            let shard = self.catalog.tree().replica(*replica).map(|record| record.shard);
            shard.is_some_and(|shard| self.engine.borrow().leader(shard).is_some_and(ShardLeader::lacks_members))
        });
        for replica in &needed {
            logging::warn!(%replica, "recalling the drained replica, because its shard has too few members");
            self.end_drain(*replica);
        }
        !needed.is_empty()
    }

    /// Ends the drain of a replica that is needed, or has restarted or reconnected. Call [`Server::run`] next.
    pub(super) fn end_drain(&self, replica: ReplicaId) {
        let was_drained = self.holder.as_ref().is_some_and(|holder| holder.drained.borrow_mut().remove(&replica));
        let tree = self.catalog.tree();
        if let Some(shard) = tree.replica(replica).filter(|_| was_drained).map(|record| record.shard) {
            self.set_replicas(shard, tree.replicas_of(shard).map(|record| record.replica).collect());
        }
    }
}
