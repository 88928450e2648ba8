//! Deletes expired keys and old stored replies, by internal calls of the leader. Reads do not depend on this: they
//! never see an expired key. Before one is answered, the log has an expiry mark, so that the key stays expired at a
//! successor whose clock is behind.

use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Duration;

use super::Leader;
use crate::admin::AdminCall;
use crate::call::{CallId, Exec};
use crate::data::{Key, Writes};
use crate::idempotency;
use crate::limits::{KEYS, READ_BYTES};
use crate::record::{Body, Commit};
use crate::reserved::DATE;
use crate::system::{self, ONCE, SystemCall};

/// The maximum number of replies that are examined in one step.
const MAX_REPLIES_PER_STEP: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The last reply that was examined. The scan of all replies restarts whenever it ends.
    last_reply: Option<Key>,
    /// The calls in flight that delete replies, and keys.
    reply_call: Option<Exec>,
    key_call: Option<Exec>,
    /// The dates of the expiry marks that are not in the log yet, in order.
    pending_marks: VecDeque<u64>,
    /// The number of this leader's marks that are in the log.
    pub(super) committed_marks: u64,
}

impl Expiry {
    pub(super) fn mark_committed(&mut self) {
        self.pending_marks.pop_front();
        self.committed_marks += 1;
    }
}

impl Leader<'_> {
    /// Queues an expiry mark if a key has expired that none covers. Returns how many marks must be in the log before a
    /// call that is admitted now is answered.
    pub(super) fn mark_expired_keys(&mut self) -> u64 {
        let covered = self.expiry.pending_marks.back().copied().unwrap_or(0);
        if self.state.data.expiring_between(covered, self.date).next().is_some() {
            let exec = Exec { place: self.state.place(), id: CallId(self.next_unique_id()) };
            let writes = Writes::from([(DATE.into(), Some(system::encode(&self.date)))]);
            // It must follow the intents that were admitted earlier, since they have seen these keys alive.
            self.queue.push_back(Body::Commit(Commit { exec, writes, reply: None }));
            self.expiry.pending_marks.push_back(self.date);
        }
        self.expiry.committed_marks + self.expiry.pending_marks.len() as u64
    }

    /// Looks for work at each heartbeat, and continues without a pause as long as it finds some.
    pub(super) fn expire(&mut self, is_heartbeat: bool) {
        let is_due =
            |call: Option<Exec>, leader: &Self| call.map_or(is_heartbeat, |exec| !leader.calls.contains_key(&exec));
        if is_due(self.expiry.reply_call, self) {
            self.expiry.reply_call = self.delete_old_replies();
        }
        if is_due(self.expiry.key_call, self) {
            self.expiry.key_call = self.delete_expired_keys();
        }
    }

    fn delete_expired_keys(&mut self) -> Option<Exec> {
        let expired = self.state.data.expiry_schedule().iter().take_while(|(expiry, _)| *expiry <= self.date);
        let keys: Vec<Key> = expired.take(KEYS).map(|(_, key)| key.clone()).collect();
        if keys.is_empty() {
            return None;
        }
        let input = AdminCall::DeleteExpired(keys.clone(), Duration::from_millis(self.date)).input();
        Some(self.submit_internal_call(input, keys.into_iter().collect()))
    }

    fn delete_old_replies(&mut self) -> Option<Exec> {
        let before = Duration::from_millis(self.date).saturating_sub(self.config.once_lifetime);
        let from = self.expiry.last_reply.take().unwrap_or_else(|| ONCE.into());
        let replies = self.state.data.above(Bound::Excluded(from)).take_while(|(key, _)| key.starts_with(ONCE));
        let mut old = Vec::new();
        let mut bytes = 0;
        for (seen, (key, entry)) in (1..).zip(replies) {
            if let Some(value) = entry.value.as_ref().filter(|value| idempotency::is_older(value, before)) {
                old.push(key.clone());
                bytes += value.len();
            }
            if seen == MAX_REPLIES_PER_STEP || old.len() == KEYS || bytes > READ_BYTES / 2 {
                self.expiry.last_reply = Some(key.clone());
                break;
            }
        }
        if old.is_empty() {
            return None;
        }
        let keys = old.iter().cloned().collect();
        Some(self.submit_internal_call(SystemCall::Expire(old, before).input(), keys))
    }
}
