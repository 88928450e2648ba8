//! Finishes a backup by writing its manifest under the next free id.
//!
//! A backup fails if another one of its cluster has finished since it began, because `keep` may then be deleting its
//! packs. Backups of other clusters only raise its id.
//!
//! Without conditional writes, a writer puts `claims/ID-RANDOM` and then lists the claims. Of two writers at least one
//! sees the other and backs off, so no manifest is overwritten.

use std::time::Duration;

use flexlog_protocol::ClusterId;
use tokio::time::sleep;
use uuid::Uuid;

use super::checkpoint::Checkpoint;
use super::manifest::{Manifest, Summary};
use super::repository::{WriteMode, manifest_name};
use super::{Error, Repository};

const ATTEMPTS: u64 = 128;
/// After this many conflicts, about 16 s, an id is skipped: its claim may be left from a killed command.
const ATTEMPTS_PER_ID: u64 = 32;
const MAX_BACKOFF_MS: u64 = 1000;

/// `last_id` was the highest id when the backup began.
pub(super) async fn commit(
    repository: &Repository,
    mode: WriteMode,
    last_id: u64,
    mut manifest: Manifest,
) -> Result<Summary, Error> {
    let cluster = manifest.summary.cluster;
    for attempt in 0..ATTEMPTS {
        let highest = check_not_overtaken(repository, cluster, last_id, None).await?;
        let skipped = if mode == WriteMode::Plain { attempt / ATTEMPTS_PER_ID } else { 0 };
        let id = highest.saturating_add(1 + skipped);
        manifest.summary.id = id;
        let is_written = match mode {
            WriteMode::Conditional => repository.create(manifest_name(id), manifest.to_object()?, mode).await?,
            WriteMode::Plain => write_claimed(repository, &manifest).await?,
        };
        if !is_written {
            sleep(Duration::from_millis(Uuid::new_v4().as_u64_pair().1 % MAX_BACKOFF_MS)).await;
            continue;
        }
        check_packs(repository, &manifest).await?;
        if mode == WriteMode::Plain {
            // Ids can be skipped, so winning one does not exclude another writer.
            check_not_overtaken(repository, cluster, last_id, Some(id)).await?;
        }
        for checkpoint in Checkpoint::list(repository).await? {
            if checkpoint.cluster == cluster && !checkpoint.is_live(id) {
                repository.discard(checkpoint.name()).await;
            }
        }
        return Ok(manifest.summary);
    }
    Err(Error::Impossible(format!(
        "no backup id was free: if no other backup is running, delete {}/claims, and run this again",
        repository.location()
    )))
}

/// Fails if `cluster` has a backup above `last_id` other than `own`. Returns the highest id.
async fn check_not_overtaken(
    repository: &Repository,
    cluster: ClusterId,
    last_id: u64,
    own: Option<u64>,
) -> Result<u64, Error> {
    let ids = repository.ids().await?;
    for id in ids.iter().filter(|id| **id > last_id && Some(**id) != own) {
        if repository.summary(*id).await?.cluster == cluster {
            let at = repository.location();
            return Err(Error::Impossible(format!(
                "another backup to {at} finished while this one was running: run this one again"
            )));
        }
    }
    Ok(ids.into_iter().fold(last_id, u64::max))
}

/// Returns `false` if another writer has claimed or used the id.
async fn write_claimed(repository: &Repository, manifest: &Manifest) -> Result<bool, Error> {
    let id = manifest.summary.id;
    let prefix = format!("claims/{id:08}-");
    let claim = format!("{prefix}{}", Uuid::new_v4());
    repository.create(claim.clone(), Vec::new(), WriteMode::Plain).await?;
    // Claims first: a winner deletes its claim only after its manifest is written.
    let is_alone = repository.list(&prefix).await?.iter().all(|object| object.name == claim);
    let is_free = is_alone && !repository.ids().await?.contains(&id);
    // After an error the claim stays, because the write may still arrive.
    let is_written = is_free && repository.create(manifest_name(id), manifest.to_object()?, WriteMode::Plain).await?;
    repository.discard(claim).await;
    Ok(is_written)
}

/// Withdraws the manifest that was just written if one of its packs is gone.
async fn check_packs(repository: &Repository, manifest: &Manifest) -> Result<(), Error> {
    let packs = repository.packs().await?;
    let mut chunks = manifest.entries.iter().flat_map(|entry| &entry.chunks);
    let Some(chunk) = chunks.find(|chunk| !chunk.is_in(&packs)) else { return Ok(()) };
    repository.delete(manifest_name(manifest.summary.id)).await?;
    Err(Error::Impossible(format!("{} was deleted meanwhile: run this again", repository.describe(chunk.pack))))
}
