//! Finalizes an upgraded cluster on request, and has this server's stores use the new formats once it is finalized.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::journal::JOURNAL_CHUNK_BYTES;
use flexlog_tree_config::features::{Feature, Gate, LEVEL};
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::topology::Topology;
use futures::future::join_all;
use tokio::time::timeout;

use super::catalog::Catalog;
use super::driver::Driver;
use super::mode::Mode;
use super::operations::failure;
use super::versions::connect;
use crate::logging;

/// Timeout for asking a process about its program. It must fit a client's request timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The part that ends the rollback.
pub(super) struct Finalizer {
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Finalizer {
    pub(super) fn new(driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self { driver: Rc::clone(driver), catalog: Rc::clone(catalog), mode: Rc::clone(mode) }
    }

    /// Waits until the cluster is finalized, and then enables what older programs lack.
    pub(super) async fn follow(self: Rc<Self>) {
        let mut changes = self.catalog.applied();
        for level in 1..=LEVEL {
            if changes.wait_for(|_| self.catalog.tree().finalized_level() >= level).await.is_ok() {
                self.enable(level);
            }
        }
    }

    /// Finalizes the cluster, and returns the processes that did not answer. They follow when they return.
    pub(super) async fn finalize(&self) -> Result<Vec<String>, Failure> {
        let processes = self.processes().await.map_err(failure)?;
        let answers = join_all(processes.keys().map(|address| self.is_upgraded(address))).await;
        let mut outdated = Vec::new();
        let mut unchecked = Vec::new();
        for ((address, name), is_upgraded) in processes.iter().zip(answers) {
            let process = format!("'{name}' at {address}");
            match is_upgraded {
                Some(true) => {}
                Some(false) => outdated.push(process),
                None => unchecked.push(process),
            }
        }
        if !outdated.is_empty() {
            return Err(Failure::Metadata(format!(
                "an older program still runs as {}. Nothing was changed: upgrade it, and try again",
                outdated.join(", ")
            )));
        }
        let root = operations::finalize(self.catalog.metadata()).await.map_err(failure)?;
        logging::info!("the cluster was finalized: it compresses its SSD files, and cannot be rolled back");
        if self.mode.is_only_server() {
            self.catalog.update_tree(|tree| tree.take(&root.into()));
        }
        for level in 1..=LEVEL {
            self.enable(level);
        }
        Ok(unchecked)
    }

    /// Turns on the features that a level adds.
    fn enable(&self, level: u32) {
        let adds = |feature: Feature| feature.gate() == Gate::Finalized(level);
        let mut engine = self.driver.engine_mut();
        if adds(Feature::TimeComparison) {}
        for member in engine.members_mut() {
            let replica = member.id();
            let report = |feature: Feature, outcome| {
                if let Err(error) = outcome {
                    logging::error!(%replica, %error, "cannot enable {}; restart this process", feature.name());
                }
            };
            let is_intact = member.failure().is_none();
            if is_intact && adds(Feature::Compression) {
                report(Feature::Compression, member.store_mut().enable_compression());
            }
            if is_intact && adds(Feature::TagRelease) {
                report(Feature::TagRelease, member.store_mut().allow_released_tags());
            }
            if adds(Feature::TagJournal) {
                member.enable_tag_journal(JOURNAL_CHUNK_BYTES);
            }
            if is_intact && adds(Feature::Compaction) {
                report(Feature::Compaction, member.store_mut().allow_removal());
            }
        }
    }

    /// The names of all nodes or processes, by address.
    async fn processes(&self) -> Result<BTreeMap<String, String>, OperationError> {
        let tree = operations::tree(self.catalog.metadata()).await?;
        let Mode::Topology { standbys, .. } = &*self.mode else {
            return Ok(nodes::nodes(&tree).into_iter().map(|node| (node.address, node.name)).collect());
        };
        let mut processes = BTreeMap::new();
        for record in &tree.positions {
            processes.insert(record.address.clone(), record.name.clone());
            processes.insert(super::address_of(record).to_owned(), record.name.clone());
            let standbys = record.standbys().or_else(|| standbys.get(&record.name).cloned());
            for (number, address) in (1..).zip(standbys.unwrap_or_default()) {
                processes.insert(address, Topology::standby_name(&record.name, number));
            }
        }
        for record in &tree.replicas {
            if let Some(address) = record.addresses.first() {
                processes.insert(address.clone(), Topology::replica_name(record.replica));
            }
        }
        Ok(processes)
    }

    /// Whether the process at `address` supports this program's level; `None` if it does not answer.
    async fn is_upgraded(&self, address: &str) -> Option<bool> {
        let ask = async { Some(connect(&self.mode, address).await?.levels().await.ok()?.program == LEVEL) };
        timeout(PROBE_TIMEOUT, ask).await.ok()?
    }
}
