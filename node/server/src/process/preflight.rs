//! Checks that a topology file belongs to the cluster that it reaches, and is not stale, before it changes anything.
//! Also checks that the cluster of a file does not exist yet, before it is created.

use std::path::PathBuf;
use std::time::Duration;

use flexlog_admin::drain;
use flexlog_protocol::ClusterId;
use flexlog_storage_pm::inspect;
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::plan::{self, Step};
use flexlog_tree_config::record::{ClusterRecord, NODES_FORMAT};
use flexlog_tree_config::topology::{MetadataPlace, Topology};
use flexlog_tree_config::{Key, Metadata};
use futures::future::join_all;
use tokio::time::timeout;

use super::{Apply, Options, Process, StepError};
use crate::access::exposure::is_loopback;
use crate::error::StartError;

/// A process that has not identified itself within this time is treated as down.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter, because a first start waits this long for processes that are starting too.
const FOUNDING_TIMEOUT: Duration = Duration::from_millis(500);

impl Process<'_> {
    /// Refuses empty metadata if a folder or a process of the file already belongs to a cluster, and the metadata of
    /// a cluster of nodes.
    pub(super) async fn check_founding(&self, metadata: &dyn Metadata) -> Result<(), StartError> {
        if let Some(cluster) = operations::cluster(metadata).await? {
            return check_kind(self.topology, &cluster);
        }
        let Some(evidence) = self.existing_cluster().await else { return Ok(()) };
        // Another process of a first start may have created it meanwhile.
        if operations::cluster(metadata).await?.is_some() {
            return Ok(());
        }
        Err(StartError::NewCluster(format!(
            "{} is empty, but {evidence}, so no new cluster was created. Check the volume, and `data` and [metadata] \
             in {}, or restore the newest copy of the metadata. For a new cluster, first stop the processes of the old \
             one and move their folders away",
            metadata.describe(),
            self.topology.file.display()
        )))
    }

    /// Describes a folder on this machine, or a running process, that belongs to a cluster.
    async fn existing_cluster(&self) -> Option<String> {
        if let Some((folder, cluster)) = local_stores(self.topology).next() {
            return Some(format!("{} has records of cluster {cluster}", folder.display()));
        }
        if self.topology.metadata != MetadataPlace::Embedded {
            return None;
        }
        // Only replicas have records, and the folders of those on this machine were just inspected.
        let replicas = self.topology.shards().iter().flat_map(|shard| &shard.replicas);
        let remote = replicas.filter(|it| !is_loopback(&it.address) || !self.topology.replica_folder(it.id).exists());
        let locator = self.locator();
        let ask = async |address: &str| {
            let cluster = timeout(FOUNDING_TIMEOUT, locator.identify(address)).await.ok()??.cluster;
            Some(format!("the process at {address} belongs to cluster {cluster}"))
        };
        join_all(remote.map(|replica| ask(&replica.address))).await.into_iter().flatten().next()
    }

    /// Refuses a file that is of another cluster than `metadata`, or stale. Returns the cluster's id.
    pub(super) async fn check_file(&self, metadata: &dyn Metadata) -> Result<ClusterId, StartError> {
        let cluster = operations::cluster(metadata).await?.ok_or(OperationError::Missing(Key::Cluster))?;
        check_kind(self.topology, &cluster)?;
        check_folders(self.topology, cluster.id)?;
        if self.topology.metadata == MetadataPlace::Embedded {
            self.check_processes(cluster.id).await?;
        }
        operations::check_file_revision(&cluster, self.topology)?;
        // Pin the id, so that a reconnection cannot reach another cluster.
        Ok(*self.cluster.get_or_init(|| cluster.id))
    }

    /// Asks the running processes at the file's addresses for their cluster's id and name.
    async fn check_processes(&self, cluster: ClusterId) -> Result<(), StartError> {
        let file = self.topology.file.display();
        let locator = self.locator();
        let requests = self.topology.addresses().map(|address| timeout(IDENTIFY_TIMEOUT, locator.identify(address)));
        let mut names = Vec::new();
        for (address, response) in self.topology.addresses().zip(join_all(requests).await) {
            let Ok(Some(identity)) = response else { continue };
            if identity.cluster != cluster {
                return Err(StartError::Topology(format!(
                    "the process at {address} is of another cluster ({}) than the metadata ({cluster}): check the \
                     addresses in {file}",
                    identity.cluster
                )));
            }
            names.extend(identity.name);
        }
        match (&self.topology.cluster, names.first()) {
            (Some(wanted), Some(found)) if !names.contains(wanted) => Err(StartError::Topology(format!(
                "{file} is of another cluster: it describes '{wanted}', but '{found}' runs at its addresses. Use the \
                 file of '{found}'. To rename the cluster, first restart one of its processes with the new name"
            ))),
            _ => Ok(()),
        }
    }
}

