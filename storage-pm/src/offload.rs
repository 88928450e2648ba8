//! Offloads older records from the store's area to the SSD tier ([`crate::ssd`]), and caches the records that were
//! read.
//!
//! One background job runs at a time. The store selects records of closed segments, all at or below a committed LSN, so
//! their numbers never change. The job reads them from the area, writes one SSD file and adds it to the manifest. Only
//! when that is durable does the store drop them from its index, and only a later checkpoint frees the segments. A
//! crash in between leaves the records in both tiers; recovery detects that by the segment generations that the
//! manifest lists with the file.

mod sources;

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use flexlog_protocol::block::Block;
use flexlog_protocol::media::{AreaReader, Background, Late, LaterRead, LaterScan, Query, ReadError, Scanned};
use flexlog_protocol::{Color, Lsn, Record, SeqNum, Tag, Time};
use quick_cache::Weighter;
use quick_cache::sync::Cache as QuickCache;
use rustc_hash::{FxHashMap, FxHashSet};

use self::sources::SourceSegments;
use crate::index::Loc;
use crate::layout::LogAddress;
use crate::segments::Spans;
use crate::ssd::{Changes, NextStep, Refusal, Removal, Scrubber, SsdError, Tier, lacks_descriptor};

/// The delay before trimmed space is reclaimed, and before an abandoned move is retried: 1 s, in microseconds.
pub(crate) const PAUSE_MICROS: u64 = 1_000_000;
/// The number of removals that are passed to the tier even if no file has their colors.
const REMOVALS_PER_STEP: usize = 1024;
/// The memory overhead of a cached record, in bytes.
const CACHED_OVERHEAD: u64 = 96;

/// The maximum number of segments that move into one SSD file.
pub(crate) const MAX_SEGMENTS_PER_MOVE: usize = 4;

/// A move is *small* if its file is this many times smaller than a segment. It may use the disk's reserve.
pub(crate) const SMALL_MOVE_RATIO: u64 = 16;
/// An estimate of the bytes that a file adds to each record.
const FILE_OVERHEAD: u64 = 16;

/// Records that were read from SSD files, by color and number; bounded in bytes.
pub(crate) struct Cache(QuickCache<(Color, SeqNum), Record, ByteWeighter>);

#[derive(Clone, Debug)]
struct ByteWeighter;

impl Weighter<(Color, SeqNum), Record> for ByteWeighter {
    fn weight(&self, _key: &(Color, SeqNum), record: &Record) -> u64 {
        CACHED_OVERHEAD + record.stored_len() as u64
    }
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Cache({} records, {} bytes)", self.0.len(), self.0.weight())
    }
}

impl Cache {
    /// A cache of `bytes`, or `None` if that is 0.
    pub(crate) fn new(bytes: u64) -> Option<Arc<Self>> {
        // The count is an estimate that keeps its shards large enough.
        let records = (bytes / 512).clamp(16, 1 << 20) as usize;
        (bytes > 0).then(|| Arc::new(Self(QuickCache::with_weighter(records, bytes, ByteWeighter))))
    }

    #[inline]
    pub(crate) fn get(&self, color: Color, number: SeqNum) -> Option<Record> {
        self.0.get(&(color, number))
    }

    pub(crate) fn put(&self, color: Color, number: SeqNum, record: &Record) {
        self.0.insert((color, number), record.clone());
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.weight()
    }
}

/// A record that is being moved to an SSD file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MovingRecord {
    pub(crate) color: Color,
    pub(crate) number: SeqNum,
    pub(crate) loc: Loc,
}

type TierRead = fn(&Tier, Query<'_>, &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError>;

/// A source segment of a move.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) slot: usize,
    pub(crate) generation: u32,
    pub(crate) end: u32,
    /// Whether removed records are left out whatever their entries say.
    pub(crate) omits_removed: bool,
}

/// The spans that pinned each source segment of a move. Empty for a job that reclaims space.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) source_spans: Vec<(usize, Spans)>,
}

