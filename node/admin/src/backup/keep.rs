//! Drops older backups, and the packs that only they need.
//!
//! It takes no lock, and is safe beside a backup that runs. That one has an id above all that are there, and its packs are left alone;
//! if its id is taken meanwhile, it fails. It shares only packs of the newest backup of each color, and that backup always stays.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use futures::{StreamExt, TryStreamExt, stream};

use super::repository::{manifest_name, pack_name};
use super::{Error, Repository};

/// Deletions that are under way at once.
const DELETIONS: usize = 8;

/// What was done.
#[derive(Debug, Default)]
pub struct Kept {
    /// The ids of the backups that stay, ascending.
    pub kept: Vec<u64>,
    /// Those of the others.
    pub dropped: Vec<u64>,
    /// The bytes of the packs that were deleted.
    pub freed_bytes: u64,
}

/// Keeps the newest `count` backups, and any older one that is the last to have some color, back to the last backup of all colors.
///
/// # Errors
/// Nothing is deleted if the manifest of one that stays cannot be read.
pub async fn keep(repository: &Repository, count: NonZeroUsize) -> Result<Kept, Error> {
    let ids = repository.ids().await?;
    let newest = *ids.last().ok_or_else(|| repository.is_empty())?;
    let (mut done, mut needed, mut names, mut has_whole) = (Kept::default(), BTreeSet::new(), BTreeSet::new(), false);
    for id in ids.into_iter().rev() {
        let is_recent = done.kept.len() < count.get();
        if is_recent || !has_whole {
            let manifest = repository.manifest(id).await?;
            let known = names.len();
            names.extend(manifest.entries.iter().map(|entry| entry.name.clone()));
            // Without the whole one, the next backup would look further back.
            if is_recent || names.len() > known || manifest.summary.is_whole {
                has_whole |= manifest.summary.is_whole;
                needed.extend(manifest.packs().into_keys());
                done.kept.push(id);
                continue;
            }
        }
        done.dropped.push(id);
    }
    done.kept.reverse();
    done.dropped.reverse();
    // Manifests first, so that an interruption leaves none without its packs.
    for id in &done.dropped {
        repository.delete(manifest_name(*id)).await?;
    }
    let mut packs = repository.packs().await?;
    packs.retain(|pack, _| pack.0 <= newest && !needed.contains(pack));
    done.freed_bytes = packs.values().sum();
    let deletions = stream::iter(packs.into_keys()).map(|pack| repository.delete(pack_name(pack)));
    deletions.buffer_unordered(DELETIONS).try_collect::<()>().await?;
    Ok(done)
}
