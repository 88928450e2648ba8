//! Recovery of the log in an area: which segments belong to it, and where it ends.
//!
//! Segments are scanned for entries with a valid length, generation and checksums. The first entries of the segments
//! link them into a chain, which is followed back from the newest. An invalid entry ends the log, unless any valid
//! entry proves that its address was durable: then bytes were lost, which is [`RecoveryError::Corrupt`]. If only an
//! entry's records are damaged, the entry is kept, and reads report them as damaged until they are repaired. Bytes
//! after the end never join the log, because the next segment's first entry records where it ended.
//!
//! The newest complete checkpoint lists the earlier segments that are still live. It and the `Truncate` entries
//! determine which shard-log entries are cancelled, and every reader of the log skips those.
//!
//! An opening reads each segment of the log once, and only the first entry of other segments. The end of the log
//! follows from the segments after the checkpoint and those written since the last fence, because the durable address
//! in entry headers never decreases. These few segments stay in memory until their entries are
//! [replayed](Reader::replay); the others are scanned then.

mod unreadable;

use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, Range};
use std::sync::atomic::{AtomicUsize, Ordering};

use flexlog_planted::planted_bug;
use flexlog_protocol::media::Device;
use flexlog_protocol::record::stored_checksum;
use flexlog_protocol::{Assign, Body, Entry, Lsn, Token};
use memmap2::MmapMut;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;

use crate::codec::{CONTINUE, Checkpoint, Continue, PART_META, PartMeta, StagedMeta, Truncate, Truncation};
use crate::layout::{self, ENTRY_HEADER, HEAD_BYTES, Header, Kind, LogAddress, entry_crc, u32_at};
use crate::superblock::Superblock;

/// The maximum number of threads that scan an area.
const MAX_THREADS: usize = 4;
/// The smallest amount of data that is worth more than one thread.
const PARALLEL_BYTES: u64 = 8 << 20;

/// The maximum size of the segments that stay in memory between scan and replay.
const MAX_CACHED_BYTES: usize = 64 << 20;

/// The reason why recovery failed.
#[derive(Debug)]
pub(crate) enum RecoveryError {
    /// Durable bytes are damaged at this area offset.
    Corrupt(u64),
    /// The medium cannot be read.
    Io(io::Error),
}

impl From<io::Error> for RecoveryError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The recovered structure of the log.
#[derive(Debug, Default)]
pub(crate) struct RecoveredLog {
    /// The slot and end address of each segment, in log order.
    pub(crate) chain: Vec<(usize, LogAddress)>,
    /// The newest complete checkpoint, and the address of its first part.
    pub(crate) checkpoint: Option<(LogAddress, Checkpoint)>,
    /// The truncations, in log order.
    pub(crate) truncations: Vec<Truncation>,
    /// The log can continue directly after its last entry, because no later bytes can be mistaken for an entry.
    pub(crate) clean: bool,
    /// Area offsets of the entries with damaged records.
    pub(crate) damaged_entries: Vec<u64>,
    /// The highest address below which the log is known to have been durable.
    pub(crate) fenced: LogAddress,
    /// The highest generation that was seen.
    pub(crate) generation: u32,
    /// Segments of lower generations were not scanned yet.
    scanned: u32,
    /// The bytes of some segments, for [`Reader::replay`].
    pub(crate) cached: CachedSegments,
}

impl RecoveredLog {
    /// The address of the newest checkpoint, or the start of the log if there is none.
    pub(crate) fn checkpoint_at(&self) -> LogAddress {
        self.checkpoint.as_ref().map_or(LogAddress::default(), |(name, _)| *name)
    }

    /// The slot of the last segment, and where the log ends.
    pub(crate) fn end(&self) -> (Option<usize>, LogAddress) {
        self.chain.last().map_or((None, LogAddress::default()), |(slot, end)| (Some(*slot), *end))
    }

    /// Returns a predicate for whether the append at an address may still be staged. An append that precedes the
    /// checkpoint and is not listed in it was numbered or dropped, and the entry that did so may have been freed.
    pub(crate) fn may_be_staged(&self) -> impl Fn(LogAddress) -> bool {
        let listed: FxHashSet<LogAddress> = self.checkpoint.iter().flat_map(|(_, it)| &it.staged).copied().collect();
        move |address| address > self.checkpoint_at() || listed.contains(&address)
    }

    /// Whether the shard-log entry at `address` was truncated.
    pub(crate) fn is_truncated(&self, address: LogAddress, lsn: Lsn) -> bool {
        planted_bug!(TruncationIgnored => return false);
        self.truncations.iter().any(|truncation| truncation.covers(address, lsn))
    }

