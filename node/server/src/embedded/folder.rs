//! Opens the data folder of a single-process cluster: its metadata and the stores of all its shards.
//!
//! The order keeps them safe: lock and read the metadata; open each replica's store in the two steps that protect its
//! identity (see [`flexlog_tree_config::identity`]); recover the stores in parallel; and only then add new shards, so
//! that a refused start adds none.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flexlog_protocol::limits::MAX_LOCAL_SHARDS;
use flexlog_protocol::{ClusterId, ReplicaId, ShardId, disk};
use flexlog_storage_pm::{Owner, inspect};
use flexlog_tree_config::operations::{self, Layout, OperationError, Tree};
use flexlog_tree_config::record::{ClusterRecord, MAX_VIEW_MEMBERS, NODES_FORMAT, ShardRecord, StoreState};
use flexlog_tree_config::topology::is_segment;
use flexlog_tree_config::{Embedded as EmbeddedMetadata, Key, Metadata};
use uuid::Uuid;

use super::DEFAULT_REPLICAS;
use crate::context::Context;
use crate::error::StartError;
use crate::full_disk::free_space_for_metadata;
use crate::logging;
use crate::migrate::migrate;
use crate::options::{FIRST_SHARD, NODE_IDENTITY_FILE, Options, SsdPlace};
use crate::permissions;
use crate::rollback::{Rollback, is_missing};
use crate::stores::{self, Damaged, LocalReplicas, Stores, is_cleaned, replica_folder};

/// The file that names a replica's shard; absent for the first shard. It is read only to rebuild the metadata.
const SHARD_FILE: &str = "shard";

/// An opened folder.
pub(super) struct Folder {
    pub(super) metadata: Arc<dyn Metadata>,
    pub(super) cluster: ClusterId,
    pub(super) stores: BTreeMap<ShardId, Stores>,
}

/// Whether a folder holds neither metadata nor replicas.
pub(super) fn is_new(directory: &Path) -> bool {
    is_missing(&directory.join("metadata").join("journal")) && stored_replicas(directory).is_empty()
}

pub(super) async fn open(options: &Options, context: &Context, rollback: &mut Rollback) -> Result<Folder, StartError> {
    if !is_segment(options.segment_bytes) {
        return Err(StartError::Segment(options.segment_bytes));
    }
    if let Some(requested) = options.shards.filter(|requested| !(1..=MAX_LOCAL_SHARDS).contains(requested)) {
        return Err(StartError::Shards(format!("a cluster has 1 to {MAX_LOCAL_SHARDS} shards, not {requested}")));
    }
    let directory = &options.directory;
    let (metadata, cluster) = open_metadata(options, rollback).await?;
    check_cluster(directory, &*metadata, cluster).await?;
    if options.rebuild_metadata {
        restore_shards(directory, &*metadata, cluster).await?;
    }
    let tree = operations::tree(&*metadata).await?;
    check_counts(options, &tree)?;
    migrate(&*metadata).await?;
    replace_lost(directory, &*metadata, &tree).await?;
    let known: Vec<ShardId> = tree.shards.iter().map(|record| record.shard).collect();
    let mut stores = open_stores(options, context, &*metadata, cluster, &known).await?;
    for (shard, stores) in tree.shards.iter().zip(stores.values_mut()) {
        check_enough(directory, shard, stores)?;
    }
    let more = options.shards.map_or(0, |requested| requested as usize - known.len());
    let new: Vec<ShardId> = (1..).map(ShardId).filter(|shard| !known.contains(shard)).take(more).collect();
    if !new.is_empty() {
        let replicas = tree.replicas_of(FIRST_SHARD).count() as u32;
        stores.extend(grow(options, context, &*metadata, cluster, &new, replicas).await?);
    }
    Ok(Folder { metadata, cluster, stores })
}

