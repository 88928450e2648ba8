//! The rebalancer, which moves colors and spreads load. It runs [`flexlog_admin::steward`] while this process holds the
//! root and there is work: on its own thread, as a client with a node's rights.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_tree_config::{ClusterRecord, Metadata, operations};
use tokio::sync::Notify;

use super::NodeConnector;
use super::lifecycle::Lifecycle;
use super::position::Claim;
use crate::error::StartError;
use crate::threads::Threads;

/// Delay before a metadata operation is retried.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The signals that wake the rebalancer's task and thread.
#[derive(Default)]
pub(super) struct Rebalancer {
    /// Wakes the task: there may be work, or the root may have a new holder.
    wanted: Notify,
    /// Wakes the thread, for the same reasons.
    changed: Arc<Notify>,
}

impl Rebalancer {
    pub(super) fn wake(&self) {
        self.wanted.notify_one();
        self.changed.notify_one();
    }

    /// Wakes the rebalancer if the cluster's record has work for it.
    pub(super) fn wake_if_needed(&self, cluster: &ClusterRecord) {
        if has_work(cluster) {
            self.wake();
        }
    }

    pub(super) async fn run(
        self: Rc<Self>,
        claim: Rc<Claim>,
        metadata: Arc<dyn Metadata>,
        lifecycle: Rc<Lifecycle>,
        connect: NodeConnector,
    ) {
        while lifecycle.until_stopped(self.wanted.notified()).await.is_some() {
            if let Err(error) = self.rebalance(&claim, &*metadata, &lifecycle, &connect).await {
                // Operators' log filters name this target.
                const TARGET: &str = "flexlog_node::server::steward";
                tracing::debug!(target: TARGET, %error, "cannot check for pending moves; retrying");
                tokio::time::sleep(RETRY_AFTER).await;
                self.wake();
            }
        }
    }

    async fn rebalance(
        &self,
        claim: &Claim,
        metadata: &dyn Metadata,
        lifecycle: &Lifecycle,
        connect: &NodeConnector,
    ) -> Result<(), StartError> {
        if !claim.holds_root() || !operations::cluster(metadata).await?.as_ref().is_some_and(has_work) {
            return Ok(());
        }
        let (builder, connector) = connect();
        let mut thread = Threads::new(1);
        let changed = Arc::clone(&self.changed);
        thread.spawn("steward".to_owned(), async move |context| {
            let work = async {
                let client = builder.clone().connect_with(connector).await;
                let client = client.map_err(|error| StartError::Thread(error.to_string()))?;
                flexlog_admin::steward::run(&Cluster::new(client, builder), &changed).await;
                context.ready(());
                std::future::pending().await
            };
            tokio::select! {
                failed = work => failed,
                () = context.stopped() => Ok(()),
            }
        })?;
        let mut was_woken = false;
        let deposed = async {
            while claim.holds_root() {
                self.wanted.notified().await;
                was_woken = true;
            }
        };
        let ended = tokio::select! {
            done = thread.next_ready() => done,
            _ = lifecycle.until_stopped(deposed) => Ok(()),
        };
        // Work may have arrived just as the thread found none.
        if was_woken {
            self.wake();
        }
        ended.and(thread.join().await)
    }
}

fn has_work(cluster: &ClusterRecord) -> bool {
    let balance = cluster.balance();
    balance.colors || balance.leaders || cluster.transfers().iter().any(|transfer| transfer.from.is_some())
}