    /// The tokens that a truncated entry had numbered, if the truncation follows the newest checkpoint. They are staged
    /// again, although the checkpoint does not list them.
    pub(crate) fn staged_again(&self, address: LogAddress, entry: &Entry) -> impl Iterator<Item = Token> {
        // Lsns are reused, so later truncations may cover the entry too. The first one cancelled it.
        let by = self.truncations.iter().find(|truncation| truncation.covers(address, entry.lsn));
        let assigns = match &entry.body {
            Body::Assign(assigns) if by.is_some_and(|truncation| truncation.address > self.checkpoint_at()) => {
                &assigns[..]
            }
            _ => &[],
        };
        assigns.iter().flat_map(Assign::each).map(|(token, _)| token)
    }
}

/// An entry and its location.
#[derive(Clone, Copy)]
pub(crate) struct StoredEntry<'a> {
    pub(crate) slot: usize,
    pub(crate) address: LogAddress,
    /// The entry's area offset.
    pub(crate) at: u64,
    pub(crate) kind: Kind,
    pub(crate) body: &'a [u8],
}

/// A part of a checkpoint.
#[derive(Clone, Copy, Debug)]
struct Part {
    at: LogAddress,
    end: LogAddress,
    meta: PartMeta,
}

/// The result of scanning one segment.
#[derive(Debug, Default)]
struct Scan {
    slot: usize,
    previous_end: LogAddress,
    /// The end of the longest prefix of entries with valid heads.
    valid_end: u32,
    /// Offsets of the entries in that prefix that have damaged records.
    damaged_entries: Vec<u32>,
    /// No later bytes were, or could be mistaken for, an entry of this generation.
    clean: bool,
    parts: Vec<Part>,
    truncates: Vec<Truncation>,
}

impl Scan {
    /// The end of the longest prefix of valid entries. A durable entry with damaged records is treated as valid,
    /// because its head is known and its records can be repaired.
    fn valid_end_given(&self, generation: u32, fenced: LogAddress) -> u32 {
        let torn = self.damaged_entries.iter().find(|at| LogAddress::new(generation, **at) >= fenced);
        torn.copied().unwrap_or(self.valid_end)
    }
}

/// Segment scans by generation.
type Scans = BTreeMap<u32, Scan>;
/// Segment contents kept in memory, by slot.
pub(crate) type CachedSegments = BTreeMap<usize, MmapMut>;

/// The bytes of a segment.
pub(crate) enum SegmentBytes<'a> {
    /// Borrowed from the device's mapping.
    Mapped(&'a [u8]),
    /// Read into an anonymous mapping, which returns to the system when dropped. A heap would keep this large, one-time
    /// allocation.
    Read(MmapMut),
}

impl Deref for SegmentBytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Mapped(bytes) => bytes,
            Self::Read(bytes) => bytes,
        }
    }
}

/// The combined result of scanning several segments.
#[derive(Debug, Default)]
struct Scanned {
    scans: Scans,
    facts: HeaderFacts,
    cached: CachedSegments,
}

/// A segment that is loaded for replay.
struct Loaded<'a> {
    bytes: SegmentBytes<'a>,
    /// Entries with damaged records.
    damaged_entries: Vec<u32>,
}

/// Reads an area for recovery.
pub(crate) struct Reader<'a, D> {
    device: &'a D,
    seed: u32,
    pub(crate) segment_bytes: u64,
    pub(crate) slots: usize,
    /// The ranges of the area that gave an error, and were taken for zeros.
    unreadable: Mutex<Vec<Range<u64>>>,
}

impl<'a, D: Device> Reader<'a, D> {
    pub(crate) fn new(device: &'a D, superblock: &Superblock) -> Self {
        let segment_bytes = superblock.segment_bytes;
        let slots = (device.len().saturating_sub(HEAD_BYTES) / segment_bytes) as usize;
        Self { device, seed: layout::seed(superblock.store), segment_bytes, slots, unreadable: Mutex::default() }
    }

    /// Converts an offset in a segment to an area offset.
    pub(crate) fn area_offset(&self, slot: usize, offset: u32) -> u64 {
        layout::start_of(slot, self.segment_bytes) + u64::from(offset)
    }

