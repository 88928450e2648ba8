//! The writing end of the log: appends entries, starts new segments, and tracks what is fenced.
//!
//! It keeps to three rules that recovery relies on. An entry's `fenced` names only what a done fence covered. A
//! segment's generation is below a limit that was durable before. The first entry of a segment names the segment before
//! it and where that one ended.

use std::io;

use flexlog_protocol::Record;
use flexlog_protocol::media::{Device, FenceId, StoreError};

use crate::codec::{self, CONTINUE, Continue};
use crate::device::Failure;
use crate::layout::{self, ENTRY_HEADER, HEAD_BYTES, Kind, LINE, LogAddress, ZEROS, padded};
use crate::segments::{Segment, Segments};
use crate::superblock::Superblock;

/// Bytes of the first entry of a segment.
pub(crate) const FIRST_ENTRY: usize = padded(ENTRY_HEADER + CONTINUE);
/// By how much the limit of generations is raised at a time.
pub(crate) const GENERATIONS: u32 = 256;

/// The buffer is handed to the device when it has more than this.
const BUFFERED: usize = 4096;
/// Payloads up to this long are copied to the buffer, which costs less than a write of their own.
const SMALL: usize = 512;
/// The area grows by this part of a segment at a time.
const STEPS: u32 = 64;

/// The writer of the store's log: appends entries, starts segments and tracks how far the log is durable.
#[derive(Debug)]
pub(crate) struct Log<D> {
    pub(crate) device: D,
    pub(crate) segments: Segments,
    /// Human-readable: the area's path.
    pub(crate) what: String,
    superblock: Superblock,
    seed: u32,
    segment_bytes: u32,
    max_segments: usize,
    /// The segment that is written, its slot in the area, and where in it the next entry goes.
    head: usize,
    base: u64,
    next: LogAddress,
    /// Where the segment before that ended.
    before: LogAddress,
    fenced: LogAddress,
    /// The fence under way, where the log ended when it was started, and the segment of that address.
    under_way: Option<(FenceId, LogAddress, usize)>,
    next_generation: u32,
    /// No segment may have this generation until a superblock that says more is durable.
    generation_limit: u32,
    /// A superblock was written, with this fence behind it once one was started. Until that is done there is no other:
    /// one of the two copies must be whole at any time.
    renewing: Option<Option<FenceId>>,
    /// The area is so many segments long, and that is durable.
    durable_segments: u32,
    failed: Failure,
    /// The medium refused to give more; asked again when there is need.
    medium_full: bool,
    /// Free segments that entries other than staged ones leave alone.
    pub(crate) keep: usize,
    /// Entries that the device was not given yet, all that stand between `buffered_at` and `next`. Two writes that share
    /// a line would have the second wait for the first, so small entries go along with what follows them. A finished
    /// entry is in it as a whole, or not at all.
    buffer: Vec<u8>,
    buffered_at: u64,
    /// Where in the buffer the entry begins that is being put together.
    begun: usize,
}

/// Where the log goes on after recovery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resume {
    /// Where it ends; generation 0 for an empty one.
    pub(crate) end: LogAddress,
    /// The segment of that address, where the next entry may go right there.
    pub(crate) head: Option<usize>,
    /// Below this all is durable.
    pub(crate) fenced: LogAddress,
    /// No segment has this generation or one above it.
    pub(crate) next_generation: u32,
}

