//! The log writer: appends entries, starts new segments, and tracks what is durable.
//!
//! Recovery relies on three rules. An entry's `fenced` address is covered by a completed fence. A segment's generation
//! is below a limit that was already durable. The first entry of a segment has the end address of the previous one.

mod bad_segments;

use std::collections::BTreeSet;
use std::io;

use flexlog_protocol::Record;
pub(crate) use flexlog_protocol::disk::space::is_full;
use flexlog_protocol::limits::MIN_AREA_SEGMENTS;
use flexlog_protocol::media::{Device, FenceId, StoreError};

use crate::codec::{self, CONTINUE, Continue};
use crate::device::Failure;
use crate::layout::{self, ENTRY_HEADER, HEAD_BYTES, Kind, LINE, LogAddress, ZEROS, padded};
use crate::segments::{Segment, Segments};
use crate::superblock::Superblock;

/// Bytes of the first entry of a segment.
pub(crate) const FIRST_ENTRY: usize = padded(ENTRY_HEADER + CONTINUE);
/// The step by which the generation limit is raised.
pub(crate) const GENERATION_STEP: u32 = 256;

/// The buffer is written to the device when it exceeds this size.
const BUFFER_BYTES: usize = 4096;
/// Payloads up to this long are copied to the buffer, which costs less than a write of their own.
const MAX_BUFFERED_PAYLOAD: usize = 512;
/// The area grows by one segment in this many steps.
const GROWTH_STEPS: u32 = 64;

/// The writer of the store's log: appends entries, starts segments and tracks how far the log is durable.
#[derive(Debug)]
pub(crate) struct Log<D> {
    pub(crate) device: D,
    pub(crate) segments: Segments,
    /// The area's path, for messages.
    pub(crate) what: String,
    superblock: Superblock,
    seed: u32,
    segment_bytes: u32,
    max_segments: usize,
    /// The slot of the head segment, which is being written.
    head: usize,
    /// The area offset of the head segment.
    base: u64,
    /// The address of the next entry.
    next: LogAddress,
    /// The end of the previous segment.
    previous_end: LogAddress,
    fenced: LogAddress,
    /// The fence in flight, with the end of the log and the head slot at its start.
    fence_in_flight: Option<(FenceId, LogAddress, usize)>,
    next_generation: u32,
    /// No segment may have this generation until a superblock with a higher limit is durable.
    generation_limit: u32,
    /// A superblock write is in flight, with the fence that covers it once that has started. No other may start until
    /// it completes, so that one of the two copies is always intact.
    superblock_write: Option<Option<FenceId>>,
    /// The number of segments that the area durably has.
    durable_segments: u32,
    failed: Failure,
    /// The slots of the segments in use that have a bad block.
    bad_slots: BTreeSet<usize>,
    /// The medium refused to grow. It is asked again when space is needed.
    medium_full: bool,
    /// The number of free segments that even log entries and checkpoints must leave.
    pub(crate) min_free: usize,
    /// The entries from `buffered_at` to `next`, not yet written to the device. Of two writes that share a cache line,
    /// the second would wait for the first, so small entries are written with those that follow. A finished entry is
    /// either entirely in the buffer or not at all.
    buffer: Vec<u8>,
    buffered_at: u64,
    /// The buffer offset of the entry being built.
    entry_start: usize,
}

/// The point at which the log continues after recovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resume {
    /// The end of the log. Its generation is 0 if the log is empty.
    pub(crate) end: LogAddress,
    /// The slot of the last segment, if the log may continue in it.
    pub(crate) head: Option<usize>,
    /// The log is durable below this address.
    pub(crate) fenced: LogAddress,
    /// No segment has this generation or one above it.
    pub(crate) next_generation: u32,
}

