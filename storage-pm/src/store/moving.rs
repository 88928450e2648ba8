//! Decides when and which records move from the area to SSD files, and applies the result. [`crate::offload`] does the
//! I/O.
//!
//! They move when the area fills, and also when it is *crowded* with colors or tags. Those cost memory, and time at a
//! start, as long as their records are in the area.

use std::io;

use flexlog_protocol::media::{Background, Device, StoreError};
use flexlog_protocol::{Color, Lsn, SeqNum, Time, limit, mark};
use tracing::warn;

use super::{Overflow, ReplicaStore};
use crate::index::TAGS_PER_STEP;
use crate::offload::{Batch, MAX_SEGMENTS_PER_MOVE, MovingRecord, Offload, Outcome, SMALL_MOVE_RATIO, Source};
use crate::segments::{Span, Spans};
use crate::ssd::Archiver;

/// The pause between two steps in which the index forgets tags, in microseconds.
const FORGET_PAUSE_MICROS: u64 = 1000;
/// The area is crowded with more colors than this, at up to a kilobyte each.
const MAX_AREA_COLORS: usize = 20_000;
/// Or with more distinct tags, at about 100 bytes each.
const MAX_AREA_TAGS: usize = 250_000;
/// Or if its segments together have this many times [`MAX_AREA_COLORS`], deleted ones included.
const CROWDED_SEGMENTS: usize = 16;
/// The colors of a segment whose records one step looks up for a move.
const SPANS_PER_STEP: usize = 2048;

/// A move whose records are looked up in steps. Its segments are already marked as moving.
#[derive(Debug, Default)]
pub(super) struct PlannedMove {
    pub(super) batch: Batch,
    sources: Vec<Source>,
    /// The commit when it was planned.
    upto: Lsn,
    /// The spans that are left, each with its segment. The last is next.
    spans: Vec<(usize, Color, Span)>,
    records: Vec<MovingRecord>,
}

/// A move whose records are in a file, and leave the index in steps.
#[derive(Debug)]
pub(super) struct FinishedMove {
    pub(super) batch: Batch,
    records: Vec<MovingRecord>,
    /// The segments whose records stayed in the area.
    skipped_slots: Vec<usize>,
    /// The number of records that have left the index.
    forgotten: usize,
}

impl<D: Device> ReplicaStore<D> {
    /// The worker that moves SSD files to the archive, if one is configured. One thread should run it for the lifetime
    /// of the store.
    pub fn archiver(&self) -> Option<Archiver> {
        self.offload.as_ref()?.tier.archiver()
    }

    /// Moves records to SSD files once the area holds more than `bytes`, even below the high mark.
    pub fn move_above(&mut self, bytes: u64) {
        self.move_above = bytes;
    }

    /// Sets disk space aside for moving the last records of a segment, in case another program fills the disk.
    pub fn keep_spare_space(&self) {
        if let Some(offload) = &self.offload {
            offload.tier.keep_spare_for_move(self.log.segment_bytes() / SMALL_MOVE_RATIO);
        }
    }

    fn failed_moves(&self) -> usize {
        self.offload.as_ref().map_or(0, Offload::failed_moves)
    }

    /// Whether the area's usage is above the high mark, so that records should move to SSD files.
    pub(super) fn is_above_high_mark(&self) -> bool {
        self.offload.is_some() && self.uses_more_than(self.high_segments())
    }

    fn is_crowded(&self) -> bool {
        self.index.colors() > limit!(MAX_AREA_COLORS)
            || self.index.tags() > limit!(MAX_AREA_TAGS)
            || self.log.segments.stored_spans() > CROWDED_SEGMENTS * limit!(MAX_AREA_COLORS)
    }

