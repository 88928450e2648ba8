//! A partition: one color, with offsets.
//!
//! Its reads use the gateway's own client, so callers must have checked the right to describe it.

use std::cell::{Cell, RefCell};
use std::mem;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use flexlog_client::{Client, LabelOutcome, Labels, Log, NextOutcome, PrevOutcome, SeqNum};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::offsets::{Row, Table};
use crate::producer::Producers;
use crate::times::TimeIndex;
use crate::unsaved;

/// How long offsets wait for their row to be saved, if any gateway can derive it. Also the pause between later attempts.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Partition {
    /// Unique in this process, unlike the color's id across a move.
    pub serial: u64,
    pub log: Log,
    pub producers: Producers,
    pub times: Mutex<TimeIndex>,
    client: Client,
    table: RefCell<Table>,
    /// Whether a task is saving rows that are in use already.
    has_unsaved_rows: Cell<bool>,
    this: Weak<Self>,
    /// Held while rows are added.
    extending: Mutex<Derived>,
    /// A number, and the end offset of the records below it.
    known_end: Cell<Option<(SeqNum, i64)>>,
    known_start: Cell<i64>,
    /// A lower bound of the last stable offset, and whether a transaction was open when the end was last read.
    known_stable: Cell<i64>,
    is_held: Cell<bool>,
    is_deleted: Cell<bool>,
}

impl Partition {
    pub fn new(serial: u64, log: Log, client: Client) -> Rc<Self> {
        Rc::new_cyclic(|this| Self {
            serial,
            log,
            client,
            producers: Producers::default(),
            times: Mutex::default(),
            table: RefCell::default(),
            extending: Mutex::default(),
            known_end: Cell::default(),
            known_start: Cell::default(),
            known_stable: Cell::default(),
            is_held: Cell::default(),
            is_deleted: Cell::default(),
            has_unsaved_rows: Cell::default(),
            this: Weak::clone(this),
        })
    }

    pub fn is_deleted(&self) -> bool {
        self.is_deleted.get()
    }

    /// Passes on the outcome of a request to the color, and notices that the color was deleted.
    pub fn observe<T>(&self, outcome: Result<T, impl Into<Error>>) -> Result<T> {
        let outcome = outcome.map_err(Into::into);
        self.is_deleted.set(self.is_deleted.get() || outcome.as_ref().is_err_and(Error::is_unknown_topic));
        outcome
    }

    /// The offset of a record, if its epoch has a row already.
    #[inline]
    pub fn known_offset_of(&self, number: SeqNum) -> Option<i64> {
        self.table.borrow().offset_of(number)
    }

    /// The offset of a record. `None` if it was trimmed before it got one.
    pub async fn offset_of(&self, number: SeqNum) -> Result<Option<i64>> {
        if let Some(offset) = self.known_offset_of(number) {
            return Ok(Some(offset));
        }
        let mut derived = self.extending.lock().await;
        while self.table.borrow().last().is_none_or(|row| row.first.epoch() < number.epoch()) {
            self.add_next_row(number).await?;
        }
        let oldest = self.table.borrow().first();
        if let Some(oldest) = oldest.filter(|row| row.offset > 0 && row.first.epoch() > number.epoch()) {
            Box::pin(self.add_rows_before(oldest, &mut derived)).await?;
        }
        Ok(self.known_offset_of(number))
    }

