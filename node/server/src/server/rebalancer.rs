//! Runs [`flexlog_admin::steward`] while this process holds the root and there is work for it: on a thread of its own, as a client
//! with the rights of a node.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_client::Client;
use flexlog_protocol::Position;
use flexlog_protocol::net::in_process;
use flexlog_tree_config::{ClusterRecord, operations};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::Server;
use crate::access::caller::Credential;
use crate::error::StartError;
use crate::logging;
use crate::threads::Threads;
use crate::transport::NodeDialer;

/// How long to wait before the metadata is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Default)]
pub(super) struct Steward {
    /// There may be work, or the position may have changed hands.
    wanted: Notify,
    /// The same for the thread.
    changed: Arc<Notify>,
}

impl Steward {
    pub(super) fn wake(&self) {
        self.wanted.notify_one();
        self.changed.notify_one();
    }

    /// Wakes it if the cluster's record has work for it.
    pub(super) fn consider(&self, cluster: &ClusterRecord) {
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

    pub(super) async fn run_steward(self: Rc<Self>) {
        while self.until_stopped(self.steward.wanted.notified()).await.is_some() {
            if let Err(error) = self.work_as_steward().await {
                logging::debug!(%error, "it is not known whether colors are to be moved");
                tokio::time::sleep(RETRY_AFTER).await;
                self.steward.wake();
            }
        }
    }

    async fn work_as_steward(self: &Rc<Self>) -> Result<(), StartError> {
        if !self.holds_root() || !operations::cluster(&*self.metadata).await?.as_ref().is_some_and(has_work) {
            return Ok(());
        }
        let (connector, listener) = in_process::listen(self.name.clone(), self.hello());
        spawn_local(Rc::clone(self).listen_in_process(listener, Credential::Node));
        let mut builder = Client::builder();
        if let Some(peers) = self.peers.as_ref().filter(|_| !self.is_one_process()) {
            builder = builder.dialer(NodeDialer::new(peers.transport.clone(), self.access.key.clone()));
        }
        let (mut thread, changed) = (Threads::new(1), Arc::clone(&self.steward.changed));
        thread.spawn("steward".to_owned(), async move |life| {
            let work = async {
                let client = builder.clone().connect_with(connector).await;
                let client = client.map_err(|error| StartError::Thread(error.to_string()))?;
                flexlog_admin::steward::run(&Cluster::new(client, builder), &changed).await;
                life.ready(());
                std::future::pending().await
            };
            tokio::select! {
                failed = work => failed,
                () = life.stopped() => Ok(()),
            }
        })?;
        let mut was_woken = false;
        let deposed = async {
            while self.holds_root() {
                self.steward.wanted.notified().await;
                was_woken = true;
            }
        };
        let ended = tokio::select! {
            done = thread.next_ready() => done,
            _ = self.until_stopped(deposed) => Ok(()),
        };
        // Work may have come just as the thread found none.
        if was_woken {
            self.steward.wake();
        }
        ended.and(thread.join().await)
    }
}
