//! The epoch above which restored colors continue.
//!
//! After a backup, its cluster goes on to epochs that the backup does not record, and so does every other cluster that
//! was restored from it. Those clusters may be lost, so a restore derives an epoch from the time, which is above
//! theirs as long as they used fewer than four epochs a second on average. `backup/epoch.rs` checks the clock.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use flexlog_protocol::Epoch;
use parking_lot::Mutex;

/// The time of epoch 0, since 1970: the start of 2026.
const ORIGIN: Duration = Duration::from_secs(1_767_225_600);
const MILLIS_PER_EPOCH: u128 = 250;
/// A wrong clock must not exhaust the epochs. A correct one reaches this in 2057.
pub(crate) const MAX_EPOCH: u32 = 0xF000_0000;
/// The least duration of a restore. It keeps the clock ahead of the restored cluster's first epochs.
pub(crate) const HEAD_START: Duration = Duration::from_secs(2);
pub(crate) const HEAD_START_EPOCHS: u32 = (HEAD_START.as_millis() / MILLIS_PER_EPOCH) as u32;
/// For this long the colors of a restore share one epoch, so that their owners are claimed only once.
const SHARED_FOR: Duration = Duration::from_secs(600);

/// The epoch of the current restore.
#[derive(Clone, Debug, Default)]
pub(crate) struct RestoreEpoch {
    /// Set by a restore from a repository, which has checked it and waited for it.
    pub(crate) checked: Option<Epoch>,
    /// Otherwise the clock's epoch, and when it was read. Clones share it.
    chosen: Arc<Mutex<Option<(Epoch, Instant)>>>,
}

impl RestoreEpoch {
    /// Returns the epoch once the clock is well past it.
    pub(crate) async fn get(&self) -> Epoch {
        if let Some(epoch) = self.checked {
            return epoch;
        }
        let (epoch, chosen_at) = {
            let mut chosen = self.chosen.lock();
            chosen.take_if(|(_, at)| at.elapsed() > SHARED_FOR);
            *chosen.get_or_insert_with(|| (epoch_at(SystemTime::now()), Instant::now()))
        };
        tokio::time::sleep_until((chosen_at + HEAD_START).into()).await;
        epoch
    }
}

pub(crate) fn epoch_at(time: SystemTime) -> Epoch {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH + ORIGIN).unwrap_or_default();
    Epoch(u32::try_from(elapsed.as_millis() / MILLIS_PER_EPOCH).unwrap_or(MAX_EPOCH).min(MAX_EPOCH))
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
}
