//! One bounded step of the tier's background work: reclaiming, rewriting local files, and merging tag indexes.

use std::io;

use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;
use tracing::warn;

use super::rewrite::Rewrite;
use super::tag_files::TagMerge;
use super::{Reclaimed, Tier};
use crate::ssd::dead::Removal;
use crate::ssd::error::SsdError;

/// The steps without rewrites after one has failed. They are a second apart.
const BACKOFF_STEPS: u32 = 10;
/// An overdue rewrite does this many steps' work for each move: enough to write the move's records three more times.
const OVERDUE_STEPS: u64 = 16;

/// What the store has made durable since the last step.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) trims: FxHashMap<Color, SeqNum>,
    pub(crate) removals: Vec<Removal>,
}

/// When the next step is needed, if nothing else happens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum NextStep {
    Soon,
    AfterPause,
    Never,
}

/// The work that continues across steps.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    rewrite: Option<Rewrite>,
    tags: Option<TagMerge>,
    backoff: u32,
}

impl Tier {
    /// Does one step. `live_segments` are the generations of the area's segments in use. While moves are behind, only
    /// overdue rewrites advance. Returns the bytes that trims freed.
    ///
    /// # Errors
    /// `Failed`, which is final. After other errors the work is tried again later.
    pub(crate) fn maintain(
        &self,
        changes: Changes,
        mut live_segments: Vec<u32>,
        is_behind: bool,
    ) -> Result<(u64, NextStep), SsdError> {
        live_segments.sort_unstable();
        self.0.settings.lock().live_segments = live_segments;
        let mut reclaimed = Reclaimed::default();
        let mut work = self.0.maintenance.lock();
        let found = self.change(|state| {
            self.note_trims(state, changes.trims);
            self.note_removals(state, &changes.removals);
            self.spare_resting(state);
            self.reclaim(state, &mut reclaimed)?;
            Ok(match self.next_unsampled(state).map(|id| self.sample(state, id)) {
                _ if !state.trimmed.is_empty() => NextStep::Soon,
                Some(true) => NextStep::Soon,
                Some(false) if self.is_nearly_full() => NextStep::Soon,
                Some(false) => NextStep::AfterPause,
                None if !state.resting.is_empty() => NextStep::AfterPause,
                None => NextStep::Never,
            })
        });
        let next = match found.and_then(|next| Ok(next.min(work.step(self, is_behind)?))) {
            Ok(next) => next,
            Err(error @ SsdError::Failed { .. }) => return self.change(|_| Err(error)),
            Err(error) => {
                warn!(%error, "freeing or merging SSD files was given up, and is tried again later");
                work.abandon(self);
                NextStep::AfterPause
            }
        };
        self.count_usage();
        Ok((reclaimed.bytes, next))
    }

    /// Frees space for a move that found the disk full, and returns whether it should try again. It gives up unfinished
    /// merges, or else rewrites one file with dead records in the space that the move could not use.
    pub(crate) fn free_space_for_move(&self) -> bool {
        let mut work = self.0.maintenance.lock();
        let begun = work.rewrite.take_if(|rewrite| rewrite.may_use_reserve);
        if begun.is_none() && (work.rewrite.is_some() || work.tags.is_some()) {
            work.abandon(self);
            return true;
        }
        let Some(rewrite) = begun.or_else(|| self.begin_with_spare()) else { return false };
        let result = rewrite.step(self, u64::MAX, &|| false);
        self.restore_spare();
        // The move reports a lack of space, and meets a final failure when it tries again.
        !matches!(result, Err(SsdError::Full { .. }))
    }

    /// Begins a rewrite that may take all free space, and that of the spare file.
    fn begin_with_spare(&self) -> Option<Rewrite> {
        let available = self.space().map_or(0, |space| space.available);
        let spare = self.spare_for_records();
        let rewrite = Rewrite::begin_in_reserve(self, available.saturating_add(spare), true)?;
        if rewrite.bytes + spare >= available {
            self.give_up_spare(0, &io::ErrorKind::StorageFull.into());
        }
        Some(rewrite)
    }

    /// Fails unless a rewrite may write more than `bytes`.
    pub(super) fn require_space(&self, bytes: u64) -> Result<(), SsdError> {
        if self.spare_space() > bytes {
            return Ok(());
        }
        Err(SsdError::Full { what: self.0.folder.describe(), source: io::Error::other("the rest is kept for appends") })
    }
}

impl Maintenance {
    fn step(&mut self, tier: &Tier, is_behind: bool) -> Result<NextStep, SsdError> {
        if self.backoff > 0 {
            self.backoff -= 1;
            return Ok(NextStep::AfterPause);
        }
        let step = tier.0.settings.lock().sizes.step;
        let mut next = NextStep::Never;
        let plan = if self.rewrite.is_none() || is_behind { tier.plan(|meta| !meta.archived) } else { None };
        let is_overdue = plan.as_ref().is_some_and(|plan| plan.is_overdue);
        if let Some(plan) = plan.filter(|_| self.rewrite.is_none()) {
            self.rewrite = Rewrite::begin(tier, plan);
            next = NextStep::Soon;
        } else if self.rewrite.is_none()
            && let Some(space) = tier.space()
        {
            // This does not wait for a move to fail, since it may be another store that needs the space.
            self.rewrite = Rewrite::begin_in_reserve(tier, space.available / 4 * 3, tier.is_nearly_full());
        }
        if let Some(rewrite) = self.rewrite.take_if(|rewrite| rewrite.may_use_reserve) {
            self.rewrite = rewrite.step(tier, if is_behind { OVERDUE_STEPS * step } else { step }, &|| false)?;
            return Ok(NextStep::Soon);
        }
        if let Some(rewrite) = self.rewrite.take() {
            let bytes = match is_behind {
                true if is_overdue => OVERDUE_STEPS * step,
                // It still gives way if space has become short.
                true => 0,
                false => step,
            };
            self.rewrite = rewrite.step(tier, bytes, &|| false)?;
            next = NextStep::Soon;
        }
        if self.tags.is_none() {
            self.tags = TagMerge::begin(tier)?;
        }
        if let Some(tags) = self.tags.take() {
            self.tags = tags.step(tier, step)?;
            next = NextStep::Soon;
        }
        // Nothing else tells the tier when the disk has space again.
        if next == NextStep::Never && tier.plan_within(u64::MAX, |meta| !meta.archived).is_some() {
            next = NextStep::AfterPause;
        }
        Ok(next)
    }

    fn abandon(&mut self, tier: &Tier) {
        self.backoff = BACKOFF_STEPS;
        if let Some(rewrite) = self.rewrite.take() {
            rewrite.abandon(tier, &mut tier.0.state.lock());
        }
        if let Some(tags) = self.tags.take() {
            tags.abandon(tier);
        }
    }
}

#[cfg(test)]
mod tests;
