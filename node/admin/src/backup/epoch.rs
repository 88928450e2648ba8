//! Chooses a restore's epoch, and checks the clock against the repository.
//!
//! After a backup, its cluster goes on to epochs that the backup does not record, and so does every other cluster that
//! was restored from it. Those clusters may be lost, so a restore derives an epoch from the time, which is above
//! theirs as long as they used fewer than four epochs a second on average.
//!
//! The repository knows the times and epochs of its backups, and each restore leaves an empty marker `restores/EPOCH`.
//! If the clock is behind any of these, the restore continues far above them instead.

use std::time::{Duration, SystemTime};

use flexlog_protocol::Epoch;

use super::manifest::Manifest;
use super::{Error, Remarks, Repository};

/// The time of epoch 0, since 1970: the start of 2026.
const ORIGIN: Duration = Duration::from_secs(1_767_225_600);
const MILLIS_PER_EPOCH: u128 = 250;
/// A wrong clock must not exhaust the epochs. A correct one reaches this in 2057.
const MAX_EPOCH: u32 = 0xF000_0000;
/// The least duration of a restore. It keeps the clock ahead of the restored cluster's first epochs.
const HEAD_START: Duration = Duration::from_secs(2);
const HEAD_START_EPOCHS: u32 = (HEAD_START.as_millis() / MILLIS_PER_EPOCH) as u32;
const MARKERS: &str = "restores/";
/// Without a usable clock: how many epochs a cluster may have used since the last one that the repository knows.
const MARGIN: u32 = 1 << 16;

fn epoch_at(time: SystemTime) -> Epoch {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH + ORIGIN).unwrap_or_default();
    Epoch(u32::try_from(elapsed.as_millis() / MILLIS_PER_EPOCH).unwrap_or(MAX_EPOCH).min(MAX_EPOCH))
}

/// The latest epoch of a backup's colors, or that of its time.
pub(super) fn latest_in(manifest: &Manifest) -> Epoch {
    let taken = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(manifest.summary.time_ms));
    // An absurd time must not make a backup unusable.
    let taken = taken.map(epoch_at).filter(|epoch| epoch.0 < MAX_EPOCH - MARGIN);
    manifest.entries.iter().map(|entry| entry.image.end.epoch()).chain(taken).max().unwrap_or_default()
}

/// The epoch above which a restore continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Choice {
    pub epoch: Epoch,
    pub is_clock_behind: bool,
}

impl Choice {
    /// `known` is the [latest epoch](latest_in) of backup `id`, which is being restored.
    pub(super) async fn make(repository: &Repository, id: u64, mut known: Epoch) -> Result<Self, Error> {
        if let Some(newest) = repository.ids().await?.pop().filter(|newest| *newest != id) {
            // An older backup is often chosen because the newest is unreadable.
            known = known.max(repository.manifest(newest).await.as_ref().map_or(known, latest_in));
        }
        let known = markers(repository).await?.into_iter().fold(known, Epoch::max);
        Self::between(epoch_at(SystemTime::now()), known).ok_or_else(|| {
            Error::Impossible(format!(
                "this machine's clock, or that of an earlier restore, is past the year 2056, so nothing was changed: \
                 set the clock, and check the markers in {}/{MARKERS}",
                repository.location()
            ))
        })
    }

    /// `None` if the cluster would have too few epochs left.
    fn between(clock: Epoch, known: Epoch) -> Option<Self> {
        let is_clock_behind = clock < known || clock == Epoch(0);
        let epoch = if is_clock_behind { Epoch(known.0.saturating_add(MARGIN)) } else { clock };
        (epoch.0 < MAX_EPOCH).then_some(Self { epoch, is_clock_behind })
    }

    /// Waits until the clock is ahead of the restored cluster's first epochs, and leaves the marker.
    pub(super) async fn record(self, repository: &Repository, remark: Remarks<'_>) -> Result<(), Error> {
        tokio::time::sleep(HEAD_START).await;
        let reached = Epoch(self.epoch.0 + HEAD_START_EPOCHS);
        let behind =
            format!("this machine's clock is behind a backup or an earlier restore of {}", repository.location());
        if let Err(error) = repository.call(move |objects| Ok(objects.put(&marker(reached), &[])?)).await {
            if self.is_clock_behind {
                return Err(Error::Impossible(format!(
                    "{behind}, so numbers could be reused: set the clock, or allow writing there ({error})"
                )));
            }
            remark(&format!("cannot write to {}, so a later restore relies on a correct clock", repository.location()));
            return Ok(());
        }
        if self.is_clock_behind {
            remark(&format!("{behind}: numbers continue above epoch {}, which is ahead of the clock", self.epoch));
        }
        for earlier in markers(repository).await?.into_iter().filter(|epoch| *epoch < reached) {
            repository.discard(marker(earlier)).await;
        }
        Ok(())
    }
}

fn marker(epoch: Epoch) -> String {
    format!("{MARKERS}{epoch}")
}

async fn markers(repository: &Repository) -> Result<Vec<Epoch>, Error> {
    let listed = repository.list(MARKERS).await?;
    Ok(listed.iter().filter_map(|object| object.name.strip_prefix(MARKERS)?.parse().ok()).map(Epoch).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_epoch_follows_the_clock_within_bounds() {
        assert_eq!(epoch_at(SystemTime::UNIX_EPOCH), Epoch(0));
        assert_eq!(epoch_at(SystemTime::UNIX_EPOCH + ORIGIN + Duration::from_secs(10)), Epoch(40));
        assert_eq!(epoch_at(SystemTime::UNIX_EPOCH + 100 * ORIGIN), Epoch(MAX_EPOCH));
    }

    #[test]
    fn a_wrong_clock_is_ignored_or_refused() {
        let chosen = |clock, known| Choice::between(Epoch(clock), Epoch(known)).map(|choice| choice.epoch.0);
        assert_eq!([chosen(100, 7), chosen(100, 100)], [Some(100); 2]);
        assert_eq!([chosen(99, 100), chosen(0, 0)], [Some(100 + MARGIN), Some(MARGIN)]);
        assert_eq!([chosen(MAX_EPOCH, 7), chosen(100, u32::MAX)], [None; 2]);
    }
}