/// The result of a background job.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The records are in a file that the manifest lists, except those of the segments in `skipped_slots`.
    Moved { records: Vec<MovingRecord>, skipped_slots: Vec<usize> },
    /// A step of maintenance has freed `bytes`.
    Maintained { bytes: u64, next: NextStep },
    /// The SSD is out of space.
    Full(String),
    /// The process has too many open files.
    NoDescriptor(String),
    /// The job was abandoned without changing anything, for example because its file could not be read back.
    Abandoned(String),
    /// The SSD failed, and it is unknown what is durable on it.
    Failed(String),
}

/// The store's SSD tier, and the state of the background jobs that move records to it and reclaim its space.
#[derive(Debug)]
pub(crate) struct Offload {
    pub(crate) tier: Tier,
    pub(crate) scrubber: Arc<Scrubber>,
    /// The running job, and the channel for its outcome.
    running: Option<(Batch, Receiver<Outcome>)>,
    /// The durable trims and removals that the tier does not know yet.
    changes: Changes,
    /// Trims that may not be durable yet, each with the end of the log when it was requested.
    pending_trims: VecDeque<(LogAddress, Color, SeqNum)>,
    /// The tier may have work to do.
    needs_maintenance: bool,
    /// The start of the last step of maintenance, and the earliest time of the next.
    maintained_at: Time,
    maintain_at: Time,
    /// The last job was a move.
    has_just_moved: bool,
    /// After a failed move, the earliest time of the next one.
    pause_until: Option<Time>,
    /// Cleared when a move succeeds, none is needed, or space is reclaimed.
    failure: Option<MoveFailure>,
}

/// Why the last move failed.
#[derive(Debug)]
struct MoveFailure {
    why: String,
    lacks_descriptor: bool,
    /// The number of consecutive failures.
    count: usize,
}

impl Drop for Offload {
    fn drop(&mut self) {
        self.tier.stop_archiving();
    }
}

impl Offload {
    /// `trims` are the durable trim points.
    pub(crate) fn new(tier: Tier, segment_bytes: u64, trims: FxHashMap<Color, SeqNum>) -> Self {
        tier.set_segment_bytes(segment_bytes);
        Self {
            needs_maintenance: !tier.is_empty(),
            scrubber: Arc::new(Scrubber::new(tier.clone())),
            tier,
            running: None,
            changes: Changes { trims, removals: Vec::new() },
            pending_trims: VecDeque::new(),
            maintained_at: Time::default(),
            maintain_at: Time::default(),
            has_just_moved: false,
            pause_until: None,
            failure: None,
        }
    }

