//! Offloads older records from the store's area to the SSD tier ([`crate::ssd`]), and caches the records that were read.
//!
//! One background job runs at a time. The store selects records of sealed segments, all at or below a committed LSN, so
//! their numbers never change. The job reads them from the area, writes one SSD file and adds it to the manifest. Only
//! when that is durable does the store drop them from its index, and only a later checkpoint frees the segments. A crash
//! in between leaves the records in both tiers; recovery detects that by the segment generations that the manifest lists
//! with the file.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use flexlog_protocol::media::{AreaReader, Background, Late, LaterRead, Query, ReadError};
use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Color, Lsn, Record, SeqNum, Tag, Time};
use quick_cache::Weighter;
use quick_cache::sync::Cache as QuickCache;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::codec::StagedMeta;
use crate::index::Loc;
use crate::layout::{self, ENTRY_HEADER, HEAD_BYTES, Header, LogAddress};
use crate::segments::Spans;
use crate::ssd::{self, SsdError, Tier};

/// How long trimmed space may wait to be given back, and a move that was given up to be tried again, in microseconds: 1 s.
pub(crate) const PAUSE_MICROS: u64 = 1_000_000;
/// Operators' log filters name this target.
const LOG_TARGET: &str = "flexlog_storage_pm::tiers";
/// What a cached record costs beside its bytes.
const CACHED_OVERHEAD: u64 = 96;

/// Records that were read from SSD files, by color and number; bounded in bytes.
pub(crate) struct Cache(QuickCache<(Color, SeqNum), Record, Bytes>);

#[derive(Clone, Debug)]
struct Bytes;

impl Weighter<(Color, SeqNum), Record> for Bytes {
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
    /// `None` where it would hold nothing.
    pub(crate) fn new(bytes: u64) -> Option<Arc<Self>> {
        // The count is an estimate that sizes its tables.
        let records = (bytes / 512).clamp(16, 1 << 20) as usize;
        (bytes > 0).then(|| Arc::new(Self(QuickCache::with_weighter(records, bytes, Bytes))))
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

/// A record on its way to an SSD file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moved {
    pub(crate) color: Color,
    pub(crate) number: SeqNum,
    pub(crate) loc: Loc,
}

type TierRead = fn(&Tier, Query<'_>, &mut Vec<(SeqNum, Record)>) -> Result<SeqNum, SsdError>;

/// The bytes of segments, by slot, and the generation of each.
type Segments = BTreeMap<usize, (u32, Vec<u8>)>;

/// A segment that records move from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) slot: usize,
    pub(crate) generation: u32,
    pub(crate) end: u32,
}

/// What is on the move, and what held each segment before. Nothing, where space is given back.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) records: Arc<Vec<Moved>>,
    pub(crate) held: Vec<(usize, Spans)>,
}

/// What background work came to.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// All is in a file that the manifest names, but for what is in the segments of these slots.
    Moved { left: Vec<usize> },
    /// Space was given back.
    Reclaimed { bytes: u64 },
    /// The SSD has no room.
    Full(String),
    /// It could not be done, and nothing changed: what was just written could not be read back, for one.
    GivenUp(String),
    /// The SSD broke: it cannot be told what is durable there.
    Failed(String),
}

/// The store's SSD tier, and the state of the background jobs that move records to it and reclaim its space.
#[derive(Debug)]
pub(crate) struct Offload {
    pub(crate) tier: Tier,
    /// The work under way, and where its outcome arrives.
    running: Option<(Batch, Receiver<Outcome>)>,
    /// The trim points that are durable, by color, and those that may not be yet, each with the end of the log when it was
    /// told: what is given back is gone, whatever becomes of the entry that said so.
    trims: FxHashMap<Color, SeqNum>,
    trimming: VecDeque<(LogAddress, Color, SeqNum)>,
    /// Something was trimmed since the last time that space was given back.
    trimmed: bool,
    /// Not before that is space given back.
    reclaim_at: Time,
    /// The last move came to nothing: the next is not tried before that.
    pause_until: Option<Time>,
    /// Why it did, until one does not, or space was given back.
    refusal: Option<String>,
}

