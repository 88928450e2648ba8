//! The `mmap` device: an area on persistent memory or tmpfs, mapped into memory.
//!
//! On persistent memory a write is durable once its cache lines are flushed and fenced, without a system call. A file
//! there is mapped with `MAP_SYNC`: the kernel makes a page writable only once the metadata that leads to it, including
//! the file's length, is durable. A devdax device has no metadata, and a fixed size. tmpfs gets the same instructions
//! in the same order, but its data survives only the process.
//!
//! The whole limit is mapped up front (address space, not memory), so growing never moves the mapping. Unallocated
//! parts of the file are never touched, so a full file system causes an error, not a signal.
//!
//! A write that ends on a cache line boundary, as all of the log's do, is streamed past the cache however short it is.
//! A copy of its last line is kept, so that the next write can start in it without loading it: a plain store to a line
//! that was just streamed was measured at 500 ns, and streaming it again at 110 ns. Other writes are copied and written
//! back.
//!
//! If lines are written back by msync (`FLEXLOG_FLUSH=msync`, or an unknown processor), a fence can fail. That is
//! final: the device then serves only reads. The same holds for a write to a lost page (`sigbus.rs`) that cannot be
//! replaced (`bad_blocks.rs`).
//!
//! `ReadMap` is the mapping through which the `file` device reads, and `MappedFile` that of a small side file.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{Ordering, compiler_fence};

use flexlog_protocol::media::{AreaReader, Device, FenceId};
use memmap2::{Advice, MmapOptions, MmapRaw};

use super::dax::{self, Devdax};
use super::persist::{Flush, LINE, Persist};
use super::sigbus::SigbusGuard;
use super::space::{allocate, allocate_written, fill_holes, leaves_reserve};
use super::{AreaFile, Failure, FsKind, bad_blocks, fs_kind};

/// Pages are faulted in this much at a time, so that no write waits for long.
const CHUNK: u64 = 256 << 10;

/// Extra address space after the limit, for a store that must exceed it.
const EXTRA_ADDRESS_SPACE: u64 = 64 << 20;

const NO_LINE: u64 = u64::MAX;

/// Options for mapping an area.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The size that the area may grow to. Growing far beyond it fails with `StorageFull`.
    pub limit: u64,
    /// Fault in pages on allocation instead of on their first write. For benchmarks.
    pub prefault: bool,
}

/// The memory that holds a mapped area.
#[derive(PartialEq, Eq, Debug)]
enum Medium {
    Tmpfs,
    DaxFile,
    Devdax(Devdax),
}

impl Medium {
    /// Refuses a medium on which `flush` and a memory fence do not make a write durable.
    fn of(area: &AreaFile, flush: Flush) -> io::Result<Self> {
        let why = if let Some(device) = Devdax::at(&area.path) {
            if flush != Flush::Msync {
                return Ok(Self::Devdax(device));
            }
            "is a devdax device, which msync cannot flush; unset FLEXLOG_FLUSH on x86-64, and use a build with the \
             feature pmem2 on other processors"
        } else if !area.file.metadata()?.is_file() {
            "is neither a file nor a devdax device that /sys lists; correct the link, or mount /sys"
        } else if fs_kind(&area.file)? == FsKind::Memory {
            return Ok(Self::Tmpfs);
        } else if supports_map_sync(&area.file) {
            return Ok(Self::DaxFile);
        } else {
            "is not on tmpfs or ramfs, nor on a DAX file system with MAP_SYNC, so a mapping would not be durable at a \
             memory fence; use the file device"
        };
        Err(io::Error::new(io::ErrorKind::Unsupported, format!("{} {why}", area.path.display())))
    }
}

/// Without `MAP_SHARED_VALIDATE` the kernel would ignore a `MAP_SYNC` that it cannot honor.
const SYNC_FLAGS: libc::c_int = libc::MAP_SHARED_VALIDATE | libc::MAP_SYNC;

