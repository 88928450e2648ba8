//! Creates a cluster from its topology file, or checks an existing cluster against the file.

use std::fmt::Display;

use flexlog_protocol::{ClusterId, Position};

use super::{OperationError, Tree, cluster, create_cluster, tree, update};
use crate::key::Key;
use crate::metadata::{CommitError, Metadata};
use crate::record::{ClusterRecord, PositionRecord, ReplicaRecord};
use crate::topology::Topology;

/// Creates the cluster that the topology describes, with the id `id`. If a cluster exists, checks that it matches the
/// topology, and stores any changed addresses.
///
/// Concurrent calls create the cluster only once. The call is safe to retry after a commit in doubt, and should be
/// retried shortly after [`OperationError::BeingCreated`].
///
/// # Errors
/// [`OperationError::Differs`], listing every difference, before anything is changed. Also the errors of
/// [`create_cluster`], and read and commit errors.
pub async fn adopt(store: &dyn Metadata, id: ClusterId, topology: &Topology) -> Result<ClusterRecord, OperationError> {
    adopt_as(store, id, topology, |_| true).await
}

/// Like [`adopt`], but updates only the addresses of the names that `is_own` accepts, because other processes may have
/// a newer file.
///
/// Once the cluster has been reshaped, the topology may differ from it, provided that the cluster contains those names.
///
/// # Errors
/// As [`adopt`].
pub async fn adopt_as(
    store: &dyn Metadata,
    id: ClusterId,
    topology: &Topology,
    is_own: impl Fn(&str) -> bool,
) -> Result<ClusterRecord, OperationError> {
    loop {
        if let Some(cluster) = cluster(store).await? {
            let tree = tree(store).await?;
            let mut replicas = topology.shards().iter().flat_map(|shard| &shard.replicas).map(|replica| replica.id);
            let is_known = replicas.all(|id| !is_own(&Topology::replica_name(id)) || tree.replica(id).is_some())
                && topology.sequencers().iter().all(|it| !is_own(&it.name) || tree.position_named(&it.name).is_some());
            if !cluster.is_reshaped() || !is_known {
                agree(&tree, topology)?;
            }
            move_addresses(store, &tree, topology, is_own).await?;
            return Ok(cluster);
        }
        match create_cluster(store, id, &topology.layout()).await {
            Err(OperationError::Commit(CommitError::Conflict { key: Key::Cluster })) => {}
            created => return created,
        }
    }
}

/// Checks that the cluster matches the topology, ignoring addresses.
///
/// # Errors
/// [`OperationError::Differs`] with every difference.
pub fn agree(tree: &Tree, topology: &Topology) -> Result<(), OperationError> {
    let differences = differences(tree, topology);
    let file = || topology.file.display().to_string();
    if differences.is_empty() { Ok(()) } else { Err(OperationError::Differs { file: file(), differences }) }
}

async fn move_addresses(
    store: &dyn Metadata,
    tree: &Tree,
    topology: &Topology,
    is_own: impl Fn(&str) -> bool,
) -> Result<(), OperationError> {
    for record in tree.positions.iter().filter(|record| is_own(&record.name)) {
        if let Some(wanted) = topology.sequencer(&record.name).filter(|wanted| wanted.address != record.address) {
            let moved = |record| Ok(PositionRecord { address: wanted.address.clone(), ..record });
            update(store, Key::Position(record.position), moved).await?;
        }
    }
    for record in tree.replicas.iter().filter(|record| is_own(&Topology::replica_name(record.replica))) {
        let Some((_, wanted)) = topology.replica(record.replica) else { continue };
        if record.addresses != [wanted.address.as_str()] {
            let moved = |record| Ok(ReplicaRecord { addresses: vec![wanted.address.clone()], ..record });
            update(store, Key::Replica(record.replica), moved).await?;
        }
    }
    Ok(())
}

