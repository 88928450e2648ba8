//! What a guest in another program's process must handle: forks, signals, and panics at the boundary.

#![allow(unsafe_code, reason = "the standard library has neither fork handlers nor signal masks")]

use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::Error;

/// Only a name lookup takes this long, and it holds no lock while it waits for its server.
const MAX_FORK_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_micros(100);

static GUARDS: AtomicUsize = AtomicUsize::new(0);
static FORKS_IN_PROGRESS: AtomicUsize = AtomicUsize::new(0);

/// Delays forks while a thread may hold a process-wide lock, which a child would inherit and wait for forever. Such
/// locks protect the resolver, and the one-time initializations of tokio and TLS.
pub(crate) struct ForkGuard(());

impl ForkGuard {
    pub(crate) fn new() -> Self {
        register_fork_handlers();
        loop {
            GUARDS.fetch_add(1, Ordering::SeqCst);
            let guard = Self(());
            if FORKS_IN_PROGRESS.load(Ordering::SeqCst) == 0 {
                return guard;
            }
            drop(guard);
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for ForkGuard {
    fn drop(&mut self) {
        GUARDS.fetch_sub(1, Ordering::SeqCst);
    }
}

fn register_fork_handlers() {
    extern "C" fn prepare() {
        FORKS_IN_PROGRESS.fetch_add(1, Ordering::SeqCst);
        let start = Instant::now();
        while GUARDS.load(Ordering::SeqCst) > 0 && start.elapsed() < MAX_FORK_DELAY {
            thread::sleep(POLL_INTERVAL);
        }
    }
    extern "C" fn in_parent() {
        FORKS_IN_PROGRESS.fetch_sub(1, Ordering::SeqCst);
    }
    extern "C" fn in_child() {
        FORKS_IN_PROGRESS.store(0, Ordering::SeqCst);
        GUARDS.store(0, Ordering::SeqCst);
    }
    // Not a `Once`, which is such a lock itself. Registering twice is harmless.
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handlers use only atomics, the clock and `nanosleep`, which are async-signal-safe.
        let code = unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
        IS_REGISTERED.fetch_or(code == 0, Ordering::Release);
    }
}

/// Runs the body of an exported function. A panic becomes an error.
pub(crate) fn guarded<T>(body: impl FnOnce() -> T) -> Result<T, Error> {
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