impl Drop for Offload {
    fn drop(&mut self) {
        self.tier.stop_archiving();
    }
}

impl Offload {
    /// `trims`: the trim points that are durable.
    pub(crate) fn new(tier: Tier, trims: FxHashMap<Color, SeqNum>) -> Self {
        Self {
            tier,
            running: None,
            trims,
            trimming: VecDeque::new(),
            trimmed: true,
            reclaim_at: Time::default(),
            pause_until: None,
            refusal: None,
        }
    }

    /// Why records cannot move, as the last try showed.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Numbers up to `upto` were trimmed, when the log ended at `address`.
    pub(crate) fn trim(&mut self, color: Color, upto: SeqNum, address: LogAddress) {
        self.trimming.push_back((address, color, upto));
    }

    /// A checkpoint that ends at `address` has all trim points. It may be the only one that has those told right before it.
    pub(crate) fn told_up_to(&mut self, address: LogAddress) {
        self.trimming.iter_mut().for_each(|(told, ..)| *told = address);
    }

    /// Below `durable` everything is.
    pub(crate) fn settle(&mut self, durable: LogAddress) {
        while let Some((_, color, upto)) = self.trimming.pop_front_if(|(address, ..)| *address <= durable) {
            let point = self.trims.entry(color).or_insert(upto);
            *point = (*point).max(upto);
            self.trimmed |= self.tier.highest(color).is_some();
        }
    }

    /// Drops the trim points of colors that no file has.
    pub(crate) fn remove_colors(&mut self, colors: &FxHashSet<Color>) {
        self.trims.retain(|color, _| !colors.contains(color));
        self.trimming.retain(|(_, color, _)| !colors.contains(color));
    }

    pub(crate) fn busy(&self) -> bool {
        self.running.is_some()
    }

    /// When something is to be done that nothing else will call for.
    pub(crate) fn at(&self) -> Option<Time> {
        let reclaim = self.trimmed.then_some(self.reclaim_at);
        reclaim.into_iter().chain(self.pause_until).min().filter(|_| self.running.is_none())
    }

    /// Whether records may move now. Not while a trim is not durable: what it took out of the index does not move, and must
    /// not be taken for moved when a crash takes the trim back.
    pub(crate) fn may_move(&mut self, now: Time) -> bool {
        // Once the pause is over there is none, whether or not anything is to move: no wake-up is to be set for it
        // again.
        self.pause_until.take_if(|until| *until <= now);
        self.trimming.is_empty() && self.pause_until.is_none()
    }

