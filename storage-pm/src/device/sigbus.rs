//! A SIGBUS handler for memory mappings whose pages can disappear, because the file is truncated or a memory block is
//! bad. Without it, an access to such a page would kill the process with all of its replicas.
//!
//! The handler maps a page of zeros there, and the access continues. Zeros are neither a valid record nor a valid
//! entry, so a read reports ordinary damage. A write to that page is lost, so the store checks after each write
//! ([`SigbusGuard::lost`]).
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};

/// The possible page sizes: a normal page, or the huge pages of devdax.
const PAGE_SIZES: [usize; 3] = [4 << 10, 2 << 20, 1 << 30];
/// The number of lost pages tracked per mapping. Beyond that, the whole mapping is treated as lost.
const MAX_LOST_PAGES: usize = 1024;

/// The handler's record of a mapping. It is reused but never freed, because the handler may read it at any time.
#[derive(Default)]
struct GuardedMapping {
    in_use: AtomicBool,
    /// The start address, or 0 if the record is unused.
    start: AtomicUsize,
    len: AtomicUsize,
    /// The number of pages that are replaced, or about to be.
    count: AtomicUsize,
    /// The byte ranges of those pages, relative to `start`.
    pages: Vec<(AtomicUsize, AtomicUsize)>,
    /// The number of pages that [`SigbusGuard::take_lost`] has returned.
    taken: AtomicUsize,
    next: AtomicPtr<GuardedMapping>,
}

static FIRST: AtomicPtr<GuardedMapping> = AtomicPtr::new(null_mut());
/// The signal action that was installed before ours.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

fn guarded_mappings() -> impl Iterator<Item = &'static GuardedMapping> {
    let at = |pointer: &AtomicPtr<GuardedMapping>| {
        // SAFETY: records are fully initialized before they are linked into the list, and are never freed.
        unsafe { pointer.load(Ordering::Acquire).as_ref() }
    };
    std::iter::successors(at(&FIRST), move |mapping| at(&mapping.next))
}

/// Guards a mapping against SIGBUS. It must not outlive the mapping.
pub(super) struct SigbusGuard(&'static GuardedMapping);

impl std::fmt::Debug for SigbusGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SigbusGuard({} pages lost)", self.0.count.load(Ordering::Relaxed))
    }
}

impl SigbusGuard {
    /// Guards the `len` bytes that are mapped at `start`.
    ///
    /// # Errors
    /// The signal handler cannot be installed.
    pub(super) fn new(start: *const u8, len: usize) -> io::Result<Self> {
        install()?;
        let free = |mapping: &&GuardedMapping| !mapping.in_use.swap(true, Ordering::AcqRel);
        let mapping = guarded_mappings().find(free).unwrap_or_else(|| {
            let pages = std::iter::repeat_with(Default::default).take(MAX_LOST_PAGES).collect();
            let new = Box::leak(Box::new(GuardedMapping { in_use: true.into(), pages, ..GuardedMapping::default() }));
            let mut first = FIRST.load(Ordering::Acquire);
            loop {
                new.next.store(first, Ordering::Release);
                match FIRST.compare_exchange(first, new, Ordering::AcqRel, Ordering::Acquire) {
                    Ok(_) => return new,
                    Err(other) => first = other,
                }
            }
        });
        for (from, to) in &mapping.pages {
            // A page that is counted but not yet recorded must match any range.
            from.store(0, Ordering::Release);
            to.store(usize::MAX, Ordering::Release);
        }
        mapping.count.store(0, Ordering::Release);
        mapping.taken.store(0, Ordering::Release);
        mapping.len.store(len, Ordering::Release);
        mapping.start.store(start as usize, Ordering::Release);
        Ok(Self(mapping))
    }

    /// Stops guarding, before the mapping is unmapped.
    pub(super) fn end(&self) {
        self.0.start.store(0, Ordering::Release);
    }

    /// Whether any page was lost.
    #[inline]
    pub(super) fn any_lost(&self) -> bool {
        self.0.count.load(Ordering::Relaxed) > 0
    }

    /// The offset of the first lost page that overlaps `within`, if any.
    pub(super) fn lost(&self, within: Range<u64>) -> Option<u64> {
        let count = self.0.count.load(Ordering::Acquire);
        if count > MAX_LOST_PAGES {
            return Some(within.start);
        }
        let overlaps = |page: &Range<u64>| page.start < within.end && within.start < page.end;
        self.pages(0..count).filter(overlaps).map(|page| page.start).min()
    }

    /// Whether a write has met lost pages, and none of them has earlier bytes, which would be lost unnoticed if the
    /// pages were replaced.
    pub(super) fn has_lost_only_after(&self, written: &Range<u64>) -> bool {
        let is_known = self.0.count.load(Ordering::Acquire) <= MAX_LOST_PAGES;
        is_known && self.lost(written.clone()).is_some_and(|first| first >= written.start)
    }

    /// The byte ranges of the pages that were lost since the last call.
    #[inline]
    pub(super) fn take_lost(&self) -> Vec<Range<u64>> {
        let count = self.0.count.load(Ordering::Acquire).min(MAX_LOST_PAGES);
        if count == 0 {
            return Vec::new();
        }
        self.pages(self.0.taken.swap(count, Ordering::AcqRel).min(count)..count).collect()
    }