/// Whether flushing cache lines is enough to make a write to `file` durable. DAX alone does not imply it: virtio-pmem
/// and virtiofs map the host's page cache.
pub(super) fn supports_map_sync(file: &File) -> bool {
    // SAFETY: the kernel chooses an unused address, and the mapping is removed without being accessed.
    unsafe {
        let at = libc::mmap(std::ptr::null_mut(), 1, libc::PROT_READ, SYNC_FLAGS, file.as_raw_fd(), 0);
        at != libc::MAP_FAILED && libc::munmap(at, 1) == 0
    }
}

/// Replaces a new mapping of `file` by one with `MAP_SYNC`, for which memmap2 has no option.
fn with_map_sync(map: MmapRaw, file: &File) -> io::Result<MmapRaw> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = SYNC_FLAGS | libc::MAP_FIXED;
    // SAFETY: `map` owns exactly this range, nothing refers to it yet, and it maps the same bytes afterwards.
    let at = unsafe { libc::mmap(map.as_mut_ptr().cast(), map.len(), access, flags, file.as_raw_fd(), 0) };
    if at == libc::MAP_FAILED {
        let error = io::Error::last_os_error();
        // The failed call may have freed the range, which another thread may own by now.
        std::mem::forget(map);
        return Err(error);
    }
    Ok(map)
}

/// Maps `len` bytes of an area for writing. The guard must be dropped first.
fn map_area(area: &AreaFile, medium: &Medium, len: usize) -> io::Result<(SigbusGuard, MmapRaw)> {
    let mut map = MmapOptions::new().len(len).map_raw(&*area.file)?;
    if *medium == Medium::DaxFile {
        map = with_map_sync(map, &area.file)?;
    }
    Ok((SigbusGuard::new(map.as_ptr(), map.len())?, map))
}

/// A device that maps persistent memory, or a file on tmpfs, whose data survives the process but not the machine.
#[derive(Debug)]
pub struct MmapDevice {
    area: AreaFile,
    medium: Medium,
    /// Declared before the mapping, so that it is dropped first.
    guard: SigbusGuard,
    map: MmapRaw,
    persist: Persist,
    prefault: bool,
    /// Which chunks have been faulted in.
    faulted: Vec<bool>,
    /// The chunk of the last write.
    chunk: usize,
    /// A copy of the mapped line at `line_at`. Invalid if that is [`NO_LINE`].
    line: [u8; LINE],
    line_at: u64,
    /// The range for the next msync, if that is the flush method.
    dirty: Option<(u64, u64)>,
    /// The final error of msync or of a lost page.
    failed: Failure,
    fences: u64,
}

impl MmapDevice {
    /// Opens or creates the area at `path`. The flush method is that of `FLEXLOG_FLUSH`, or else the processor's best.
    ///
    /// # Errors
    /// `Unsupported` on a disk; a `FLEXLOG_FLUSH` that is unknown, or that the processor
    /// lacks; and those of the file system.
    pub fn open(path: &Path, options: Mapping) -> io::Result<Self> {
        Self::open_with(path, options, Flush::from_env()?)
    }

    /// Like [`MmapDevice::open`], with an explicit flush method.
    ///
    /// # Errors
    /// As [`MmapDevice::open`].
    pub fn open_with(path: &Path, options: Mapping, flush: Flush) -> io::Result<Self> {
        let persist = Persist::new(flush)?;
        let mut area = AreaFile::open(path)?;
        let medium = Medium::of(&area, flush)?;
        let mapped_bytes = if let Medium::Devdax(device) = &medium {
            dax::lock(&area)?;
            area.len = device.bytes;
            usize::try_from(device.bytes).map_err(io::Error::other)?
        } else {
            // On a full medium, the first write to a hole would kill the process.
            if area.len > 0 {
                fill_holes(&area.file, area.len)?;
            }
            address_space(&area, options.limit)?
        };
        let len = area.len;
        let (guard, map) = map_area(&area, &medium, mapped_bytes)?;
        let mut device = Self {
            area,
            medium,
            guard,
            map,
            persist,
            prefault: options.prefault,
            faulted: Vec::new(),
            chunk: usize::MAX,
            line: [0; LINE],
            line_at: NO_LINE,
            dirty: None,
            failed: Failure::default(),
            fences: 0,
        };
        if device.prefault {
            device.fault_in(0, len);
        }
        Ok(device)
    }