    /// The bytes of a segment.
    pub(crate) fn segment(&self, slot: usize) -> io::Result<SegmentBytes<'a>> {
        let at = self.area_offset(slot, 0);
        let len = self.segment_bytes as usize;
        self.device.will_read(at, self.segment_bytes);
        if let Some(bytes) = self.device.slice(at, len) {
            return Ok(SegmentBytes::Mapped(bytes));
        }
        let mut bytes = MmapMut::map_anon(len)?;
        self.read(at, &mut bytes)?;
        Ok(SegmentBytes::Read(bytes))
    }

    fn scan(&self, slot: usize, facts: &mut HeaderFacts) -> io::Result<Option<(u32, Scan)>> {
        Ok(self.scan_bytes(&self.segment(slot)?, slot, facts))
    }

    fn scan_bytes(&self, bytes: &[u8], slot: usize, facts: &mut HeaderFacts) -> Option<(u32, Scan)> {
        let Some((generation, first)) = self.decode_first(bytes, slot) else {
            facts.scan_tail(bytes, 0, None, self, slot);
            facts.torn = facts.torn.max(u32_at(bytes, 8));
            return None;
        };
        let mut scan = Scan { slot, previous_end: first.previous_end, ..Scan::default() };
        while let Some((header, body, is_intact)) =
            entry_with_valid_head(bytes, scan.valid_end as usize, Some(generation), self.seed)
        {
            facts.note(&header);
            if !is_intact {
                scan.damaged_entries.push(scan.valid_end);
            }
            let end = scan.valid_end + header.stride() as u32;
            let at = LogAddress::new(generation, scan.valid_end);
            match header.kind {
                Kind::Part => {
                    let part = |meta| Part { at, end: LogAddress::new(generation, end), meta };
                    scan.parts.extend(PartMeta::decode(body).map(part));
                }
                Kind::Truncate => {
                    let truncation = |truncate: Truncate| Truncation { address: at, upto: truncate.upto };
                    scan.truncates.extend(Truncate::decode(body).map(truncation));
                }
                _ => {}
            }
            scan.valid_end = end;
        }
        scan.clean = facts.scan_tail(bytes, scan.valid_end as usize, Some(generation), self, slot);
        Some((generation, scan))
    }

    /// The number of threads to use for this many segments.
    fn threads(&self, segments: usize) -> usize {
        // Querying the parallelism takes longer than scanning a small area.
        let is_small = segments as u64 * self.segment_bytes < PARALLEL_BYTES;
        let threads = || std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        if is_small { 1 } else { threads().min(segments) }
    }

    /// Scans segments, in parallel if possible, since the scans are independent. Keeps up to `cache_bytes` bytes of the
    /// segments that would take a system call to read again.
    fn scan_slots(&self, slots: &[usize], cache_bytes: usize) -> io::Result<Scanned> {
        let next = AtomicUsize::new(0);
        let cache_budget = AtomicUsize::new(cache_bytes / self.segment_bytes as usize);
        let work = || {
            let mut scanned = Scanned::default();
            while let Some(slot) = slots.get(next.fetch_add(1, Ordering::Relaxed)).copied() {
                let bytes = self.segment(slot)?;
                let scan = self.scan_bytes(&bytes, slot, &mut scanned.facts);
                if let (true, SegmentBytes::Read(bytes)) = (scan.is_some(), bytes)
                    && cache_budget
                        .try_update(Ordering::Relaxed, Ordering::Relaxed, |cache_budget| cache_budget.checked_sub(1))
                        .is_ok()
                {
                    scanned.cached.insert(slot, bytes);
                }
                scanned.scans.extend(scan);
            }
            Ok(scanned)
        };
        let results: Vec<io::Result<Scanned>> = std::thread::scope(|scope| {
            let others: Vec<_> = (1..self.threads(slots.len())).map(|_| scope.spawn(work)).collect();
            let mut results = vec![work()];
            let panicked = |_| Err(io::Error::other("a thread that scanned the area ended early"));
            results.extend(others.into_iter().map(|thread| thread.join().unwrap_or_else(panicked)));
            results
        });
        let mut all = Scanned::default();
        results.into_iter().try_for_each(|scanned| scanned.map(|scanned| all.join(scanned)))?;
        Ok(all)
    }

    fn scan_all(&self) -> io::Result<Scanned> {
        self.scan_slots(&(0..self.slots).collect::<Vec<_>>(), 0)
    }

    /// Finds the log, scanning as few segments as possible.
    pub(crate) fn find(&self) -> Result<RecoveredLog, RecoveryError> {
        let mut links = BTreeMap::new();
        let mut headless = Vec::new();
        let mut facts = HeaderFacts::default();
        // Read only the start of a segment that was never used, because a range that was read may no longer be reported
        // as blank.
        let probe = self.segment_bytes / 16;
        for slot in 0..self.slots {
            match self.first_entry(slot)? {
                Some((generation, first)) => {
                    _ = links.insert(generation, SegmentLink { slot, previous_end: first.previous_end })
                }
                // Intact entries may follow a lost first entry, and prove that it was durable.
                None if self.device.is_blank(self.area_offset(slot, 0) + probe, self.segment_bytes - probe) => {
                    let mut bytes = vec![0; probe as usize];
                    self.read(self.area_offset(slot, 0), &mut bytes)?;
                    self.scan_bytes(&bytes, slot, &mut facts);
                }
                None => headless.push(slot),
            }
        }
        let mut scanned = self.scan_slots(&headless, 0)?;
        scanned.facts.join(facts);
        let newest = links.last_key_value().map_or(0, |(generation, _)| *generation);
        scanned.facts.generation = scanned.facts.generation.max(newest);
        let found = self.search(links, scanned)?;
        self.check_end(&found)?;
        Ok(found)
    }

    /// Finds the log after scanning every segment.
    pub(crate) fn find_with_full_scan(&self) -> Result<RecoveredLog, RecoveryError> {
        let scanned = self.scan_all()?;
        self.search(scanned.links(), scanned)
    }

    /// Finds the log while another process writes to the area. The result has everything that existed at the start, and
    /// nothing later. The device must not have a cache of its own.
    pub(crate) fn find_concurrently(&self) -> Result<RecoveredLog, RecoveryError> {
        let mut newest: Option<(u32, usize)> = None;
        for slot in 0..self.slots {
            newest = newest.max(self.first_entry(slot)?.map(|(generation, _)| (generation, slot)));
        }
        let mut facts = HeaderFacts::default();
        let mut scans = BTreeMap::new();
        let Some((newest, head)) = newest else { return self.search(BTreeMap::new(), Scanned::default()) };
        let mut end = LogAddress::new(newest, 0);
        if let Some((generation, scan)) = self.scan(head, &mut facts)? {
            end = LogAddress::new(generation, scan.valid_end);
            scans.insert(generation, scan);
        }
        // Every other segment of the log was written to its end before the newest was begun.
        for slot in (0..self.slots).filter(|slot| *slot != head) {
            let mut segment_facts = HeaderFacts::default();
            if let Some((generation, scan)) = self.scan(slot, &mut segment_facts)?
                && generation < end.generation
            {
                scans.insert(generation, scan);
            }
            facts.fenced = facts.fenced.max(segment_facts.fenced.min(end));
            facts
                .headless
                .extend(segment_facts.headless.into_iter().filter(|(generation, _)| *generation < end.generation));
        }
        facts.fenced = facts.fenced.min(end);
        let scanned = Scanned { scans, facts, cached: CachedSegments::new() };
        self.search(scanned.links(), scanned)
    }

    /// Salvages a log that [`Reader::find`] refuses: every segment with a valid first entry, up to the last address
    /// known to have been written.
    pub(crate) fn salvage(&self) -> io::Result<RecoveredLog> {
        let scanned = self.scan_all()?;
        let mut search = Search { reader: self, links: scanned.links(), scanned };
        let Scanned { scans, facts, .. } = &search.scanned;
        let mut ends: BTreeMap<u32, LogAddress> = scans
            .iter()
            .map(|(generation, scan)| (*generation, LogAddress::new(*generation, scan.valid_end)))
            .collect();
        // If entries are damaged, the next segment's link and the durable address give a later end.
        for recorded in scans.values().map(|scan| scan.previous_end).chain([facts.fenced]) {
            if let Some(end) = ends.get_mut(&recorded.generation) {
                *end = (*end).max(recorded);
            }
        }
        let chain: Vec<LogAddress> = ends.values().copied().collect();
        let checkpoint = search.checkpoint(&chain).unwrap_or_default();
        let in_log = |end: &LogAddress| {
            checkpoint.as_ref().is_none_or(|(name, checkpoint)| {
                end.generation >= name.generation
                    || checkpoint.live.iter().any(|live| live.generation == end.generation)
            })
        };
        let slot = |end: LogAddress| Some((search.links.get(&end.generation)?.slot, end));
        let chain: Vec<_> = chain.into_iter().filter(in_log).filter_map(slot).collect();
        let truncations = search.truncations(&chain, checkpoint.as_ref());
        let damaged_entries = search.damaged_entries(chain.iter());
        let HeaderFacts { fenced, generation, .. } = search.scanned.facts;
        Ok(RecoveredLog {
            chain,
            checkpoint,
            truncations,
            damaged_entries,
            fenced,
            generation,
            ..RecoveredLog::default()
        })
    }

    /// The generation and body of a segment's first entry, if it is valid.
    pub(crate) fn first_entry(&self, slot: usize) -> io::Result<Option<(u32, Continue)>> {
        let mut bytes = [0; ENTRY_HEADER + CONTINUE];
        self.read(self.area_offset(slot, 0), &mut bytes)?;
        Ok(self.decode_first(&bytes, slot))
    }

    fn decode_first(&self, bytes: &[u8], slot: usize) -> Option<(u32, Continue)> {
        intact_entry(bytes, 0, None, self.seed)
            .filter(|(header, _)| header.kind == Kind::Continue)
            .and_then(|(header, body)| Some((header.generation, Continue::decode(body)?)))
            .filter(|(_, first)| first.slot as usize == slot)
    }

    /// Checks the entries of a segment up to `end`, continuing past damage. Yields each entry with whether its records
    /// are intact, or a range of offsets that holds no valid entry.
    pub(crate) fn walk<'b>(
        &self,
        slot: usize,
        end: LogAddress,
        bytes: &'b [u8],
    ) -> impl Iterator<Item = Result<(StoredEntry<'b>, bool), Range<u32>>> {
        let head = move |offset: u32| entry_with_valid_head(bytes, offset as usize, Some(end.generation), self.seed);
        let mut next = 0;
        std::iter::from_fn(move || {
            let offset = Some(next).filter(|next| *next < end.offset)?;
            let Some((header, body, is_intact)) = head(offset) else {
                next += 8;
                while next < end.offset && head(next).is_none() {
                    next += 8;
                }
                return Some(Err(offset..next));
            };
            next += header.stride() as u32;
            let address = LogAddress::new(end.generation, offset);
            let at = self.area_offset(slot, offset);
            Some(Ok((StoredEntry { slot, address, at, kind: header.kind, body }, is_intact)))
        })
    }

    fn search(&self, links: SegmentLinks, scanned: Scanned) -> Result<RecoveredLog, RecoveryError> {
        let mut search = Search { reader: self, links, scanned };
        // The log ends at or before this address.
        let mut upper = LogAddress::new(u32::MAX, u32::MAX);
        loop {
            match search.find_below(upper)? {
                Attempt::Found(found) => return Ok(*found),
                // Each attempt ends before the previous one's bad address, so the loop terminates.
                Attempt::Invalid(address) if address >= search.scanned.facts.fenced => upper = address,
                Attempt::Invalid(address) => return Err(RecoveryError::Corrupt(search.area_offset_of(address))),
            }
        }
    }

    /// Calls `each` with every entry of the log, in order. `each` returns `None` for an invalid entry. `cached` comes
    /// from [`RecoveredLog`]. Returns the area offsets of the entries with damaged records in segments that were not
    /// scanned before.
    pub(crate) fn replay(
        &self,
        found: &RecoveredLog,
        mut cached: CachedSegments,
        mut each: impl FnMut(StoredEntry<'_>) -> Option<()>,
    ) -> Result<Vec<u64>, RecoveryError> {
        let mut damaged_entries = Vec::new();
        for batch in found.chain.chunks(self.threads(found.chain.len()).max(1)) {
            let load = |slot: usize, end: LogAddress, cached: Option<MmapMut>| self.load(found, slot, end, cached);
            let loaded: Vec<Result<Loaded<'_>, RecoveryError>> = std::thread::scope(|scope| {
                let mut batch = batch.iter().map(|(slot, end)| (*slot, *end, cached.remove(slot)));
                let first = batch.next();
                let others: Vec<_> =
                    batch.map(|(slot, end, cached)| scope.spawn(move || load(slot, end, cached))).collect();
                let first = first.map(|(slot, end, cached)| load(slot, end, cached));
                let panicked = |_| Err(io::Error::other("a thread that read the area ended early").into());
                first.into_iter().chain(others.into_iter().map(|it| it.join().unwrap_or_else(panicked))).collect()
            });
            for ((slot, end), loaded) in batch.iter().zip(loaded) {
                let loaded = loaded?;
                damaged_entries.extend(loaded.damaged_entries.iter().map(|at| self.area_offset(*slot, *at)));
                self.replay_segment(*slot, *end, &loaded.bytes, &mut each)?;
            }
        }
        Ok(damaged_entries)
    }

    /// Loads a segment of the log, and scans it if that has not happened yet.
    fn load(
        &self,
        found: &RecoveredLog,
        slot: usize,
        end: LogAddress,
        cached: Option<MmapMut>,
    ) -> Result<Loaded<'a>, RecoveryError> {
        let bytes = cached.map_or_else(|| self.segment(slot), |cached| Ok(SegmentBytes::Read(cached)))?;
        let mut damaged_entries = Vec::new();
        if end.generation < found.scanned {
            let scan = self.scan_bytes(&bytes, slot, &mut HeaderFacts::default());
            let scan = scan.filter(|(generation, _)| *generation == end.generation).map(|(_, scan)| scan);
            // Only fully durable segments are left unscanned, so an early end is corruption.
            let valid_end = scan.as_ref().map_or(0, |scan| scan.valid_end);
            if valid_end < end.offset {
                return Err(RecoveryError::Corrupt(self.area_offset(slot, valid_end)));
            }
            damaged_entries
                .extend(scan.into_iter().flat_map(|scan| scan.damaged_entries).filter(|at| *at < end.offset));
        }
        Ok(Loaded { bytes, damaged_entries })
    }

    /// Calls `each` with every entry of a segment up to `end`.
    fn replay_segment(
        &self,
        slot: usize,
        end: LogAddress,
        bytes: &[u8],
        mut each: impl FnMut(StoredEntry<'_>) -> Option<()>,
    ) -> Result<(), RecoveryError> {
        let mut offset = 0;
        while offset < end.offset {
            let at = self.area_offset(slot, offset);
            // These bytes passed the scan, so an invalid header means that they were damaged since.
            let header = Header::peek(&bytes[offset as usize..]).ok_or(RecoveryError::Corrupt(at))?;
            let from = offset as usize + ENTRY_HEADER;
            let body = bytes.get(from..from + header.body_len as usize).ok_or(RecoveryError::Corrupt(at))?;
            let address = LogAddress::new(end.generation, offset);
            each(StoredEntry { slot, address, at, kind: header.kind, body }).ok_or(RecoveryError::Corrupt(at))?;
            offset += header.stride() as u32;
        }
        Ok(())
    }
}

