//! One bounded step of the tier's background work: reclaiming, rewriting local files, and merging tag indexes.

use std::io;

use flexlog_protocol::{Color, SeqNum};
use rustc_hash::FxHashMap;
use tracing::warn;

use super::plan::plan_for_full_disk;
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
            self.reclaim(state, &mut reclaimed)?;
            Ok(match self.next_unsampled(state).map(|id| self.sample(state, id)) {
                _ if !state.trimmed.is_empty() => NextStep::Soon,
                Some(true) => NextStep::Soon,
                Some(false) => NextStep::AfterPause,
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
    /// rewrites, or else rewrites one file with many dead records in the space that the move could not use.
    pub(crate) fn free_space_for_move(&self) -> bool {
        let mut work = self.0.maintenance.lock();
        if work.rewrite.is_some() || work.tags.is_some() {
            work.abandon(self);
            return true;
        }
        let space = self.room().map_or(0, |(available, _)| available / 4 * 3);
        let Some(plan) = plan_for_full_disk(self.catalog().files.values(), space) else { return false };
        let Some(mut rewrite) = Rewrite::begin(self, plan) else { return false };
        rewrite.may_use_reserve = true;
        // The move reports a lack of space, and meets a final failure when it tries again.
        !matches!(rewrite.step(self, u64::MAX, &|| false), Err(SsdError::Full { .. }))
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
