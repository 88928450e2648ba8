//! What a guest in another program's process must handle: forks, signals, and panics at the boundary.

#![allow(unsafe_code, reason = "the standard library has neither fork handlers nor signal masks")]

use std::io;
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::error::Error;

static LIVE_RUNTIMES: AtomicUsize = AtomicUsize::new(0);
static IS_FORKED: AtomicBool = AtomicBool::new(false);

/// While one exists, a forked child cannot use the library: it lacks the threads, and inherits the locks they held.
pub(crate) struct ForkGuard(());

impl ForkGuard {
    pub(crate) fn new() -> io::Result<Self> {
        extern "C" fn in_child() {
            IS_FORKED.fetch_or(LIVE_RUNTIMES.load(Ordering::SeqCst) > 0, Ordering::Relaxed);
        }
        static REGISTERED: OnceLock<i32> = OnceLock::new();
        // SAFETY: the handler uses only atomics, which are async-signal-safe.
        let code = *REGISTERED.get_or_init(|| unsafe { libc::pthread_atfork(None, None, Some(in_child)) });
        if code != 0 {
            return Err(io::Error::from_raw_os_error(code));
        }
        LIVE_RUNTIMES.fetch_add(1, Ordering::SeqCst);
        Ok(Self(()))
    }
}

impl Drop for ForkGuard {
    fn drop(&mut self) {
        LIVE_RUNTIMES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Runs the body of an exported function, unless this is a forked child. A panic becomes an error.
pub(crate) fn guarded<T>(body: impl FnOnce() -> T) -> Result<T, Error> {
    if IS_FORKED.load(Ordering::Relaxed) {
        return Err(Error::forked());
    }
    catch_unwind(AssertUnwindSafe(body)).map_err(|_| Error::panicked())
}

/// Runs `spawn` with asynchronous signals blocked, so that the thread that it starts inherits the mask.
///
/// The program's signals then go to its own threads, and a write to a closed socket cannot end it by `SIGPIPE`.
pub(crate) fn with_signals_blocked<T>(spawn: impl FnOnce() -> T) -> T {
    let mut blocked = MaybeUninit::<libc::sigset_t>::zeroed();
    let mut previous = MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: both sets are valid for reads and writes. These calls fail only for invalid constants.
    unsafe {
        libc::sigfillset(blocked.as_mut_ptr());
        for fault in [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL] {
            libc::sigdelset(blocked.as_mut_ptr(), fault);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), previous.as_mut_ptr());
    }
    let spawned = spawn();
    // SAFETY: `previous` holds the mask from above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, previous.as_ptr(), ptr::null_mut()) };
    spawned
}
