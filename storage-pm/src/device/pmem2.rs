//! The `pmem2` device: an area on persistent memory, through libpmem2.
//!
//! The area is a file on a DAX file system, or a devdax device. libpmem2 maps it (with MAP_SYNC, for a file), detects
//! what makes a write durable, and provides the functions for that: a cache line flush, or nothing if the caches are
//! persistent too. An area that would need msync is refused, because libpmem2 aborts the process when one fails.
//!
//! A file is allocated before it is mapped, so a full medium causes an error, not a signal. Growing remaps it; no slice
//! of the old mapping exists then, since growing takes `&mut self`. A devdax device has a fixed size.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

use flexlog_protocol::media::{AreaReader, Device, FenceId};

use super::dax::{self, Devdax, OUTLIVES};
use super::persist::LINE;
use super::pmem2_sys as sys;
use super::sigbus::SigbusGuard;
use super::{AreaFile, FsKind, bad_blocks, fs_kind};

/// The whole lines of a part are streamed if they exceed this size, which is libpmem2's own threshold. Everything else
/// is copied, and written back together with its neighbours.
const STREAMING_THRESHOLD: usize = 256;

/// The size of the trial mapping of an empty file.
const PROBE_BYTES: u64 = 4096;

/// The unit in which writes must be flushed to be durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Granularity {
    /// No flush is needed.
    Byte,
    /// Each cache line must be written back.
    CacheLine,
}

fn error(what: &str, code: c_int) -> io::Error {
    // SAFETY: the library returns a thread-local string, which is copied before the next call.
    let message = unsafe {
        let message = sys::pmem2_errormsg();
        if message.is_null() { String::new() } else { CStr::from_ptr(message).to_string_lossy().into_owned() }
    };
    let kind = match code {
        sys::E_GRANULARITY_NOT_SUPPORTED => {
            let why = "libpmem2 can map it with the granularity PAGE only: each fence would be an msync, and one that \
                       fails would end the process; use the file device, which serves such a disk";
            return io::Error::new(io::ErrorKind::Unsupported, format!("{what}: {why} ({message})"));
        }
        sys::E_INVALID_FILE_TYPE => io::ErrorKind::Unsupported,
        code if code < 0 && code > sys::E_FIRST => io::Error::from_raw_os_error(-code).kind(),
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, format!("{what}: libpmem2 says: {message} ({code})"))
}

/// Converts a return code of libpmem2 to a result.
fn check(what: &str, code: c_int) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(error(what, code)) }
}

struct Config(*mut sys::Config);

impl Config {
    fn new(what: &str) -> io::Result<Self> {
        let mut config = null_mut();
        // SAFETY: the library writes only to the valid out-pointer.
        check(what, unsafe { sys::pmem2_config_new(&mut config) })?;
        let config = Self(config);
        // SAFETY: the library created the config.
        let set = unsafe { sys::pmem2_config_set_required_store_granularity(config.0, sys::GRANULARITY_CACHE_LINE) };
        check(what, set).map(|()| config)
    }
}

impl Drop for Config {
    fn drop(&mut self) {
        // SAFETY: the library created the config, and it is not shared.
        unsafe { sys::pmem2_config_delete(&mut self.0) };
    }
}

struct Source(*mut sys::Source);

impl Source {
    /// The source uses the file's descriptor, so it must be dropped before the file.
    fn new(file: &File, what: &str) -> io::Result<Self> {
        let mut source = null_mut();
        // SAFETY: the library writes only to the valid out-pointer.
        check(what, unsafe { sys::pmem2_source_from_fd(&mut source, file.as_raw_fd()) })?;
        Ok(Self(source))
    }

    fn size(&self, what: &str) -> io::Result<u64> {
        let mut bytes = 0;
        // SAFETY: the library created the source, and writes only to the valid out-pointer.
        check(what, unsafe { sys::pmem2_source_size(self.0, &mut bytes) })?;
        Ok(bytes as u64)
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        // SAFETY: the library created the source, and it is not shared.
        unsafe { sys::pmem2_source_delete(&mut self.0) };
    }
}

