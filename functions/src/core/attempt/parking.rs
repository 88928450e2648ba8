//! When a call that only waits is [parked](Parked). That costs a snapshot and a replay, so short waits are spared.

use flexlog_planted::planted_bug;

use super::Attempt;
use super::replay::WaitKind;
use crate::core::journal::Stop;
use crate::core::millis;
use crate::core::record::{Parked, Waiting};
use crate::core::status::Activity;

/// A worker with more attempts parks calls early.
const CROWDED: usize = 256;

impl Attempt {
    /// When to try next. This runs at every step, so it looks at only one wait.
    pub(super) fn park_due(&self) -> Option<u64> {
        let journal = &self.feed.journal;
        if journal.is_parked() || self.unable_to_park == Some(journal.body.last) {
            return None;
        }
        let timing = &self.engine.timing;
        let early = match self.replay.first_wait()? {
            (WaitKind::Effect, _) => return None,
            (WaitKind::Sleep, 1) => timing.flush / 20,
            _ if self.replay.awaits_calls() => timing.flush * 5,
            _ => timing.flush,
        };
        let idle = if self.engine.attempt_count() > CROWDED { early } else { timing.pin };
        Some(self.began.max(self.replay.read_time()) + millis(idle))
    }

    /// Pins a call that waits for its key or at a gate. Loading it again slows its queue, so only a crowd is parked.
    pub(super) async fn pin_in_queue(&mut self, waiting: Waiting) -> Result<(), Stop> {
        let id = self.feed.journal.id;
        if self.engine.attempt_count() <= CROWDED || !self.engine.with_index(|index| index.is_queued(id)) {
            return self.pin().await;
        }
        if !self.feed.journal.park(Parked { until: 0, waiting }).await? {
            return Ok(());
        }
        self.load_modes().await?;
        Err(Stop::Parked)
    }

    /// Ends the attempt, if the call can park. All operations must have started.
    pub(super) async fn park(&mut self, waiting: Waiting) -> Result<(), Stop> {
        let journal = &mut self.feed.journal;
        let soon = self.engine.load_horizon() + millis(self.engine.timing.pin);
        let before_replay = |end: u64| if end == u64::MAX { end } else { end.saturating_sub(self.code_millis) };
        let until = match self.replay.parked_until(&journal.body).map(before_replay) {
            Some(until) if until > soon && self.scheduler.only_sleeps() => until,
            _ => {
                self.unable_to_park = Some(journal.body.last);
                return Ok(());
            }
        };
        planted_bug!(ParksForever => let until = u64::MAX);
        self.status.set(Activity::Working, "the store", self.engine.host.now());
        if !self.engine.park(journal, Parked { until, waiting }).await? {
            return Ok(());
        }
        self.feed.pinned_at = Some(self.engine.host.now());
        // This also waits until the index has the pin, without which the call would count as an orphan.
        self.load_modes().await?;
        if self.engine.attempt_count() > self.replay.unload_above() { Err(Stop::Parked) } else { Ok(()) }
    }
}
