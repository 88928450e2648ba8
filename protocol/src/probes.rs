//! Lets the simulator see rare branches of the cores ([`mark!`](crate::mark)), and shrink their limits
//! ([`limit!`](crate::limit)).
//!
//! Without debug assertions a mark expands to nothing, and a limit to its constant. With them, both have no effect
//! until a thread calls [`attach`]. They are in this crate because the published client can use no testing crate.

use std::cell::Cell;

/// Marks a rare branch. The simulator aims faults at it, and reports if no run reaches it. The text must be unique.
#[macro_export]
macro_rules! mark {
    ($name:literal) => {
        #[cfg(debug_assertions)]
        $crate::probes::reach($name);
    };
}

/// The value of a constant, or a tiny one that the simulator has drawn for its name. Wrap every use that must agree.
#[macro_export]
macro_rules! limit {
    ($constant:expr) => {
        if cfg!(debug_assertions) { $crate::probes::limit(stringify!($constant), $constant) } else { $constant }
    };
}

/// Counts entries of a map of colors or tags that a step visits. Tests check that idle ones cost nothing.
#[macro_export]
macro_rules! visit {
    ($count:expr) => {
        if cfg!(debug_assertions) {
            $crate::probes::count_visits($count);
        }
    };
}

/// The simulator's side of the probes.
#[derive(Clone, Copy, Debug)]
pub struct Observer {
    /// Called with the name of each mark that is reached.
    pub on_mark: fn(&'static str),
    /// The value that replaces a constant, by its name as written.
    pub limit: fn(&'static str) -> Option<u16>,
}

thread_local! {
    static OBSERVER: Cell<Option<Observer>> = const { Cell::new(None) };
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// Sets or removes the observer of this thread.
pub fn attach(observer: Option<Observer>) {
    OBSERVER.set(observer);
}

/// The body of [`mark!`](crate::mark).
pub fn reach(name: &'static str) {
    if let Some(observer) = OBSERVER.get() {
        (observer.on_mark)(name);
    }
}

/// The body of [`limit!`](crate::limit).
pub fn limit<T: From<u16>>(name: &'static str, constant: T) -> T {
    OBSERVER.get().and_then(|observer| (observer.limit)(name)).map_or(constant, T::from)
}

/// The body of [`visit!`](crate::visit).
pub fn count_visits(count: usize) {
    VISITS.set(VISITS.get().wrapping_add(count));
}

/// The visits on this thread since the last call.
pub fn take_visits() -> usize {
    VISITS.take()
}