/// A mapping of the whole area, at the length that it had when it was mapped.
#[derive(Debug)]
struct Map {
    guard: SigbusGuard,
    map: NonNull<sys::Map>,
    at: NonNull<u8>,
    granularity: Granularity,
    flush: sys::FlushFn,
    drain: sys::DrainFn,
    memcpy: sys::MemcpyFn,
}

// SAFETY: the mapping belongs to the process, not to a thread, and libpmem2's functions may be called from any thread.
// A shared reference only allows reads; writing is unsafe, and its caller must exclude other readers.
unsafe impl Send for Map {}
// SAFETY: as above.
unsafe impl Sync for Map {}

impl Map {
    /// Maps all of `file`, which must have at least `len` bytes, all of them allocated.
    fn new(file: &File, len: u64, what: &str) -> io::Result<Self> {
        let config = Config::new(what)?;
        let source = Source::new(file, what)?;
        let mut map = null_mut();
        // SAFETY: the library created the config and the source, and writes only to the valid out-pointer.
        check(what, unsafe { sys::pmem2_map_new(&mut map, config.0, source.0) })?;
        let lacks = |lacking: &str| io::Error::other(format!("{what}: libpmem2 mapped it without {lacking}"));
        let map = NonNull::new(map).ok_or_else(|| lacks("saying where"))?;
        // SAFETY: the library created the map, which is not deleted before the last of these calls.
        let mapped = unsafe {
            let at = NonNull::new(sys::pmem2_map_get_address(map.as_ptr()).cast::<u8>());
            let functions = (
                sys::pmem2_get_flush_fn(map.as_ptr()),
                sys::pmem2_get_drain_fn(map.as_ptr()),
                sys::pmem2_get_memcpy_fn(map.as_ptr()),
            );
            let granularity = match sys::pmem2_map_get_store_granularity(map.as_ptr()) {
                sys::GRANULARITY_BYTE => Some(Granularity::Byte),
                sys::GRANULARITY_CACHE_LINE => Some(Granularity::CacheLine),
                _ => None,
            };
            let size = sys::pmem2_map_get_size(map.as_ptr());
            match (at, functions, granularity) {
                (Some(at), (Some(flush), Some(drain), Some(memcpy)), Some(granularity)) if size as u64 >= len => {
                    let guard = SigbusGuard::new(at.as_ptr(), size);
                    Some(guard.map(|guard| Self { guard, map, at, granularity, flush, drain, memcpy }))
                }
                _ => None,
            }
        };
        mapped.unwrap_or_else(|| {
            let mut map = map.as_ptr();
            // SAFETY: the library created the map, and it is not in use.
            unsafe { sys::pmem2_map_delete(&mut map) };
            Err(lacks("all of its bytes, its functions or the granularity that was asked for"))
        })
    }

    /// Copies `parts` consecutively to `at`. They are durable once [`Map::drain`] returns.
    ///
    /// # Safety
    /// The range must be within the mapping, and must not be read or written concurrently.
    unsafe fn copy(&self, at: usize, parts: &[&[u8]]) {
        // The range that was copied and must still be written back.
        let mut from = at;
        let mut to = at;
        for part in parts {
            // Stream only whole lines, since a line that is both copied and streamed pays for both.
            let head = to.next_multiple_of(LINE) - to;
            let streamed = part.len().saturating_sub(head) / LINE * LINE;
            let (head, rest) = if streamed > STREAMING_THRESHOLD { part.split_at(head) } else { (*part, &[][..]) };
            // SAFETY: the caller guarantees the range. `part` cannot overlap the mapping, of which no other slice
            // exists.
            unsafe {
                self.copy_plainly(&mut to, head);
                if !rest.is_empty() {
                    self.write_back(from, to);
                    let flags = sys::F_MEM_NODRAIN | sys::F_MEM_NONTEMPORAL;
                    (self.memcpy)(self.at.as_ptr().add(to).cast(), rest.as_ptr().cast(), streamed, flags);
                    to += streamed;
                    from = to;
                    self.copy_plainly(&mut to, &rest[streamed..]);
                }
            }
        }
        // SAFETY: the caller guarantees that the range is within the mapping.
        unsafe { self.write_back(from, to) };
    }

