//! What the client needs in a child of `fork`, which has its parent's memory and sockets, but none of its threads.

#![allow(unsafe_code, reason = "the standard library has no fork handlers")]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{MutexGuard, PoisonError};

/// The number of forks between the first process that had a client and this one.
static GENERATION: AtomicU32 = AtomicU32::new(0);

/// The process in which a value was made. Unlike a process id, it is checked without a system call.
#[derive(Debug, Clone, Copy)]
pub struct Process(u32);

impl Process {
    /// This process.
    #[must_use]
    pub fn current() -> Self {
        #[cfg(unix)]
        count_forks();
        Self(GENERATION.load(Ordering::Relaxed))
    }

    /// Whether the calling process was forked from it.
    #[must_use]
    pub fn is_ancestor(self) -> bool {
        self.0 != GENERATION.load(Ordering::Relaxed)
    }
}

#[cfg(unix)]
fn count_forks() {
    use std::sync::atomic::AtomicBool;

    type Handler = Option<extern "C" fn()>;
    unsafe extern "C" {
        fn pthread_atfork(prepare: Handler, parent: Handler, child: Handler) -> std::ffi::c_int;
    }
    extern "C" fn in_child() {
        GENERATION.fetch_add(1, Ordering::Relaxed);
    }
    // Not a `Once`, which a child could inherit while it runs. Registering twice is harmless.
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handler uses only an atomic, which is async-signal-safe.
        let code = unsafe { pthread_atfork(None, None, Some(in_child)) };
        IS_REGISTERED.fetch_or(code == 0, Ordering::Release);
    }
}

/// A mutex without poisoning. Those of `parking_lot` share one table of waiting threads, so that even a new one can
/// hang in a forked child.
#[derive(Debug, Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    /// An unlocked mutex.
    pub fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    /// Blocks until it has the lock.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