fn check_kind(topology: &Topology, cluster: &ClusterRecord) -> Result<(), StartError> {
    if cluster.format < NODES_FORMAT { Ok(()) } else { Err(nodes_refusal(topology)) }
}

/// The error for a topology file whose addresses lead to a cluster of nodes.
pub(super) fn nodes_refusal(topology: &Topology) -> StartError {
    StartError::Topology(format!(
        "the cluster at the addresses in {} consists of `flexlog serve` nodes, and uses no topology file. To change \
         it, start another node or run `flexlog node remove`",
        topology.file.display()
    ))
}

/// The folders of the file's replicas that have a store on this machine, each with its cluster.
fn local_stores(topology: &Topology) -> impl Iterator<Item = (PathBuf, ClusterId)> {
    topology.shards().iter().flat_map(|shard| &shard.replicas).filter_map(|replica| {
        let folder = topology.replica_folder(replica.id);
        let owner = inspect::owner_of(&folder).ok()??;
        Some((folder, owner.cluster))
    })
}

/// Refuses a file whose replicas on this machine all belong to other clusters.
fn check_folders(topology: &Topology, cluster: ClusterId) -> Result<(), StartError> {
    let clusters: Vec<ClusterId> = local_stores(topology).map(|(_, cluster)| cluster).collect();
    match clusters.first() {
        Some(found) if !clusters.contains(&cluster) => Err(StartError::Topology(format!(
            "{} is of another cluster: its replicas in {} belong to {found}, but {cluster} runs at its addresses. \
             Check its addresses and `data`",
            topology.file.display(),
            topology.data.display()
        ))),
        _ => Ok(()),
    }
}

/// Describes the voters that the file removes without a replacement.
pub(super) async fn voter_removals(
    metadata: &dyn Metadata,
    topology: &Topology,
) -> Result<Vec<String>, OperationError> {
    let current = operations::cluster(metadata).await?.map(|cluster| cluster.voters()).unwrap_or_default();
    Ok(plan::voter_removals(&current, topology.voters()))
}

impl Apply<'_> {
    /// Refuses a file that is of another cluster, or stale.
    pub async fn check_file(&self, options: &Options) -> Result<(), StepError> {
        let stored = Process::find(options)?.check_file(&*self.metadata).await?;
        let running = self.cluster.client().cluster();
        if stored != running {
            return Err(StepError::Start(StartError::Topology(format!(
                "{} is of another cluster ({stored}) than the processes ({running}): check `cluster` and [metadata] \
                 in {}",
                self.metadata.describe(),
                self.topology.file.display()
            ))));
        }
        Ok(())
    }

    /// Makes the file the cluster's current one. Fails if a file with a higher revision was applied meanwhile.
    pub async fn record_revision(&self) -> Result<(), StepError> {
        Ok(operations::record_file_revision(&*self.metadata, self.topology).await?)
    }

    /// Whether the [removals](Self::removals) need a confirmation.
    pub async fn removes_data_or_vote(&self, steps: &[Step]) -> Result<bool, StepError> {
        let voters = operations::cluster(&*self.metadata).await?.map(|cluster| cluster.voters()).unwrap_or_default();
        Ok(plan::removes_data_or_vote(steps, &voters, self.topology))
    }

    /// Describes what `steps` remove.
    pub async fn removals(&self, steps: &[Step]) -> Result<Vec<String>, StepError> {
        let positions = drain::tree(&self.cluster).await?.positions;
        let mut removals = plan::removals(steps, &positions.into_iter().map(|it| (it.name, it.standbys)).collect());
        removals.extend(voter_removals(&*self.metadata, self.topology).await?);
        Ok(removals)
    }
}