impl<D: Device> Log<D> {
    /// Continues the log at `resume`. The caller has marked the segments that are in use.
    ///
    /// # Errors
    /// As [`LogStore::append`](flexlog_protocol::media::LogStore::append).
    pub(crate) fn resume(
        device: D,
        segments: Segments,
        what: String,
        superblock: Superblock,
        limit_bytes: u64,
        resume: Resume,
    ) -> Result<Self, StoreError> {
        let segment_bytes = superblock.segment_bytes as u32;
        let max_segments = (limit_bytes.saturating_sub(HEAD_BYTES) / superblock.segment_bytes) as usize;
        let mut log = Self {
            device,
            segments,
            what,
            superblock,
            seed: layout::seed(superblock.store),
            segment_bytes,
            max_segments,
            head: 0,
            base: HEAD_BYTES,
            next: resume.end,
            previous_end: LogAddress::default(),
            fenced: resume.fenced,
            fence_in_flight: None,
            next_generation: resume.next_generation,
            generation_limit: superblock.generation_limit,
            superblock_write: None,
            durable_segments: superblock.segments,
            failed: Failure::default(),
            bad_slots: BTreeSet::new(),
            medium_full: false,
            min_free: 1,
            buffer: Vec::new(),
            buffered_at: 0,
            entry_start: 0,
        };
        log.check_bad_blocks();
        match resume.head.filter(|head| !log.bad_slots.contains(head)) {
            Some(head) => {
                log.head = head;
                log.base = layout::start_of(head, superblock.segment_bytes);
                log.buffered_at = log.next_at();
            }
            None if log.segments.free() == 0 && log.segments.len() >= log.max_segments => {
                // Repeated crashes have used up a full area. Exceeding the limit by a segment is better than not
                // opening.
                log.max_segments = log.segments.len() + 1;
                log.roll()?;
                log.max_segments -= 1;
            }
            None => log.roll()?,
        }
        Ok(log)
    }

    /// The slot of the head segment.
    #[inline]
    pub(crate) fn head(&self) -> usize {
        self.head
    }

    /// The address of the next entry, unless it starts a new segment.
    #[inline]
    pub(crate) fn next(&self) -> LogAddress {
        self.next
    }

    /// The end of the last entry that a caller wrote. Ignores a segment's first entry, since no fence is started for
    /// that alone.
    pub(crate) fn end(&self) -> LogAddress {
        if self.next.offset as usize == FIRST_ENTRY { self.previous_end } else { self.next }
    }

    /// The address below which the log is durable.
    #[inline]
    pub(crate) fn durable(&self) -> LogAddress {
        self.fenced
    }

    /// The area offset of the next entry.
    #[inline]
    pub(crate) fn next_at(&self) -> u64 {
        self.base + u64::from(self.next.offset)
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        u64::from(self.segment_bytes)
    }

    /// The number of usable segments at the area's limit.
    pub(crate) fn max_segments(&self) -> usize {
        self.max_segments.saturating_sub(self.segments.retired())
    }

    /// Segments that are free, or that the area may still grow by.
    pub(crate) fn available(&self) -> usize {
        let growth = if self.medium_full { 0 } else { self.max_segments.saturating_sub(self.segments.len()) };
        self.segments.free() + growth
    }

    /// Bytes left in the head segment.
    pub(crate) fn head_bytes_left(&self) -> u64 {
        u64::from(self.segment_bytes - self.next.offset)
    }

    /// The maximum size of an entry.
    pub(crate) fn capacity(&self) -> usize {
        self.segment_bytes as usize - FIRST_ENTRY
    }

    /// The slot of the segment that contains an area offset.
    #[inline]
    pub(crate) fn slot_of(&self, at: u64) -> usize {
        layout::slot_of(at, self.segment_bytes())
    }

    /// The segment that contains an area offset.
    #[inline]
    pub(crate) fn segment_of(&mut self, at: u64) -> &mut Segment {
        self.segments.get_mut(self.slot_of(at))
    }

    /// Converts an area offset to a log address.
    pub(crate) fn address_of(&self, at: u64) -> LogAddress {
        let slot = self.slot_of(at);
        let offset = at - layout::start_of(slot, self.segment_bytes());
        LogAddress::new(self.segments.get(slot).generation, offset as u32)
    }