/// Opens the metadata, and creates a cluster in it if there is none.
async fn open_metadata(
    options: &Options,
    rollback: &mut Rollback,
) -> Result<(Arc<dyn Metadata>, ClusterId), StartError> {
    let directory = &options.directory;
    let folder = directory.join("metadata");
    let journal = folder.join("journal");
    let refuse_records = || match stored_replicas(directory).into_iter().next() {
        Some((replica, _)) => Err(StartError::NoMetadata { journal: journal.clone(), replica }),
        None => Ok(()),
    };
    refuse_node_folder(directory)?;
    if is_missing(&journal) && !options.rebuild_metadata {
        refuse_records()?;
    }
    rollback.create_folder(directory)?;
    permissions::tighten_data_folder(directory);
    free_space_for_metadata(directory);
    let new = [&folder, &journal].into_iter().find(|path| is_missing(path)).cloned();
    let metadata: Arc<dyn Metadata> = Arc::new(EmbeddedMetadata::open(&folder)?);
    if let Some(cluster) = operations::cluster(&*metadata).await? {
        // Not a first start, so nothing is removed if it fails.
        *rollback = Rollback::default();
        refuse_converted(directory, &cluster)?;
        return Ok((metadata, cluster.id));
    }
    if options.rebuild_metadata
        && let Some((cluster, layout)) = rebuilt_layout(directory)?
    {
        operations::create_cluster(&*metadata, cluster, &layout).await?;
        return Ok((metadata, cluster));
    }
    refuse_records()?;
    let replicas = options.replicas.unwrap_or(DEFAULT_REPLICAS);
    let shards = options.shards.unwrap_or(1);
    rollback.add(new);
    if !(1..=MAX_VIEW_MEMBERS as u32).contains(&replicas) {
        return Err(StartError::Replicas(format!("a cluster has 1 to {MAX_VIEW_MEMBERS} replicas, not {replicas}")));
    }
    rollback.add((1..=shards).map(|shard| options.retention_file(ShardId(shard))).filter(|path| is_missing(path)));
    rollback.add(missing_folders(options, (1..=shards * replicas).map(ReplicaId)));
    if is_cleaned(directory) {
        let directory = directory.display();
        logging::warn!("{directory} has no cluster: a new, empty one is created. If there was one, it is gone");
    }
    let cluster = ClusterId(Uuid::new_v4());
    operations::create_cluster(&*metadata, cluster, &Layout::single(replicas, min_view(replicas))).await?;
    for shard in (2..=shards).map(ShardId) {
        add_shard(&*metadata, shard, replicas).await?;
    }
    Ok((metadata, cluster))
}

/// Refuses the folder of a node.
pub(super) fn refuse_node_folder(directory: &Path) -> Result<(), StartError> {
    if is_missing(&directory.join(NODE_IDENTITY_FILE)) {
        return Ok(());
    }
    Err(StartError::Topology(format!(
        "{} is the folder of a node, not of `flexlog up`. Nothing was changed: start it with `flexlog serve`, or \
         choose another folder",
        directory.display()
    )))
}

/// Refuses a folder whose conversion into that of a node was interrupted.
pub(super) fn refuse_converted(directory: &Path, cluster: &ClusterRecord) -> Result<(), StartError> {
    if cluster.format < NODES_FORMAT {
        return Ok(());
    }
    Err(StartError::Topology(format!(
        "{} has the metadata of a cluster of nodes. Nothing was changed: start it with `flexlog serve --convert`",
        directory.display()
    )))
}

fn min_view(replicas: u32) -> u32 {
    replicas.min(2)
}

/// The ids that new replicas will get, in order.
async fn next_replicas(metadata: &dyn Metadata) -> Result<impl Iterator<Item = ReplicaId> + use<>, OperationError> {
    let ClusterRecord { next_replica, .. } =
        operations::cluster(metadata).await?.ok_or(OperationError::Missing(Key::Cluster))?;
    Ok((next_replica.0..).map(ReplicaId))
}

/// Adds a shard with `replicas` new replicas to the metadata, and returns their ids.
async fn add_shard(metadata: &dyn Metadata, shard: ShardId, replicas: u32) -> Result<Vec<ReplicaId>, OperationError> {
    let members: Vec<ReplicaId> = next_replicas(metadata).await?.take(replicas as usize).collect();
    operations::add_shard(metadata, shard, &members, min_view(replicas)).await?;
    Ok(members)
}

/// The folders of these replicas that do not exist yet.
fn missing_folders(options: &Options, replicas: impl IntoIterator<Item = ReplicaId>) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for replica in replicas {
        folders.push(replica_folder(&options.directory, replica));
        if let SsdPlace::In(folder) = &options.ssd {
            folders.push(replica_folder(folder, replica));
        }
    }
    folders.retain(|path| is_missing(path));
    folders
}

