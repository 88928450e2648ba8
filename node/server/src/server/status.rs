//! The status of the process, including its view of the tree.

use std::time::Duration;

use flexlog_protocol::api::{PositionInfo, PositionStatus, ReplicaInfo, ShardPlace, Status, TreeInfo};
use flexlog_tree_config::fields::Transfer;
use flexlog_tree_config::operations::{self, OperationError, Reservation, Tree};
use flexlog_tree_config::record::{ClusterRecord, PositionRecord, ReplicaRecord, ShardRecord};
use tokio::time::timeout;

use super::Server;
use super::position::PositionHolder;
use crate::engine::Engine;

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

impl Server {
    /// The status of the whole process.
    pub(super) async fn status(&self) -> Status {
        let own = self.own_status().await;
        let mut status = match &self.siblings {
            Some(siblings) => siblings.status(own).await,
            None => own,
        };
        status.warnings.extend(self.access.exposure_warning());
        status
    }

    async fn read_metadata(&self) -> Result<(Option<ClusterRecord>, Tree), String> {
        let metadata = &*self.metadata;
        let read_tree = async {
            // A status of the cluster asks every server, and uses the tree of only one.
            if self.is_hosted() { Ok(self.tree()) } else { within_timeout(operations::tree(metadata)).await }
        };
        let (cluster, tree) = tokio::join!(within_timeout(operations::cluster(metadata)), read_tree);
        // The tree takes several reads. On a busy node, one answer shows that the metadata is there.
        let tree = if self.is_gateway() { tree.or_else(|_| Ok(self.tree())) } else { tree };
        Ok((cluster?, tree?))
    }

    pub(super) async fn own_status(&self) -> Status {
        // The rest of the status is useful even if the metadata does not answer.
        let (cluster, tree) = match self.read_metadata().await {
            Ok((cluster, tree)) => (cluster, self.tree_info(&tree, None)),
            Err(why) => (None, self.tree_info(&self.catalog.tree(), Some(why))),
        };
        let tag_warning = self.tag_warning().await;
        let engine = self.engine.borrow();
        let transfers = cluster.as_ref().map(|it| it.transfers()).unwrap_or_default();
        let reservations = cluster.as_ref().map(|it| it.reservations()).unwrap_or_default();
        let unnamed = self.catalog.deleted() + transfers.len() as u64;
        Status {
            process: self.name.clone(),
            position: self.position_status(&engine),
            links: self.peers.as_ref().map(|peers| peers.links.status()).unwrap_or_default(),
            tree,
            cluster: self.cluster,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            directory: self.directory.clone(),
            uptime_micros: self.driver.now().0,
            connections: self.connections.count() as u64,
            colors: cluster.map_or(0, |cluster| cluster.live_colors(unnamed)),
            appends: engine.appends(),
            shards: self.shard_statuses(&engine),
            warnings: (self.peers.iter().flat_map(|peers| peers.transport.warnings()))
                .chain(self.host().into_iter().flat_map(|host| host.warnings()))
                .chain(self.advisories())
                .chain(tag_warning)
                .chain(self.drain_warnings())
                .chain(transfers.iter().filter(|_| self.holds_root()).map(transfer_warning))
                .chain(reservations.iter().filter(|_| self.holds_root()).map(reservation_warning))
                .chain(engine.archive_warnings())
                .collect(),
        }
    }

    pub(super) fn position_status(&self, engine: &Engine) -> Option<PositionStatus> {
        let status = engine.position()?;
        let name = self.catalog.tree().position(status.position).map(|record| record.name.clone()).unwrap_or_default();
        Some(PositionStatus { name, standby: self.holder.as_ref().is_some_and(PositionHolder::stands_by), ..status })
    }

    /// Describes each replica's device and its durability guarantee. Omits replicas whose stores did not open.
    pub(crate) fn devices(&self) -> Vec<String> {
        let replicas = self.engine.borrow().shards().into_iter().flat_map(|shard| shard.replicas);
        replicas.map(|replica| replica.device).filter(|device| !device.is_empty()).collect()
    }

    fn tree_info(&self, tree: &Tree, stale: Option<String>) -> TreeInfo {
        let standbys = |name: &str| self.peers.as_ref()?.standbys.get(name).cloned();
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
