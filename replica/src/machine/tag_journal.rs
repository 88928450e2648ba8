//! The journal of tags and idle colors, and the memory budget. Together they set the number of tag slots.

use flexlog_protocol::journal::JournalReady;
use flexlog_protocol::limit;

use super::Replica;
use crate::STEP_PAUSE_MICROS;
use crate::catch_up::learner::Learner;

/// How often all recent tags are merged, in microseconds, and how many in one step.
const MERGE_MICROS: u64 = 500_000;
const MERGED_PER_STEP: usize = 2048;
/// The pause after a rewrite was given up for lack of space, in microseconds.
const FULL_PAUSE_MICROS: u64 = 60_000_000;

impl Replica {
    /// Refuses appends with new tags once the tags take `bytes` of memory. The tags of appends that other members have
    /// accepted are always kept, so members with different budgets agree.
    #[must_use]
    pub fn with_tag_memory(mut self, bytes: u64) -> Self {
        self.state.tags.budget.memory = bytes;
        self
    }

    /// The number of tag slots that this member admits appends for.
    #[must_use]
    pub fn max_tag_slots(&self) -> usize {
        self.state.tags.max_slots()
    }

    /// The occupied share of [`Replica::max_tag_slots`], up to 100.
    #[must_use]
    pub fn tag_fill_percent(&self) -> usize {
        (self.tag_slots() * 100 / self.max_tag_slots().max(1)).min(100)
    }

    /// Keeps tags in the store's journal once they exceed `chunk_bytes`.
    pub fn enable_tag_journal(&mut self, chunk_bytes: usize) {
        self.journal.enable(chunk_bytes);
        self.state.tags.budget.has_journal = true;
    }

    /// Leaves idle colors out of checkpoints, snapshots and seal reports from now on. All programs of the cluster must
    /// have [`IDLE_COLORS_LEVEL`](flexlog_protocol::journal::IDLE_COLORS_LEVEL).
    pub fn omit_idle_colors(&mut self) {
        self.journal.allow_colors();
    }

    /// Whether [`Input::JournalReady`](crate::Input::JournalReady) would write a chunk.
    #[must_use]
    pub fn wants_journal_rewrite(&self, is_damaged: bool) -> bool {
        let is_due = || is_damaged && self.journal.is_enabled() || self.journal.wants_rewrite(&self.state);
        let is_due = || is_due() && !self.state.tags.is_damaged();
        !self.io.is_stopped()
            && self.rewrite_at.is_none()
            && self.role.learner().map_or_else(is_due, Learner::is_saving)
    }

    pub(super) fn on_journal_ready(&mut self, store: JournalReady) {
        if !self.wants_journal_rewrite(store.is_damaged) {
            return;
        }
        // Without a pause, the engine would write all chunks before it looks at its clients.
        self.rewrite_at = Some(self.io.now.after(STEP_PAUSE_MICROS));
        if self.is_learning() {
            self.save_snapshot_tags(store);
        } else if !self.journal.advance_rewrite(store, &mut self.state, &mut self.io) && !self.journal.is_rewriting() {
            self.rewrite_at = Some(self.io.now.after(FULL_PAUSE_MICROS));
        }
    }

    /// Does a bounded amount of upkeep at the end of a step.
    pub(super) fn maintain_tables(&mut self) {
        let Self { state, journal, cleanup_at, rewrite_at, merge_at, io, .. } = self;
        rewrite_at.take_if(|at| *at <= io.now);
        state.tags.merge(0);
        if let Some((_, left)) = merge_at.take_if(|(at, _)| *at <= io.now) {
            let (left, count) = (left.min(state.tags.recent()), limit!(MERGED_PER_STEP));
            state.tags.merge(left.min(count));
            *merge_at = (left > count).then(|| (io.now.after(STEP_PAUSE_MICROS), left - count));
        }
        if state.tags.recent() > 0 {
            merge_at.get_or_insert((io.now.after(MERGE_MICROS), usize::MAX));
        }
        journal.maintain(state, io);
        if cleanup_at.take_if(|at| *at <= io.now).is_some() {
            state.tags.clean_up();
        }
        if state.tags.committed().needs_cleanup() || state.colors.has_too_many_active() || journal.has_garbage() {
            cleanup_at.get_or_insert(io.now.after(STEP_PAUSE_MICROS));
        }
    }
}