    /// Closes the head segment early if it crowds the area by itself, so that its records can move.
    pub(super) fn close_crowded_head(&mut self) -> Result<(), StoreError> {
        let head = &self.log.segments.get(self.log.head()).stored;
        let has_tags = self.index.tags() > limit!(MAX_AREA_TAGS) && !head.is_empty() && !self.will_move();
        let is_due = has_tags || head.len() > limit!(MAX_AREA_COLORS);
        if is_due
            && self.may_move()
            && self.log.available() > self.reserve() + MAX_SEGMENTS_PER_MOVE
            && self.log.grow_towards(self.reserve() + 1)
        {
            mark!("a crowded head is closed");
            self.log.roll()?;
            self.policy.since.segments += 1;
            self.update_checkpoint_need();
        }
        Ok(())
    }

    /// Whether more than `count` segments are in use. Emptied ones that wait for a large checkpoint do not count, or
    /// each new segment would move at once, into a file of its own.
    fn uses_more_than(&self, count: usize) -> bool {
        let segments = &self.log.segments;
        let emptied = || segments.closed(self.log.head()).filter(|it| it.stored.is_empty() && !it.moving).count();
        segments.used() > count
            && (self.policy.spacing(self.log.segment_bytes()) == 0
                || segments.used() > count + segments.pending_free() + emptied())
    }

    /// The high mark in segments.
    fn high_segments(&self) -> usize {
        let share = (self.log.segments.used() + self.log.available()) * usize::from(self.high_mark) / 100;
        let fixed = (self.move_above / self.log.segment_bytes()).max(2);
        fixed.min(share as u64) as usize
    }

    /// Whether appends outrun the moves, which should then hurry.
    fn is_behind(&self) -> bool {
        self.is_short_of_space() || self.uses_more_than(self.high_segments() + 4 * MAX_SEGMENTS_PER_MOVE)
    }

    /// Starts the next background job. Those of the tag journal and those on records take turns.
    pub(super) fn next_job(&mut self, now: Time) -> Result<Option<Background>, StoreError> {
        let Some(journal) = &mut self.journal else { return Ok(None) };
        let has_just_run = journal.finish_job(now).map_err(|error| self.log.fail(&error))?;
        if journal.is_busy() || self.offload.as_ref().is_some_and(Offload::is_busy) {
            return Ok(None);
        }
        self.refill.is_running = false;
        let durable = self.log.durable();
        if !has_just_run && let Some(job) = journal.start_job(now, durable) {
            return Ok(Some(job));
        }
        Ok(self.next_record_job(now)?.or_else(|| self.journal.as_mut()?.start_job(now, durable)))
    }

    /// A due move waits for at most one step of maintenance, and that for one move.
    fn next_record_job(&mut self, now: Time) -> Result<Option<Background>, StoreError> {
        let Some(offload) = &mut self.offload else { return Ok(None) };
        offload.apply_durable_trims(self.log.durable());
        if self.finished_move.is_some() {
            return Ok(None);
        }
        if self.planned_move.is_some() {
            return if offload.may_move(now) { self.continue_move(now) } else { Ok(None) };
        }
        let is_maintenance_due = offload.is_maintenance_due(now);
        let yields = is_maintenance_due && offload.has_just_moved();
        let may_move = offload.may_move(now);
        // Records in other segments may pin one that has a bad block, so all of them move.
        let wants_move = may_move
            && (self.is_above_high_mark()
                || self.is_crowded()
                || self.is_short_of_space()
                || self.log.has_bad_segment());
        if wants_move && !yields && self.plan_move() {
            return self.continue_move(now);
        }
        if may_move
            && !yields
            && let Some(offload) = &mut self.offload
        {
            // The records of a failed move were trimmed, so no retry would show that the disk has space again.
            offload.clear_failure();
        }
        if !is_maintenance_due {
            return Ok(self.start_refill_job());
        }
        let is_behind = wants_move && yields && self.is_behind();
        let live_segments = self.log.segments.generations();
        Ok(self.offload.as_mut().map(|offload| offload.start_maintenance(now, live_segments, is_behind)))
    }

    /// Whether the store has SSD files and knows of nothing that prevents a move.
    pub(super) fn may_move(&self) -> bool {
        self.offload.as_ref().is_some_and(|offload| offload.move_error().is_none())
    }

