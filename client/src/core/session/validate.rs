//! Checks a session's bookkeeping against its appends.

use super::ShardSession;
use crate::core::window::Window;
use crate::core::{Validity, ensure, open_cost};

/// The most slots, and queued records, that a check visits. A wrong count lasts, so it is found as they drain.
const MAX_VISITED: usize = 32;

impl<A> ShardSession<A> {
    pub(in crate::core) fn validate(&self) -> Validity {
        ensure(!self.state.window().is_some_and(Window::is_expired), "the current session has not expired")?;
        ensure(self.old.as_ref().is_none_or(Window::is_expired), "the old session has expired")?;
        ensure(self.previous.as_ref().is_none_or(|window| window.open() == 0), "only an idle session is replaced")?;
        ensure(self.retry_due.len() == self.lanes.len(), "each lane can be retried")?;
        let mut records = self.queued.iter().flat_map(|queued| &queued.job.records);
        let slots = self.windows().map(Window::span).sum::<u64>() as usize + self.queued.len();
        if slots > MAX_VISITED || records.nth(MAX_VISITED).is_some() {
            return Ok(());
        }
        let mut bytes: u64 = self.queued.iter().map(|queued| open_cost(&queued.job.records)).sum();
        for window in self.windows() {
            window.validate(self.lanes.len())?;
            bytes += window.count_bytes();
        }
        ensure(self.ledger.bytes == bytes, "the ledger counts the bytes of the unfinished appends")?;
        ensure(self.queued.iter().is_sorted_by(|a, b| a.index < b.index), "the queue is in the order of submission")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tests::busy_session;

    #[test]
    fn wrong_bookkeeping_is_caught() {
        let broken_rule = |plant: fn(&mut ShardSession<u32>)| {
            let mut session = busy_session();
            plant(&mut session);
            session.validate().err().unwrap_or_default()
        };
        assert_eq!(broken_rule(|_| {}), "");
        assert!(broken_rule(|session| session.ledger.bytes += 1).contains("bytes"));
        assert!(broken_rule(|session| session.queued.clear()).contains("bytes"));
        assert!(broken_rule(|session| session.queued.swap(0, 1)).contains("order"));
        assert!(broken_rule(|session| session.old = session.state.window().cloned()).contains("old session"));
        assert!(broken_rule(|session| session.previous = session.state.window().cloned()).contains("idle"));
        assert!(broken_rule(|session| session.retry_due.clear()).contains("retried"));
    }
}