    /// Streams whole lines to an aligned offset. It does nothing but the copy, and so is the upper bound in benchmarks
    /// of the store.
    ///
    /// # Errors
    /// As [`Device::write`], and `InvalidInput` if the range is not whole lines.
    #[inline]
    pub fn stream(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.area.check(at, bytes.len())?;
        if !at.is_multiple_of(LINE as u64) || !bytes.len().is_multiple_of(LINE) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.line_at = NO_LINE;
        if self.persist.flush() == Flush::Msync {
            self.mark_dirty(at, at + bytes.len() as u64)?;
        }
        // SAFETY: both are whole lines, the range was checked, and `bytes` cannot overlap the mapping, whose slices end
        // before this takes `&mut self`.
        unsafe { self.persist.stream(self.map.as_mut_ptr().add(at as usize), bytes.as_ptr(), bytes.len() / LINE) };
        Ok(())
    }

    /// Fails the device if a page that was just written is lost, or the file was truncated. A bad block that is only
    /// read merely damages its records, which are then repaired.
    #[inline]
    fn check_pages(&mut self, written: Range<u64>) -> io::Result<()> {
        if self.guard.any_lost() { self.check_lost_pages(written) } else { Ok(()) }
    }

    #[cold]
    fn check_lost_pages(&mut self, written: Range<u64>) -> io::Result<()> {
        let why = match (self.guard.lost(written), &self.medium) {
            (None, Medium::Devdax(_)) => None,
            (lost, _) => match self.check_medium() {
                Ok(()) => lost.map(|at| dax::unwritable(&self.area.path, at)),
                Err(error) => Some(error.to_string()),
            },
        };
        match why {
            Some(why) => Err(self.failed.note(io::ErrorKind::Other, why)),
            None => self.failed.check(),
        }
    }

    /// Repeats a write that has met a lost page, once that is replaced.
    #[cold]
    fn write_again_if_lost(&mut self, parts: &[&[u8]], written: Range<u64>) -> io::Result<()> {
        if self.guard.has_lost_only_after(&written) && self.clear_bad_blocks(written.clone()) {
            self.write_copied(written.start, parts, (written.end - written.start) as usize);
        }
        self.check_lost_pages(written)
    }

    /// Replaces the bad blocks that begin in a range of a file, and maps it again in place of the guard's zeros.
    fn replace_blocks(&mut self, range: Range<u64>) -> io::Result<()> {
        self.failed.check()?;
        // Otherwise a truncated file would be refilled with zeros unnoticed.
        self.check_medium()?;
        self.persist.fence();
        bad_blocks::clear(&self.area.file, range, |block| self.guard.lost(block).is_some())?;
        let (guard, map) = map_area(&self.area, &self.medium, self.map.len())?;
        self.guard = guard;
        self.map = map;
        self.faulted.clear();
        self.chunk = usize::MAX;
        self.line_at = NO_LINE;
        Ok(())
    }

    fn mark_dirty(&mut self, at: u64, end: u64) -> io::Result<()> {
        self.failed.check()?;
        let (from, to) = self.dirty.unwrap_or((at, end));
        self.dirty = Some((from.min(at), to.max(end)));
        Ok(())
    }

    #[cold]
    fn msync(&mut self) -> io::Result<()> {
        self.failed.check()?;
        let Some((from, to)) = self.dirty.take() else { return Ok(()) };
        let flushed = self.map.flush_range(from as usize, (to - from) as usize);
        flushed.map_err(|error| self.failed.note(error.kind(), format!("{}: msync: {error}", self.area.path.display())))
    }

