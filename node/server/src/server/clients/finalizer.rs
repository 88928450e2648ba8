//! Finalizes an upgraded cluster on request: raises it to this program's [`LEVEL`], which ends the rollback.

use std::collections::BTreeMap;
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_tree_config::level::LEVEL;
use flexlog_tree_config::nodes;
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::topology::Topology;
use futures::future::join_all;
use tokio::time::timeout;

use crate::logging;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::operations::failure;
use crate::server::mode::Mode;

/// Timeout for asking a process about its program. It must fit a client's request timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Finalizes the cluster, unless a process runs an older program. Returns the processes that did not answer.
pub(crate) async fn finalize(catalog: &Catalog, mode: &Mode) -> Result<Vec<String>, Failure> {
    let tree = operations::tree(catalog.metadata()).await.map_err(failure)?;
    let processes = processes(&tree, if let Mode::Topology { standbys, .. } = mode { Some(standbys) } else { None });
    let answers = join_all(processes.keys().map(|address| program_level(mode, address))).await;
    let mut outdated = Vec::new();
    let mut unchecked = Vec::new();
    for ((address, name), level) in processes.iter().zip(answers) {
        let process = format!("'{name}' at {address}");
        match level {
            Some(level) if level >= LEVEL => {}
            Some(_) => outdated.push(process),
            None => unchecked.push(process),
        }
    }
    if !outdated.is_empty() {
        return Err(Failure::Metadata(format!(
            "an older program still runs as {}. Nothing was changed: upgrade it, and try again",
            outdated.join(", ")
        )));
    }
    let root = operations::finalize(catalog.metadata(), LEVEL).await.map_err(failure)?;
    logging::info!(level = LEVEL, "the cluster is finalized");
    if mode.is_only_server() {
        catalog.update_tree(|tree| tree.take(&root.into()));
    }
    Ok(unchecked)
}

/// The names of a cluster's nodes, by address. With the `standbys` of a topology file, those of its processes.
pub(crate) fn processes(tree: &Tree, standbys: Option<&BTreeMap<String, Vec<String>>>) -> BTreeMap<String, String> {
    let Some(standbys) = standbys else {
        return nodes::nodes(tree).into_iter().map(|node| (node.address, node.name)).collect();
    };
    let mut processes = BTreeMap::new();
    for record in &tree.positions {
        processes.insert(record.address.clone(), record.name.clone());
        processes.insert(crate::server::address_of(record).to_owned(), record.name.clone());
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
    processes
}

/// The highest level that the process at `address` supports; `None` if it does not answer.
async fn program_level(mode: &Mode, address: &str) -> Option<u32> {
    let ask = async { Some(mode.dialer()?.connect(address).await?.levels().await.ok()?.program) };
    timeout(PROBE_TIMEOUT, ask).await.ok()?
}