/// The link in a segment's first entry.
#[derive(Clone, Copy, Debug)]
struct SegmentLink {
    slot: usize,
    /// The end of the previous segment.
    previous_end: LogAddress,
}

/// The first entries of segments, by generation.
type SegmentLinks = BTreeMap<u32, SegmentLink>;

impl Scanned {
    fn join(&mut self, other: Self) {
        self.scans.extend(other.scans);
        self.facts.join(other.facts);
        self.cached.extend(other.cached);
    }

    fn links(&self) -> SegmentLinks {
        let first = |(generation, scan): (&u32, &Scan)| {
            (*generation, SegmentLink { slot: scan.slot, previous_end: scan.previous_end })
        };
        self.scans.iter().map(first).collect()
    }
}

/// Facts from entry headers that stay true whether or not the entry belongs to the log.
#[derive(Debug, Default)]
struct HeaderFacts {
    /// The log was durable below this address.
    fenced: LogAddress,
    /// The highest generation that was seen.
    generation: u32,
    /// Area offsets of the segments without a valid first entry, by the generations seen in them.
    headless: BTreeMap<u32, u64>,
    /// The highest generation in an invalid first entry. A later write to the same place could complete that entry and
    /// make it valid.
    torn: u32,
}

impl HeaderFacts {
    fn join(&mut self, other: Self) {
        self.fenced = self.fenced.max(other.fenced);
        self.generation = self.generation.max(other.generation);
        self.headless.extend(other.headless);
        self.torn = self.torn.max(other.torn);
    }