    pub(super) fn is_moving(&self) -> bool {
        self.planned_move.is_some()
            || self.finished_move.is_some()
            || self.offload.as_ref().is_some_and(Offload::is_moving)
    }

    /// Whether a move is running, or will start once the entries that number its records are committed and durable.
    pub(super) fn will_move(&self) -> bool {
        let has_records = || self.log.segments.closed(self.log.head()).any(|segment| !segment.stored.is_empty());
        self.may_move() && (self.is_moving() || has_records())
    }

    /// The records that the index has in a segment.
    pub(super) fn records_in(&self, slot: usize) -> Vec<MovingRecord> {
        let spans = self.log.segments.get(slot).stored.iter();
        spans.flat_map(|(color, span)| self.records_of(slot, color, span)).collect()
    }

    fn records_of(&self, slot: usize, color: Color, Span { low, high }: Span) -> impl Iterator<Item = MovingRecord> {
        let numbers = self.index.range(color, low, SeqNum::MAX).take_while(move |(number, _)| *number <= high);
        let in_segment = numbers.filter(move |(_, loc)| self.log.slot_of(loc.entry()) == slot);
        in_segment.map(move |(number, loc)| MovingRecord { color, number, loc })
    }

    /// Selects segments whose records should move. Returns whether there are any.
    fn plan_move(&mut self) -> bool {
        let head = self.log.head();
        let mut max_segments = (self.log.max_segments() / 8).clamp(1, MAX_SEGMENTS_PER_MOVE);
        let mut slots = self.log.segments.movable(head, self.log.durable(), self.committed);
        // After a failure the segments take turns, one at a time: the records of some may fit into what is left.
        if let Some(turn) = self.failed_moves().checked_sub(1).and_then(|retries| retries.checked_rem(slots.len())) {
            slots.rotate_left(turn);
            max_segments = 1;
        }
        let mut planned = PlannedMove { upto: self.committed, ..PlannedMove::default() };
        let omits_removed = self.has_compacted_color;
        for slot in slots {
            let is_live = |color, span| self.records_of(slot, color, span).any(|moved| !moved.loc.is_removed());
            if !self.log.segments.get(slot).stored.any(is_live) {
                self.forget_removed(&self.records_in(slot));
                self.log.segments.get_mut(slot).stored = Spans::default();
                self.policy.since.trims += 1;
                continue;
            }
            let segment = self.log.segments.get_mut(slot);
            let spans = std::mem::take(&mut segment.stored);
            segment.moving = true;
            planned.sources.push(Source { slot, generation: segment.generation, end: segment.end, omits_removed });
            planned.spans.extend(spans.iter().map(|(color, span)| (slot, color, span)));
            planned.batch.source_spans.push((slot, spans));
            if planned.sources.len() == max_segments {
                break;
            }
        }
        self.log.segments.count_stored_spans();
        if planned.sources.is_empty() {
            if self.policy.since.trims > 0 {
                self.update_checkpoint_need();
            }
            return false;
        }
        planned.spans.reverse();
        self.planned_move = Some(planned);
        true
    }

    /// Looks up more records of the planned move, and starts it once it has all.
    fn continue_move(&mut self, now: Time) -> Result<Option<Background>, StoreError> {
        let Some(mut planned) = self.planned_move.take() else { return Ok(None) };
        let rest = planned.spans.len().saturating_sub(limit!(SPANS_PER_STEP));
        // Removed records are not written to the file, but leave the index with the others.
        for (slot, color, span) in planned.spans.drain(rest..).rev() {
            planned.records.extend(self.records_of(slot, color, span));
        }
        if rest == 0 && planned.records.iter().any(|moved| !moved.loc.is_removed()) {
            let PlannedMove { batch, sources, upto, records, .. } = planned;
            let area = self.log.device.reader().map_err(|error| self.log.fail(&error))?;
            let (segment_bytes, is_paced) = (self.log.segment_bytes(), !self.is_behind());
            let start = |offload: &mut Offload| {
                offload.start_move((batch, records), area, segment_bytes, sources, upto, is_paced)
            };
            return Ok(self.offload.as_mut().map(start));
        }
        if rest == 0 {
            // Its live records were trimmed meanwhile.
            let PlannedMove { batch, records, .. } = planned;
            self.finished_move = Some(FinishedMove { batch, records, skipped_slots: Vec::new(), forgotten: 0 });
        } else {
            mark!("a move is planned in steps");
            self.planned_move = Some(planned);
        }
        self.forget_at = Some(now.after(FORGET_PAUSE_MICROS));
        Ok(None)
    }