    /// The reason why the last move failed, if it still applies.
    pub(crate) fn move_error(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| failure.why.as_str())
    }

    /// The number of moves that have failed in a row.
    pub(crate) fn failed_moves(&self) -> usize {
        self.failure.as_ref().map_or(0, |failure| failure.count)
    }

    /// Whether the last move lacked a file descriptor, and not space.
    pub(crate) fn lacks_descriptor(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.lacks_descriptor)
    }

    pub(crate) fn clear_failure(&mut self) {
        self.failure = None;
    }

    /// Lets the tier look for files that can be rewritten now.
    fn request_maintenance(&mut self) {
        self.needs_maintenance |= !self.tier.is_empty();
    }

    /// Registers a durable removal.
    pub(crate) fn remove(&mut self, removal: Removal) {
        let (color, _) = removal.numbers();
        self.changes.removals.push(removal);
        self.needs_maintenance |=
            self.changes.removals.len() >= REMOVALS_PER_STEP || self.tier.highest(color).is_some();
    }

    /// Registers a trim up to `upto`, requested when the log ended at `address`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum, address: LogAddress) {
        self.pending_trims.push_back((address, color, upto));
    }

    /// Makes the pending trims wait for the checkpoint that ends at `address`, which may be the only record of the
    /// latest ones.
    pub(crate) fn defer_trims_to(&mut self, address: LogAddress) {
        self.pending_trims.iter_mut().for_each(|(trim_address, ..)| *trim_address = address);
    }

    /// Applies the pending trims that are durable, given that the log is durable below `durable`.
    pub(crate) fn apply_durable_trims(&mut self, durable: LogAddress) {
        while let Some((_, color, upto)) = self.pending_trims.pop_front_if(|(address, ..)| *address <= durable) {
            let point = self.changes.trims.entry(color).or_insert(upto);
            *point = (*point).max(upto);
            self.needs_maintenance |= self.tier.highest(color).is_some();
        }
    }

    /// Drops the trim points of colors that no file has.
    pub(crate) fn remove_colors(&mut self, colors: &FxHashSet<Color>) {
        if colors.is_empty() {
            return;
        }
        self.tier.forget_colors(colors.iter().copied());
        colors.iter().for_each(|color| _ = self.changes.trims.remove(color));
        self.changes.removals.retain(|removal| !colors.contains(&removal.numbers().0));
        self.pending_trims.retain(|(_, color, _)| !colors.contains(color));
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.is_busy() && self.has_just_moved
    }

    pub(crate) fn running_batch(&self) -> Option<&Batch> {
        self.running.as_ref().map(|(batch, _)| batch)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.running.is_some()
    }

    /// The time of the next wake-up that the background work needs.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let maintenance = self.needs_maintenance.then_some(self.maintain_at);
        maintenance.into_iter().chain(self.pause_until).min().filter(|_| self.running.is_none())
    }

    /// Whether a move may start. None may while a trim is not durable: the trimmed records would not move, but would be
    /// treated as moved if a crash undid the trim.
    pub(crate) fn may_move(&mut self, now: Time) -> bool {
        // Clear an expired pause even if nothing needs to move, so that it causes no further wake-up.
        self.pause_until.take_if(|until| *until <= now);
        self.pending_trims.is_empty() && self.pause_until.is_none()
    }

    /// Takes the outcome of the running job, if it has finished.
    pub(crate) fn take_outcome(&mut self, now: Time) -> Option<(Batch, Outcome)> {
        self.needs_maintenance |= self.scrubber.take_maintenance_request();
        let outcome = match self.running.as_ref()?.1.try_recv() {
            Ok(outcome) => outcome,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Disconnected) => {
                Outcome::Failed("a background job on the SSD files ended without a result".to_owned())
            }
        };
        let (batch, _) = self.running.take()?;
        match &outcome {
            Outcome::Full(why) | Outcome::NoDescriptor(why) | Outcome::Abandoned(why) => {
                self.pause_until = Some(now.after(PAUSE_MICROS));
                let lacks_descriptor = matches!(outcome, Outcome::NoDescriptor(_));
                self.failure = Some(MoveFailure { why: why.clone(), lacks_descriptor, count: self.failed_moves() + 1 });
                // A file is sampled only once its source segments are free, which may have happened since.
                self.request_maintenance();
            }
            Outcome::Moved { .. } => {
                self.failure = None;
                self.request_maintenance();
            }
            Outcome::Maintained { bytes, next } => {
                if *bytes > 0 {
                    self.pause_until = None;
                    self.failure = None;
                }
                self.needs_maintenance |= *next != NextStep::Never;
                if *next == NextStep::Soon {
                    // Rest for as long as the step took, to leave half of the disk and of a core to others.
                    self.maintain_at = self.maintain_at.min(now.after(now.0.saturating_sub(self.maintained_at.0)));
                }
            }
            Outcome::Failed(_) => {}
        }
        Some((batch, outcome))
    }

    fn start(&mut self, batch: Batch, run: impl FnOnce() -> Outcome + Send + 'static) -> Background {
        let (sender, done) = sync_channel(1);
        self.running = Some((batch, done));
        let tier = self.tier.clone();
        Box::new(move || {
            let _turn = tier.take_turn();
            drop(tier);
            // The send fails only if the store was dropped.
            let _ = sender.send(run());
        })
    }

    /// Returns a job that is neither a move nor maintenance.
    pub(crate) fn start_other(&mut self, run: impl FnOnce() -> Outcome + Send + 'static) -> Background {
        self.has_just_moved = false;
        self.start(Batch::default(), run)
    }

    /// Returns the job that moves `records` from `sources`. All were numbered at or below the committed lsn `upto`.
    pub(crate) fn start_move(
        &mut self,
        (batch, mut records): (Batch, Vec<MovingRecord>),
        area: Arc<dyn AreaReader>,
        segment_bytes: u64,
        sources: Vec<Source>,
        upto: Lsn,
        is_paced: bool,
    ) -> Background {
        self.has_just_moved = true;
        let tier = self.tier.clone();
        self.start(batch, move || {
            // Each segment yields its colors in ascending runs, which a stable sort only merges.
            records.sort_by_key(|moved| (moved.color, moved.number));
            let mut segments = SourceSegments::read(&*area, segment_bytes, &sources);
            let sizes = || segments.encoded(&records).map(|record| record.encoded.len() as u64 + FILE_OVERHEAD);
            let limit = segment_bytes / SMALL_MOVE_RATIO;
            let small_bytes = sizes().try_fold(limit, u64::checked_sub).map(|rest| limit - rest);
            let is_small = small_bytes.is_some();
            let mut may_free_space = true;
            tier.restore_spare();
            while !segments.generations().is_empty() {
                let generations = segments.generations();
                let added =
                    tier.add_with(&mut segments.encoded(&records).map(Ok), upto, generations, is_paced, is_small);
                match added {
                    Ok(_) => break,
                    Err(SsdError::Full { .. }) if may_free_space && tier.free_space_for_move() => {
                        may_free_space = false
                    }
                    Err(SsdError::Full { source, .. })
                        if small_bytes.is_some_and(|bytes| tier.give_up_spare(bytes, &source)) => {}
                    // The file's writer checks each record, so the segments are searched only after it found damage.
                    Err(SsdError::Source { .. }) if segments.skip_damaged(&records) => {}
                    Err(error) => return outcome_of(error),
                }
            }
            if is_small {
                tier.restore_spare();
            }
            Outcome::Moved { records, skipped_slots: std::mem::take(&mut segments.skipped_slots) }
        })
    }

    pub(crate) fn is_maintenance_due(&self, now: Time) -> bool {
        self.needs_maintenance && self.maintain_at <= now
    }

    pub(crate) fn has_just_moved(&self) -> bool {
        self.has_just_moved
    }

    /// Returns the job that does one step of [`Tier::maintain`].
    pub(crate) fn start_maintenance(&mut self, now: Time, live_segments: Vec<u32>, is_behind: bool) -> Background {
        self.needs_maintenance = false;
        self.has_just_moved = false;
        self.maintained_at = now;
        self.maintain_at = now.after(PAUSE_MICROS);
        let tier = self.tier.clone();
        let changes = std::mem::take(&mut self.changes);
        self.start(Batch::default(), move || match tier.maintain(changes, live_segments, is_behind) {
            Ok((bytes, next)) => Outcome::Maintained { bytes, next },
            Err(error) => outcome_of(error),
        })
    }

    /// Returns a deferred read of the SSD files.
    pub(crate) fn read(&self, query: Query<'_>, cache: Option<Arc<Cache>>) -> LaterRead {
        self.deferred_read(Tier::read, query, cache)
    }

    fn deferred_read(&self, read: TierRead, query: Query<'_>, cache: Option<Arc<Cache>>) -> LaterRead {
        let tier = self.tier.clone();
        let tag = query.tag.cloned();
        let query = query.with_tag(None);
        Box::new(move || {
            let mut records = Vec::new();
            let result = read(&tier, query.with_tag(tag.as_ref()), &mut records);
            if let (Some(cache), [(number, record)]) = (cache, records.as_slice()) {
                // Cache only point reads, which may repeat, and not scans. The record's bytes are part of a block, so
                // the cache keeps its own copy.
                cache.put(query.color, *number, &record.detached());
            }
            Self::late(query, records, result)
        })
    }

    fn late(query: Query<'_>, records: Vec<(SeqNum, Record)>, result: Result<SeqNum, SsdError>) -> Late {
        match result {
            Ok(covered) => Late { records, covered, error: None },
            Err(error) => {
                // Nothing is known about the numbers after an error.
                let covered = records.last().map_or(query.from, |(last, _)| last.above());
                Late { records, covered, error: Some(error.into_read(query.color, covered)) }
            }
        }
    }

    /// Returns a deferred scan of the SSD files, for a query without a tag.
    pub(crate) fn scan(&self, query: Query<'_>) -> LaterScan {
        let tier = self.tier.clone();
        let query = query.with_tag(None);
        Box::new(move || {
            let mut block = Block::default();
            let mut records = Vec::new();
            let result = tier.read_in(query, false, Some(&mut block), &mut records);
            if block.is_empty() { Scanned::Records(Self::late(query, records, result)) } else { Scanned::Block(block) }
        })
    }

    /// Like `read`, but skips archived files, which every scrub would otherwise download.
    pub(crate) fn scrub(&self, query: Query<'_>) -> LaterRead {
        self.deferred_read(Tier::read_local, query, None)
    }

    /// Returns a deferred read of the last record among `numbers` in SSD files. It falls back to `in_area` if they have
    /// none.
    pub(crate) fn last(
        &self,
        color: Color,
        tag: Option<Tag>,
        numbers: RangeInclusive<SeqNum>,
        in_area: Option<Result<(SeqNum, Record), ReadError>>,
        cache: Option<Arc<Cache>>,
    ) -> LaterRead {
        let tier = self.tier.clone();
        let (from, upto) = numbers.into_inner();
        Box::new(move || {
            let found = tier.last(color, tag.as_ref(), from, upto.above());
            if let (Some(cache), Ok(Some((number, record)))) = (cache, &found) {
                cache.put(color, *number, &record.detached());
            }
            match found.map_err(|error| error.into_read(color, upto)).transpose().or(in_area).transpose() {
                Ok(found) => Late { records: found.into_iter().collect(), covered: SeqNum::MAX, error: None },
                Err(error) => Late { records: Vec::new(), covered: SeqNum::MAX, error: Some(error) },
            }
        })
    }
}

