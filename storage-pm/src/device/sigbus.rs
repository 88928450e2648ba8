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
/// The number of lost pages tracked per mapping. Beyond that, the whole mapping counts as lost.
const MAX_LOST_PAGES: usize = 32;

/// The handler's record of a mapping. It is reused but never freed, because the handler may read it at any time.
#[derive(Default)]
struct Watched {
    taken: AtomicBool,
    /// The start address, or 0 if the record is unused.
    start: AtomicUsize,
    len: AtomicUsize,
    /// The number of pages that are replaced, or about to be.
    count: AtomicUsize,
    /// The byte ranges of those pages, relative to `start`.
    pages: [(AtomicUsize, AtomicUsize); MAX_LOST_PAGES],
    next: AtomicPtr<Watched>,
}

static FIRST: AtomicPtr<Watched> = AtomicPtr::new(null_mut());
/// The signal action that was installed before ours.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

fn each_watched() -> impl Iterator<Item = &'static Watched> {
    let at = |pointer: &AtomicPtr<Watched>| {
        // SAFETY: what is in the list is whole before it gets there, and never freed.
        unsafe { pointer.load(Ordering::Acquire).as_ref() }
    };
    std::iter::successors(at(&FIRST), move |watched| at(&watched.next))
}

/// Guards a mapping against SIGBUS. It must not outlive the mapping.
pub(super) struct SigbusGuard(&'static Watched);

impl std::fmt::Debug for SigbusGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SigbusGuard({} pages lost)", self.0.count.load(Ordering::Relaxed))
    }
}

impl SigbusGuard {
    /// Guards the `len` bytes that are mapped at `start`.
    ///
    /// # Errors
    /// The signal cannot be handled.
    pub(super) fn new(start: *const u8, len: usize) -> io::Result<Self> {
        install()?;
        let free = |watched: &&Watched| !watched.taken.swap(true, Ordering::AcqRel);
        let watched = each_watched().find(free).unwrap_or_else(|| {
            let new = Box::leak(Box::new(Watched { taken: true.into(), ..Watched::default() }));
            let mut first = FIRST.load(Ordering::Acquire);
            loop {
                new.next.store(first, Ordering::Release);
                match FIRST.compare_exchange(first, new, Ordering::AcqRel, Ordering::Acquire) {
                    Ok(_) => return new,
                    Err(other) => first = other,
                }
            }
        });
        for (from, to) in &watched.pages {
            // A page that is counted but not yet recorded must match any range.
            from.store(0, Ordering::Release);
            to.store(usize::MAX, Ordering::Release);
        }
        watched.count.store(0, Ordering::Release);
        watched.len.store(len, Ordering::Release);
        watched.start.store(start as usize, Ordering::Release);
        Ok(Self(watched))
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
        let pages = self.0.pages[..count].iter();
        let pages = pages.map(|(from, to)| (from.load(Ordering::Acquire) as u64, to.load(Ordering::Acquire) as u64));
        pages.filter(|(from, to)| *from < within.end && within.start < *to).map(|(from, _)| from).min()
    }
}

impl Drop for SigbusGuard {
    fn drop(&mut self) {
        self.end();
        self.0.taken.store(false, Ordering::Release);
    }
}

/// Installs the handler, once per process.
fn install() -> io::Result<()> {
    static INSTALLED: OnceLock<Option<i32>> = OnceLock::new();
    let failed = INSTALLED.get_or_init(|| {
        let mut previous = MaybeUninit::uninit();
        // SAFETY: the first call writes the action that is in force to where it is told, and changes nothing; all zeros
        // are an action, whose fields are then set; the handler has the form that SA_SIGINFO asks for.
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
    // SAFETY: the kernel hands over what the signal is about, and the thread has its errno.
    let (code, at, errno) = unsafe { ((*info).si_code, (*info).si_addr() as usize, libc::__errno_location()) };
    // SAFETY: as above; the interrupted code finds it as it was.
    let saved_errno = unsafe { *errno };
    // Signals sent by other processes have no address.
    let replaced = code > 0 && each_watched().any(|watched| watched.replace(at));
    if !replaced {
        // SAFETY: an action that was in force, or all zeros, which is the default. The faulting thread touches the
        // memory again when this returns, and is dealt with as before; what another process sent is sent again, to end
        // this one.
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

impl Watched {
    /// Maps zeros over the page at `at`. Returns whether the page belongs to this mapping and was replaced.
    fn replace(&self, at: usize) -> bool {
        let (start, len) = (self.start.load(Ordering::Acquire), self.len.load(Ordering::Acquire));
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
            // SAFETY: the range is within a mapping that exists, as a thread touches it, and whose owner expects this.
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
            // SAFETY: the places are within the mapping.
            let read = |at: usize| unsafe { map.as_ptr().add(at).read_volatile() };
            assert_eq!((read(4096), guard.any_lost()), (7, false));
            file.set_len(4096).unwrap();
            assert_eq!((read(100), guard.any_lost()), (7, false));
            assert_eq!((read(3 * 4096), guard.any_lost()), (0, true));
            assert_eq!((guard.lost(0..3 * 4096), guard.lost(0..4 * 4096)), (None, Some(3 * 4096)));
            assert_eq!(read(2 * 4096), 0);
            assert_eq!(guard.lost(0..4 * 4096), Some(2 * 4096));
            assert!(!other.any_lost());
        }
    }
}