    /// What the work that was under way came to, if it has ended.
    pub(crate) fn ended(&mut self, now: Time) -> Option<(Batch, Outcome)> {
        let outcome = match self.running.as_ref()?.1.try_recv() {
            Ok(outcome) => outcome,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Disconnected) => {
                Outcome::Failed("work on the SSD files ended without saying how".to_owned())
            }
        };
        let (batch, _) = self.running.take()?;
        match &outcome {
            Outcome::Full(why) | Outcome::GivenUp(why) => {
                self.pause_until = Some(now.after(PAUSE_MICROS));
                self.refusal = Some(why.clone());
            }
            Outcome::Moved { .. } => self.refusal = None,
            Outcome::Reclaimed { bytes } if *bytes > 0 => (self.pause_until, self.refusal) = (None, None),
            Outcome::Reclaimed { .. } | Outcome::Failed(_) => {}
        }
        Some((batch, outcome))
    }

    fn start(&mut self, batch: Batch, run: impl FnOnce() -> Outcome + Send + 'static) -> Background {
        let (tell, done) = sync_channel(1);
        self.running = Some((batch, done));
        Box::new(move || {
            // Where the store is gone there is no receiver any more.
            let _ = tell.send(run());
        })
    }

    /// The work of moving `batch` from `sources`. All of it was numbered at or below `upto`, which is committed.
    pub(crate) fn start_move(
        &mut self,
        batch: Batch,
        area: Arc<dyn AreaReader>,
        segment_bytes: u64,
        sources: Vec<Source>,
        upto: Lsn,
    ) -> Background {
        let (tier, records) = (self.tier.clone(), Arc::clone(&batch.records));
        self.start(batch, move || {
            let (segments, left) = read_segments(&*area, segment_bytes, &sources, &records);
            let goes = |moved: &&Moved| !is_left_out(&segments, segment_bytes, moved);
            let found = |moved: &Moved| {
                let (crc, encoded) = find(&segments, segment_bytes, moved)?;
                let Moved { color, number, .. } = *moved;
                Some(Ok(ssd::Moved { color, number, crc, encoded: Cow::Borrowed(encoded) }))
            };
            let generations = sources.iter().filter(|source| segments.contains_key(&source.slot));
            let generations: Vec<u32> = generations.map(|source| source.generation).collect();
            if generations.is_empty() {
                return Outcome::Moved { left };
            }
            match tier.add(&mut records.iter().filter(goes).filter_map(found), upto, generations) {
                Ok(_) => Outcome::Moved { left },
                Err(error) => failed(error),
            }
        })
    }

    /// The work of giving back what was trimmed, if there is any and it is time.
    pub(crate) fn start_reclaim(&mut self, now: Time) -> Option<Background> {
        if !self.trimmed || now < self.reclaim_at {
            return None;
        }
        self.trimmed = false;
        self.reclaim_at = now.after(PAUSE_MICROS);
        if self.tier.is_empty() {
            return None;
        }
        let (tier, trims) = (self.tier.clone(), self.trims.clone());
        Some(self.start(Batch::default(), move || match tier.trim(&|color| trims.get(&color).copied()) {
            Ok(reclaimed) => Outcome::Reclaimed { bytes: reclaimed.bytes },
            Err(error) => failed(error),
        }))
    }

    /// A read of SSD files.
    pub(crate) fn read(&self, query: Query<'_>, cache: Option<Arc<Cache>>) -> LaterRead {
        self.read_by(Tier::read, query, cache)
    }

    fn read_by(&self, read: TierRead, query: Query<'_>, cache: Option<Arc<Cache>>) -> LaterRead {
        let (tier, tag, query) = (self.tier.clone(), query.tag.cloned(), query.with_tag(None));
        Box::new(move || {
            let mut records = Vec::new();
            let result = read(&tier, query.with_tag(tag.as_ref()), &mut records);
            if let (Some(cache), [(number, record)]) = (cache, records.as_slice()) {
                // A record alone was asked for by its number, and may be again. Its bytes are part of a block: the cache
                // keeps a copy of its own. What comes in a row is on its way through.
                cache.put(query.color, *number, &record.detached());
            }
            match result {
                Ok(covered) => Late { records, covered, error: None },
                Err(error) => {
                    // Behind an error it is not known what the files have.
                    let covered = records.last().map_or(query.from, |(last, _)| last.above());
                    Late { records, covered, error: Some(error.into_read(query.color, covered)) }
                }
            }
        })
    }

    /// The same of the files that are not archived: a scrub of the others would download them all, again and again.
    pub(crate) fn scrub(&self, query: Query<'_>) -> LaterRead {
        self.read_by(Tier::read_local, query, None)
    }

    /// A read of the last record among `numbers` in SSD files. Where they have none, it is `here`.
    pub(crate) fn last(
        &self,
        color: Color,
        tag: Option<Tag>,
        numbers: RangeInclusive<SeqNum>,
        here: Option<Result<(SeqNum, Record), ReadError>>,
        cache: Option<Arc<Cache>>,
    ) -> LaterRead {
        let (tier, (from, upto)) = (self.tier.clone(), numbers.into_inner());
        Box::new(move || {
            let found = tier.last(color, tag.as_ref(), from, upto.above());
            if let (Some(cache), Ok(Some((number, record)))) = (cache, &found) {
                cache.put(color, *number, &record.detached());
            }
            match found.map_err(|error| error.into_read(color, upto)).transpose().or(here).transpose() {
                Ok(found) => Late { records: found.into_iter().collect(), covered: SeqNum::MAX, error: None },
                Err(error) => Late { records: Vec::new(), covered: SeqNum::MAX, error: Some(error) },
            }
        })
    }
}

