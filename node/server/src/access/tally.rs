//! Counts the connections of each principal.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The counts of the principals that have a connection.
#[derive(Clone, Default)]
pub(crate) struct Tally(Arc<Mutex<HashMap<Arc<str>, usize>>>);

/// One connection in a [`Tally`], until it is dropped.
pub(crate) struct Counted {
    tally: Tally,
    pub(crate) principal: Arc<str>,
}

impl Tally {
    /// Counts a connection if `admits` accepts the principal's count so far. The error is that count.
    pub(crate) fn add_if(&self, principal: &Arc<str>, admits: impl FnOnce(usize) -> bool) -> Result<Counted, usize> {
        let mut counts = self.0.lock();
        let held = counts.get(principal).copied().unwrap_or(0);
        if !admits(held) {
            return Err(held);
        }
        counts.insert(Arc::clone(principal), held + 1);
        Ok(Counted { tally: self.clone(), principal: Arc::clone(principal) })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.tally.0.lock();
        match counts.get_mut(&self.principal) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&self.principal),
        }
    }
}