    /// # Safety
    /// As [`Map::copy`].
    unsafe fn copy_plainly(&self, to: &mut usize, bytes: &[u8]) {
        // SAFETY: the caller guarantees that the range is within the mapping and not otherwise accessed.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.at.as_ptr().add(*to), bytes.len()) };
        *to += bytes.len();
    }

    /// # Safety
    /// The range must be within the mapping.
    unsafe fn write_back(&self, from: usize, to: usize) {
        if from < to {
            // SAFETY: the caller guarantees the range. At granularity `Byte` the function does nothing.
            unsafe { (self.flush)(self.at.as_ptr().add(from).cast(), to - from) };
        }
    }

    /// The memory fence.
    fn drain(&self) {
        // SAFETY: the function accesses none of the program's memory.
        unsafe { (self.drain)() };
    }

    /// # Safety
    /// The range must be within the mapping, and must not be written while the slice lives.
    unsafe fn bytes(&self, at: usize, len: usize) -> &[u8] {
        // SAFETY: the caller guarantees that the range is within the mapping and not written.
        unsafe { std::slice::from_raw_parts(self.at.as_ptr().add(at), len) }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        self.guard.end();
        let mut map = self.map.as_ptr();
        // SAFETY: the library created the map. Slices of it borrow `self`, so none exists.
        unsafe { sys::pmem2_map_delete(&mut map) };
    }
}

/// A device on persistent memory (a DAX file or a devdax device), accessed through libpmem2.
#[derive(Debug)]
pub struct Pmem2Device {
    area: AreaFile,
    /// A human-readable description of the medium.
    medium: String,
    /// A devdax device does not grow.
    fixed: bool,
    /// `None` while the area is empty. Shared, so that a reader of durable bytes can keep the mapping that it reads
    /// from while the area grows.
    map: Option<Arc<Map>>,
    fences: u64,
}