fn failed(error: SsdError) -> Outcome {
    let why = error.to_string();
    match error {
        SsdError::Full { .. } => Outcome::Full(why),
        SsdError::Failed { .. } => Outcome::Failed(why),
        // Not writing failed but reading: of the records to be moved, or of the file that they went to. They are where
        // they were, and the file is in no manifest.
        SsdError::Io { .. }
        | SsdError::Unavailable { .. }
        | SsdError::Damaged { .. }
        | SsdError::Refused(_)
        | SsdError::Source { .. } => Outcome::GivenUp(why),
    }
}

/// The bytes of each segment, by slot, with its generation; and the slots of those that not all records can be read of.
/// These stay as a whole: recovery must be able to say of a segment that its records moved, not of each of them.
fn read_segments(
    area: &dyn AreaReader,
    segment_bytes: u64,
    sources: &[Source],
    records: &[Moved],
) -> (Segments, Vec<usize>) {
    let mut segments = BTreeMap::new();
    let mut left = Vec::new();
    for source in sources {
        let mut bytes = vec![0; source.end as usize];
        match area.read(layout::start_of(source.slot, segment_bytes), &mut bytes) {
            Ok(()) => {
                segments.insert(source.slot, (source.generation, bytes));
            }
            Err(error) => {
                tracing::error!(
                    target: LOG_TARGET,
                    %error,
                    slot = source.slot,
                    "a segment cannot be read to move its records: they stay"
                );
                left.push(source.slot);
            }
        }
    }
    for moved in records {
        let slot = layout::slot_of(moved.loc.entry(), segment_bytes);
        let is_needed = segments.contains_key(&slot) && !is_left_out(&segments, segment_bytes, moved);
        if is_needed
            && find(&segments, segment_bytes, moved).is_none_or(|(crc, encoded)| stored_checksum(encoded) != crc)
        {
            let Moved { color, number, .. } = moved;
            tracing::error!(
                target: LOG_TARGET,
                slot,
                "the record {color}/{number} is damaged: the records of its segment stay in the area"
            );
            segments.remove(&slot);
            left.push(slot);
        }
    }
    (segments, left)
}

/// Whether a record is gone and no file needs it. One that was copied without a tag is not left out, void or not: nothing but
/// its entry could tell `verify` that it may be missing.
fn is_left_out(segments: &Segments, segment_bytes: u64, moved: &Moved) -> bool {
    moved.loc.is_gone() && meta_of(segments, segment_bytes, moved).is_none_or(|(meta, _)| meta.is_marked())
}

/// A record's checksum and encoded bytes.
fn find<'a>(segments: &'a Segments, segment_bytes: u64, moved: &Moved) -> Option<(u32, &'a [u8])> {
    let (meta, body) = meta_of(segments, segment_bytes, moved)?;
    let (range, crc) = meta.record(body, moved.loc.index()).filter(|_| meta.staged.color == moved.color)?;
    Some((crc, &body[range]))
}

/// What stands before the records of the entry that a record is in, and the entry's body.
fn meta_of<'a>(segments: &'a Segments, segment_bytes: u64, moved: &Moved) -> Option<(StagedMeta, &'a [u8])> {
    let at = moved.loc.entry() - HEAD_BYTES;
    let (generation, bytes) = segments.get(&((at / segment_bytes) as usize))?;
    let entry = bytes.get((at % segment_bytes) as usize..)?;
    let header = Header::peek(entry)?;
    if !header.kind.has_records() || header.generation != *generation {
        return None;
    }
    let body = entry.get(ENTRY_HEADER..ENTRY_HEADER + header.body_len as usize)?;
    Some((StagedMeta::decode(body)?, body))
}

impl SsdError {
    /// As the answer to a read of `color` that got to `number`.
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