    /// Faults in the pages of a range. If that fails, the writes fault them in one at a time.
    fn fault_in(&mut self, from: u64, to: u64) {
        let to = to.min(self.area.len);
        if to > from {
            let _ = self.map.advise_range(Advice::PopulateWrite, from as usize, (to - from) as usize);
        }
    }

    #[cold]
    fn enter_chunk(&mut self, chunk: usize) {
        if self.faulted.len() <= chunk {
            self.faulted.resize(chunk + 1, false);
        }
        if !std::mem::replace(&mut self.faulted[chunk], true) {
            self.fault_in(chunk as u64 * CHUNK, (chunk as u64 + 1) * CHUNK);
        }
        self.chunk = chunk;
    }

    /// Loads the line at `at` into the copy.
    #[cold]
    fn load_line(&mut self, at: u64) {
        // SAFETY: the caller checked that the line is below `len`.
        self.line.copy_from_slice(unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(at as usize), LINE) });
    }

    /// Writes `parts`, which end on a line boundary.
    #[inline]
    fn write_streamed(&mut self, at: u64, parts: &[&[u8]]) {
        // The number of valid bytes in the line copy, and that line's offset.
        let mut filled = (at % LINE as u64) as usize;
        let mut to = at - filled as u64;
        if filled > 0 && self.line_at != to {
            self.load_line(to);
        }
        let persist = self.persist;
        let map = self.map.as_mut_ptr();
        let mut stream = |lines: &[[u8; LINE]]| {
            // SAFETY: `to` is a multiple of 64 and the lines are within the checked range. They cannot overlap the
            // mapping: slices of it end before `write` takes `&mut self`.
            unsafe { persist.stream(map.add(to as usize), lines.as_ptr().cast(), lines.len()) };
            to += size_of_val(lines) as u64;
        };
        for mut part in parts.iter().copied().filter(|part| !part.is_empty()) {
            if filled > 0 {
                let (head, rest) = part.split_at(part.len().min(LINE - filled));
                self.line[filled..filled + head.len()].copy_from_slice(head);
                filled += head.len();
                if filled < LINE {
                    continue;
                }
                stream(std::slice::from_ref(&self.line));
                part = rest;
            }
            let (lines, rest) = part.as_chunks();
            if let Some(last) = lines.last() {
                stream(lines);
                self.line = *last;
            }
            filled = rest.len();
            if filled > 0 {
                self.line[..filled].copy_from_slice(rest);
            }
        }
        self.line_at = to - LINE as u64;
    }

    fn write_copied(&mut self, at: u64, parts: &[&[u8]], total: usize) {
        let mut to = at;
        for part in parts {
            // SAFETY: the range was checked; `part` cannot overlap the mapping, as in `write_streamed`.
            unsafe {
                let to = self.map.as_mut_ptr().add(to as usize);
                std::ptr::copy_nonoverlapping(part.as_ptr(), to, part.len());
            }
            to += part.len() as u64;
        }
        // SAFETY: the range was checked.
        unsafe { self.persist.write_back(self.map.as_ptr().add(at as usize), total) };
        self.line_at = NO_LINE;
    }
}

/// A small file on any file system that is written without system calls. Its bytes survive the process at once, and the
/// machine once the file is synced. Writes to a page that the file system cannot provide are lost.
#[derive(Debug)]
pub struct MappedFile {
    /// Declared before the mapping, so that it is dropped first.
    guard: SigbusGuard,
    map: MmapRaw,
}

impl MappedFile {
    /// Opens or creates a file of at least `len` bytes.
    ///
    /// # Errors
    /// Those of the file system, such as `StorageFull`.
    pub fn open(path: &Path, len: usize) -> io::Result<Self> {
        let area = AreaFile::open(path)?;
        if area.len < len as u64 {
            super::space::write_in_place(&area.file);
            allocate(&area.file, area.len, len as u64)?;
        }
        let map = MmapOptions::new().len(len).map_raw(&*area.file)?;
        Ok(Self { guard: SigbusGuard::new(map.as_ptr(), map.len())?, map })
    }