impl Pmem2Device {
    /// Opens or creates the area at `path`: a file on a DAX file system, or (a link to) a devdax device.
    ///
    /// # Errors
    /// `Unsupported` if libpmem2 cannot guarantee durability without msync, and for other kinds of files; those of
    /// libpmem2 and of the file system.
    pub fn open(path: &Path) -> io::Result<Self> {
        let what = path.display().to_string();
        let is_new = !path.try_exists()?;
        let area = AreaFile::open(path)?;
        let file = &*area.file;
        let metadata = file.metadata()?;
        let fixed = metadata.file_type().is_char_device();
        if !fixed && !metadata.is_file() {
            let what = format!("{what} is neither a file nor a devdax device");
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        let len = if fixed { Source::new(file, &what)?.size(&what)? } else { metadata.len() };
        if fixed {
            dax::lock(&area)?;
        } else {
            // On a full medium, the first write to a hole would kill the process.
            if len == 0 {
                allocate(file, 0, PROBE_BYTES, &what)?;
            } else {
                super::space::fill_holes(file, len)?;
            }
        }
        let map = Map::new(file, len, &what).inspect_err(|_| {
            // Restore the file. Errors are ignored in favor of the mapping error.
            if len == 0 && !fixed {
                let _ = file.set_len(0);
                if is_new {
                    let _ = std::fs::remove_file(path);
                }
            }
        })?;
        let medium = medium(&area, map.granularity)?;
        let map = if len == 0 {
            drop(map);
            file.set_len(0)?;
            None
        } else {
            Some(Arc::new(map))
        };
        if is_new && let Some(folder) = path.parent() {
            // The new file's name must be durable too.
            File::open(if folder.as_os_str().is_empty() { Path::new(".") } else { folder })?.sync_all()?;
        }
        Ok(Self { area: AreaFile { len, ..area }, medium, fixed, map, fences: 0 })
    }

    fn copy(&mut self, at: u64, parts: &[&[u8]]) {
        if let Some(map) = &self.map {
            // SAFETY: the callers have checked the range, and `len` is within the mapping. Slices of it end before this
            // takes `&mut self`, and other processes are kept out by the lock on the store's folder.
            unsafe { map.copy(at as usize, parts) };
        }
    }

    fn lost(&self, within: Range<u64>) -> Option<u64> {
        self.map.as_ref()?.guard.lost(within)
    }

    /// Repeats a write that has met a lost page, once that is replaced, and fails if it cannot be. A bad block that is
    /// only read merely damages its records, which are then repaired.
    #[cold]
    fn write_again_if_lost(&mut self, parts: &[&[u8]], written: Range<u64>) -> io::Result<()> {
        if !self.fixed {
            self.check_medium()?;
        }
        let may_replace = self.map.as_ref().is_some_and(|map| map.guard.has_lost_only_after(&written));
        if may_replace && self.clear_bad_blocks(written.clone()) {
            self.copy(written.start, parts);
        }
        match self.lost(written) {
            Some(lost) => Err(io::Error::other(dax::unwritable(&self.area.path, lost))),
            None => Ok(()),
        }
    }

    /// Replaces the bad blocks that begin in a range of a file, and maps it again in place of the guard's zeros.
    fn replace_blocks(&mut self, range: Range<u64>) -> io::Result<()> {
        // Otherwise a truncated file would be refilled with zeros unnoticed.
        self.check_medium()?;
        bad_blocks::clear(&self.area.file, range, |block| self.lost(block).is_some())?;
        let what = self.area.path.display().to_string();
        self.map = Some(Arc::new(Map::new(&self.area.file, self.area.len, &what)?));
        Ok(())
    }
}

fn allocate(file: &File, from: u64, to: u64, what: &str) -> io::Result<()> {
    super::space::allocate_written(file, from, to)
        .map_err(|error| io::Error::new(error.kind(), format!("{what}: cannot allocate {to} bytes: {error}")))
}

/// Returns a human-readable description of the medium and its guarantee.
fn medium(area: &AreaFile, granularity: Granularity) -> io::Result<String> {
    let granularity = match granularity {
        Granularity::Byte => "byte",
        Granularity::CacheLine => "cache line",
    };
    // This variable overrides what libpmem2 detects, and may be wrong.
    let forced = std::env::var_os("PMEM2_FORCE_GRANULARITY").is_some();
    let (on, guarantee) = match (Devdax::at(&area.path), fs_kind(&area.file)?) {
        (Some(device), _) => ("a devdax device", device.guarantee()),
        (None, FsKind::Memory) => ("tmpfs", "does not outlive the machine"),
        (None, FsKind::Disk) if forced => ("the page cache of a disk", "does not outlive the machine"),
        // Older kernels do not report DAX, but a successful mapping with MAP_SYNC proves it.
        (None, FsKind::Dax | FsKind::Disk) => ("a DAX file", dax::guarantee_of_file(&area.file)),
    };
    let (forced, condition) = match (forced, guarantee) {
        (true, OUTLIVES) => (", forced by PMEM2_FORCE_GRANULARITY", " if that is true"),
        (true, _) => (", forced by PMEM2_FORCE_GRANULARITY", ""),
        (false, _) => ("", ""),
    };
    Ok(format!("pmem2 on {on}, granularity {granularity}{forced} ({guarantee}{condition})"))
}

impl Device for Pmem2Device {
    fn describe(&self) -> String {
        self.medium.clone()
    }

    fn len(&self) -> u64 {
        self.area.len
    }

