//! The cache of the colors that a client has looked up. It follows the names in use, so deleted colors leave it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quick_cache::sync::Cache;

use crate::share::{Reservation, Share};

/// The names that each client may cache, and those that all share beyond that. Each takes about 400 bytes.
const MIN_NAMES: usize = 1024;
pub(crate) const SHARED_NAMES: usize = 1 << 18;
/// The least time between sweeps. Each removes the names that were not used since the previous one.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Names<T> {
    /// Each value has the number of sweeps before its last use.
    entries: Cache<String, (T, u32)>,
    sweeps: AtomicU32,
    growth: Mutex<Growth>,
    share: Share,
}

struct Growth {
    /// The capacity beyond [`MIN_NAMES`].
    reserved: Option<Reservation>,
    swept_at: Instant,
}

impl<T: Clone> Names<T> {
    pub(crate) fn new(share: Share, now: Instant) -> Self {
        let growth = Mutex::new(Growth { reserved: None, swept_at: now });
        Self { entries: Cache::new(MIN_NAMES), sweeps: AtomicU32::new(0), growth, share }
    }

    pub(crate) fn get(&self, name: &str) -> Option<T> {
        let (value, used) = self.entries.get(name)?;
        let sweeps = self.sweeps.load(Ordering::Relaxed);
        if used != sweeps {
            self.entries.insert(name.to_owned(), (value.clone(), sweeps));
        }
        Some(value)
    }

    /// Sweeps or grows the cache before it evicts, as far as the principal's share allows. Its shards fill unevenly.
    pub(crate) fn insert(&self, name: &str, value: T, now: Instant) {
        let mut growth = self.growth.lock();
        let extra = growth.reserved.as_ref().map_or(0, Reservation::amount);
        let is_half_full = || self.entries.len() >= (MIN_NAMES + extra) / 2;
        if is_half_full() && now >= growth.swept_at + SWEEP_INTERVAL {
            growth.swept_at = now;
            let sweeps = self.sweeps.fetch_add(1, Ordering::Relaxed);
            self.entries.retain(|_, (_, used)| *used >= sweeps);
        }
        if is_half_full() && self.share.grow(&mut growth.reserved, extra + MIN_NAMES).is_ok() {
            self.entries.set_capacity((extra + 2 * MIN_NAMES) as u64);
        }
        self.entries.insert(name.to_owned(), (value, self.sweeps.load(Ordering::Relaxed)));
    }

    pub(crate) fn remove(&self, name: &str) {
        self.entries.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::share::Pool;

    #[test]
    fn names_in_use_stay_and_the_others_do_not_add_up() {
        let start = Instant::now();
        let names = Names::new(Pool::new("names", SHARED_NAMES).share(), start);
        (0..2000).for_each(|nth| names.insert(&format!("kept-{nth}"), nth, start));
        for nth in 0..180_000 {
            let second = nth / 50;
            names.insert(&format!("once-{nth}"), nth, start + Duration::from_secs(second));
            assert_eq!(names.get(&format!("kept-{}", nth % 2000)), Some(nth % 2000), "after {second} s");
            assert!(names.entries.len() <= 2 * (2000 + 2 * 60 * 50), "after {second} s");
        }
    }
}