    /// Whether some writes no longer reach the file. It must then be opened again.
    #[must_use]
    pub fn has_lost_pages(&self) -> bool {
        self.guard.any_lost()
    }

    /// Stores `bytes` at an offset, after all earlier writes.
    ///
    /// # Panics
    /// If they end beyond the length that the file was opened with.
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        assert!(at.saturating_add(bytes.len()) <= self.map.len(), "a write is within the mapping");
        // SAFETY: the range was checked, and `bytes` cannot overlap the mapping, of which no slice is ever made.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.map.as_mut_ptr().add(at), bytes.len()) };
        compiler_fence(Ordering::SeqCst);
    }
}

impl Device for MmapDevice {
    fn describe(&self) -> String {
        let (medium, guarantee) = match &self.medium {
            Medium::Tmpfs => ("tmpfs", "does not outlive the machine"),
            Medium::DaxFile => ("a DAX file", dax::guarantee_of_file(&self.area.file)),
            Medium::Devdax(device) => ("a devdax device", device.guarantee()),
        };
        format!("mmap on {medium}, {} ({guarantee})", self.persist.flush().name())
    }

    fn len(&self) -> u64 {
        self.area.len
    }

    fn leaves_reserve(&self, len: u64) -> bool {
        leaves_reserve(&self.area.file, self.area.len, len)
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.failed.check()?;
        if len <= self.area.len {
            return Ok(());
        }
        if len > self.map.len() as u64 {
            let what = format!("{} may not grow beyond {} bytes", self.area.path.display(), self.map.len());
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        // Otherwise growing a truncated file would refill it with zeros unnoticed.
        self.check_medium()?;
        let from = self.area.len;
        if self.medium == Medium::DaxFile {
            allocate_written(&self.area.file, from, len)?;
            self.area.len = len;
            // The superblock may record the new length before the log gets there. This page fault makes it durable.
            self.write_copied(len - 1, &[&[0]], 1);
            self.check_pages(from..len)?;
        } else {
            allocate(&self.area.file, from, len)?;
            self.area.len = len;
        }
        if self.prefault {
            self.fault_in(from, len);
        }
        Ok(())
    }

    #[inline]
    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        let total = parts.iter().map(|part| part.len()).sum();
        self.area.check(at, total)?;
        if total == 0 {
            return Ok(());
        }
        let end = at + total as u64;
        let chunk = ((end - 1) / CHUNK) as usize;
        if chunk != self.chunk && !self.prefault {
            self.enter_chunk(chunk);
        }
        if self.persist.flush() == Flush::Msync {
            self.mark_dirty(at, end)?;
        }
        if end.is_multiple_of(LINE as u64) {
            self.write_streamed(at, parts);
        } else {
            self.write_copied(at, parts, total);
        }
        if self.guard.any_lost() { self.write_again_if_lost(parts, at..end) } else { Ok(()) }
    }

    #[inline]
    fn fence(&mut self) -> io::Result<FenceId> {
        // Fence before msync too, because streamed data may not have reached memory yet.
        self.persist.fence();
        if self.persist.flush() == Flush::Msync {
            self.msync()?;
        }
        self.check_pages(0..0)?;
        self.fences += 1;
        Ok(FenceId(self.fences))
    }

    #[inline]
    fn fenced(&mut self) -> io::Result<FenceId> {
        self.failed.check()?;
        Ok(FenceId(self.fences))
    }

    fn wait(&mut self, _fence: FenceId) -> io::Result<()> {
        self.failed.check()
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        // A process that was killed between a store and its flush has left bytes that only the processor's cache has.
        match self.medium {
            Medium::Tmpfs => {}
            // The kernel flushes every page that was mapped writable.
            Medium::DaxFile => self.area.file.sync_all()?,
            Medium::Devdax(_) => {
                bad_blocks::probe(self.slice(0, self.map.len()).unwrap_or_default());
                // SAFETY: the whole device is mapped.
                unsafe { self.persist.write_back(self.map.as_ptr(), self.map.len()) };
            }
        }
        let fence = self.fence()?;
        self.wait(fence)
    }

