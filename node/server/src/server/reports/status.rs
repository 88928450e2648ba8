//! The status of the process, including its view of the tree.

use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::{PositionInfo, ReplicaInfo, ShardPlace, Status, TreeInfo};
use flexlog_tree_config::fields::Transfer;
use flexlog_tree_config::operations::{self, OperationError, Reservation, Tree};
use flexlog_tree_config::record::{ClusterRecord, PositionRecord, ReplicaRecord, ShardRecord};
use tokio::time::timeout;

use super::monitor::Monitor;
use crate::server::Identity;
use crate::server::clients::access::Rights;
use crate::server::clients::connections::Connections;
use crate::server::colors::catalog::Catalog;
use crate::server::driver::Driver;
use crate::server::jobs::orphans::OrphanFinder;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// Timeout for reading the metadata. The status must be available even while the metadata is unreachable.
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);

async fn within_timeout<T>(read: impl Future<Output = Result<T, OperationError>>) -> Result<T, String> {
    match timeout(METADATA_TIMEOUT, read).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the metadata did not answer within {} s", METADATA_TIMEOUT.as_secs())),
    }
}

fn transfer_warning(Transfer { name, from, failure, .. }: &Transfer) -> String {
    match (from, failure) {
        (None, _) => format!(
            "color '{name}' is being restored. If that was interrupted, restore it again or run `flexlog color move \
             --cancel`"
        ),
        (Some(_), None) => format!("color '{name}' is being moved"),
        (Some(_), Some(why)) => format!("the move of color '{name}' is being abandoned, which needs its shards: {why}"),
    }
}

fn reservation_warning(names: &Reservation) -> String {
    format!(
        "a restore has reserved the names of its colors. If it was interrupted, run it again or run `flexlog color \
         move --cancel '{}'`",
        names.name()
    )
}

/// Collects the status from the other parts.
pub(crate) struct StatusReporter {
    identity: Rc<Identity>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
    connections: Rc<Connections>,
    monitor: Rc<Monitor>,
    rights: Rc<Rights>,
    orphans: Rc<OrphanFinder>,
}

impl StatusReporter {
    #[expect(clippy::too_many_arguments, reason = "they list what this part may touch")]
    pub(crate) fn new(
        identity: &Rc<Identity>,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        holder: Option<&Rc<PositionHolder>>,
        connections: &Rc<Connections>,
        monitor: &Rc<Monitor>,
        rights: &Rc<Rights>,
        orphans: &Rc<OrphanFinder>,
    ) -> Self {
        Self {
            identity: Rc::clone(identity),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            holder: holder.cloned(),
            connections: Rc::clone(connections),
            monitor: Rc::clone(monitor),
            rights: Rc::clone(rights),
            orphans: Rc::clone(orphans),
        }
    }

    /// The status of the whole process.
    pub(crate) async fn status(&self) -> Status {
        let own = self.own_status().await;
        let mut status = match &*self.mode {
            Mode::UpShard { siblings, .. } => siblings.status(own).await,
            _ => own,
        };
        status.warnings.extend(self.rights.access().exposure_warning());
        if !self.mode.is_hosted() {
            status.warnings.extend(crate::admission::warning());
        }
        status
    }

    async fn read_metadata(&self) -> Result<(Option<ClusterRecord>, Tree), String> {
        let metadata = self.catalog.metadata();
        let read_tree = async {
            // A status of the cluster asks every server, and uses the tree of only one.
            if self.mode.is_hosted() {
                Ok(self.catalog.tree().clone())
            } else {
                within_timeout(operations::tree(metadata)).await
            }
        };
        let (cluster, tree) = tokio::join!(within_timeout(operations::cluster(metadata)), read_tree);
        // The tree takes several reads. On a busy node, one answer shows that the metadata is there.
        let tree = if self.mode.is_gateway() { tree.or_else(|_| Ok(self.catalog.tree().clone())) } else { tree };
        Ok((cluster?, tree?))
    }

