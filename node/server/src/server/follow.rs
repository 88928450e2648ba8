//! Watches the metadata, to keep the catalog's tree and everything derived from it current.
//!
//! It relies on a starting revision that is not newer than the server's initial tree. It promises to apply changes of
//! the tree in order, though of two in quick succession it may see only the later. While the metadata is unreachable,
//! the server continues with its last known state.

use std::convert::Infallible;
use std::mem;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::standby::Input;
use flexlog_protocol::{Position, ReplicaId, ShardId};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::PositionRecord;
use flexlog_tree_config::{Event, Key, Kind, Metadata, ReadError, Revision, Value};
use tokio::time::timeout;

use super::retention::{bounds_of, trimmed_by};
use super::throttle::Throttle;
use super::{Peers, Server};
use crate::links::Peer;
use crate::logging;

/// Delay before a watch that ended is restarted.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Interval between consistency checks of idle metadata. A watch cannot detect that an older copy was restored and has
/// reached the same revision again.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The current revision, to watch from. Read it before the data that the watch will update.
pub(crate) async fn revision(metadata: &dyn Metadata) -> Result<Revision, ReadError> {
    Ok(metadata.list(Kind::Cluster, None, 1).await?.revision)
}

/// The address of the process that holds a position, or else of its primary.
pub(crate) fn address_of(record: &PositionRecord) -> &str {
    let holder = record.holder.as_ref().map(|holder| holder.address.as_str());
    holder.filter(|address| !address.is_empty()).unwrap_or(&record.address)
}