    fn check_medium(&self) -> io::Result<()> {
        self.area.check_medium()
    }

    #[inline]
    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        self.guard.take_lost()
    }

    fn clear_bad_blocks(&mut self, range: Range<u64>) -> bool {
        match self.medium {
            Medium::Devdax(_) => self.guard.lost(range).is_none(),
            Medium::Tmpfs | Medium::DaxFile => self.replace_blocks(range).is_ok(),
        }
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.area.check(at, into.len())?;
        // SAFETY: the range was checked, and nothing writes to it while `self` is borrowed.
        into.copy_from_slice(unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(at as usize), into.len()) });
        Ok(())
    }

    #[inline]
    fn slice(&self, at: u64, len: usize) -> Option<&[u8]> {
        self.area.check(at, len).ok()?;
        // SAFETY: the range was checked. Writing takes `&mut self`, so the bytes do not change while the slice lives;
        // other processes are kept out by the lock on the store's folder.
        Some(unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(at as usize), len) })
    }

    fn is_blank(&self, at: u64, len: u64) -> bool {
        !matches!(self.medium, Medium::Devdax(_)) && self.area.has_hole(at, len)
    }

    fn will_read(&self, at: u64, len: u64) {
        let len = len.min(self.area.len.saturating_sub(at));
        if len > 0 {
            // If this fails, each page is faulted in when it is read, which is only slower.
            let _ = self.map.advise_range(Advice::PopulateRead, at as usize, len as usize);
        }
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        if let Medium::Devdax(device) = &self.medium {
            return Ok(Arc::new(ReadMap::of_length(&self.area.file, device.bytes)?));
        }
        // The file shares its pages with the mapping, and reading it is safe during concurrent writes.
        Ok(Arc::new(self.area.clone()))
    }
}

/// A read-only mapping of an area. It saves a system call on a disk, and is the only way to read a devdax device.
#[derive(Debug)]
pub(crate) struct ReadMap {
    /// Declared before the mapping, so that it is dropped first.
    guard: SigbusGuard,
    map: MmapRaw,
}

impl ReadMap {
    /// Maps an area that may grow to `limit` bytes.
    pub(super) fn new(area: &AreaFile, limit: u64) -> io::Result<Self> {
        Self::of_length(&area.file, address_space(area, limit)? as u64)
    }

    /// Maps exactly `len` bytes.
    pub(crate) fn of_length(file: &File, len: u64) -> io::Result<Self> {
        let map = MmapOptions::new().len(usize::try_from(len).map_err(io::Error::other)?).map_raw_read_only(file)?;
        Ok(Self { guard: SigbusGuard::new(map.as_ptr(), map.len())?, map })
    }

    /// Whether a read has met a bad block in this range.
    pub(super) fn has_lost(&self, range: Range<u64>) -> bool {
        self.guard.lost(range).is_some()
    }

    /// Copies bytes from `at`, and returns whether they are valid. If not, the mapping is unusable: the area has
    /// outgrown it, or an unreadable page was permanently replaced by zeros.
    pub(super) fn copy(&self, at: u64, into: &mut [u8]) -> bool {
        if at.saturating_add(into.len() as u64) > self.map.len() as u64 {
            return false;
        }
        // SAFETY: the range is within the mapping, and the guard substitutes zeros for pages that the file lacks. The
        // kernel may write to it concurrently, so no reference to it is created; any bytes are valid in `into`.
        unsafe { std::ptr::copy_nonoverlapping(self.map.as_ptr().add(at as usize), into.as_mut_ptr(), into.len()) };
        // The compiler does not know that the signal handler may run during the copy.
        compiler_fence(Ordering::SeqCst);
        !self.guard.any_lost()
    }
}

