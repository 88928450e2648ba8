//! How the node is, human-readable, and the tree as it knows it.

use std::time::Duration;

use flexlog_protocol::api::{PositionInfo, PositionStatus, ReplicaInfo, ShardPlace, Status, TreeInfo};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::{PositionRecord, ReplicaRecord, ShardRecord};
use tokio::time::timeout;

use super::Server;
use super::outbox::Came;
use crate::holder::PositionHolder;
use crate::links::Links;

/// How long a status waits for the metadata: it must come while that is away, too.
const STATUS_PATIENCE: Duration = Duration::from_secs(1);

impl Server {
    pub(super) async fn status(&self) -> Status {
        let asked = async {
            let cluster = operations::cluster(&*self.metadata).await?;
            Ok::<_, OperationError>((cluster, operations::tree(&*self.metadata).await?))
        };
        // Where the metadata does not answer, the rest is worth knowing all the same.
        let (cluster, tree) = match timeout(STATUS_PATIENCE, asked).await {
            Ok(Ok((cluster, tree))) => (cluster, self.tree_info(&tree, None)),
            Ok(Err(error)) => (None, self.tree_info(&self.tree.borrow(), Some(error.to_string()))),
            Err(_) => {
                let why = format!("the metadata did not answer within {} s", STATUS_PATIENCE.as_secs());
                (None, self.tree_info(&self.tree.borrow(), Some(why)))
            }
        };
        let engine = self.engine.borrow();
        let position = engine.position().map(|status| {
            let tree = self.tree.borrow();
            let name = tree.position(status.position).map(|record| record.name.clone()).unwrap_or_default();
            PositionStatus { name, standby: self.seat.as_ref().is_some_and(PositionHolder::stands_by), ..status }
        });
        Status {
            process: self.name.clone(),
            position,
            links: self.links.as_ref().map(Links::status).unwrap_or_default(),
            tree,
            cluster: self.cluster,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            directory: self.directory.clone(),
            uptime_micros: self.now().0,
            connections: self.outboxes.borrow().values().filter(|outbox| outbox.came.get() != Came::Heartbeats).count()
                as u64,
            colors: cluster.map_or(0, |cluster| cluster.colors()),
            appends: engine.appends(),
            shards: engine.shards(),
            warnings: self.transport.warnings(),
        }
    }

    fn tree_info(&self, tree: &Tree, stale: Option<String>) -> TreeInfo {
        let position = |record: &PositionRecord| PositionInfo {
            position: record.position,
            name: record.name.clone(),
            parent: record.parent,
            address: record.address.clone(),
            epoch: record.holder.as_ref().map(|holder| holder.epoch).unwrap_or_default(),
            holder: record.holder.as_ref().map(|holder| holder.address.clone()).unwrap_or_default(),
            standbys: self.standbys.get(&record.name).cloned().unwrap_or_default(),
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