/// Describes each difference between the file and the metadata, with its remedy. Addresses are ignored.
fn differences(tree: &Tree, topology: &Topology) -> Vec<String> {
    let file = topology.file.display();
    let mut found = Vec::new();
    let name_of = |position: Position| tree.position(position).map_or("?", |record| record.name.as_str());
    let left_out = |what: &dyn Display, kind: &str| {
        format!(
            "{what} in the metadata and not in {file}: put it back, or remove {kind} with `flexlog cluster apply {file}`"
        )
    };
    let put_in = |line: usize, what: &dyn Display, kind: &str| {
        format!(
            "{what} in line {line} of {file} and not in the metadata: leave it out, or add {kind} with \
             `flexlog cluster apply {file}`"
        )
    };
    let other = |line: usize, what: &dyn Display, known: &dyn Display, written: &dyn Display, put: &dyn Display| {
        format!("{what} {known} in the metadata, and {written} in line {line} of {file}: write {put}")
    };

    for record in &tree.positions {
        let name = &record.name;
        let Some(sequencer) = topology.sequencer(name) else {
            found.push(left_out(&format!("sequencer '{name}' is"), "sequencers"));
            continue;
        };
        let known = record.parent.map(name_of);
        if sequencer.parent.as_deref() != known {
            let below = |parent: Option<&str>| match parent {
                Some(parent) => format!("below '{parent}'"),
                None => "the root".to_owned(),
            };
            let put = known.map_or("no parent".to_owned(), |parent| format!("parent = \"{parent}\""));
            let (known, written) = (below(known), below(sequencer.parent.as_deref()));
            found.push(other(sequencer.line, &format!("sequencer '{name}' is"), &known, &written, &put));
        }
    }
    for sequencer in topology.sequencers().iter().filter(|s| tree.position_named(&s.name).is_none()) {
        found.push(put_in(sequencer.line, &format!("sequencer '{}' is", sequencer.name), "sequencers"));
    }

    for record in &tree.shards {
        let id = record.shard;
        let Some(shard) = topology.shards().iter().find(|shard| shard.id == id) else {
            found.push(left_out(&format!("shard {id} is"), "shards"));
            continue;
        };
        let leaf = name_of(record.leaf);
        if shard.leaf != leaf {
            let put = format!("leaf = \"{leaf}\"");
            let (known, written) = (format!("'{leaf}'"), format!("'{}'", shard.leaf));
            found.push(other(shard.line, &format!("shard {id} is led by"), &known, &written, &put));
        }
        if shard.min_view != record.min_view {
            let put = format!("min_view = {}, or run `flexlog cluster apply {file}`", record.min_view);
            found.push(other(shard.line, &format!("shard {id} has min_view"), &record.min_view, &shard.min_view, &put));
        }
    }
    for shard in topology.shards().iter().filter(|shard| tree.shard(shard.id).is_none()) {
        found.push(put_in(shard.line, &format!("shard {} is", shard.id), "shards"));
    }

    for record in &tree.replicas {
        let (id, known) = (record.replica, record.shard);
        match topology.replica(id) {
            None => found.push(left_out(&format!("replica {id} of shard {known} is"), "replicas")),
            Some((shard, replica)) if shard.id != known => {
                let put = format!("it below shard {known}");
                let (what, written) = (format!("replica {id} is one of shard"), shard.id);
                found.push(other(replica.line, &what, &known, &written, &put));
            }
            Some(_) => {}
        }
    }
    for shard in topology.shards() {
        for replica in shard.replicas.iter().filter(|replica| tree.replica(replica.id).is_none()) {
            let what = format!("replica {} of shard {} is", replica.id, shard.id);
            found.push(format!(
                "{what} in line {} of {file} and not in the metadata: to put it in the place of another one, run `flexlog \
                 replica replace`; to add it, `flexlog cluster apply {file}`; else leave it out",
                replica.line
            ));
        }
    }
    found
}