/// Adds shards to an existing cluster and opens their stores. If a store fails to open, the change is undone, because
/// the shard could never be removed later.
async fn grow(
    options: &Options,
    context: &Context,
    metadata: &dyn Metadata,
    cluster: ClusterId,
    new: &[ShardId],
    replicas: u32,
) -> Result<BTreeMap<ShardId, Stores>, StartError> {
    let mut rollback = Rollback::default();
    let mut added = Vec::new();
    let grown = async {
        for shard in new {
            rollback.add(missing_folders(options, add_shard(metadata, *shard, replicas).await?));
            added.push(*shard);
        }
        let mut stores = open_stores(options, context, metadata, cluster, new).await?;
        stores.values_mut().find_map(|stores| stores.damaged.pop()).map_or(Ok(stores), |damaged| Err(damaged.error))
    };
    let grown = grown.await;
    if grown.is_err() {
        for shard in added {
            operations::remove_shard(metadata, shard).await?;
        }
        rollback.undo(true);
    }
    grown
}

async fn open_stores(
    options: &Options,
    context: &Context,
    metadata: &dyn Metadata,
    cluster: ClusterId,
    shards: &[ShardId],
) -> Result<BTreeMap<ShardId, Stores>, StartError> {
    let tree = operations::tree(metadata).await?;
    let mut all = Vec::new();
    for &shard in shards {
        let mut here = Vec::new();
        for record in tree.replicas_of(shard) {
            let path = replica_folder(&options.directory, record.replica);
            if record.store == StoreState::Fresh && shard != FIRST_SHARD {
                write_shard(&path, shard).map_err(|source| StartError::Folder { path: path.clone(), source })?;
            }
            here.push((record.replica, path));
        }
        all.push(LocalReplicas { cluster, shard, members: here.len(), here });
    }
    Ok(shards
        .iter()
        .copied()
        .zip(stores::open(options, context, stores::Sources::only(metadata), &all).await?)
        .collect())
}

/// Writes the shard file into a replica's folder, unless the folder already has a store.
fn write_shard(folder: &Path, shard: ShardId) -> io::Result<()> {
    if matches!(inspect::owner_of(folder), Ok(Some(_))) {
        return Ok(());
    }
    disk::make_folder(folder)?;
    let mut file = disk::private::create(&folder.join(SHARD_FILE))?;
    writeln!(file, "{shard}")?;
    file.sync_all()?;
    disk::sync_folder(folder)
}

fn read_shard(folder: &Path) -> Result<ShardId, StartError> {
    let path = folder.join(SHARD_FILE);
    if is_missing(&path) {
        return Ok(FIRST_SHARD);
    }
    let number = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    number.filter(|number| (1..=MAX_LOCAL_SHARDS).contains(number)).map(ShardId).ok_or_else(|| {
        StartError::Shards(format!(
            "{} does not name a shard: copy the file from another replica of the same shard, or remove this replica's \
             folder",
            path.display()
        ))
    })
}

/// The folders of replicas that have a store, and their owners.
fn stored_replicas(directory: &Path) -> Vec<(PathBuf, Owner)> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let replica = |path: PathBuf| {
        let is_named = path.file_name()?.to_str()?.starts_with("replica-");
        let owner = is_named.then(|| inspect::owner_of(&path).ok().flatten())??;
        Some((path, owner))
    };
    let mut found: Vec<_> = paths.filter_map(replica).collect();
    found.sort_by_key(|(_, owner)| owner.replica);
    found
}

/// The owners of the replicas that have a store, by shard.
fn stored_shards(directory: &Path) -> Result<BTreeMap<ShardId, Vec<Owner>>, StartError> {
    let mut shards: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (path, owner) in stored_replicas(directory) {
        shards.entry(read_shard(&path)?).or_default().push(owner);
    }
    Ok(shards)
}

/// The cluster id and the first shard's layout, reconstructed from the replicas' folders; `None` if there are none.
fn rebuilt_layout(directory: &Path) -> Result<Option<(ClusterId, Layout)>, StartError> {
    let found = stored_shards(directory)?.remove(&FIRST_SHARD).unwrap_or_default();
    let members: Vec<ReplicaId> = found.iter().map(|owner| owner.replica).collect();
    let count = members.len() as u32;
    let mut layout = Layout::single(count, min_view(count));
    layout.replicas.iter_mut().zip(&members).for_each(|(record, replica)| record.replica = *replica);
    layout.shards.iter_mut().for_each(|record| record.view = ShardRecord::first_view(members.clone()));
    Ok(found.first().map(|owner| (owner.cluster, layout)))
}

