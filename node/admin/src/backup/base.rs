//! The base of an incremental backup: what its cluster's earlier backups and interrupted runs have stored.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::{ClusterId, SeqNum};

use super::checkpoint::Checkpoint;
use super::lost::{Losses, LostColor};
use super::manifest::Entry;
use super::{Error, Remarks, Repository};

#[derive(Default)]
pub(super) struct Base {
    /// The highest backup id of any cluster, or 0.
    pub last_id: u64,
    /// The stored chunks of each color, by name.
    pub entries: BTreeMap<String, Entry>,
    /// For each color of the finished backups, what to record if it is lost now.
    pub backed_up: Vec<LostColor>,
    /// The colors that were already lost at the cluster's newest backup.
    pub lost: Losses,
    /// Pack counts continue across interruptions, so that the highest one marks the furthest checkpoint.
    pub next_pack: u32,
}

impl Base {
    /// Takes each color from the cluster's newest backup that has it. `keep` relies on this choice.
    pub async fn load(repository: &Repository, cluster: ClusterId, remark: Remarks<'_>) -> Result<Self, Error> {
        let ids = repository.ids().await?;
        let mut base = Self { last_id: ids.last().copied().unwrap_or(0), ..Self::default() };
        let mut newest = 0;
        let mut others = BTreeSet::new();
        for &id in ids.iter().rev() {
            let manifest = match repository.manifest(id).await {
                Err(error) if error.is_fault() => {
                    remark(&format!("backup {id} is skipped: {error}"));
                    continue;
                }
                manifest => manifest?,
            };
            if manifest.summary.cluster != cluster {
                others.insert(manifest.summary.cluster);
                continue;
            }
            if newest == 0 {
                newest = id;
                base.lost = manifest.lost;
                // The operator releases a lost color by deleting its last backup.
                base.lost.colors.retain(|lost| ids.binary_search(&lost.backup).is_ok());
            }
            for entry in manifest.entries {
                if !base.entries.contains_key(&entry.name) {
                    base.backed_up.push(LostColor::new(&entry, id));
                    base.entries.insert(entry.name.clone(), entry);
                }
            }
            if manifest.summary.is_whole {
                break;
            }
        }
        for other in others {
            remark(&format!(
                "{} also has backups of another cluster, {other}; this is {cluster}",
                repository.location()
            ));
        }
        let mut packs = repository.packs().await?;
        let chunks = base.entries.values().flat_map(|entry| &entry.chunks);
        for pack in BTreeSet::from_iter(chunks.filter(|chunk| !chunk.is_in(&packs)).map(|chunk| chunk.pack)) {
            remark(&format!("{} is missing or truncated: its records are uploaded again", repository.describe(pack)));
        }

        let mut checkpoints = Checkpoint::list(repository).await?;
        checkpoints.retain(|checkpoint| checkpoint.cluster == cluster && checkpoint.is_live(newest));
        if let Some(checkpoint) = checkpoints.iter().max_by_key(|checkpoint| checkpoint.pack.2) {
            base.next_pack = checkpoint.pack.2.saturating_add(1);
            if let Some(saved) = unless_damaged(repository.read_manifest(checkpoint.name(), checkpoint.pack.0).await)? {
                remark("resuming an unfinished backup");
                base.entries.extend(saved.entries.into_iter().map(|entry| (entry.name.clone(), entry)));
                // The run may have ended before it read this pack back.
                if unless_damaged(repository.check(checkpoint.pack, Vec::new()).await)?.is_none() {
                    packs.remove(&checkpoint.pack);
                }
            }
        }

        for entry in base.entries.values_mut() {
            if let Some(first_missing) = entry.chunks.iter().position(|chunk| !chunk.is_in(&packs)) {
                entry.chunks.truncate(first_missing);
                entry.settled = entry.settled.min(entry.chunks.last().map_or(SeqNum::MIN, |chunk| chunk.last.above()));
            }
        }
        Ok(base)
    }
}

fn unless_damaged<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if error.is_fault() => Ok(None),
        read => read.map(Some),
    }
}
