//! Deleting the replies that are kept for retries, once they are old, by calls of the leader's own.

use std::ops::Bound;
use std::time::Duration;

use super::Leader;
use crate::call::{CallId, Exec};
use crate::data::{Key, Versions};
use crate::limits::{KEYS, READ_BYTES};
use crate::message::{Call, Then};
use crate::system::{self, ONCE, SystemCall};

/// Replies that are looked at in one go.
const AT_ONCE: usize = 4096;

/// A walk through all replies, again and again.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The last that was looked at.
    at: Option<Key>,
    /// The call under way.
    call: Option<Exec>,
}

impl Leader<'_> {
    /// Walks on at each beat, and without a pause as long as it finds old replies.
    pub(super) fn expire(&mut self, date: Duration, is_beat: bool) {
        let has_ended = self.expiry.call.take_if(|exec| !self.calls.contains_key(exec)).is_some();
        if self.expiry.call.is_some() || !(is_beat || has_ended) {
            return;
        }
        let before = date.saturating_sub(self.config.once_lifetime);
        let from = self.expiry.at.take().unwrap_or_else(|| ONCE.into());
        let replies = self.state.data.above(Bound::Excluded(from)).take_while(|(key, _)| key.starts_with(ONCE));
        let (mut old, mut bytes) = (Vec::new(), 0);
        for (seen, (key, held)) in (1..).zip(replies) {
            if let Some(value) = held.value.as_ref().filter(|value| system::is_older(value, before)) {
                old.push(key.clone());
                bytes += value.len();
            }
            if seen == AT_ONCE || old.len() == KEYS || bytes > READ_BYTES / 2 {
                self.expiry.at = Some(key.clone());
                break;
            }
        }
        if old.is_empty() {
            return;
        }
        let exec = Exec { place: self.state.place(), id: CallId(self.unique()) };
        let then = Then::Unknown(old.iter().cloned().collect());
        let input = SystemCall::Expire(old, before).input();
        self.called(None, Call { exec, copy: 1, input, reads: Versions::new(), then });
        self.expiry.call = self.calls.contains_key(&exec).then_some(exec);
    }
}
