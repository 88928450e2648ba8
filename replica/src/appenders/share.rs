//! Shares the limits on staged appends among sessions. None may have more than twice what is still free, so heavy
//! writers always leave some space to a light one.

use flexlog_protocol::mark;

use crate::session::{Session, Slot};
use crate::session_table::Usage;

const TIMES_FREE: u64 = 2;

/// What is staged while one request is admitted.
pub(super) struct Staged<'a> {
    pub(super) by_all: &'a mut Usage,
    /// Counted at most once, and only near a limit.
    pub(super) by_session: Option<Usage>,
}

impl Staged<'_> {
    pub(super) fn has_space(&mut self, session: &Session, slot: Slot, max_tokens: usize, max_bytes: u64) -> bool {
        let all = &*self.by_all;
        if all.tokens >= max_tokens || all.bytes + u64::from(slot.bytes) > max_bytes {
            return false;
        }
        let is_within_share = |own: &Usage| {
            own.tokens as u64 <= TIMES_FREE * (max_tokens - all.tokens) as u64
                && own.bytes <= TIMES_FREE * (max_bytes - all.bytes)
        };
        if is_within_share(all) || is_within_share(self.by_session.get_or_insert_with(|| open_appends(session))) {
            return true;
        }
        mark!("a session exceeds its share");
        false
    }

    pub(super) fn add(&mut self, slot: Slot) {
        self.by_all.add(slot);
        if let Some(own) = &mut self.by_session {
            own.add(slot);
        }
    }
}

/// Abandoned appends do not count, since their client cannot make them go away.
fn open_appends(session: &Session) -> Usage {
    let mut usage = Usage::default();
    for (_, slot) in session.unnumbered().filter(|(seq, _)| *seq >= session.base()) {
        usage.add(slot);
    }
    usage
}