impl<D: Device> Log<D> {
    /// Goes on at `resume`. The caller has marked the segments that are in use.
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
            before: LogAddress::default(),
            fenced: resume.fenced,
            under_way: None,
            next_generation: resume.next_generation,
            generation_limit: superblock.generation_limit,
            renewing: None,
            durable_segments: superblock.segments,
            failed: Failure::default(),
            medium_full: false,
            keep: 1,
            buffer: Vec::new(),
            buffered_at: 0,
            begun: 0,
        };
        match resume.head {
            Some(head) => {
                log.head = head;
                log.base = layout::start_of(head, superblock.segment_bytes);
                log.buffered_at = log.next_at();
            }
            None if log.segments.free() == 0 && log.segments.len() >= log.max_segments => {
                // Crash after crash while the area was full: rather a segment beyond the limit than no store.
                log.max_segments = log.segments.len() + 1;
                log.roll()?;
                log.max_segments -= 1;
            }
            None => log.roll()?,
        }
        Ok(log)
    }

    /// The segment that is written.
    #[inline]
    pub(crate) fn head(&self) -> usize {
        self.head
    }

    /// Where the next entry goes, unless it begins a segment.
    #[inline]
    pub(crate) fn next(&self) -> LogAddress {
        self.next
    }

    /// The end of the last entry that a caller asked for: no fence is started for one that only begins a segment.
    pub(crate) fn end(&self) -> LogAddress {
        if self.next.offset as usize == FIRST_ENTRY { self.before } else { self.next }
    }

    /// Below this all is durable.
    #[inline]
    pub(crate) fn durable(&self) -> LogAddress {
        self.fenced
    }

    /// The byte of the area at which the next entry begins.
    #[inline]
    pub(crate) fn next_at(&self) -> u64 {
        self.base + u64::from(self.next.offset)
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        u64::from(self.segment_bytes)
    }

    pub(crate) fn max_segments(&self) -> usize {
        self.max_segments
    }

    /// Segments that are free, or that the area may still grow by.
    pub(crate) fn available(&self) -> usize {
        let growth = if self.medium_full { 0 } else { self.max_segments.saturating_sub(self.segments.len()) };
        self.segments.free() + growth
    }

    /// Bytes that are left of the segment that is written.
    pub(crate) fn rest(&self) -> u64 {
        u64::from(self.segment_bytes - self.next.offset)
    }

    /// The most bytes of an entry.
    pub(crate) fn capacity(&self) -> usize {
        self.segment_bytes as usize - FIRST_ENTRY
    }

    /// The slot of a byte of the area.
    #[inline]
    pub(crate) fn slot_of(&self, at: u64) -> usize {
        layout::slot_of(at, self.segment_bytes())
    }

    /// The segment that a byte of the area is in.
    #[inline]
    pub(crate) fn segment_of(&mut self, at: u64) -> &mut Segment {
        self.segments.get_mut(self.slot_of(at))
    }

    /// The log address of a byte of the area.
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
    pub(crate) fn full(&self) -> StoreError {
        StoreError::Full {
            what: self.what.clone(),
            used: self.segments.used() as u64 * self.segment_bytes(),
            limit: self.max_segments as u64 * self.segment_bytes(),
        }
    }

    /// Makes sure that an entry of `len` bytes can be put, and that `keep` free segments are left then.
    ///
    /// # Errors
    /// `Full`, and then nothing was written; `Failed`.
    #[inline]
    pub(crate) fn make_room(&mut self, len: usize, keep: usize) -> Result<(), StoreError> {
        let fits = self.fits(len);
        if fits && self.segments.free() >= keep { Ok(()) } else { self.find_room(len, keep, fits) }
    }

    #[cold]
    fn find_room(&mut self, len: usize, keep: usize, fits: bool) -> Result<(), StoreError> {
        if padded(len) > self.capacity() {
            return Err(self.full());
        }
        if self.want_free(keep + usize::from(!fits))? {
            if fits { Ok(()) } else { self.roll() }
        } else {
            Err(self.full())
        }
    }

    /// Whether an entry of `len` bytes can be put without another segment.
    #[inline]
    pub(crate) fn fits(&self, len: usize) -> bool {
        self.next.offset as usize + padded(len) <= self.segment_bytes as usize
    }

    /// Makes sure that an entry of `len` bytes other than a staged one can be put. The last free segment is kept for the
    /// next opening, which may not be able to go on in the current one.
    ///
    /// # Errors
    /// As [`Log::make_room`].
    #[inline]
    pub(crate) fn make_room_in_reserve(&mut self, len: usize) -> Result<(), StoreError> {
        let fits = self.fits(len);
        if fits { Ok(()) } else { self.find_room(len, self.keep, fits) }
    }

    /// Tries to have so many free segments. Returns whether there are.
    pub(crate) fn want_free(&mut self, count: usize) -> Result<bool, StoreError> {
        if self.segments.free() < count {
            self.fenced()?;
        }
        while self.segments.free() < count && self.segments.len() < self.max_segments && self.add_segment()? {}
        Ok(self.segments.free() >= count)
    }

    /// Grows the area by one segment, regardless of its limit. Returns whether the medium had the space.
    pub(crate) fn add_segment(&mut self) -> Result<bool, StoreError> {
        let segments = self.segments.len() + 1;
        match self.device.grow(HEAD_BYTES + segments as u64 * self.segment_bytes()) {
            Ok(()) => {
                self.medium_full = false;
                self.segments.grow(segments);
            }
            Err(error) if is_full(&error) => self.medium_full = true,
            Err(error) => return Err(self.fail(&error)),
        }
        Ok(!self.medium_full)
    }

    /// Whether the medium refused the last attempt to grow.
    pub(crate) fn is_medium_full(&self) -> bool {
        self.medium_full
    }

    /// Whether a medium that had no space left gives another segment by now. What else is wrong with it is told with the next
    /// write.
    pub(crate) fn finds_space(&mut self) -> bool {
        self.medium_full && self.want_free(self.segments.free() + 1).unwrap_or(false)
    }

    /// Has the area grow by about as much as the last `len` bytes took, where the next segment needs it to keep `keep`
    /// free. Allocating a whole segment at once would make one append wait for milliseconds.
    #[inline]
    pub(crate) fn grow_ahead(&mut self, len: usize, keep: usize) {
        if self.segments.free() > keep || self.segments.len() >= self.max_segments {
            return;
        }
        let step = (self.segment_bytes / STEPS).max(4096);
        let steps = self.next.offset / step - self.next.offset.saturating_sub(padded(len) as u32) / step;
        if steps > 0 {
            self.grow_by(u64::from(steps) * u64::from(step));
        }
    }

    #[cold]
    fn grow_by(&mut self, bytes: u64) {
        let segments = self.segments.len() + 1;
        let whole = HEAD_BYTES + segments as u64 * self.segment_bytes();
        let len = (self.device.len() + bytes).min(whole);
        match self.device.grow(len) {
            Ok(()) if len == whole => self.segments.grow(segments),
            Ok(()) => {}
            // The error is reported to the write that needs the segment.
            Err(error) => self.medium_full |= is_full(&error),
        }
    }

    /// Goes on in a free segment.
    pub(crate) fn roll(&mut self) -> Result<(), StoreError> {
        if self.segments.free() == 0 && !self.want_free(1)? {
            return Err(self.full());
        }
        let generation = self.generation()?;
        self.flush()?;
        let Some(slot) = self.segments.take(generation) else { return Err(self.full()) };
        let before = std::mem::replace(&mut self.next, LogAddress::new(generation, 0));
        self.before = before;
        self.head = slot;
        self.base = layout::start_of(slot, self.segment_bytes());
        self.buffered_at = self.base;
        Continue { slot: slot as u32, before }.put(self.begin());
        self.finish(Kind::Continue)
    }

    /// A generation that was never used, below the durable limit.
    fn generation(&mut self) -> Result<u32, StoreError> {
        loop {
            if self.renewing.is_none() && self.generation_limit - self.next_generation < GENERATIONS / 2 {
                let Some(limit) = self.superblock.generation_limit.checked_add(GENERATIONS) else {
                    let used_up =
                        io::Error::other("the area's segments were used 2^32 times; move the replica to a new one");
                    return Err(self.fail(&used_up));
                };
                // Rides on the next fence. No write waits for it unless half of the step is used up before that.
                self.superblock.generation_limit = limit;
                self.renew_superblock()?;
            }
            if self.next_generation < self.generation_limit {
                self.next_generation += 1;
                return Ok(self.next_generation - 1);
            }
            self.wait_for_a_fence()?;
        }
    }

    fn wait_for_a_fence(&mut self) -> Result<(), StoreError> {
        let fence = match self.under_way {
            Some((fence, ..)) => fence,
            None => self.fence()?,
        };
        self.wait(fence)
    }

    /// Has both copies of the superblock say this version at least, durably, before anything of it is written.
    pub(crate) fn require_version(&mut self, version: u32) -> Result<(), StoreError> {
        if self.superblock.version >= version {
            return Ok(());
        }
        self.check()?;
        self.superblock.version = version;
        let both = self.superblock.sequence + 2;
        while self.renewing.is_some() || self.superblock.sequence < both {
            if self.renewing.is_none() {
                self.renew_superblock()?;
            }
            self.wait_for_a_fence()?;
        }
        Ok(())
    }

    fn renew_superblock(&mut self) -> Result<(), StoreError> {
        self.superblock.sequence += 1;
        let bytes = self.superblock.encode();
        self.device.write(self.superblock.offset(), &[&bytes]).map_err(|error| self.fail(&error))?;
        self.renewing = Some(None);
        Ok(())
    }

    /// The superblock says that this opening has begun and was not counted. Both copies do, as damage to one is no harm then.
    pub(crate) fn retract(&mut self) -> Result<(), StoreError> {
        self.superblock.opened = self.superblock.opened.saturating_sub(1);
        self.superblock.intent = true;
        for _ in 0..2 {
            self.renew_superblock()?;
            let fence = self.fence()?;
            self.wait(fence)?;
        }
        Ok(())
    }

    /// Begins an entry that there is room for: its body, or the first part of it, goes behind what is in the buffer.
    #[inline]
    pub(crate) fn begin(&mut self) -> &mut Vec<u8> {
        self.begun = self.buffer.len();
        self.buffer.extend_from_slice(&[0; ENTRY_HEADER]);
        &mut self.buffer
    }

    /// Bytes of the entry that was begun.
    #[inline]
    pub(crate) fn begun(&self) -> usize {
        self.buffer.len() - self.begun
    }

    /// Ends an entry that is in the buffer as a whole.
    #[inline]
    pub(crate) fn finish(&mut self, kind: Kind) -> Result<(), StoreError> {
        self.finish_with(kind, self.begun(), &[]).map(drop)
    }

    /// Ends an entry of `len` bytes with its records. Its head, which the checksum covers, is in the buffer. Returns the
    /// byte of the area that it begins at.
    #[inline(always)]
    pub(crate) fn finish_with(&mut self, kind: Kind, len: usize, records: &[Record]) -> Result<u64, StoreError> {
        let at = self.next_at();
        let head = &mut self.buffer[self.begun..];
        layout::finish_head(head, kind, (len - ENTRY_HEADER) as u32, self.next, self.fenced, self.seed, head.len());
        self.next.offset += padded(len) as u32;
        self.segments.get_mut(self.head).end = self.next.offset;
        for record in records {
            codec::put_record_head(&mut self.buffer, record);
            let payload = record.payload();
            if payload.len() <= SMALL && self.buffer.len() <= BUFFERED {
                self.buffer.extend_from_slice(payload);
            } else {
                self.hand_over(payload)?;
            }
        }
        if self.buffer.is_empty() {
            // The zeros behind the last write are its padding.
            self.buffered_at = self.next_at();
            return Ok(at);
        }
        // Eight zeros and a cut, as a length that is not known beforehand would take a call.
        self.buffer.extend_from_slice(&[0; 8]);
        self.buffer.truncate((self.next_at() - self.buffered_at) as usize);
        if self.buffered_at > at || self.buffer.len() > BUFFERED {
            self.hand_over(&[])?;
        }
        Ok(at)
    }

    /// What is in the buffer from a byte of the area on, if that byte is: the device does not have it yet.
    #[inline]
    pub(crate) fn buffered(&self, at: u64) -> Option<&[u8]> {
        let from = usize::try_from(at.checked_sub(self.buffered_at)?).ok()?;
        self.buffer.get(from..).filter(|bytes| !bytes.is_empty())
    }

    /// Gives the device what is in the buffer.
    #[inline]
    fn flush(&mut self) -> Result<(), StoreError> {
        if self.buffer.is_empty() { Ok(()) } else { self.hand_over(&[]) }
    }

    /// Gives the device what is in the buffer, `rest`, and zeros up to the next line, so that no write has to load the rest
    /// of a line. The next write begins within the zeros. Where it fails the buffer stays, to be read.
    fn hand_over(&mut self, rest: &[u8]) -> Result<(), StoreError> {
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
        if self.durable_segments > self.superblock.segments && self.renewing.is_none() {
            self.superblock.segments = self.durable_segments;
            self.renew_superblock()?;
        }
        let started = self.device.fence().and_then(|fence| Ok((fence, self.device.fenced()?)));
        let (fence, done) = started.map_err(|error| self.fail(&error))?;
        if let Some(covered) = &mut self.renewing {
            covered.get_or_insert(fence);
        }
        self.under_way = Some((fence, self.next, self.head));
        self.done(done);
        Ok(fence)
    }

    #[inline]
    fn done(&mut self, done: FenceId) {
        if let Some((fence, address, head)) = self.under_way
            && fence <= done
        {
            self.fenced = address;
            self.under_way = None;
            self.segments.fenced(address);
            // The file is as long as that, or the fence had nothing to cover.
            self.durable_segments = self.durable_segments.max(head as u32 + 1);
        }
        if let Some(Some(fence)) = self.renewing
            && fence <= done
        {
            self.generation_limit = self.superblock.generation_limit;
            self.renewing = None;
        }
    }

    #[inline]
    pub(crate) fn fenced(&mut self) -> Result<FenceId, StoreError> {
        self.check()?;
        let done = self.device.fenced().map_err(|error| self.fail(&error))?;
        self.done(done);
        Ok(done)
    }

    pub(crate) fn wait(&mut self, fence: FenceId) -> Result<(), StoreError> {
        self.check()?;
        self.device.wait(fence).map_err(|error| self.fail(&error))?;
        self.fenced().map(|_| ())
    }
}

/// Whether the medium has no room, as opposed to being broken.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}
