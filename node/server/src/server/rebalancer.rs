//! The rebalancer, which moves colors and spreads load. It runs [`flexlog_admin::steward`] while this process holds the
//! root and there is work: on its own thread, as a client with a node's rights.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_client::{Client, ClientBuilder};
use flexlog_protocol::Position;
use flexlog_protocol::net::in_process;
use flexlog_tree_config::{ClusterRecord, operations};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::Server;
use crate::access::caller::Credential;
use crate::error::StartError;
use crate::threads::Threads;
use crate::transport::NodeDialer;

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
}

fn has_work(cluster: &ClusterRecord) -> bool {
    let balance = cluster.balance();
    balance.colors || balance.leaders || cluster.transfers().iter().any(|transfer| transfer.from.is_some())
}

impl Server {
    pub(super) fn holds_root(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.position() == Position(0) && holder.is_held())
    }

    /// The builder and connector for a client with a node's rights.
    pub(crate) fn node_connector(self: &Rc<Self>) -> (ClientBuilder, in_process::Connector) {
        let (connector, listener) = in_process::listen(self.name.clone(), self.hello());
        spawn_local(Rc::clone(self).listen_in_process(listener, Credential::Node));
        let mut builder = Client::builder();
        if let Some(peers) = self.peers.as_ref().filter(|_| !self.is_single_process()) {
            builder = builder.dialer(NodeDialer::new(peers.transport.clone(), self.access.key.clone()));
        }
        (builder, connector)
    }

    pub(super) async fn run_rebalancer(self: Rc<Self>) {
        while self.until_stopped(self.rebalancer.wanted.notified()).await.is_some() {
            if let Err(error) = self.rebalance().await {
                // Operators' log filters name this target.
                const TARGET: &str = "flexlog_node::server::steward";
                tracing::debug!(target: TARGET, %error, "cannot check for pending moves; retrying");
                tokio::time::sleep(RETRY_AFTER).await;
                self.rebalancer.wake();
            }
        }
    }

    async fn rebalance(self: &Rc<Self>) -> Result<(), StartError> {
        if !self.holds_root() || !operations::cluster(&*self.metadata).await?.as_ref().is_some_and(has_work) {
            return Ok(());
        }
        let (builder, connector) = self.node_connector();
        let mut thread = Threads::new(1);
        let changed = Arc::clone(&self.rebalancer.changed);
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
            while self.holds_root() {
                self.rebalancer.wanted.notified().await;
                was_woken = true;
            }
        };
        let ended = tokio::select! {
            done = thread.next_ready() => done,
            _ = self.until_stopped(deposed) => Ok(()),
        };
        // Work may have arrived just as the thread found none.
        if was_woken {
            self.rebalancer.wake();
        }
        ended.and(thread.join().await)
    }
}
