//! Limits how many heavy tests of one executable run at once, so that they do not starve each other.

use std::num::NonZero;

use parking_lot::{Condvar, Mutex};

static BUSY_CORES: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// A test's share of the cores, which it returns when it is dropped.
#[derive(Debug)]
#[must_use = "hold it for the whole test"]
pub struct Turn {
    cores: usize,
}

/// Waits for one core. For tests that run a cluster.
pub fn turn() -> Turn {
    reserve(1)
}

/// Waits for all cores. For tests that keep a cluster under full load.
pub fn exclusive_turn() -> Turn {
    reserve(core_count())
}

fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

fn reserve(cores: usize) -> Turn {
    let total = core_count();
    let mut busy = BUSY_CORES.lock();
    RELEASED.wait_while(&mut busy, |busy| *busy + cores > total);
    *busy += cores;
    Turn { cores }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *BUSY_CORES.lock() -= self.cores;
        RELEASED.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn turns_never_hold_more_than_all_cores() {
        let total = core_count();
        let held = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for thread in 0..2 * total + 1 {
                let held = &held;
                scope.spawn(move || {
                    for _ in 0..20 {
                        let turn = if thread == 0 { exclusive_turn() } else { turn() };
                        assert!(held.fetch_add(turn.cores, Ordering::SeqCst) + turn.cores <= total);
                        std::thread::yield_now();
                        held.fetch_sub(turn.cores, Ordering::SeqCst);
                    }
                });
            }
        });
    }
}
