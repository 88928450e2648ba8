//! Finalizes an upgraded cluster on request, and has this server's stores use the new formats once it is finalized.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_client::Client;
use flexlog_protocol::api::Failure;
use flexlog_protocol::internal::JOURNAL_CHUNK_BYTES;
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::topology::Topology;
use futures::future::join_all;
use tokio::time::timeout;

use super::catalog::Catalog;
use super::driver::Driver;
use super::mode::Mode;
use super::operations::failure;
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
        if changes.wait_for(|_| self.catalog.tree().is_finalized()).await.is_ok() {
            self.enable_compression();
        }
        if changes.wait_for(|_| self.catalog.tree().is_fully_finalized()).await.is_ok() {
            self.enable_second_level();
        }
        if changes.wait_for(|_| self.catalog.tree().allows_removal()).await.is_ok() {
            self.allow_removal();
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
        self.enable_compression();
        self.enable_second_level();
        self.allow_removal();
        Ok(unchecked)
    }

    fn enable_compression(&self) {
        for member in self.driver.engine_mut().members_mut() {
            if member.failure().is_none()
                && let Err(error) = member.store_mut().enable_compression()
            {
                logging::error!(replica = %member.id(), %error, "cannot enable compression; restart this process");
            }
        }
    }

    fn enable_second_level(&self) {
        self.driver.engine_mut().set_compares_times(true);
        for member in self.driver.engine_mut().members_mut() {
            if member.failure().is_none()
                && let Err(error) = member.store_mut().allow_released_tags()
            {
                logging::error!(replica = %member.id(), %error, "cannot raise the store's version; restart this process");
            }
            member.enable_tag_journal(JOURNAL_CHUNK_BYTES);
        }
    }

    fn allow_removal(&self) {
        for member in self.driver.engine_mut().members_mut().iter_mut().filter(|member| member.failure().is_none()) {
            if let Err(error) = member.store_mut().allow_removal() {
                logging::error!(replica = %member.id(), %error, "cannot allow compaction; restart this process");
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

    /// Whether the process at `address` runs this release or a later one; `None` if it does not answer.
    async fn is_upgraded(&self, address: &str) -> Option<bool> {
        let builder = Client::builder().dialer(self.mode.dialer()?.for_client());
        let ask = async {
            let client = builder.clone().connect(address).await.ok()?;
            Some(Cluster::new(client, builder).allows_removal().await.ok()?.is_some())
        };
        timeout(PROBE_TIMEOUT, ask).await.ok()?
    }
}