    #[inline]
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.failed.check().map_err(|source| StoreError::Failed { what: self.what.clone(), source })
    }

    #[cold]
    pub(crate) fn fail(&mut self, error: &io::Error) -> StoreError {
        StoreError::Failed { what: self.what.clone(), source: self.failed.note(error.kind(), error.to_string()) }
    }

    #[cold]
    pub(crate) fn full_error(&self) -> StoreError {
        StoreError::Full {
            what: self.what.clone(),
            used: self.segments.used() as u64 * self.segment_bytes(),
            limit: self.max_segments() as u64 * self.segment_bytes(),
        }
    }

    /// Ensures space for an entry of `len` bytes, with `min_free` free segments left over.
    ///
    /// # Errors
    /// `Full`, in which case nothing was written, or `Failed`.
    #[inline]
    pub(crate) fn ensure_space(&mut self, len: usize, min_free: usize) -> Result<(), StoreError> {
        let fits = self.fits(len);
        if fits && self.segments.free() >= min_free { Ok(()) } else { self.find_space(len, min_free, fits) }
    }

    #[cold]
    fn find_space(&mut self, len: usize, min_free: usize, fits: bool) -> Result<(), StoreError> {
        if padded(len) > self.capacity() {
            return Err(self.full_error());
        }
        if self.try_provide_free(min_free + usize::from(!fits))? {
            if fits { Ok(()) } else { self.roll() }
        } else {
            Err(self.full_error())
        }
    }

    /// Whether an entry of `len` bytes fits into the head segment.
    #[inline]
    pub(crate) fn fits(&self, len: usize) -> bool {
        self.next.offset as usize + padded(len) <= self.segment_bytes as usize
    }

    /// Ensures space for an entry of `len` bytes that may use the reserve. The last free segment is kept for the next
    /// opening, which may be unable to continue in the current one.
    ///
    /// # Errors
    /// As [`Log::ensure_space`].
    #[inline]
    pub(crate) fn ensure_space_in_reserve(&mut self, len: usize) -> Result<(), StoreError> {
        let fits = self.fits(len);
        if fits { Ok(()) } else { self.find_space(len, self.min_free, fits) }
    }

    /// Tries to provide `count` free segments. Returns whether it succeeded.
    pub(crate) fn try_provide_free(&mut self, count: usize) -> Result<bool, StoreError> {
        if self.segments.free() < count {
            self.fenced()?;
        }
        while self.segments.free() < count && self.segments.len() < self.max_segments && self.add_segment()? {}
        Ok(self.segments.free() >= count)
    }

    /// Allocates the segment that later entries will need while the medium still has the space. Staging does the same,
    /// but removals and trims write entries without it.
    #[inline]
    pub(crate) fn keep_segment_for_entries(&mut self) -> Result<(), StoreError> {
        if self.segments.free() + self.segments.pending_free() <= self.min_free && !self.medium_full {
            self.try_provide_free(self.min_free + 1)?;
        }
        Ok(())
    }

    /// Grows the area by one segment, regardless of its limit. Returns whether the medium had the space.
    pub(crate) fn add_segment(&mut self) -> Result<bool, StoreError> {
        let segments = self.segments.len() + 1;
        match self.grow_device(HEAD_BYTES + segments as u64 * self.segment_bytes()) {
            Ok(()) => {
                self.medium_full = false;
                self.segments.grow(segments);
            }
            Err(error) if is_full(&error) => self.medium_full = true,
            Err(error) => return Err(self.fail(&error)),
        }
        Ok(!self.medium_full)
    }

    /// Only the segments that no store can work without may come from the reserve of the file system.
    fn grow_device(&mut self, len: u64) -> io::Result<()> {
        let is_essential = (self.segments.len() as u64) < MIN_AREA_SEGMENTS || self.segments.free() == 0;
        if !is_essential && !self.device.leaves_reserve(len) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.device.grow(len)
    }

    /// Whether the medium refused the last attempt to grow.
    pub(crate) fn is_medium_full(&self) -> bool {
        self.medium_full
    }

    /// Retries growth on a medium that was full. Returns whether it provided another segment. The next write reports
    /// any other error.
    pub(crate) fn retry_growth(&mut self) -> bool {
        self.medium_full && self.try_provide_free(self.segments.free() + 1).unwrap_or(false)
    }

    /// Grows the area by about the `len` bytes just written, if the next segment will need that to leave `min_free`
    /// free. Allocating a whole segment at once would stall one append for milliseconds.
    #[inline]
    pub(crate) fn grow_ahead(&mut self, len: usize, min_free: usize) {
        if self.segments.free() > min_free || self.segments.len() >= self.max_segments {
            return;
        }
        let step = self.growth_step();
        let steps = self.next.offset / step - self.next.offset.saturating_sub(padded(len) as u32) / step;
        if steps > 0 {
            self.grow_by(u64::from(steps) * u64::from(step));
        }
    }

    fn growth_step(&self) -> u32 {
        (self.segment_bytes / GROWTH_STEPS).max(4096)
    }

    /// Grows the area by a small step unless `count` segments are free. Returns whether they are.
    pub(crate) fn grow_towards(&mut self, count: usize) -> bool {
        if self.segments.free() < count && self.segments.len() < self.max_segments {
            self.grow_by(self.growth_step().into());
        }
        self.segments.free() >= count
    }

    #[cold]
    fn grow_by(&mut self, bytes: u64) {
        let segments = self.segments.len() + 1;
        let target_len = HEAD_BYTES + segments as u64 * self.segment_bytes();
        let len = (self.device.len() + bytes).min(target_len);
        match self.grow_device(len) {
            Ok(()) if len == target_len => self.segments.grow(segments),
            Ok(()) => {}
            // The error is reported to the write that needs the segment.
            Err(error) => self.medium_full |= is_full(&error),
        }
    }

    /// Closes the head segment and continues in a free one.
    pub(crate) fn roll(&mut self) -> Result<(), StoreError> {
        if self.segments.free() == 0 && !self.try_provide_free(1)? {
            return Err(self.full_error());
        }
        let generation = self.allocate_generation()?;
        self.flush()?;
        let Some(slot) = self.segments.allocate(generation) else { return Err(self.full_error()) };
        let previous_end = std::mem::replace(&mut self.next, LogAddress::new(generation, 0));
        self.previous_end = previous_end;
        self.head = slot;
        self.base = layout::start_of(slot, self.segment_bytes());
        self.buffered_at = self.base;
        Continue { slot: slot as u32, previous_end }.put(self.begin());
        self.finish(Kind::Continue)
    }

    /// Allocates an unused generation below the durable limit.
    fn allocate_generation(&mut self) -> Result<u32, StoreError> {
        loop {
            if self.superblock_write.is_none() && self.generation_limit - self.next_generation < GENERATION_STEP / 2 {
                let Some(limit) = self.superblock.generation_limit.checked_add(GENERATION_STEP) else {
                    let used_up =
                        io::Error::other("the area's segments were used 2^32 times; move the replica to a new one");
                    return Err(self.fail(&used_up));
                };
                // The next fence covers this. No write waits unless half of the step is used up before then.
                self.superblock.generation_limit = limit;
                self.write_superblock()?;
            }
            if self.next_generation < self.generation_limit {
                self.next_generation += 1;
                return Ok(self.next_generation - 1);
            }
            self.wait_for_a_fence()?;
        }
    }

    pub(crate) fn wait_for_a_fence(&mut self) -> Result<(), StoreError> {
        let fence = match self.fence_in_flight {
            Some((fence, ..)) => fence,
            None => self.fence()?,
        };
        self.wait(fence)
    }

    fn write_superblock(&mut self) -> Result<(), StoreError> {
        self.superblock.sequence += 1;
        let bytes = self.superblock.encode();
        self.device.write(self.superblock.offset(), &[&bytes]).map_err(|error| self.fail(&error))?;
        self.superblock_write = Some(None);
        Ok(())
    }

    /// Rewrites the superblock to record that this opening began but was not counted. Writes both copies, so that
    /// damage to one is harmless.
    pub(crate) fn retract(&mut self) -> Result<(), StoreError> {
        self.superblock.opened = self.superblock.opened.saturating_sub(1);
        self.superblock.intent = true;
        for _ in 0..2 {
            self.write_superblock()?;
            let fence = self.fence()?;
            self.wait(fence)?;
        }
        Ok(())
    }

    /// Starts an entry, for which there must be space. The caller appends its body, or the head of it, to the returned
    /// buffer.
    #[inline]
    pub(crate) fn begin(&mut self) -> &mut Vec<u8> {
        self.entry_start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; ENTRY_HEADER]);
        &mut self.buffer
    }

    /// The length so far of the entry being built.
    #[inline]
    pub(crate) fn entry_len(&self) -> usize {
        self.buffer.len() - self.entry_start
    }

    /// Finishes an entry that is entirely in the buffer.
    #[inline]
    pub(crate) fn finish(&mut self, kind: Kind) -> Result<(), StoreError> {
        self.finish_with(kind, self.entry_len(), &[]).map(drop)
    }

    /// Finishes an entry of `len` bytes by adding its records. Its head, which the checksum covers, is in the buffer.
    /// Returns the entry's area offset.
    #[inline(always)]
    pub(crate) fn finish_with(&mut self, kind: Kind, len: usize, records: &[Record]) -> Result<u64, StoreError> {
        let at = self.next_at();
        let head = &mut self.buffer[self.entry_start..];
        layout::finish_head(head, kind, (len - ENTRY_HEADER) as u32, self.next, self.fenced, self.seed, head.len());
        self.next.offset += padded(len) as u32;
        self.segments.get_mut(self.head).end = self.next.offset;
        for record in records {
            codec::put_record_head(&mut self.buffer, record);
            let payload = record.payload();
            if payload.len() <= MAX_BUFFERED_PAYLOAD && self.buffer.len() <= BUFFER_BYTES {
                self.buffer.extend_from_slice(payload);
            } else {
                self.write_buffer(payload)?;
            }
        }
        if self.buffer.is_empty() {
            // The zeros after the last write serve as its padding.
            self.buffered_at = self.next_at();
            return Ok(at);
        }
        // Append eight zeros and truncate, because a fill of variable length would cost a function call.
        self.buffer.extend_from_slice(&[0; 8]);
        self.buffer.truncate((self.next_at() - self.buffered_at) as usize);
        if self.buffered_at > at || self.buffer.len() > BUFFER_BYTES {
            self.write_buffer(&[])?;
        }
        Ok(at)
    }

    /// The buffered bytes from the area offset `at` on, if the device does not have that offset yet.
    #[inline]
    pub(crate) fn buffered(&self, at: u64) -> Option<&[u8]> {
        let from = usize::try_from(at.checked_sub(self.buffered_at)?).ok()?;
        self.buffer.get(from..).filter(|bytes| !bytes.is_empty())
    }

    /// Writes the buffer to the device.
    #[inline]
    fn flush(&mut self) -> Result<(), StoreError> {
        if self.buffer.is_empty() { Ok(()) } else { self.write_buffer(&[]) }
    }

    /// Writes the buffer, `rest`, and zeros up to the next cache line, so that no write loads a partial line. The next
    /// write starts within the zeros. After a failure the buffer is kept for reads.
    fn write_buffer(&mut self, rest: &[u8]) -> Result<(), StoreError> {
        let end = self.buffered_at + (self.buffer.len() + rest.len()) as u64;
        let pad = &ZEROS[..(end.next_multiple_of(LINE as u64) - end) as usize];
        self.device.write(self.buffered_at, &[&self.buffer, rest, pad]).map_err(|error| self.fail(&error))?;
        self.buffer.clear();
        self.buffered_at = end;
        Ok(())
    }

    #[inline]
    pub(crate) fn fence(&mut self) -> Result<FenceId, StoreError> {
        self.check()?;
        self.flush()?;
        if self.durable_segments > self.superblock.segments && self.superblock_write.is_none() {
            self.superblock.segments = self.durable_segments;
            self.write_superblock()?;
        }
        let started = self.device.fence().and_then(|fence| Ok((fence, self.device.fenced()?)));
        let (fence, done) = started.map_err(|error| self.fail(&error))?;
        if let Some(covered) = &mut self.superblock_write {
            covered.get_or_insert(fence);
        }
        self.fence_in_flight = Some((fence, self.next, self.head));
        self.on_fence_done(done);
        Ok(fence)
    }

    #[inline]
    fn on_fence_done(&mut self, done: FenceId) {
        if let Some((fence, address, head)) = self.fence_in_flight
            && fence <= done
        {
            self.fenced = address;
            self.fence_in_flight = None;
            if self.segments.free_up_to(address) > 0 {
                self.check_bad_blocks();
            }
            // The fence has also made the file's length durable up to this segment.
            self.durable_segments = self.durable_segments.max(head as u32 + 1);
        }
        if let Some(Some(fence)) = self.superblock_write
            && fence <= done
        {
            self.generation_limit = self.superblock.generation_limit;
            self.superblock_write = None;
        }
    }

    #[inline]
    pub(crate) fn fenced(&mut self) -> Result<FenceId, StoreError> {
        self.check()?;
        let done = self.device.fenced().map_err(|error| self.fail(&error))?;
        self.on_fence_done(done);
        Ok(done)
    }

    pub(crate) fn wait(&mut self, fence: FenceId) -> Result<(), StoreError> {
        self.check()?;
        self.device.wait(fence).map_err(|error| self.fail(&error))?;
        self.fenced().map(|_| ())
    }
}
