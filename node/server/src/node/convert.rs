//! Converts the folder of a stopped `flexlog up` into that of the only node of a cluster. No store is written.
//!
//! | step | after a crash, the folder |
//! |---|---|
//! | lock the metadata, and check every replica | is unchanged |
//! | copy each shard's retention file to its replicas | still opens with `flexlog up` |
//! | convert the metadata, starting with its format | opens only with `--convert`, which repeats the steps |
//! | write the node's identity | is a node's |

use std::fs;
use std::path::{Path, PathBuf};

use flexlog_protocol::{ClusterId, disk};
use flexlog_replica::Replica;
use flexlog_storage_pm::inspect::{self, InspectError, Superblock};
use flexlog_tree_config::operations::{self, Tree};
use flexlog_tree_config::record::{ReplicaRecord, StoreState};
use flexlog_tree_config::{Embedded, nodes};

use super::Options;
use super::folder::{Identity, replicas_in, unwritable};
use crate::error::StartError;
use crate::logging;
use crate::options::{FIRST_SHARD, Options as Storage, SsdPlace};
use crate::rollback::is_missing;
use crate::server::retention_file;
use crate::stores::{self, replica_folder};

/// The next step for a replica that cannot be used.
const REPLACE: &str = "Move its folder away, and run `flexlog up` until `flexlog status` shows its replacement as ok";

/// Converts the folder in `options` for the node at `address`. Does nothing if it is a node's folder already.
pub(super) async fn convert(options: &Options, address: &str) -> Result<(), StartError> {
    let storage = &options.storage;
    let directory = &storage.directory;
    if Identity::read(directory)?.is_some() {
        return Ok(());
    }
    let refused = |why: String| {
        StartError::Topology(format!("{} was not converted, and nothing was changed: {why}", directory.display()))
    };
    let not_of_up = || refused("it is not a folder of `flexlog up`. Check --dir, or omit --convert".to_owned());
    if is_missing(&directory.join("metadata/journal")) {
        return Err(not_of_up());
    }
    let key = options.key()?;
    // Its lock keeps `flexlog up` and other conversions out until this returns.
    let metadata = Embedded::open(directory.join("metadata"))?;
    let cluster = operations::cluster(&metadata).await?.ok_or_else(not_of_up)?.id;
    let tree = operations::tree(&metadata).await?;
    if !nodes::is_convertible(&tree) {
        return Err(not_of_up());
    }
    check_replicas(storage, &metadata, cluster, &tree).await.map_err(refused)?;
    for record in &tree.shards {
        retention_file::read(&storage.retention_file(record.shard), cluster)?;
    }

    for record in &tree.replicas {
        copy_retention_file(storage, record)?;
    }
    let mut identity = Identity::new(options.name.as_deref().unwrap_or(address), address);
    nodes::convert(&metadata, &options.record(&identity.name, address)).await?;
    identity.cluster = Some(cluster);
    identity.voters = operations::cluster(&metadata).await?.map(|record| record.voters()).unwrap_or_default();
    key.of_process(directory, true).observe_level(tree.level());
    identity.write(directory)?;
    for record in &tree.shards {
        // A file that stays is merely unused.
        let _ = retention_file::remove(&storage.retention_file(record.shard));
    }
    logging::warn!("{} was converted: it is now the folder of node '{}'", directory.display(), identity.name);
    Ok(())
}

/// Checks that every replica would open with these settings. Otherwise the node would start without it, or not at all,
/// when there is no way back. The error is the reason with a next step.
async fn check_replicas(storage: &Storage, metadata: &Embedded, cluster: ClusterId, tree: &Tree) -> Result<(), String> {
    let folder = |replica| replica_folder(&storage.directory, replica);
    // A node deletes the folders of the replicas that its cluster no longer has.
    if let Some(stray) = replicas_in(&storage.directory).into_iter().find(|replica| tree.replica(*replica).is_none()) {
        return Err(format!(
            "the metadata does not list {}. If `flexlog up` starts, that folder is unused: move it away",
            folder(stray).display()
        ));
    }
    for record in &tree.replicas {
        let path = folder(record.replica);
        if record.store == StoreState::Fresh && is_missing(&path.join("area")) {
            continue;
        }
        let Some(store) = check_files(storage, record, &path)? else { continue };
        if store.cluster != cluster || !is_registered(record, &store) {
            return Err(format!(
                "{} is not the store that the metadata expects. Run `flexlog up`, which says how to repair that",
                path.display()
            ));
        }
        let (_, recovered) = inspect::recover(&path, ssd_of(storage, record).as_deref())
            .map_err(|error| format!("{error}. {REPLACE}"))?;
        let (core, _) = Replica::restore(record.replica, record.shard, recovered)
            .map_err(|error| format!("{}: {error}. {REPLACE}", path.display()))?;
        let lacks = stores::lacking(metadata, record.shard, &[(&path, &core)]).await;
        if let Some((_, lacks)) = lacks.map_err(|error| error.to_string())? {
            return Err(format!("its metadata is an earlier copy: {lacks}. See `flexlog metadata forward`"));
        }
    }
    Ok(())
}