    fn note(&mut self, header: &Header) {
        self.fenced = self.fenced.max(header.fenced);
        self.generation = self.generation.max(header.generation);
    }

    /// Searches for entries at every multiple of 8 from `from` on. Returns true if there is none, not even a damaged
    /// one.
    fn scan_tail<D: Device>(
        &mut self,
        bytes: &[u8],
        from: usize,
        generation: Option<u32>,
        reader: &Reader<'_, D>,
        slot: usize,
    ) -> bool {
        let mut clean = true;
        let mut at = from;
        while at + ENTRY_HEADER <= bytes.len() {
            // Even if an entry's first word is lost, its second still has the generation and checksum, and a later
            // write to the same place could restore the first.
            clean &= generation.is_none_or(|own| own != u32_at(bytes, at + 8));
            if bytes[at] == 0 {
                at += 8;
                continue;
            }
            let header = Header::peek(&bytes[at..])
                .filter(|header| header.generation != 0 && generation.is_none_or(|own| own == header.generation));
            if let Some(header) = header {
                clean = false;
                if valid_head(bytes, at, &header, reader.seed).is_some() {
                    self.note(&header);
                    if generation.is_none() {
                        self.headless.entry(header.generation).or_insert(reader.area_offset(slot, 0));
                    }
                }
            }
            at += 8;
        }
        clean
    }
}