    pub(crate) async fn own_status(&self) -> Status {
        // The rest of the status is useful even if the metadata does not answer.
        let (cluster, tree) = match self.read_metadata().await {
            Ok((cluster, tree)) => (cluster, self.tree_info(&tree, None)),
            Err(why) => (None, self.tree_info(&self.catalog.tree(), Some(why))),
        };
        let tag_warning = self.rights.tag_warning().await;
        let acts_for_shard = self.mode.trimmed_shard(&self.catalog.tree()).is_some();
        let kafka_warnings =
            acts_for_shard.then(|| crate::server::holds::warnings(&self.monitor.report().holds.lock()));
        let engine = self.driver.engine();
        let transfers = cluster.as_ref().map(|it| it.transfers()).unwrap_or_default();
        let reservations = cluster.as_ref().map(|it| it.reservations()).unwrap_or_default();
        // The warning of a reservation stands for all colors that its restore is filling.
        let is_reserved = |transfer: &Transfer| {
            transfer.from.is_none() && reservations.iter().any(|names| names.contains(transfer.name.as_str()))
        };
        let holder = self.holder.as_ref();
        let holds_root = holder.is_some_and(|holder| holder.claim().holds_root());
        let unnamed = self.catalog.deleted() + transfers.len() as u64;
        Status {
            process: self.identity.name.clone(),
            position: holder.and_then(|holder| holder.status(&engine)),
            links: self.mode.link_statuses(),
            tree,
            cluster: self.identity.cluster,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            directory: self.identity.directory.clone(),
            uptime_micros: self.driver.now().0,
            connections: self.connections.count() as u64,
            colors: cluster.map_or(0, |cluster| cluster.live_colors(unnamed)),
            appends: engine.written().appends,
            shards: self.monitor.shard_statuses(&engine),
            jobs: self.driver.jobs().statuses(self.driver.now()),
            warnings: (self.mode.certificate_warnings().into_iter())
                .chain(self.mode.host().into_iter().flat_map(|host| host.warnings()))
                .chain(self.monitor.advisories())
                .chain(tag_warning)
                .chain(self.driver.jobs().warnings())
                .chain(kafka_warnings.unwrap_or_default())
                .chain(engine.current_member().and_then(flexlog_replica::Replica::gap_warning))
                .chain(holder.into_iter().flat_map(|holder| holder.roster().drain_warnings(self.mode.is_node())))
                .chain(transfers.iter().filter(|it| holds_root && !is_reserved(it)).map(transfer_warning))
                .chain(reservations.iter().filter(|_| holds_root).map(reservation_warning))
                .chain(engine.replicas().filter_map(flexlog_replica::Replica::page_warning))
                .chain(engine.archive_warnings())
                .chain(holds_root.then(|| self.orphans.warning()).flatten())
                .chain(engine.location_warnings())
                .collect(),
        }
    }

    fn tree_info(&self, tree: &Tree, stale: Option<String>) -> TreeInfo {
        let standbys = |name: &str| match &*self.mode {
            Mode::Topology { standbys, .. } => standbys.get(name).cloned(),
            _ => None,
        };
        let position = |record: &PositionRecord| PositionInfo {
            position: record.position,
            name: record.name.clone(),
            parent: record.parent,
            address: record.address.clone(),
            epoch: record.holder.as_ref().map(|holder| holder.epoch).unwrap_or_default(),
            holder: record.holder.as_ref().map(|holder| holder.address.clone()).unwrap_or_default(),
            standbys: record.standbys().or_else(|| standbys(&record.name)).unwrap_or_default(),
        };
        let replica = |record: &ReplicaRecord| ReplicaInfo {
            replica: record.replica,
            address: record.addresses.first().cloned().unwrap_or_default(),
        };
        let shard = |record: &ShardRecord| ShardPlace {
            shard: record.shard,
            leaf: record.leaf,
            view: record.view.clone(),
            min_view: record.min_view,
            replicas: tree.replicas_of(record.shard).map(replica).collect(),
        };
        TreeInfo {
            stale,
            positions: tree.positions.iter().map(position).collect(),
            shards: tree.shards.iter().map(shard).collect(),
        }
    }
}