/// The folder of a replica's SSD files, unless it is the usual one.
fn ssd_of(storage: &Storage, record: &ReplicaRecord) -> Option<PathBuf> {
    match &storage.ssd {
        SsdPlace::In(parent) => Some(replica_folder(parent, record.replica)),
        SsdPlace::Beside | SsdPlace::Nowhere => None,
    }
}

/// Checks a replica's area and SSD files, and returns its superblock; `None` for a device, which only an opening reads.
fn check_files(storage: &Storage, record: &ReplicaRecord, path: &Path) -> Result<Option<Superblock>, String> {
    let report = match inspect::inspect(path, ssd_of(storage, record).as_deref()) {
        Ok(report) => report,
        Err(InspectError::Device { .. }) => return Ok(None),
        Err(InspectError::NotAReplica { .. }) => return Err(format!("{} has no store. {REPLACE}", path.display())),
        Err(error) => return Err(error.to_string()),
    };
    if report.in_use {
        return Err(format!("{} is in use: stop `flexlog up` first", path.display()));
    }
    let same_options = "Give --ssd and --archive the values that `flexlog up` had";
    if let Some(fault) = report.faults().next() {
        return Err(format!("{fault}. {same_options}. If they have them, the replica is damaged. {REPLACE}"));
    }
    let files = report.ssd.as_ref().map_or(&[][..], |ssd| &ssd.files);
    if !files.is_empty() && storage.ssd == SsdPlace::Nowhere {
        return Err(format!("{} has SSD files. {same_options}", path.display()));
    }
    if files.iter().any(|file| file.archived) && storage.archive.is_none() {
        return Err(format!("{} has archived files. {same_options}", path.display()));
    }
    report.identity.map(Some).ok_or_else(|| format!("{} has no store. {REPLACE}", path.display()))
}

/// Whether a store is in the state that the metadata has recorded, allowing for an interrupted opening.
fn is_registered(record: &ReplicaRecord, found: &Superblock) -> bool {
    let is_current = match record.store {
        StoreState::Fresh => found.opened == 0,
        StoreState::Opened { store, n } => store == found.store && found.opened == n,
        StoreState::Opening { store, n, nonce } => {
            store == found.store && nonce == found.nonce && (n..=n + 1).contains(&found.opened)
        }
    };
    found.replica == record.replica && is_current
}

/// Gives a replica its own copy of its shard's retention file, so that its records keep their ages.
fn copy_retention_file(storage: &Storage, record: &ReplicaRecord) -> Result<(), StartError> {
    let folder = replica_folder(&storage.directory, record.replica);
    let (from, to) = (storage.retention_file(record.shard), Storage::new(&folder).retention_file(FIRST_SHARD));
    if is_missing(&folder) || is_missing(&from) {
        return Ok(());
    }
    fs::read(&from).and_then(|bytes| disk::replace(&to, &bytes)).map_err(|error| unwritable(&to, &error))?;
    disk::sync_folder(&folder).map_err(|error| unwritable(&folder, &error))
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{ReplicaId, ShardId};
    use flexlog_tree_config::record::More;

    use super::*;

    #[test]
    fn a_replica_gets_the_retention_file_of_its_shard() {
        let folder = tempfile::tempdir().unwrap();
        let record = ReplicaRecord {
            replica: ReplicaId(4),
            shard: ShardId(2),
            addresses: Vec::new(),
            store: StoreState::Fresh,
            more: More::new(),
        };
        let target = replica_folder(folder.path(), record.replica);
        fs::create_dir(&target).unwrap();
        fs::write(folder.path().join("retention-2.json"), "ages").unwrap();
        copy_retention_file(&Storage::new(folder.path()), &record).unwrap();
        assert_eq!(fs::read_to_string(target.join("retention.json")).unwrap(), "ages");
    }
}