enum Attempt {
    Found(Box<RecoveredLog>),
    Invalid(LogAddress),
}

struct Search<'a, D> {
    reader: &'a Reader<'a, D>,
    links: SegmentLinks,
    /// The segments scanned so far.
    scanned: Scanned,
}

impl<D: Device> Search<'_, D> {
    fn area_offset_of(&self, address: LogAddress) -> u64 {
        let scanned =
            self.links.get(&address.generation).map(|first| self.reader.area_offset(first.slot, address.offset));
        let headless = || self.scanned.facts.headless.get(&address.generation).copied();
        scanned.or_else(headless).unwrap_or(HEAD_BYTES)
    }

    /// Scans the segments of these generations, unless they are already scanned.
    fn scan(&mut self, generations: impl Iterator<Item = u32>) -> io::Result<()> {
        let new = generations.filter(|generation| !self.scanned.scans.contains_key(generation));
        let slots: Vec<usize> = new.filter_map(|generation| Some(self.links.get(&generation)?.slot)).collect();
        if !slots.is_empty() {
            let cached = self.scanned.cached.len() * self.reader.segment_bytes as usize;
            self.scanned.join(self.reader.scan_slots(&slots, MAX_CACHED_BYTES.saturating_sub(cached))?);
        }
        Ok(())
    }

    /// Tries to find the log, assuming that it ends at or before `upper`.
    fn find_below(&mut self, upper: LogAddress) -> Result<Attempt, RecoveryError> {
        let mut newest = self.links.iter().rev();
        let head = newest.find(|(generation, _)| LogAddress::new(**generation, 0) < upper).map(|(head, _)| *head);
        self.scan(head.into_iter())?;
        let facts = &self.scanned.facts;
        let Some((head, scan)) = head.and_then(|head| Some((head, self.scanned.scans.get(&head)?))) else {
            let start = LogAddress::default();
            if facts.fenced > start {
                return Ok(Attempt::Invalid(start));
            }
            return Ok(Attempt::Found(Box::new(RecoveredLog {
                generation: facts.generation,
                ..RecoveredLog::default()
            })));
        };
        // Damaged records beyond the durable address are a torn write, which ends the log.
        let mut end = LogAddress::new(head, scan.valid_end_given(head, facts.fenced));
        let cut = end >= upper || end.offset < scan.valid_end;
        end = end.min(upper);
        if facts.fenced > end {
            return Ok(Attempt::Invalid(end));
        }
        let clean = scan.clean && !cut && facts.torn <= head;
        // Follow the links back from the newest segment.
        let mut chain = vec![end];
        let mut previous_end = scan.previous_end;
        while let Some(first) = self.links.get(&previous_end.generation) {
            if chain.last().is_some_and(|last| last.generation <= previous_end.generation) {
                break;
            }
            chain.push(previous_end);
            previous_end = first.previous_end;
        }
        chain.reverse();
        let missing = (previous_end.generation != 0).then_some(LogAddress::new(previous_end.generation, 0));
        let checkpoint = self.checkpoint(&chain)?;
        let chain = match &checkpoint {
            Some((address, checkpoint)) => {
                let own = chain.iter().copied().filter(|end| end.generation >= address.generation);
                checkpoint.live.iter().copied().filter(|end| end.generation < address.generation).chain(own).collect()
            }
            None => match missing {
                Some(missing) => {
                    let fenced = self.scanned.facts.fenced;
                    // If damage hides the checkpoint, report the damage instead of the missing segment.
                    let bad = chain.iter().find_map(|end| self.first_invalid(*end)).filter(|bad| *bad < fenced);
                    return Ok(Attempt::Invalid(bad.filter(|_| missing < fenced).unwrap_or(missing)));
                }
                None => chain,
            },
        };
        // Scan the segments that may not have been durable now, since the log may end in them. Replay scans the rest.
        let fenced = self.scanned.facts.fenced.generation;
        self.scan(chain.iter().map(|end| end.generation).filter(|generation| *generation >= fenced))?;
        let is_scanned = |end: &LogAddress| self.scanned.scans.contains_key(&end.generation);
        let scanned = chain.iter().rev().take_while(|end| is_scanned(end)).last().map_or(head, |end| end.generation);
        planted_bug!(OnlyHeadChecked => let scanned = head);
        let mut slots = Vec::with_capacity(chain.len());
        for end in chain {
            let bad = if end.generation < scanned { None } else { self.first_invalid(end) };
            match (bad, self.links.get(&end.generation)) {
                (None, Some(first)) => slots.push((first.slot, end)),
                (bad, _) => return Ok(Attempt::Invalid(bad.unwrap_or(end))),
            }
        }
        // If the end is not clean, writing continues in a newer generation, so that new entries never precede a torn
        // segment that could become valid.
        let truncations = self.truncations(&slots, checkpoint.as_ref());
        let damaged_entries = self.damaged_entries(slots.iter().filter(|(_, end)| end.generation >= scanned));
        let HeaderFacts { fenced, generation, .. } = self.scanned.facts;
        let chain = slots;
        let cached = std::mem::take(&mut self.scanned.cached);
        let found = RecoveredLog {
            chain,
            checkpoint,
            truncations,
            clean,
            damaged_entries,
            fenced,
            generation,
            scanned,
            cached,
        };
        Ok(Attempt::Found(Box::new(found)))
    }

    /// Area offsets of the entries in `chain` that have damaged records.
    fn damaged_entries<'b>(&self, chain: impl Iterator<Item = &'b (usize, LogAddress)>) -> Vec<u64> {
        let of = |(slot, end): &(usize, LogAddress)| {
            let slot = *slot;
            let end = *end;
            let scan = self.scanned.scans.get(&end.generation).into_iter();
            scan.flat_map(|scan| &scan.damaged_entries).filter(move |at| **at < end.offset).map(move |at| (slot, *at))
        };
        chain.flat_map(of).map(|(slot, at)| self.reader.area_offset(slot, at)).collect()
    }

    /// The truncations in the log's segments and in its checkpoint.
    fn truncations(
        &self,
        chain: &[(usize, LogAddress)],
        checkpoint: Option<&(LogAddress, Checkpoint)>,
    ) -> Vec<Truncation> {
        let in_segments = chain.iter().filter_map(|(_, end)| Some((end, self.scanned.scans.get(&end.generation)?)));
        let in_segments = in_segments
            .flat_map(|(end, scan)| scan.truncates.iter().filter(move |truncation| truncation.address < *end));
        let recorded = checkpoint.into_iter().flat_map(|(_, checkpoint)| &checkpoint.truncates);
        let mut all: Vec<Truncation> = in_segments.chain(recorded).copied().collect();
        all.sort_unstable_by_key(|truncation| truncation.address);
        all.dedup();
        all
    }

    /// The address of the first invalid entry before a segment's `end`.
    fn first_invalid(&self, end: LogAddress) -> Option<LogAddress> {
        let Scanned { scans, facts, .. } = &self.scanned;
        let valid_end = scans.get(&end.generation).map_or(0, |scan| scan.valid_end_given(end.generation, facts.fenced));
        (valid_end < end.offset).then_some(LogAddress::new(end.generation, valid_end))
    }

    /// Finds the newest complete checkpoint. Segments are scanned from the newest back, so everything after it is
    /// scanned too.
    fn checkpoint(&mut self, chain: &[LogAddress]) -> Result<Option<(LogAddress, Checkpoint)>, RecoveryError> {
        let mut from = chain.len().saturating_sub(1);
        loop {
            let newest = &chain[from..];
            self.scan(newest.iter().map(|end| end.generation))?;
            let found = self.checkpoint_in(newest)?;
            if found.is_some() || from == 0 {
                return Ok(found);
            }
            from = from.saturating_sub(self.reader.threads(from));
        }
    }

    fn checkpoint_in(&self, chain: &[LogAddress]) -> Result<Option<(LogAddress, Checkpoint)>, RecoveryError> {
        let mut parts: Vec<(usize, &Part)> = Vec::new();
        for end in chain {
            let scan = self.scanned.scans.get(&end.generation).into_iter();
            let each = scan.flat_map(|scan| scan.parts.iter().map(|part| (scan.slot, part)));
            parts.extend(each.filter(|(_, part)| part.end <= *end));
        }
        // Find the last part that directly follows all other parts of its checkpoint.
        let complete = (0..parts.len()).rev().find_map(|last| {
            let count = parts[last].1.meta.parts as usize;
            let run = (last + 1).checked_sub(count).and_then(|first| parts.get(first..=last))?;
            let name = run.first()?.1.at;
            let in_order = |(i, (_, part)): (usize, &(usize, &Part))| {
                part.meta == PartMeta { name, part: i as u32, parts: count as u32 }
            };
            run.iter().enumerate().all(in_order).then_some((name, run))
        });
        let Some((name, run)) = complete else { return Ok(None) };
        let mut bytes = Vec::new();
        for (slot, part) in run {
            let mut entry = vec![0; (part.end.offset - part.at.offset) as usize];
            self.reader.device.read(self.reader.area_offset(*slot, part.at.offset), &mut entry)?;
            let header = Header::peek(&entry).ok_or_else(|| RecoveryError::Corrupt(self.area_offset_of(part.at)))?;
            let body = entry.get(ENTRY_HEADER + PART_META..ENTRY_HEADER + header.body_len as usize);
            bytes.extend_from_slice(body.ok_or_else(|| RecoveryError::Corrupt(self.area_offset_of(part.at)))?);
        }
        let checkpoint = Checkpoint::decode(bytes.into());
        Ok(Some((name, checkpoint.ok_or_else(|| RecoveryError::Corrupt(self.area_offset_of(name)))?)))
    }
}