impl AreaReader for ReadMap {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if at.saturating_add(into.len() as u64) > self.map.len() as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // A bad block reads as zeros, which checksums report as damage to its records alone.
        self.copy(at, into);
        Ok(())
    }
}

/// The number of bytes to map for an area that may grow to `limit`.
fn address_space(area: &AreaFile, limit: u64) -> io::Result<usize> {
    usize::try_from(limit.max(area.len).saturating_add(EXTRA_ADDRESS_SPACE))
        .map_err(|_| io::ErrorKind::OutOfMemory.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_sync_is_not_assumed_where_the_kernel_refuses_it() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        assert!(!supports_map_sync(&file));
        assert!(with_map_sync(MmapOptions::new().len(4096).map_raw(&file).unwrap(), &file).is_err());
    }

    #[test]
    fn a_character_device_is_not_mistaken_for_tmpfs() {
        let error = MmapDevice::open(Path::new("/dev/null"), Mapping { limit: 1 << 20, prefault: false }).unwrap_err();
        assert!(error.to_string().contains("neither a file nor a devdax device"), "{error}");
    }

    /// A device with two pages of sevens, of which the second is lost.
    fn with_lost_page(folder: &Path) -> MmapDevice {
        let mut device = MmapDevice::open(&folder.join("area"), Mapping { limit: 1 << 20, prefault: false }).unwrap();
        device.grow(8192).unwrap();
        device.write(0, &[&[7; 8192]]).unwrap();
        device.area.file.set_len(4096).unwrap();
        bad_blocks::probe(device.slice(0, 8192).unwrap());
        device.area.file.set_len(8192).unwrap();
        let lost = device.take_bad_blocks();
        assert_eq!((lost.len(), &lost[0]), (1, &(4096..8192)));
        device
    }

    #[test]
    fn a_write_replaces_a_lost_page_that_begins_in_it() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut device = with_lost_page(folder.path());
        device.write(4090, &[b"across the pages"]).unwrap();
        device.write(5000, &[b"later"]).unwrap();
        device.fence().unwrap();
        let bytes = std::fs::read(&device.area.path).unwrap();
        assert!(bytes[4089..].starts_with(b"\x07across the pages") && bytes[5000..].starts_with(b"later"));
    }

    #[test]
    fn a_write_into_the_middle_of_a_lost_page_is_final() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut device = with_lost_page(folder.path());
        device.write(0, &[b"elsewhere"]).unwrap();
        // The file has the page again, and a new mapping would hide that the bytes before the write are gone.
        let error = device.write(5000, &[b"lost"]).unwrap_err();
        assert!(error.to_string().contains("byte 4096"), "{error}");
        assert!(device.fence().is_err());
    }

    #[test]
    fn a_failed_msync_is_final_except_for_reads() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let mapping = Mapping { limit: 1 << 20, prefault: false };
        let mut device = MmapDevice::open_with(&folder.path().join("area"), mapping, Flush::Msync).unwrap();
        device.grow(8192).unwrap();
        device.write(100, &[b"durable"]).unwrap();
        assert_eq!(device.dirty, Some((100, 107)));
        assert_eq!(device.fence().unwrap(), FenceId(1));
        assert_eq!(device.dirty, None);
        device.write(200, &[b"lost"]).unwrap();
        // Force msync to fail with a range that no write can produce.
        device.dirty = Some((0, u64::MAX / 2));
        let error = device.fence().unwrap_err();
        assert!(error.to_string().contains("area: msync"), "{error}");
        for refused in [
            device.fence().map(drop),
            device.fenced().map(drop),
            device.wait(FenceId(1)),
            device.write(0, &[b"x"]),
            device.grow(16384),
        ] {
            assert_eq!(refused.unwrap_err().to_string(), error.to_string());
        }
        let mut read = [0; 7];
        device.read(100, &mut read).unwrap();
        assert_eq!(&read, b"durable");
    }
}
