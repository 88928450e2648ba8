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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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
    /// As [`Tier::trim`].
    pub(crate) fn maintain(
        &self,
        changes: Changes,
        mut live_segments: Vec<u32>,
        is_behind: bool,
    ) -> Result<(u64, NextStep), SsdError> {
        live_segments.sort_unstable();
        self.0.settings.lock().live_segments = live_segments;
        let mut reclaimed = Reclaimed::default();
        self.change(|state| {
            self.note_trims(state, changes.trims);
            self.note_removals(state, &changes.removals);
            self.reclaim(state, &mut reclaimed)
        })?;
        let mut work = self.0.maintenance.lock();
        let next = match work.step(self, is_behind) {
            Ok(next) => next,
            Err(error @ SsdError::Failed { .. }) => return self.change(|_| Err(error)),
            Err(error) => {
                warn!(%error, "a rewrite of SSD files was given up, and is tried again later");
                work.abandon(self);
                NextStep::Never
            }
        };
        self.count_usage();
        let next = self.change(|state| {
            Ok(match self.next_unsampled(state) {
                _ if next == NextStep::Soon || !state.trimmed.is_empty() => NextStep::Soon,
                Some(id) if self.sample(state, id) => NextStep::Soon,
                Some(_) => NextStep::AfterPause,
                None => next,
            })
        })?;
        Ok((reclaimed.bytes, next))
    }

    /// Gives up the unfinished rewrites of local files to free their space. Returns whether there were any.
    pub(crate) fn abandon_rewrites(&self) -> bool {
        let mut work = self.0.maintenance.lock();
        let had_any = work.rewrite.is_some() || work.tags.is_some();
        if had_any {
            work.abandon(self);
        }
        had_any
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
            self.rewrite = Rewrite::begin(tier, plan)?;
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