    /// Saves one more row on the way to the record `wanted`, unless another gateway has. No offset of an epoch is told
    /// before its row is in the label or among the [`unsaved`] ones, so all gateways agree.
    async fn add_next_row(&self, wanted: SeqNum) -> Result<()> {
        let labels = self.merge_saved_rows().await?;
        let mut table = self.table.borrow().clone();
        let from = table.next_from();
        if from > wanted {
            return Ok(());
        }
        let first = self.first_from(from, Counted::All).await?.record.map_or(wanted, |first| first.min(wanted));
        let last_before = match first.below().filter(|_| table.last().is_some()) {
            Some(upto) => self.last_upto(upto, Counted::All).await?.number(),
            None => None,
        };
        let is_untrimmed = async || {
            let oldest = self.observe(self.log.read_next(last_before.unwrap_or(SeqNum::MIN)).await);
            oldest.map(|oldest| !matches!(oldest, NextOutcome::Trimmed { .. }))
        };
        let is_derivable = is_untrimmed().await?;
        // A stored row must be saved before this gateway uses it: its writer's check may have failed.
        let stored = if is_derivable { None } else { unsaved::find(&self.client, &self.log, from).await? };
        let row = stored.unwrap_or(Row { first, offset: table.end(last_before) });
        table.push(row);
        let changed = table.saved_in(&labels);
        let mut saving = pin!(self.log.replace_labels(&labels, &changed));
        let patience = if self.has_unsaved_rows.get() { Duration::ZERO } else { SAVE_TIMEOUT };
        let outcome = match timeout(patience, &mut saving).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let is_stored =
                    is_derivable && matches!(unsaved::store(&self.client, &self.log, from, row).await, Ok(true));
                if is_stored && is_untrimmed().await? {
                    self.use_unsaved(table);
                    return Ok(());
                }
                saving.await
            }
        };
        if self.observe(outcome)? == LabelOutcome::Replaced {
            self.table.replace(table);
        }
        Ok(())
    }

    /// Adopts the rows in the color's labels, and returns the labels.
    async fn merge_saved_rows(&self) -> Result<Labels> {
        let labels = self.observe(self.log.labels().await)?;
        self.merge_rows(&labels);
        Ok(labels)
    }

    fn merge_rows(&self, labels: &Labels) {
        let saved = Table::of(labels);
        let mut table = self.table.borrow_mut();
        if table.contradicts(&saved) {
            self.known_end.take();
            self.known_start.take();
            self.known_stable.take();
            tracing::error!(
                color = self.log.name(),
                "an older node or an edited label has changed Kafka offsets: reset the consumers' offsets"
            );
        }
        table.merge(saved);
    }

    /// Uses a table at once, and saves it when the metadata is back.
    fn use_unsaved(&self, table: Table) {
        self.table.replace(table);
        if let Some(partition) = self.this.upgrade()
            && !self.has_unsaved_rows.replace(true)
        {
            spawn_local(async move {
                while let Err(error) = partition.save_rows().await {
                    if !error.is_unavailable() {
                        tracing::warn!(error = error.message, "cannot save the offsets of a Kafka partition");
                        break;
                    }
                    sleep(SAVE_TIMEOUT).await;
                }
                partition.has_unsaved_rows.set(false);
            });
        }
    }

    async fn save_rows(&self) -> Result<()> {
        loop {
            let turn = self.extending.lock().await;
            let labels = self.merge_saved_rows().await?;
            drop(turn);
            if Table::of(&labels).last() == self.table.borrow().last() {
                return Ok(());
            }
            let changed = self.table.borrow().saved_in(&labels);
            // The next round sees the outcome.
            let _ = self.observe(self.log.replace_labels(&labels, &changed).await)?;
        }
    }

    /// Derives the rows that have left the label from their epochs' first and last records.
    async fn add_rows_before(&self, oldest: Row, derived: &mut Derived) -> Result<()> {
        if derived.before != Some(oldest) {
            *derived = Derived { before: Some(oldest), ..Derived::default() };
        }
        let mut rows = &mut derived.all;
        self.derive_rows(oldest, Counted::All, rows).await?;
        let lowest = rows.last().unwrap_or(&oldest).first;
        // Too few offsets are left for the records, so an earlier release has given them without counting all.
        if self.first_surviving(SeqNum::MIN).await?.record.is_some_and(|first| first < lowest) {
            rows = &mut derived.without_tag_trims;
            self.derive_rows(oldest, Counted::WithoutTagTrims, rows).await?;
        }
        self.table.borrow_mut().prepend(mem::take(rows));
        *derived = Derived::default();
        Ok(())
    }

    /// Completes `rows`, which descend from the one before `oldest`.
    async fn derive_rows(&self, oldest: Row, counted: Counted, rows: &mut Vec<Row>) -> Result<()> {
        let mut next = rows.last().copied().unwrap_or(oldest);
        while let Some(upto) = next.first.below()
            && let Last::Record(last) = self.last_upto(upto, counted).await?
        {
            let found = self.first_from(SeqNum::first_of(last.epoch()), counted).await?;
            let Some(row) = found.record.and_then(|first| next.before(first, last)) else { break };
            // Void numbers between the trim point and the first record have offsets too.
            next = found.trim_point.map_or(row, |point| row.extended_to(point.above().counter()));
            rows.push(next);
        }
        Ok(())
    }

    async fn extents(&self, counted: Counted) -> Result<Vec<RangeInclusive<SeqNum>>> {
        self.observe(match counted {
            Counted::All => self.log.hidden_extents().await,
            Counted::WithoutTagTrims => self.log.removed_extents().await,
        })
    }

    async fn first_from(&self, from: SeqNum, counted: Counted) -> Result<First> {
        let First { record, trim_point } = self.first_surviving(from).await?;
        let from = trim_point.map_or(from, SeqNum::above);
        let extents = self.extents(counted).await?;
        let removed = extents.iter().find(|extent| *extent.end() >= from).map(|extent| from.max(*extent.start()));
        Ok(First { record: record.into_iter().chain(removed).min(), trim_point })
    }

    async fn first_surviving(&self, from: SeqNum) -> Result<First> {
        let mut trim_point = None;
        loop {
            match self.observe(self.log.read_next(trim_point.map_or(from, SeqNum::above)).await)? {
                NextOutcome::Record { number, .. } => return Ok(First { record: Some(number), trim_point }),
                NextOutcome::Trimmed { point } => trim_point = Some(point),
                NextOutcome::NotYet { .. } => return Ok(First { record: None, trim_point }),
            }
        }
    }

    /// `upto` must not be between two records of an epoch.
    async fn last_upto(&self, upto: SeqNum, counted: Counted) -> Result<Last> {
        let before = self.last_surviving(upto).await?;
        let extents = self.extents(counted).await?;
        let removed = extents.iter().map(|extent| *extent.end()).rfind(|end| *end <= upto).map(Last::Record);
        // A trim may have taken an extent away in between. Of equal numbers, the last one counts.
        let after = self.last_surviving(upto).await?;
        Ok(removed.into_iter().chain([before, after]).max_by_key(|last| last.number()).unwrap_or(after))
    }

    async fn last_surviving(&self, upto: SeqNum) -> Result<Last> {
        Ok(match self.observe(self.log.read_prev(upto).await)? {
            PrevOutcome::Record { number, .. } => Last::Record(number),
            PrevOutcome::Trimmed { point } => Last::TrimPoint(point),
            PrevOutcome::Nothing => Last::Nothing,
        })
    }

    /// Notes a record's offset, which saves [`Partition::end`] a read while it is the last.
    #[inline]
    pub fn note_record(&self, number: SeqNum, offset: i64) {
        self.known_end.set(self.known_end.get().max(Some((number.above(), offset + 1))));
    }

    /// Notes a trim, so that readers drop what they have read ahead.
    pub fn note_start(&self, offset: i64) {
        self.known_start.set(self.known_start.get().max(offset));
    }

    /// A lower bound of the first offset.
    pub fn known_start(&self) -> i64 {
        self.known_start.get()
    }

    /// A lower bound of the end offset.
    pub fn known_end(&self) -> i64 {
        self.known_end.get().map_or(0, |(_, end)| end)
    }

    /// A lower bound of the last stable offset: the first of an open transaction, or else the end.
    pub fn known_stable(&self) -> i64 {
        self.known_stable.get()
    }

    /// The offset up to which a reader is expected to get records.
    pub fn expected_end(&self, is_committed: bool) -> i64 {
        if is_committed && self.is_held.get() { self.known_stable() } else { self.known_end() }
    }

    /// Whether all offsets below `end` have numbers below this one.
    pub fn ends_below(&self, end: i64, number: SeqNum) -> bool {
        self.table.borrow().number_of(end - 1) < number
    }

    /// The offset after the last record. It also brings [`Partition::known_stable`] up to date.
    pub async fn end(&self) -> Result<i64> {
        let stable = self.observe(self.log.stable(None).await)?;
        let end = self.end_below(stable.end).await?;
        // A trim may pass an open transaction.
        let bound = stable.bound().max(stable.trim_point.map_or(SeqNum::MIN, SeqNum::above));
        if bound < stable.end && end > 0 {
            // It may be in an epoch whose row is not derived yet.
            let last = self.table.borrow().number_of(end - 1);
            Box::pin(self.offset_of(bound.min(last))).await?;
        }
        let offset = self.table.borrow().offset_from(bound).map_or(end, |offset| offset.min(end));
        self.known_stable.set(self.known_stable.get().max(offset));
        self.is_held.set(stable.hold.is_some());
        Ok(end)
    }

    /// At least the offset after the records below `tail`. That number would not do, since void ones may precede it.
    async fn end_below(&self, tail: SeqNum) -> Result<i64> {
        if let Some((_, end)) = self.known_end.get().filter(|(below, _)| *below >= tail) {
            return Ok(end);
        }
        let mut last = self.last_surviving(SeqNum::MAX).await?;
        if last.number().map_or(SeqNum::MIN, SeqNum::above) < tail {
            last = self.last_upto(SeqNum::MAX, Counted::All).await?;
        }
        let offset = if let Last::Record(number) = last { self.offset_of(number).await? } else { None };
        let end = match offset {
            Some(offset) => offset + 1,
            None => self.end_without_records(last.number()).await?,
        };
        self.known_end.set(self.known_end.get().max(Some((tail, end))));
        Ok(end)
    }

    async fn end_without_records(&self, trim_point: Option<SeqNum>) -> Result<i64> {
        let _turn = self.extending.lock().await;
        let mut labels = self.merge_saved_rows().await?;
        loop {
            let from = self.table.borrow().next_from();
            if trim_point < Some(from) {
                break;
            }
            if let Some(row) = unsaved::find(&self.client, &self.log, from).await? {
                self.add_next_row(row.first).await?;
                continue;
            }
            // The labels may be from a stale copy that lacks a row. Only the metadata answers a compare-and-set.
            let outcome = self.observe(self.log.replace_labels(&labels, &labels).await)?;
            let LabelOutcome::Conflict(current) = outcome else { break };
            self.merge_rows(&current);
            labels = current;
        }
        Ok(self.table.borrow().end(trim_point))
    }

    /// The first untrimmed offset and the end offset. The former follows the trim point, and need not have a record: a
    /// consumer that has only void or compacted numbers ahead has lost nothing.
    pub async fn bounds(&self) -> Result<Bounds> {
        // In this order, a record that is appended in between is not skipped.
        let end = self.end().await?;
        let First { record, trim_point } = self.first_from(SeqNum::MIN, Counted::All).await?;
        let first_offset = match record {
            Some(number) => self.offset_of(number).await?.unwrap_or(end),
            None => end,
        };
        let untrimmed = trim_point.map_or(SeqNum::MIN, SeqNum::above);
        let start = self.table.borrow().offset_from(untrimmed).unwrap_or(first_offset);
        self.note_start(start);
        Ok(Bounds { first: untrimmed, start, end: end.max(start) })
    }

    /// The bounds for a fetch. They start at `offset` if that is trimmed, but no record at or above it is.
    pub async fn bounds_for(&self, offset: i64) -> Result<Bounds> {
        let bounds = self.bounds().await?;
        let skipped = self.table.borrow().number_of(offset)..bounds.first;
        let is_trimmed = (0..bounds.start).contains(&offset) && !skipped.is_empty();
        if is_trimmed && self.observe(self.log.were_holes(skipped).await)? {
            return Ok(Bounds { start: offset, ..bounds });
        }
        Ok(bounds)
    }

    /// The number from which to read an offset within `bounds`.
    pub fn number_of(&self, offset: i64, bounds: &Bounds) -> SeqNum {
        self.table.borrow().number_of(offset).max(bounds.first)
    }

    /// The number up to which a trim makes an offset within `bounds` the first, unless it is that already.
    pub fn last_below(&self, offset: i64, bounds: &Bounds) -> Option<SeqNum> {
        (offset > bounds.start).then(|| self.table.borrow().number_of(offset - 1))
    }
}

/// The rows derived so far for each [`Counted`]. They outlast a request that times out, so that the next one continues.
#[derive(Default)]
struct Derived {
    /// The row that they precede.
    before: Option<Row>,
    all: Vec<Row>,
    without_tag_trims: Vec<Row>,
}

/// The records that count as the first or last of an epoch.
#[derive(Clone, Copy)]
enum Counted {
    /// Also those that are compacted or trimmed by their tags, so that neither changes a row.
    All,
    /// As up to 0.1.2.
    WithoutTagTrims,
}

/// The first untrimmed record from some number on, and the trim point if that number is trimmed.
struct First {
    record: Option<SeqNum>,
    trim_point: Option<SeqNum>,
}

/// What a search backwards meets first.
#[derive(Clone, Copy)]
enum Last {
    Record(SeqNum),
    TrimPoint(SeqNum),
    Nothing,
}

impl Last {
    fn number(self) -> Option<SeqNum> {
        match self {
            Self::Record(number) | Self::TrimPoint(number) => Some(number),
            Self::Nothing => None,
        }
    }
}

/// The offsets of a partition's untrimmed records.
pub(crate) struct Bounds {
    first: SeqNum,
    pub start: i64,
    /// Exclusive.
    pub end: i64,
}