/// Watches the metadata for the lifetime of the server.
pub(super) async fn follow(server: Rc<Server>) {
    let Some(peers) = &server.peers else { return };
    let mut follower = Follower { server: &server, peers, after: peers.revision, warned: false, stale_bounds: false };
    let reasons = Throttle::default();
    loop {
        let Err(error) = follower.watch().await;
        // Log each distinct error, because each may need a different remedy.
        if reasons.admits(&error.to_string()) | !mem::replace(&mut follower.warned, true) {
            logging::warn!(%error, "cannot watch the metadata; using the last known state and retrying");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

struct Follower<'a> {
    server: &'a Rc<Server>,
    peers: &'a Peers,
    /// All changes up to this revision are applied.
    after: Revision,
    warned: bool,
    /// The retention limits that this server enforces must be reloaded.
    stale_bounds: bool,
}

impl Follower<'_> {
    /// Applies changes until the watch ends.
    async fn watch(&mut self) -> Result<Infallible, OperationError> {
        let server = self.server;
        let metadata = &*self.server.metadata;
        let mut watch = metadata.watch(self.after).await?;
        if mem::take(&mut self.warned) {
            logging::info!("watching the metadata again");
        }
        loop {
            server.catalog.applied.send_replace(self.after);
            if self.stale_bounds {
                let bounds = bounds_of(metadata, self.trimmed_shard()).await?;
                server.change_bounds(|enforcer, engine| enforcer.set_all(engine, bounds));
                self.stale_bounds = false;
            }
            let Ok(event) = timeout(CHECK_EVERY, watch.next()).await else {
                // These reads fail if the metadata has lost something that was seen before.
                revision(metadata).await?;
                // A node's gateway checks for all its servers, or the load would grow with the square of the tree.
                if !server.is_hosted() {
                    operations::tree(metadata).await?;
                }
                continue;
            };
            match event? {
                Event::Changes(changes) => {
                    for change in &changes.changes {
                        match (&change.value, &change.key) {
                            (Some(value), _) => self.apply(value.clone()),
                            (None, Key::Replica(replica)) => self.remove(*replica),
                            (None, Key::Color(color)) => server.color_forgotten(*color),
                            (None, _) => {}
                        }
                    }
                    self.after = changes.revision;
                }
                Event::Lagged { revision } => {
                    self.replace_tree(operations::tree(metadata).await?);
                    operations::cluster(metadata).await?.into_iter().for_each(|record| self.apply(record.into()));
                    server.replace_tombstones(&operations::tombstones(metadata).await?);
                    // There are many colors, so only those with a retention are reloaded.
                    self.stale_bounds = self.peers.replica.is_some() || server.siblings.is_some();
                    self.after = revision;
                }
            }
        }
    }

    fn replace_tree(&mut self, tree: Tree) {
        let known: Vec<ReplicaId> = self.server.catalog.tree().replicas.iter().map(|record| record.replica).collect();
        known.into_iter().filter(|replica| tree.replica(*replica).is_none()).for_each(|replica| self.remove(replica));
        self.server.catalog.update_tree(|known| {
            known.shards.retain(|record| tree.shard(record.shard).is_some());
            known.positions.retain(|record| tree.position(record.position).is_some());
        });
        tree.replicas.into_iter().for_each(|record| self.apply(record.into()));
        tree.shards.into_iter().for_each(|record| self.apply(record.into()));
        tree.positions.into_iter().for_each(|record| self.apply(record.into()));
        self.server.check_position();
    }

    /// Applies a record, and notifies the parts that depend on it if it has changed.
    fn apply(&mut self, value: Value) {
        let server = self.server;
        let links = &self.peers.links;
        let is_changed = server.catalog.update_tree(|tree| tree.take(&value));
        match value {
            Value::Color(record) if record.is_tombstone() => server.color_deleted(&record),
            Value::Color(record) => {
                let is_enforced = self.trimmed_shard().is_some_and(|shard| record.shards.contains(&shard));
                if is_enforced && server.retention.enforcer().bounds(record.color) != record.retention {
                    server.change_bounds(|enforcer, engine| enforcer.set(engine, record.color, record.retention));
                }
            }
            Value::Cluster(record) => {
                server.host().into_iter().for_each(|host| host.learn_voters(record.voters()));
                server.rebalancer.wake_if_needed(&record);
            }
            _ if !is_changed => {}
            Value::Position(record) => match &server.holder {
                _ if record.stage() == Stage::Removed => self.position_removed(record.position),
                Some(holder) if holder.position() == record.position => {
                    let address = address_of(&record).to_owned();
                    server.drive_standby(Input::Told(record.holder));
                    // This server's replica follows whichever candidate holds the position.
                    if self.peers.replica.is_some() {
                        links.locate(Peer::Position(record.position), address);
                    }
                }
                // The threads of one process never change their addresses.
                _ if server.is_single_process() => {}
                _ => links.locate(Peer::Position(record.position), address_of(&record)),
            },
            Value::Replica(record) => {
                if let Some(address) = record.addresses.first() {
                    links.locate(Peer::Replica(record.replica), address);
                    server.replicas_changed(record.shard);
                }
            }
            Value::Shard(record) => {
                self.forget_replaced();
                if !server.is_single_process() {
                    server.step(|engine| engine.view_known(record.shard, &record.view));
                }
                // The first member of the view, which enforces retention, may have changed.
                self.stale_bounds |= self.peers.replica.is_some_and(|(_, shard)| shard == record.shard);
            }
            Value::ColorName(_) | Value::Access(_) => {}
        }
        if is_changed {
            server.check_position();
        }
    }

    fn position_removed(&self, position: Position) {
        if self.server.holder.as_ref().is_some_and(|holder| holder.position() == position) {
            if self.server.node.is_none() {
                logging::warn!("the sequencer of this process was removed from the cluster: stop it");
            }
        } else {
            self.peers.links.forget(Peer::Position(position));
        }
    }

    /// Handles the replacement or removal of a replica.
    fn remove(&self, replica: ReplicaId) {
        if let Some(record) = self.server.catalog.update_tree(|tree| tree.remove_replica(replica)) {
            // A node stops its servers itself.
            if self.server.node.is_none() && self.peers.replica.is_some_and(|(own, _)| own == replica) {
                logging::warn!("the replica of this process was replaced, or removed from the cluster: stop it");
            }
            self.server.replicas_changed(record.shard);
            self.forget_replaced();
        }
    }

    /// Drops the links to replaced replicas that are no longer in any view.
    fn forget_replaced(&self) {
        let tree = self.server.catalog.tree();
        for link in self.peers.links.status() {
            if let Peer::Replica(replica) = link.peer
                && tree.replica(replica).is_none()
                && tree.shards.iter().all(|shard| !shard.view.members.contains(&replica))
            {
                logging::info!(%replica, "dropped the link to a replaced replica");
                self.peers.links.forget(link.peer);
            }
        }
    }

    /// The shard whose retention this server enforces.
    fn trimmed_shard(&self) -> Option<ShardId> {
        match &self.server.siblings {
            Some(siblings) => Some(siblings.own()),
            None => trimmed_by(&self.server.catalog.tree(), self.peers.replica?),
        }
    }
}