fn outcome_of(error: SsdError) -> Outcome {
    let why = error.to_string();
    match error {
        SsdError::Full { source, .. } | SsdError::Refused(Refusal::Io { source, .. }) if lacks_descriptor(&source) => {
            Outcome::NoDescriptor(why)
        }
        SsdError::Full { .. } => Outcome::Full(why),
        SsdError::Failed { .. } => Outcome::Failed(why),
        // A read failed, either of the source records or of the new file. The records are still in the area, and no
        // manifest lists the file.
        SsdError::Io { .. }
        | SsdError::Unavailable { .. }
        | SsdError::Damaged { .. }
        | SsdError::Refused(_)
        | SsdError::Source { .. } => Outcome::Abandoned(why),
    }
}

impl SsdError {
    /// Converts the error for a read of `color` that had reached `number`.
    fn into_read(self, color: Color, number: SeqNum) -> ReadError {
        match self {
            Self::Damaged { file, offset, color, number, end } => {
                ReadError::Damaged { what: file, color, number, end, at: offset }
            }
            Self::Io { file, color, number, end, source, .. } => {
                ReadError::Io { what: file, color, number, end, source }
            }
            Self::Unavailable { color, number, end, source } => ReadError::Unavailable { color, number, end, source },
            other => {
                let what = "the SSD files".to_owned();
                ReadError::Io { what, color, number, end: number, source: io::Error::other(other.to_string()) }
            }
        }
    }
}
