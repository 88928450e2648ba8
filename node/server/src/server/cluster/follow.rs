//! Watches the process's copy of the metadata, to keep the catalog's tree and everything derived from it current.
//!
//! It relies on a starting revision that is not newer than the server's initial tree. It promises to apply changes of
//! the tree in order, though of two in quick succession it may see only the later. While the metadata is unreachable,
//! the server continues with its last known state.

use std::mem;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::jobs::ColorSettings;
use flexlog_protocol::{Position, ReplicaId, ShardId};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::{PositionRecord, ShardRecord};
use flexlog_tree_config::{Event, Key, Kind, Metadata, ReadError, Revision, Value};
use tokio::time::sleep;

use super::peers::Peers;
use crate::links::{Links, Peer};
use crate::logging;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::deletion::Deleter;
use crate::server::colors::settings::{SettingsKeeper, settings_of};
use crate::server::driver::Driver;
use crate::server::jobs::rebalancer::Rebalancer;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;
use crate::server::reports::throttle::Throttle;

/// Delay before a watch that ended is restarted.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Interval between consistency checks of the metadata. A watch cannot detect that an older copy was restored and has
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

/// Reports whether the metadata is reachable and intact, and renews the finder's fence.
async fn check_metadata(catalog: &Catalog, mode: &Mode, driver: &Driver) {
    let check = async || {
        let forgettings = driver.engine().forgettings();
        catalog.finder().renew_fence(forgettings).await?;
        // A node's gateway checks for all its servers, or the load would grow with the square of the tree.
        if !mode.is_hosted() {
            // These reads fail if the metadata has lost something that was seen before.
            revision(catalog.metadata()).await?;
            operations::tree(catalog.metadata()).await?;
        }
        Ok::<(), OperationError>(())
    };
    let reasons = Throttle::default();
    let mut has_warned = false;
    loop {
        match check().await {
            Ok(()) if mem::take(&mut has_warned) => logging::info!("watching the metadata again"),
            Ok(()) => sleep(CHECK_EVERY).await,
            Err(error) => {
                // Log each distinct error, because each may need a different remedy.
                let is_new = reasons.admits(&error.to_string()) | !mem::replace(&mut has_warned, true);
                if is_new && !mode.is_hosted() {
                    logging::warn!(%error, "cannot watch the metadata; using the last known state and retrying");
                }
                sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// The task that applies changes of the metadata to the parts that depend on them.
pub(crate) struct Follower {
    /// All changes up to this revision are applied.
    after: Revision,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
    settings: Rc<SettingsKeeper>,
    deleter: Rc<Deleter>,
    rebalancer: Rc<Rebalancer>,
}

impl Follower {
    pub(crate) fn new(
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        holder: Option<&Rc<PositionHolder>>,
        settings: &Rc<SettingsKeeper>,
        deleter: &Rc<Deleter>,
        rebalancer: &Rc<Rebalancer>,
    ) -> Self {
        Self {
            after: mode.peers().map(Peers::revision).unwrap_or_default(),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
            settings: Rc::clone(settings),
            deleter: Rc::clone(deleter),
            rebalancer: Rc::clone(rebalancer),
        }
    }

    /// Watches the metadata for the lifetime of the server, unless that is the cluster's only one.
    pub(crate) async fn run(mut self) {
        let mode = Rc::clone(&self.mode);
        let Some(links) = mode.links() else { return };
        let own = self.mode.shard().and_then(|shard| self.catalog.tree().shard(shard).cloned());
        own.iter().for_each(|record| self.report_view(record));
        let catalog = Rc::clone(&self.catalog);
        let driver = Rc::clone(&self.driver);
        let following = async {
            loop {
                let Err(error) = self.watch(links).await;
                logging::warn!(%error, "cannot follow the metadata; using the last known state and retrying");
                sleep(RETRY_AFTER).await;
            }
        };
        tokio::join!(following, check_metadata(&catalog, &mode, &driver));
    }

    /// Applies changes until the watch ends.
    async fn watch(&mut self, links: &Links) -> Result<!, OperationError> {
        let catalog = Rc::clone(&self.catalog);
        let local = catalog.local();
        let mut watch = local.watch(self.after).await?;
        loop {
            self.catalog.set_applied(self.after);
            match watch.next().await? {
                Event::Changes(changes) => {
                    for change in &changes.changes {
                        match (&change.value, &change.key) {
                            (Some(value), _) => self.apply(links, value.clone()),
                            (None, Key::Replica(replica)) => self.remove(links, *replica),
                            (None, Key::Color(color)) => self.deleter.color_forgotten(*color),
                            (None, _) => {}
                        }
                    }
                    self.after = changes.revision;
                }
                Event::Lagged { revision } => {
                    // The tombstones must be at least as new as the views.
                    let tree = operations::tree(local).await?;
                    self.deleter.replace_tombstones(&operations::tombstones(local).await?);
                    self.replace_tree(links, tree);
                    if let Some(record) = operations::cluster(local).await? {
                        self.apply(links, record.into());
                    }
                    self.settings.set_all(settings_of(local, self.mode.shard()).await?);
                    self.after = revision;
                }
            }
        }
    }

    fn replace_tree(&mut self, links: &Links, tree: Tree) {
        let known: Vec<ReplicaId> = self.catalog.tree().replicas.iter().map(|record| record.replica).collect();
        for replica in known {
            if tree.replica(replica).is_none() {
                self.remove(links, replica);
            }
        }
        self.catalog.update_tree(|known| {
            known.shards.retain(|record| tree.shard(record.shard).is_some());
            known.positions.retain(|record| tree.position(record.position).is_some());
        });
        tree.replicas.into_iter().for_each(|record| self.apply(links, record.into()));
        tree.shards.into_iter().for_each(|record| self.apply(links, record.into()));
        tree.positions.into_iter().for_each(|record| self.apply(links, record.into()));
        self.check_position();
    }

    /// Applies a record, and notifies the parts that depend on it if it has changed.
    fn apply(&mut self, links: &Links, value: Value) {
        let is_changed = self.catalog.update_tree(|tree| tree.take(&value));
        match value {
            Value::Color(record) if record.is_tombstone() => self.deleter.color_deleted(&record),
            Value::Color(record) => {
                if self.mode.shard().is_some_and(|shard| record.shards.contains(&shard)) {
                    self.settings.change(record.color, |_| ColorSettings::of(&record));
                }
            }
            Value::Cluster(record) => {
                self.mode.host().into_iter().for_each(|host| host.learn_voters(record.voters()));
                self.rebalancer.wake_if_needed(&record);
            }
            _ if !is_changed => {}
            Value::Position(record) => match &self.holder {
                _ if record.stage() == Stage::Removed => self.position_removed(links, record.position),
                Some(holder) if holder.claim().position() == record.position => {
                    let address = address_of(&record).to_owned();
                    holder.on_record(record.clone());
                    // This server's replica follows whichever candidate holds the position.
                    if self.mode.replica().is_some() {
                        links.locate(Peer::Position(record.position), address);
                    }
                }
                // The threads of one process never change their addresses.
                _ if self.mode.is_single_process() => {}
                _ => links.locate(Peer::Position(record.position), address_of(&record)),
            },
            Value::Replica(record) => {
                if let Some(address) = record.addresses.first() {
                    links.locate(Peer::Replica(record.replica), address);
                    self.replicas_changed(record.shard);
                }
            }
            Value::Shard(record) => {
                self.forget_replaced(links);
                self.report_view(&record);
            }
            Value::ColorName(_) | Value::Access(_) => {}
        }
        if is_changed {
            self.check_position();
        }
    }

    fn report_view(&self, record: &ShardRecord) {
        if !self.mode.is_single_process() {
            self.driver.step(|engine| engine.view_known(record.shard, &record.view));
        }
    }

    fn position_removed(&self, links: &Links, position: Position) {
        if self.holder.as_ref().is_some_and(|holder| holder.claim().position() == position) {
            if !self.mode.is_node() {
                logging::warn!("the sequencer of this process was removed from the cluster: stop it");
            }
        } else {
            links.forget(Peer::Position(position));
        }
    }

    /// Handles the replacement or removal of a replica.
    fn remove(&self, links: &Links, replica: ReplicaId) {
        if let Some(record) = self.catalog.update_tree(|tree| tree.remove_replica(replica)) {
            // A node stops its servers itself.
            if !self.mode.is_node() && self.mode.replica().is_some_and(|(own, _)| own == replica) {
                logging::warn!("the replica of this process was replaced, or removed from the cluster: stop it");
            }
            self.replicas_changed(record.shard);
            self.forget_replaced(links);
        }
    }

    fn check_position(&self) {
        if let Some(holder) = &self.holder {
            holder.check_position();
        }
    }

    fn replicas_changed(&self, shard: ShardId) {
        if let Some(holder) = &self.holder {
            holder.roster().replicas_changed(shard);
        }
    }

    /// Drops the links to replaced replicas that are no longer in any view.
    fn forget_replaced(&self, links: &Links) {
        let tree = self.catalog.tree();
        for link in links.status() {
            if let Peer::Replica(replica) = link.peer
                && tree.replica(replica).is_none()
                && tree.shards.iter().all(|shard| !shard.view.members.contains(&replica))
            {
                logging::info!(%replica, "dropped the link to a replaced replica");
                links.forget(link.peer);
            }
        }
    }
}
