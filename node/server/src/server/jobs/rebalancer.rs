//! The rebalancer, which moves colors and spreads load. It runs [`flexlog_admin::steward`] while this process holds the
//! root and there is work: on its own thread, as a client with a node's rights.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_engine::jobs::{Host, Job, JobError, Scope};
use flexlog_protocol::backoff::Backoff;
use flexlog_tree_config::{ClusterRecord, operations};
use tokio::sync::Notify;

use super::SharedHost;
use crate::error::StartError;
use crate::server::driver::Driver;
use crate::threads::Threads;

const NAME: &str = "rebalancing";
/// The interval between checks for work that no signal has announced.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// The signals that wake the rebalancer's job and thread.
pub(crate) struct Rebalancer {
    driver: Rc<Driver>,
    changed: Arc<Notify>,
}

impl Rebalancer {
    pub(crate) fn new(driver: &Rc<Driver>) -> Self {
        Self { driver: Rc::clone(driver), changed: Arc::default() }
    }

    /// Reports that there may be work, or that the root may have a new holder.
    pub(crate) fn wake(&self) {
        self.driver.jobs().wake(NAME);
        self.changed.notify_one();
    }

    /// Wakes the rebalancer if the cluster's record has work for it.
    pub(crate) fn wake_if_needed(&self, cluster: &ClusterRecord) {
        if has_work(cluster) {
            self.wake();
        }
    }
}

/// The job. Its turn lasts while there is work.
#[derive(Default)]
pub(super) struct Rebalance;

impl Job<SharedHost> for Rebalance {
    const NAME: &'static str = NAME;
    const SCOPE: Scope = Scope::Root;
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        let cluster = operations::cluster(host.catalog.metadata()).await;
        if !cluster.map_err(|error| format!("cannot check for pending moves: {error}"))?.as_ref().is_some_and(has_work)
        {
            return Ok(CHECK_EVERY);
        }
        let (builder, connector) = (host.connect)();
        let mut thread = Threads::new(1);
        let changed = Arc::clone(&host.rebalancer.changed);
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
            while host.is_in(Scope::Root) {
                host.state().woken(NAME).await;
                was_woken = true;
            }
        };
        let ended = tokio::select! {
            done = thread.next_ready() => done,
            () = deposed => Ok(()),
        };
        ended.and(thread.join().await)?;
        // Work may have arrived just as the thread found none.
        Ok(if was_woken { Duration::ZERO } else { CHECK_EVERY })
    }
}

fn has_work(cluster: &ClusterRecord) -> bool {
    let balance = cluster.balance();
    balance.colors || balance.leaders || cluster.transfers().iter().any(|transfer| transfer.from.is_some())
}