    fn leaves_reserve(&self, len: u64) -> bool {
        super::space::leaves_reserve(&self.area.file, self.area.len, len)
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        if len <= self.area.len {
            return Ok(());
        }
        let what = self.area.path.display().to_string();
        if self.fixed {
            let what = format!("{what} is a device of {} bytes and cannot grow to {len}", self.area.len);
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        // Otherwise growing a truncated file would refill it with zeros unnoticed.
        self.check_medium()?;
        allocate(&self.area.file, self.area.len, len, &what)?;
        self.map = Some(Arc::new(Map::new(&self.area.file, len, &what)?));
        self.area.len = len;
        // The superblock may record the new length before the log gets there. This page fault makes it durable.
        self.write(len - 1, &[&[0]])
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        let total = parts.iter().map(|part| part.len()).sum();
        self.area.check(at, total)?;
        self.copy(at, parts);
        if self.map.as_ref().is_some_and(|map| map.guard.any_lost()) {
            return self.write_again_if_lost(parts, at..at + total as u64);
        }
        Ok(())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        if let Some(map) = &self.map {
            map.drain();
        }
        self.fences += 1;
        Ok(FenceId(self.fences))
    }

    fn fenced(&mut self) -> io::Result<FenceId> {
        Ok(FenceId(self.fences))
    }

    fn wait(&mut self, _fence: FenceId) -> io::Result<()> {
        Ok(())
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        // A process that was killed between a store and its flush has left bytes that only the processor's cache has.
        match &self.map {
            Some(map) if self.fixed => {
                bad_blocks::probe(self.slice(0, self.area.len as usize).unwrap_or_default());
                // SAFETY: the whole device is mapped.
                unsafe { map.write_back(0, self.area.len as usize) };
            }
            // The kernel flushes every page that was mapped writable.
            _ => self.area.file.sync_all()?,
        }
        self.fence().map(drop)
    }

    fn check_medium(&self) -> io::Result<()> {
        self.area.check_medium()
    }

    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        self.map.as_ref().map(|map| map.guard.take_lost()).unwrap_or_default()
    }

    fn clear_bad_blocks(&mut self, range: Range<u64>) -> bool {
        if self.fixed { self.lost(range).is_none() } else { self.replace_blocks(range).is_ok() }
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.area.check(at, into.len())?;
        if let Some(bytes) = self.slice(at, into.len()) {
            into.copy_from_slice(bytes);
        }
        Ok(())
    }

    fn slice(&self, at: u64, len: usize) -> Option<&[u8]> {
        self.area.check(at, len).ok()?;
        // SAFETY: the range was checked, and `len` is within the mapping. Writing takes `&mut self`, so the bytes do
        // not change while the slice lives.
        self.map.as_ref().map_or(Some(&[]), |map| Some(unsafe { map.bytes(at as usize, len) }))
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        match &self.map {
            // A device file cannot be read, only mapped.
            Some(map) if self.fixed => Ok(Arc::new(MapReader { map: Arc::clone(map), len: self.area.len })),
            _ => Ok(Arc::new(self.area.clone())),
        }
    }
}

/// Reads a device file through the mapping.
struct MapReader {
    map: Arc<Map>,
    len: u64,
}

impl AreaReader for MapReader {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if at.checked_add(into.len() as u64).is_none_or(|end| end > self.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // SAFETY: the range was checked, the mapping lives as long as `self`, and the caller guarantees that these
        // bytes are not written concurrently.
        into.copy_from_slice(unsafe { self.map.bytes(at as usize, into.len()) });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_area_and_keep_their_kind() {
        for (code, kind) in [
            (-28, io::ErrorKind::StorageFull),
            (-12, io::ErrorKind::OutOfMemory),
            (-13, io::ErrorKind::PermissionDenied),
            (sys::E_GRANULARITY_NOT_SUPPORTED, io::ErrorKind::Unsupported),
            (sys::E_INVALID_FILE_TYPE, io::ErrorKind::Unsupported),
            (sys::E_FIRST, io::ErrorKind::Other),
        ] {
            let error = error("/x/area", code);
            assert_eq!(error.kind(), kind, "{code}");
            assert!(error.to_string().starts_with("/x/area: "), "{error}");
        }
        assert!(check("/x/area", 0).is_ok() && check("/x/area", -28).is_err());
    }
}
