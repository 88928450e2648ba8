//! Checks that all processes of a cluster support a feature, before it is first used.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::net::ClientConnection;
use flexlog_protocol::record::EXTENDED_WIRE_VERSION;
use flexlog_protocol::transfer::WIRE_VERSION;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::record::CHANGES_FORMAT;
use futures::future::join_all;
use tokio::time::timeout;

use super::catalog::Catalog;
use super::mode::Mode;
use super::operations::failure;

/// Timeout for learning a process's protocol version.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// What all processes of the cluster are known to support.
pub(super) struct Versions {
    /// Shard commands.
    is_prepared: Cell<bool>,
    /// Extended records and labels.
    has_extensions: Cell<bool>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Versions {
    pub(super) fn new(catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self {
            is_prepared: Cell::new(false),
            has_extensions: Cell::new(false),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    /// Fails unless all processes support shard commands. One that does not would lose its link to its shard.
    pub(super) async fn check_prepared(&self) -> Result<(), Failure> {
        if !self.is_prepared.get() {
            let cluster = operations::cluster(self.catalog.metadata()).await.map_err(failure)?;
            self.is_prepared.set(cluster.is_some_and(|cluster| cluster.format >= CHANGES_FORMAT));
        }
        let unprepared = || Failure::Unsupported("commands to shards before the cluster is prepared".to_owned());
        self.is_prepared.get().then_some(()).ok_or_else(unprepared)
    }

    /// Checks that all processes support shard commands, and records that in the metadata. An unreachable process is
    /// skipped: if it is of an older release, it will not start again.
    pub(super) async fn prepare(&self) -> Result<(), Failure> {
        if self.check_prepared().await.is_ok() {
            return Ok(());
        }
        let all = self.process_addresses().await.map_err(failure)?;
        if let Some(outdated) = self.older_than(WIRE_VERSION, &all).await {
            return Err(Failure::Metadata(format!(
                "this needs all processes to be updated, and those at {outdated} run an earlier release"
            )));
        }
        operations::prepare(self.catalog.metadata()).await.map_err(failure)
    }

    /// Refuses the feature `what` while a reachable process does not support extended records and labels.
    pub(super) async fn require_extensions(&self, what: &str) -> Result<(), Failure> {
        if self.has_extensions.get() {
            return Ok(());
        }
        // Appends wait for this check, so it does not read the metadata.
        let all = self.addresses_in(&self.catalog.tree());
        if let Some(outdated) = self.older_than(EXTENDED_WIRE_VERSION, &all).await {
            return Err(Failure::Unsupported(format!("{what}: upgrade the processes at {outdated}")));
        }
        self.has_extensions.set(true);
        Ok(())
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
    pub(super) async fn process_addresses(&self) -> Result<BTreeSet<String>, OperationError> {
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
