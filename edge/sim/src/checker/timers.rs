//! The invariants of alarms and expiring keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flexlog_edge::CallId;
use flexlog_edge::alarm::{self, Alarm};

use super::{Checker, Committed};
use crate::edges::UserCall;
use crate::{Checked, Time};

impl Checker {
    /// Whether no alarm is pending, and no key is left to expire.
    pub(crate) fn has_no_timers(&self) -> bool {
        let mut reserved = self.data().above(Bound::Included("~".into()));
        !reserved.any(|(key, entry)| {
            let alarm = alarm::name(key).and(entry.value.as_deref()).and_then(Alarm::decode);
            key.starts_with("~ttl/") || alarm.is_some_and(|alarm| !alarm.has_failed())
        })
    }

    /// Checks the commits of the leader's own calls.
    pub(super) fn check_timers(&self, internal_calls: &BTreeMap<CallId, UserCall>) -> Checked {
        let mut attempts = BTreeSet::new();
        for (id, call) in internal_calls {
            let Some(committed) = self.commits.get(id) else { continue };
            let Some(key) = alarm::fired_by(&call.input) else {
                self.check_deletions(committed)?;
                continue;
            };
            // A run that found the alarm replaced or cancelled has written nothing, and is followed by no other.
            let read = call.primary_runs.last().and_then(|run| run.reads.get(key)?.value.as_deref());
            let Some(fired) = read.and_then(Alarm::decode) else {
                return Err(format!("N9: {id:?} has fired {key}, which was not set"));
            };
            if committed.time < fired.time.as_millis() as Time {
                return Err(format!("N9: {id:?} has fired {fired:?} early"));
            }
            let round = self.exhausted_rounds(key, &fired, committed.time);
            if !attempts.insert((fired.payload.to_vec(), fired.time, round, fired.failures)) {
                return Err(format!("N9: {id:?} has fired {fired:?} a second time"));
            }
            if fired.has_failed() {
                return Err(format!("N9: {id:?} has fired {fired:?} without a retry"));
            }
            let has_failed = committed.commit.reply.as_ref().is_some_and(|reply| reply.status >= 500);
            let writes = &committed.commit.writes;
            let next = writes.get(key).and_then(|value| Alarm::decode(value.as_ref()?));
            if has_failed && (writes.len() != 1 || next.is_none_or(|next| next.failures != fired.failures + 1)) {
                return Err(format!("N9: {fired:?} has failed, and {id:?} wrote {writes:?}"));
            }
        }
        Ok(())
    }

    /// How often this alarm has failed all its attempts before a time. Only then may a retry give it new ones.
    fn exhausted_rounds(&self, key: &str, alarm: &Alarm, before: Time) -> usize {
        let earlier = self.history(key).iter().filter(|write| write.time < before);
        let stored = earlier.filter_map(|write| Alarm::decode(write.value.as_ref()?));
        stored.filter(|other| other.has_failed() && other.payload == alarm.payload && other.time == alarm.time).count()
    }

    /// N10: the leader deletes a user's key only when it has expired.
    fn check_deletions(&self, committed: &Committed) -> Checked {
        for (key, version) in committed.versions.iter().filter(|(key, _)| !key.starts_with('~')) {
            let deleted = &self.history(key)[*version as usize - 1];
            if deleted.expires.is_none_or(|expires| expires > committed.time) {
                return Err(format!("N10: {key} is deleted at {}, and has not expired: {deleted:?}", committed.time));
            }
        }
        Ok(())
    }
}
