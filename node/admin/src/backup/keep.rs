//! Drops the older backups of one cluster, and the packs that nothing else needs.
//!
//! It takes no lock, and is safe while a backup runs. That backup's own packs have an id above all manifests or a live
//! checkpoint. The packs that it shares belong to its cluster's newest backup of each color, which always stays.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use flexlog_protocol::ClusterId;
use futures::{StreamExt, TryStreamExt, stream};

use super::checkpoint::Checkpoint;
use super::manifest::Manifest;
use super::repository::{manifest_name, pack_name};
use super::{Error, Remarks, Repository};

/// Deletions in flight at once.
const DELETIONS: usize = 8;

/// The result of [`keep`].
#[derive(Debug, Default)]
pub struct Kept {
    /// The ids of the backups that stay, of all clusters, ascending.
    pub kept: Vec<u64>,
    /// The ids of the deleted backups, ascending.
    pub dropped: Vec<u64>,
    /// The total size of the deleted packs.
    pub freed_bytes: u64,
}

/// [`keep_of`] for a repository with the backups of a single cluster. If it has several, nothing is dropped.
///
/// # Errors
/// As [`keep_of`].
pub async fn keep(repository: &Repository, count: NonZeroUsize) -> Result<Kept, Error> {
    keep_of(repository, None, count, &|remark| tracing::warn!("{remark}")).await
}

/// Keeps the newest `count` backups of `cluster`, or of the only cluster. It also keeps the last backup of all colors,
/// any later one that is the last to have some color, and the last backup of each color of a lost shard.
///
/// # Errors
/// Nothing is deleted if a manifest that may be one of those cannot be read.
pub async fn keep_of(
    repository: &Repository,
    cluster: Option<ClusterId>,
    count: NonZeroUsize,
    remark: &(dyn Fn(&str) + Sync),
) -> Result<Kept, Error> {
    // In this order, the run that wrote a listed pack is seen through its checkpoint or its manifest.
    let mut packs = repository.packs().await?;
    let checkpoints = Checkpoint::list(repository).await?;
    let ids = repository.ids().await?;
    let last_id = *ids.last().ok_or_else(|| repository.is_empty())?;
    let at = repository.location();

    let mut own = cluster;
    let mut newest = BTreeMap::new();
    let mut selection = Selection { recent_left: count.get(), ..Selection::default() };
    let mut done = Kept::default();
    for &id in ids.iter().rev() {
        let manifest = match repository.manifest(id).await {
            Err(error) if error.is_fault() && selection.recent_left == 0 && selection.has_whole => {
                remark(&format!("backup {id} and all packs up to it stay until you delete its manifest: {error}"));
                packs.retain(|pack, _| pack.0 > id);
                done.kept.push(id);
                continue;
            }
            manifest => manifest?,
        };
        let owner = manifest.summary.cluster;
        newest.entry(owner).or_insert(id);
        if owner != *own.get_or_insert(owner) || selection.retains(&manifest, remark) {
            for pack in manifest.packs().keys() {
                packs.remove(pack);
            }
            done.kept.push(id);
        } else {
            done.dropped.push(id);
        }
    }
    if !cluster.map_or(newest.len() == 1, |cluster| newest.contains_key(&cluster)) {
        let owners = Vec::from_iter(newest.keys().map(|owner| format!("cluster {owner}"))).join(" and ");
        let not_own = cluster.map(|cluster| format!(", not of {cluster}")).unwrap_or_default();
        remark(&format!("nothing is dropped: {at} has backups of {owners}{not_own}. Choose a cluster with --of ID"));
        return Ok(Kept { kept: ids, ..Kept::default() });
    }
    for other in newest.keys().filter(|other| Some(**other) != own) {
        remark(&format!("the backups of another cluster stay: drop its older ones with --of {other}"));
    }
    done.kept.reverse();
    done.dropped.reverse();

    // Manifests first, so that an interruption leaves none without its packs.
    for id in &done.dropped {
        repository.delete(manifest_name(*id)).await?;
    }
    for checkpoint in checkpoints {
        if Some(checkpoint.cluster) != own || checkpoint.is_live(newest.get(&checkpoint.cluster).copied().unwrap_or(0))
        {
            packs.retain(|pack, _| !checkpoint.owns(*pack));
        } else {
            repository.delete(checkpoint.name()).await?;
        }
    }
    packs.retain(|pack, _| pack.0 <= last_id);
    done.freed_bytes = packs.values().sum();
    let deletions = stream::iter(packs.into_keys()).map(|pack| repository.delete(pack_name(pack)));
    deletions.buffer_unordered(DELETIONS).try_collect::<()>().await?;
    Ok(done)
}

/// Decides which backups of one cluster stay. It sees them from the newest to the oldest.
#[derive(Default)]
struct Selection {
    recent_left: usize,
    has_whole: bool,
    /// The colors of the backups so far.
    names: BTreeSet<String>,
    /// The last backups of lost colors, each with one such color.
    pinned: BTreeMap<u64, String>,
}

impl Selection {
    fn retains(&mut self, manifest: &Manifest, remark: Remarks<'_>) -> bool {
        let id = manifest.summary.id;
        let known = self.names.len();
        self.names.extend(manifest.entries.iter().map(|entry| entry.name.clone()));
        let is_base = !self.has_whole && (manifest.summary.is_whole || self.names.len() > known);
        self.has_whole |= manifest.summary.is_whole;
        if self.recent_left > 0 {
            self.recent_left -= 1;
            self.pinned.extend(manifest.lost.colors.iter().map(|lost| (lost.backup, lost.name.clone())));
        } else if let Some(name) = self.pinned.get(&id) {
            remark(&format!("backup {id} stays too: it is the last with '{name}', which was lost or unavailable"));
        } else if is_base {
            remark(&format!("backup {id} stays too: later ones lack colors or records"));
        } else {
            return false;
        }
        true
    }
}