    /// Applies the outcome of finished background work.
    pub(super) fn apply_outcome(&mut self, batch: Batch, outcome: Outcome) -> Result<(), StoreError> {
        if let Outcome::Moved { records, skipped_slots } = outcome {
            self.finished_move = Some(FinishedMove { batch, records, skipped_slots, forgotten: 0 });
            return Ok(());
        }
        batch.source_spans.into_iter().for_each(|(slot, spans)| self.cancel_move(slot, spans));
        match outcome {
            Outcome::Failed(why) => return Err(self.log.fail(&io::Error::other(why))),
            Outcome::Full(_) | Outcome::NoDescriptor(_) if self.failed_moves() > 1 => {}
            Outcome::Full(why) | Outcome::NoDescriptor(why) => warn!(why, "records stay in the area"),
            Outcome::Abandoned(why) => {
                warn!(why, "a move to SSD was given up and is tried again: records stay in the area meanwhile");
            }
            Outcome::Moved { .. } | Outcome::Maintained { .. } => {}
        }
        Ok(())
    }

    /// Restores the spans of a segment whose records did not move.
    fn cancel_move(&mut self, slot: usize, spans: Spans) {
        let segment = self.log.segments.get_mut(slot);
        segment.moving = false;
        spans.iter().for_each(|(color, span)| segment.stored.add(color, span));
    }

    /// Removes a bounded number of colors and tags from the index, of records that have moved or are trimmed.
    pub(super) fn forget_some(&mut self, now: Time) {
        self.index.forget_trimmed_tags();
        self.drop_final_trims(false);
        // An append waits for several steps, so they are short unless the area fills meanwhile.
        let max_tags =
            if self.finished_move.is_some() && self.is_short_of_space() { TAGS_PER_STEP } else { TAGS_PER_STEP / 16 };
        if let Some(FinishedMove { records, skipped_slots, forgotten, .. }) = &mut self.finished_move {
            let (mut tags, mut color) = (0, None);
            while tags < max_tags
                && let Some(moved) = records.get(*forgotten)
            {
                if !skipped_slots.contains(&self.log.slot_of(moved.loc.entry())) {
                    tags += self.index.forget(moved.color, moved.number, moved.loc);
                }
                tags += usize::from(color.replace(moved.color) != Some(moved.color));
                *forgotten += 1;
            }
        }
        if let Some(finished) = self.finished_move.take_if(|it| it.forgotten == it.records.len()) {
            self.end_move(finished);
        }
        let has_more = self.planned_move.is_some()
            || self.finished_move.is_some()
            || self.index.has_trimmed_tags()
            || self.has_durable_removal()
            || self.next_final.is_some();
        self.forget_at = has_more.then(|| now.after(FORGET_PAUSE_MICROS));
    }

    fn end_move(&mut self, FinishedMove { batch, records, skipped_slots, .. }: FinishedMove) {
        for (slot, spans) in batch.source_spans {
            if skipped_slots.contains(&slot) {
                self.cancel_move(slot, spans);
                self.log.segments.get_mut(slot).has_unreadable_record = true;
                self.find_blockers(slot, &records);
            } else {
                self.log.segments.get_mut(slot).moving = false;
            }
        }
        self.overflow = Overflow::default();
        self.policy.since.trims += 1;
        self.update_checkpoint_need();
    }
}
