//! Checks that all processes of a cluster support a feature, before it is first used.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_admin::control::Control;
use flexlog_client::Client;
use flexlog_protocol::api::Failure;
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::wire::VERSION as WIRE_VERSION;
use flexlog_tree_config::features::{Feature, Gate};
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::{CHANGES_FORMAT, FORGETTING_FORMAT};
use futures::future::join_all;
use tokio::time::timeout;

use super::catalog::{Catalog, metadata_failure};
use super::mode::Mode;
use super::operations::failure;

/// Timeout for learning a process's protocol version.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for connecting to a process that is asked whether it can forget colors.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// What all processes of the cluster are known to support.
pub(super) struct Versions {
    /// The metadata's format, as last read.
    format: Cell<u32>,
    /// A version of the wire protocol that all reachable processes had.
    wire: Cell<u32>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

/// The failure of a request that needs a finalized cluster.
pub(super) fn not_finalized(feature: Feature) -> Failure {
    Failure::Unsupported(format!("{} before the upgrade is finalized: run `flexlog cluster finalize`", feature.name()))
}

fn not_updated(addresses: &str) -> Failure {
    Failure::Metadata(format!(
        "this needs all processes to be updated, and those at {addresses} run an earlier release"
    ))
}

impl Versions {
    pub(super) fn new(catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self { format: Cell::new(0), wire: Cell::new(0), catalog: Rc::clone(catalog), mode: Rc::clone(mode) }
    }

    /// Fails unless the cluster may use a feature. One that needs no finalizing is turned on if all processes support
    /// it. An unreachable process is skipped: if it is of an older release, it will not start again.
    pub(super) async fn require(&self, feature: Feature) -> Result<(), Failure> {
        if self.is_on(feature).await? {
            return Ok(());
        }
        // Boxed, so that this rare step does not enlarge the future of every caller.
        Box::pin(self.turn_on(feature)).await
    }

    /// Whether a feature has been turned on.
    pub(super) async fn is_on(&self, feature: Feature) -> Result<bool, Failure> {
        let metadata = self.catalog.metadata();
        let format = match feature.gate() {
            Gate::Finalized(_) if self.catalog.tree().is_finalized_for(feature) => return Ok(true),
            // The cluster may have been finalized a moment ago.
            Gate::Finalized(_) => {
                return Ok(operations::tree(metadata).await.map_err(metadata_failure)?.is_finalized_for(feature));
            }
            Gate::Wire(version) => return Ok(self.wire.get() >= version),
            Gate::ChangesFormat => CHANGES_FORMAT,
            Gate::ForgettingFormat => FORGETTING_FORMAT,
        };
        if self.format.get() < format {
            let cluster = operations::cluster(metadata).await.map_err(failure)?;
            self.format.set(cluster.map_or(0, |cluster| cluster.format));
        }
        Ok(self.format.get() >= format)
    }

    async fn turn_on(&self, feature: Feature) -> Result<(), Failure> {
        match feature.gate() {
            Gate::Finalized(_) => Err(not_finalized(feature)),
            Gate::Wire(version) => {
                // Appends wait for this check, so it does not read the metadata.
                let all = self.addresses_in(&self.catalog.tree());
                if let Some(outdated) = self.older_than(version, &all).await {
                    return Err(Failure::Unsupported(format!(
                        "{}: upgrade the processes at {outdated}",
                        feature.name()
                    )));
                }
                self.wire.set(version);
                Ok(())
            }
            Gate::ChangesFormat => {
                let all = self.process_addresses().await.map_err(failure)?;
                if let Some(outdated) = self.older_than(WIRE_VERSION, &all).await {
                    return Err(not_updated(&outdated));
                }
                operations::prepare(self.catalog.metadata()).await.map_err(failure)
            }
            Gate::ForgettingFormat => {
                for address in self.process_addresses().await.map_err(failure)? {
                    if let Ok(Some(process)) = timeout(PROBE_TIMEOUT, connect(&self.mode, &address)).await
                        && !matches!(process.control(&Control::CanForget).await, Ok(true))
                    {
                        return Err(not_updated(&address));
                    }
                }
                operations::allow_forgetting(self.catalog.metadata()).await.map_err(failure)
            }
        }
    }

    /// Lists the addresses of the reachable processes that lack this version of the protocol, if there are any.
    async fn older_than(&self, version: u32, all: &BTreeSet<String>) -> Option<String> {
        let dialer = self.mode.dialer()?;
        let outdated = async |address| {
            let dialed = timeout(HELLO_TIMEOUT, dialer.dial(address)).await;
            let connection: ClientConnection = dialed.ok()?.ok()?;
            (connection.hello.version < version).then_some(address)
        };
        let outdated: Vec<&str> =
            join_all(all.iter().map(String::as_str).map(outdated)).await.into_iter().flatten().collect();
        (!outdated.is_empty()).then(|| outdated.join(", "))
    }

    /// The addresses of all processes of a multi-process cluster.
    async fn process_addresses(&self) -> Result<BTreeSet<String>, OperationError> {
        if self.mode.is_single_process() {
            return Ok(BTreeSet::new());
        }
        Ok(self.addresses_in(&operations::tree(self.catalog.metadata()).await?))
    }

    fn addresses_in(&self, tree: &Tree) -> BTreeSet<String> {
        let positions = tree.positions.iter().flat_map(|it| [&*it.address, super::address_of(it)]);
        let mut addresses: BTreeSet<String> = positions.map(str::to_owned).collect();
        addresses.extend(tree.replicas.iter().flat_map(|it| &it.addresses).cloned());
        if let Mode::Topology { standbys, .. } = &*self.mode {
            addresses.extend(standbys.values().flatten().cloned());
        }
        addresses
    }
}

/// Connects to another process with a node's rights; `None` if it is unreachable.
pub(super) async fn connect(mode: &Mode, address: &str) -> Option<Cluster> {
    let builder = Client::builder().dialer(mode.dialer()?.for_client());
    Some(Cluster::new(builder.clone().connect(address).await.ok()?, builder))
}