/// The body and metadata of the entry at `at`, if its head passes the checksum.
fn valid_head<'a>(bytes: &'a [u8], at: usize, header: &Header, seed: u32) -> Option<(&'a [u8], Option<StagedMeta>)> {
    let entry = bytes.get(at..at.checked_add(ENTRY_HEADER)?.checked_add(header.body_len as usize)?)?;
    let body = &entry[ENTRY_HEADER..];
    let (covered, meta) = if header.kind.has_records() {
        let meta = StagedMeta::decode(body)?;
        (ENTRY_HEADER + meta.records_at(), Some(meta))
    } else {
        (entry.len(), None)
    };
    (covered <= entry.len() && entry_crc(entry, covered, seed) == header.crc).then_some((body, meta))
}

/// The header and body of the entry at `at`, if it is entirely intact.
pub(crate) fn intact_entry(bytes: &[u8], at: usize, generation: Option<u32>, seed: u32) -> Option<(Header, &[u8])> {
    entry_with_valid_head(bytes, at, generation, seed)
        .filter(|(.., is_intact)| *is_intact)
        .map(|(header, body, _)| (header, body))
}

/// The header and body of the entry at `at` if its head is intact, and whether its records are intact too.
fn entry_with_valid_head(bytes: &[u8], at: usize, generation: Option<u32>, seed: u32) -> Option<(Header, &[u8], bool)> {
    let header = Header::peek(bytes.get(at..)?)?;
    if header.generation == 0 || generation.is_some_and(|own| own != header.generation) {
        return None;
    }
    let (body, meta) = valid_head(bytes, at, &header, seed)?;
    let mut is_intact = true;
    let mut end = body.len();
    for record in meta.into_iter().flat_map(|meta| meta.records(body)) {
        let (range, crc) = record?;
        end = range.end;
        is_intact &= stored_checksum(&body[range]) == crc;
    }
    (end == body.len()).then_some((header, body, is_intact))
}