    fn pages(&self, ordinals: Range<usize>) -> impl Iterator<Item = Range<u64>> {
        let pages = self.0.pages[ordinals].iter();
        pages.map(|(from, to)| from.load(Ordering::Acquire) as u64..to.load(Ordering::Acquire) as u64)
    }
}

impl Drop for SigbusGuard {
    fn drop(&mut self) {
        self.end();
        self.0.in_use.store(false, Ordering::Release);
    }
}

/// Installs the handler, once per process.
fn install() -> io::Result<()> {
    static INSTALLED: OnceLock<Option<i32>> = OnceLock::new();
    let failed = INSTALLED.get_or_init(|| {
        let mut previous = MaybeUninit::uninit();
        // SAFETY: the first call only writes the current action to the valid out-pointer. An all-zero `sigaction` is
        // valid, and its fields are then set. The handler has the signature that SA_SIGINFO requires.
        unsafe {
            if libc::sigaction(libc::SIGBUS, std::ptr::null(), previous.as_mut_ptr()) != 0 {
                return io::Error::last_os_error().raw_os_error();
            }
            let _ = PREVIOUS_ACTION.set(previous.assume_init());
            let mut action: libc::sigaction = std::mem::zeroed();
            let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = on_sigbus;
            action.sa_sigaction = handler as usize;
            action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
            libc::sigemptyset(&mut action.sa_mask);
            if libc::sigaction(libc::SIGBUS, &action, null_mut()) != 0 {
                return io::Error::last_os_error().raw_os_error();
            }
        }
        None
    });
    failed.map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
}

/// The signal handler. It makes only system calls, and takes no lock.
extern "C" fn on_sigbus(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, and every thread has an errno location.
    let (code, at, errno) = unsafe { ((*info).si_code, (*info).si_addr() as usize, libc::__errno_location()) };
    // SAFETY: as above. The value is saved, so that the interrupted code finds it unchanged.
    let saved_errno = unsafe { *errno };
    // Signals sent by other processes have no address.
    let replaced = code > 0 && guarded_mappings().any(|mapping| mapping.replace(at));
    if !replaced {
        // SAFETY: the action is either the one installed before ours, or all zeros, which is the default. When the
        // handler returns, the faulting thread repeats the access and gets the previous action. A signal that another
        // process sent is raised again, to terminate this one.
        unsafe {
            let previous = PREVIOUS_ACTION.get().copied().filter(|_| code > 0).unwrap_or_else(|| std::mem::zeroed());
            libc::sigaction(signal, &previous, null_mut());
            if code <= 0 {
                libc::raise(signal);
            }
        }
    }
    // SAFETY: as above.
    unsafe { *errno = saved_errno };
}

impl GuardedMapping {
    /// Maps zeros over the page at `at`. Returns whether the page belongs to this mapping and was replaced.
    fn replace(&self, at: usize) -> bool {
        let start = self.start.load(Ordering::Acquire);
        let len = self.len.load(Ordering::Acquire);
        if start == 0 || at < start || at - start >= len {
            return false;
        }
        // Record the page first, so that a store that writes to the zeros notices.
        let record = self.pages.get(self.count.fetch_add(1, Ordering::AcqRel));
        for page in PAGE_SIZES {
            let from = (at / page * page).max(start);
            let to = (at / page * page + page).min(start + len.next_multiple_of(PAGE_SIZES[0]));
            if let Some((first, end)) = record {
                end.store(to - start, Ordering::Release);
                first.store(from - start, Ordering::Release);
            }
            let prot = libc::PROT_READ | libc::PROT_WRITE;
            let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
            // SAFETY: the range is within a mapping that exists, since a thread is accessing it, and whose owner
            // expects the replacement.
            let mapped = unsafe { libc::mmap(from as *mut c_void, to - from, prot, flags, -1, 0) };
            if mapped != libc::MAP_FAILED {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use memmap2::MmapOptions;

    use super::*;

    #[test]
    fn lost_pages_read_as_zeros_and_are_reported() {
        for _ in 0..2 {
            let mut file = tempfile::tempfile_in("/dev/shm").unwrap();
            file.write_all(&[7; 4 * 4096]).unwrap();
            let map = MmapOptions::new().map_raw(&file).unwrap();
            let guard = SigbusGuard::new(map.as_ptr(), map.len()).unwrap();
            let other = SigbusGuard::new(std::ptr::without_provenance(4096), 4096).unwrap();
            // SAFETY: the offsets are within the mapping.
            let read = |at: usize| unsafe { map.as_ptr().add(at).read_volatile() };
            assert_eq!((read(4096), guard.any_lost()), (7, false));
            file.set_len(4096).unwrap();
            assert_eq!((read(100), guard.any_lost()), (7, false));
            assert_eq!((read(3 * 4096), guard.any_lost()), (0, true));
            assert_eq!((guard.lost(0..3 * 4096), guard.lost(0..4 * 4096)), (None, Some(3 * 4096)));
            assert_eq!(read(2 * 4096), 0);
            assert_eq!(guard.lost(0..4 * 4096), Some(2 * 4096));
            assert_eq!(guard.take_lost(), [3 * 4096..4 * 4096, 2 * 4096..3 * 4096]);
            assert!(guard.take_lost().is_empty() && !other.any_lost());
        }
    }
}