/// Adds to the metadata the other shards that are known only from their replicas' folders.
async fn restore_shards(directory: &Path, metadata: &dyn Metadata, cluster: ClusterId) -> Result<(), StartError> {
    let tree = operations::tree(metadata).await?;
    for (shard, owners) in stored_shards(directory)? {
        let members: Vec<_> = owners.iter().filter(|it| it.cluster == cluster).map(|it| it.replica).collect();
        if tree.shard(shard).is_none() && !members.is_empty() {
            operations::add_shard(metadata, shard, &members, min_view(members.len() as u32)).await?;
        }
    }
    Ok(())
}

/// Checks that the metadata and the replicas belong to the same cluster. Runs before any store is written.
pub(super) async fn check_cluster(
    directory: &Path,
    metadata: &dyn Metadata,
    found: ClusterId,
) -> Result<(), StartError> {
    for record in operations::tree(metadata).await?.replicas {
        let path = replica_folder(directory, record.replica);
        if let Ok(Some(Owner { cluster: wanted, .. })) = inspect::owner_of(&path)
            && wanted != found
        {
            return Err(StartError::OtherMetadata { metadata: metadata.describe(), found, path, wanted });
        }
    }
    Ok(())
}

fn check_counts(options: &Options, tree: &Tree) -> Result<(), StartError> {
    let directory = options.directory.display();
    let replicas = tree.replicas_of(FIRST_SHARD).count();
    let shards = tree.shards.len();
    if let Some(requested) = options.replicas.filter(|requested| *requested as usize != replicas) {
        let each = if shards > 1 { " a shard" } else { "" };
        return Err(StartError::Replicas(format!(
            "the cluster in {directory} has {replicas} replicas{each}, not {requested}: omit --replicas, or choose \
             another folder"
        )));
    }
    match options.shards.filter(|requested| (*requested as usize) < shards) {
        Some(requested) => Err(StartError::Shards(format!(
            "the cluster in {directory} has {shards} shards and cannot shrink to {requested}, since colors stay on \
             their shards: omit --shards and FLEXLOG_SHARDS, or choose another folder"
        ))),
        None => Ok(()),
    }
}

/// Checks that a shard can start without its damaged replicas. The others must reach `min_view`, and one must be in the
/// last view, because each member of that view has every acknowledged record.
fn check_enough(directory: &Path, shard: &ShardRecord, stores: &mut Stores) -> Result<(), StartError> {
    let Stores { members, damaged, .. } = stores;
    let has_view_member = members.iter().any(|member| shard.view.members.contains(&member.id()));
    if damaged.is_empty() || (members.len() >= shard.min_view as usize && has_view_member) {
        for Damaged { replica, error, .. } in damaged {
            logging::error!(%replica, %error, "the cluster starts without this replica");
        }
        return Ok(());
    }
    if damaged.len() == 1 {
        return Err(damaged.swap_remove(0).error);
    }
    let each = damaged.iter().map(|Damaged { replica, error, .. }| format!("replica {replica}: {error}"));
    let why = format!("too few of its replicas are intact. {}", each.collect::<Vec<_>>().join(". "));
    Err(StartError::Shard { path: directory.to_owned(), why })
}

/// Replaces each replica whose folder is lost with a new one, which copies its data from the others.
async fn replace_lost(directory: &Path, metadata: &dyn Metadata, tree: &Tree) -> Result<(), StartError> {
    let folder = |replica| replica_folder(directory, replica);
    let opened = tree.replicas.iter().filter(|record| record.store != StoreState::Fresh);
    // A symbolic link to an unmounted disk does not count as missing.
    let lost: Vec<ReplicaId> = opened.map(|record| record.replica).filter(|id| is_missing(&folder(*id))).collect();
    let is_present = |member: &ReplicaId| tree.replica(*member).is_some() && !lost.contains(member);
    if let Some(gone) = tree.shards.iter().find(|shard| !shard.view.members.iter().any(is_present)) {
        let shard_suffix = if tree.shards.len() > 1 { format!(" of shard {}", gone.shard) } else { String::new() };
        let first = folder(gone.view.members[0]);
        let why = format!(
            "the folders of all its replicas{shard_suffix} are gone, such as {}. Put them back, or if they are lost \
             for good, run `flexlog cluster give-up {} --dir {}`",
            first.display(),
            gone.shard,
            directory.display()
        );
        return Err(StartError::Shard { path: directory.to_owned(), why });
    }
    for (old, new) in lost.into_iter().zip(next_replicas(metadata).await?) {
        operations::replace_replica(metadata, old, new, Vec::new()).await?;
        logging::warn!(
            "the folder {} is gone: replica {new} takes the place of replica {old}, and copies its data from the \
             others",
            folder(old).display()
        );
    }
    Ok(())
}
