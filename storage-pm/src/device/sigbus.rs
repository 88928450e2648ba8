//! A SIGBUS handler for memory mappings whose pages can disappear, because the file is truncated or a memory block is bad.
//! Without it, an access to such a page would kill the process with all of its replicas.
//!
//! The handler maps a page of zeros there, and the access continues. Zeros are neither a valid record nor a valid entry,
//! so a read reports ordinary damage. A write to that page is lost, so the store checks after each write
//! ([`SigbusGuard::lost`]).
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};

/// What a page may be: a plain one, or one of the larger ones of devdax.
const PAGES: [usize; 3] = [4 << 10, 2 << 20, 1 << 30];
/// Pages of a mapping that can be told apart; with more lost ones all of it counts as lost.
const MOST: usize = 32;

/// A mapping as the handler sees it. Never freed, as the handler may look at any time; used again for later ones.
#[derive(Default)]
struct Watched {
    taken: AtomicBool,
    /// Where it begins in memory; 0 for none.
    start: AtomicUsize,
    len: AtomicUsize,
    /// How many pages are replaced, or about to be, and what they span, from the start of the mapping.
    count: AtomicUsize,
    pages: [(AtomicUsize, AtomicUsize); MOST],
    next: AtomicPtr<Watched>,
}

static FIRST: AtomicPtr<Watched> = AtomicPtr::new(null_mut());
/// What was done about the signal before.
static BEFORE: OnceLock<libc::sigaction> = OnceLock::new();

fn each_watched() -> impl Iterator<Item = &'static Watched> {
    let at = |pointer: &AtomicPtr<Watched>| {
        // SAFETY: what is in the list is whole before it gets there, and never freed.
        unsafe { pointer.load(Ordering::Acquire).as_ref() }
    };
    std::iter::successors(at(&FIRST), move |watched| at(&watched.next))
}

/// Watches over a mapping as long as it lives, which must not be longer than the mapping.
pub(super) struct SigbusGuard(&'static Watched);

impl std::fmt::Debug for SigbusGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SigbusGuard({} pages lost)", self.0.count.load(Ordering::Relaxed))
    }
}

impl SigbusGuard {
    /// Watches over the `len` bytes that are mapped at `start`.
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
            // Where a page was just counted and not noted yet, any may be it.
            from.store(0, Ordering::Release);
            to.store(usize::MAX, Ordering::Release);
        }
        watched.count.store(0, Ordering::Release);
        watched.len.store(len, Ordering::Release);
        watched.start.store(start as usize, Ordering::Release);
        Ok(Self(watched))
    }

    /// The mapping is about to go.
    pub(super) fn end(&self) {
        self.0.start.store(0, Ordering::Release);
    }

    /// Whether any page was lost.
    #[inline]
    pub(super) fn any_lost(&self) -> bool {
        self.0.count.load(Ordering::Relaxed) > 0
    }

    /// The first byte of a lost page among these bytes of the mapping, if there is one.
    pub(super) fn lost(&self, within: Range<u64>) -> Option<u64> {
        let count = self.0.count.load(Ordering::Acquire);
        if count > MOST {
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

/// Has the signal handled, once for the process.
fn install() -> io::Result<()> {
    static DONE: OnceLock<Option<i32>> = OnceLock::new();
    let failed = DONE.get_or_init(|| {
        let mut before = MaybeUninit::uninit();
        // SAFETY: the first call writes the action that is in force to where it is told, and changes nothing; all zeros are
        // an action, whose fields are then set; the handler has the form that SA_SIGINFO asks for.
        unsafe {
            if libc::sigaction(libc::SIGBUS, std::ptr::null(), before.as_mut_ptr()) != 0 {
                return io::Error::last_os_error().raw_os_error();
            }
            let _ = BEFORE.set(before.assume_init());
            let mut action: libc::sigaction = std::mem::zeroed();
            let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = on_bus;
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

/// The handler. It calls nothing but system calls, and takes no lock.
extern "C" fn on_bus(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // SAFETY: the kernel hands over what the signal is about, and the thread has its errno.
    let (code, at, errno) = unsafe { ((*info).si_code, (*info).si_addr() as usize, libc::__errno_location()) };
    // SAFETY: as above; the interrupted code finds it as it was.
    let kept = unsafe { *errno };
    // Those from other processes have no address.
    let replaced = code > 0 && each_watched().any(|watched| watched.replace(at));
    if !replaced {
        // SAFETY: an action that was in force, or all zeros, which is the default. The faulting thread touches the
        // memory again when this returns, and is dealt with as before; what another process sent is sent again, to end
        // this one.
        unsafe {
            let before = BEFORE.get().copied().filter(|_| code > 0).unwrap_or_else(|| std::mem::zeroed());
            libc::sigaction(signal, &before, null_mut());
            if code <= 0 {
                libc::raise(signal);
            }
        }
    }
    // SAFETY: as above.
    unsafe { *errno = kept };
}

impl Watched {
    /// Puts zeros in the place of the page at `at`. Returns whether it is a page of this mapping, and that was done.
    fn replace(&self, at: usize) -> bool {
        let (start, len) = (self.start.load(Ordering::Acquire), self.len.load(Ordering::Acquire));
        if start == 0 || at < start || at - start >= len {
            return false;
        }
        // Noted first: a store that writes to the zeros finds it.
        let noted = self.pages.get(self.count.fetch_add(1, Ordering::AcqRel));
        for page in PAGES {
            let from = (at / page * page).max(start);
            let to = (at / page * page + page).min(start + len.next_multiple_of(PAGES[0]));
            if let Some((first, end)) = noted {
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
    fn what_is_gone_reads_as_zeros_and_is_told() {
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
