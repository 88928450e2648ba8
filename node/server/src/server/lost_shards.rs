//! Shards whose replicas do not answer: serving the other shards meanwhile, and giving one up.

use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::{Failure, Role};
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::{Color, ShardId};
use flexlog_sequencer::Sequencer;
use flexlog_tree_config::nodes::{self, Node};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::record::ReplicaRecord;
use futures::future::join_all;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::operations::failure;
use super::{Server, hello};
use crate::logging;

/// Delay before a metadata read is retried.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Timeout for connecting to a replica.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The most colors of one batch that are read concurrently.
const MAX_LOOKUPS: usize = 32;

impl Server {
    /// Starts the sequencer's lookups, and reacts when the set of missing shards changes.
    pub(super) fn check_missing_shards(self: &Rc<Self>) {
        let Some(holder) = &self.holder else { return };
        let lookups = self.engine.borrow_mut().take_lookups();
        if !lookups.is_empty() {
            spawn_local(Rc::clone(self).look_up_shards(lookups));
        }
        let missing = self.engine.borrow().sequencer().and_then(Sequencer::serves_without);
        if holder.missing_shards.replace(missing.clone()) != missing
            && let Some(shards) = missing
        {
            // Among nodes this is routine while shards start, and the health checks report it if it lasts.
            if self.node.is_some() {
                logging::info!(?shards, "these shards wait for their replicas to start");
            } else {
                logging::warn!(?shards, "these shards cannot be sealed: their colors wait, and all others are served");
            }
            self.check_position();
            self.rebalancer.wake();
        }
    }

    async fn look_up_shards(self: Rc<Self>, colors: Vec<Color>) {
        let look_up = async |color: &Color| loop {
            match operations::color(&*self.metadata, *color).await {
                Ok(record) => return (*color, record.map(|record| record.shards).unwrap_or_default()),
                Err(_) => sleep(RETRY_AFTER).await,
            }
        };
        let mut placements = Vec::new();
        for batch in colors.chunks(MAX_LOOKUPS) {
            placements.extend(join_all(batch.iter().map(&look_up)).await);
        }
        self.step(|engine| engine.place(placements));
    }

    /// Deletes a shard's colors, and removes it or gives it empty replicas on nodes, unless this process can reach one of its replicas.
    pub(super) async fn give_up(&self, shard: ShardId) -> Result<(), Failure> {
        let tree = operations::tree(&*self.metadata).await.map_err(failure)?;
        let answers = join_all(tree.replicas_of(shard).map(|record| self.reaches(record))).await;
        if let Some((record, _)) = tree.replicas_of(shard).zip(answers).find(|(_, answers)| *answers) {
            return Err(Failure::Metadata(flexlog_admin::lost::not_lost(shard, record.replica).to_string()));
        }
        self.prepare().await?;
        if self.node.is_some() {
            let reachable = self.reachable_nodes(&tree).await;
            nodes::reset_shard(&*self.metadata, shard, &reachable).await.map_err(failure)?;
        } else if !operations::give_up_shard(&*self.metadata, shard).await.map_err(failure)? {
            return Err(Failure::NotReady(format!("a move to shard {shard} is still being aborted: try again")));
        }
        logging::warn!(%shard, "the shard was given up, and its colors were deleted");
        Ok(())
    }

    /// The names of the nodes that accept a connection.
    async fn reachable_nodes(&self, tree: &Tree) -> Vec<String> {
        let probe = async |node: Node| self.dial_as_client(&node.address).await.map(|_| node.name);
        join_all(nodes::nodes(tree).into_iter().map(probe)).await.into_iter().flatten().collect()
    }

    pub(super) async fn reaches(&self, replica: &ReplicaRecord) -> bool {
        // A replica without an address is in this process.
        let Some(address) = replica.addresses.first().filter(|_| self.peers.is_some()) else { return true };
        self.dial_as_client(address).await.is_some()
    }

    pub(super) async fn dial_as_client(&self, address: &str) -> Option<ClientConnection> {
        let own = hello(self.cluster, Role::Client);
        timeout(DIAL_TIMEOUT, self.peers.as_ref()?.transport.dial(address, &own, &self.access.key)).await.ok()?.ok()
    }
}
