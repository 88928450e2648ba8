//! Fires due alarms. The leader keeps no durable state for this: an alarm is due until its call commits.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use super::Leader;
use crate::admin;
use crate::alarm::{self, Alarm};
use crate::call::Exec;
use crate::data::{Key, Keys};
use crate::primary::host::Notice;

/// The maximum number of alarm calls in flight. They queue like users' calls, so a burst delays a user by at most this
/// many runs.
const MAX_IN_FLIGHT: usize = 16;

/// A pass through the due alarms. One whose call could not run stays due, and waits for the next pass.
#[derive(Debug, Default)]
pub(super) struct Alarms {
    /// The last entry of the schedule that this pass has reached.
    cursor: Option<(u64, Key)>,
    /// Whether a heartbeat interval has ended since the pass began.
    may_restart: bool,
    in_flight: BTreeMap<Key, Exec>,
}

impl Leader<'_> {
    pub(super) fn fire_alarms(&mut self, is_heartbeat: bool) {
        self.alarms.may_restart |= is_heartbeat;
        self.alarms.in_flight.retain(|_, exec| self.calls.contains_key(exec));
        while self.alarms.in_flight.len() < MAX_IN_FLIGHT {
            let Some((due, key)) = self.next_due() else {
                if !std::mem::take(&mut self.alarms.may_restart) {
                    return;
                }
                self.alarms.cursor = None;
                continue;
            };
            if admin::is_importing(&self.state.data) {
                return;
            }
            self.alarms.cursor = Some((due, key.clone()));
            if let Some(alarm) = self.stored_alarm(&key).filter(|_| !self.alarms.in_flight.contains_key(&key)) {
                let mut seed = [0; 8];
                blake3::Hasher::new().update(&self.next_unique_id().to_le_bytes()).finalize_xof().fill(&mut seed);
                let input = alarm.input(key.clone(), self.date, u64::from_le_bytes(seed));
                let exec = self.submit_internal_call(input, Keys::from([key.clone()]));
                self.alarms.in_flight.insert(key, exec);
            }
        }
    }

    fn next_due(&self) -> Option<(u64, Key)> {
        let schedule = self.state.data.alarm_schedule();
        if schedule.is_empty() {
            return None;
        }
        let from = self.alarms.cursor.clone().map_or(Bound::Unbounded, Bound::Excluded);
        schedule.range((from, Bound::Unbounded)).next().filter(|(due, _)| *due <= self.date).cloned()
    }

    /// The time at which the next alarm becomes due, on the monotonic clock.
    pub(super) fn next_alarm(&self) -> Option<Duration> {
        let schedule = self.state.data.alarm_schedule();
        if schedule.is_empty() {
            return None;
        }
        let (due, _) = schedule.range((self.date.saturating_add(1), Key::default())..).next()?;
        Some(self.now + Duration::from_millis(due - self.date))
    }

    fn stored_alarm(&self, key: &str) -> Option<Alarm> {
        Alarm::decode(&self.state.data.get(key).value?)
    }

    pub(super) fn report_failed_alarms(&mut self, written: &Keys) {
        for key in written {
            if let Some(name) = alarm::name(key)
                && let Some(alarm) = self.stored_alarm(key).filter(Alarm::has_failed)
            {
                self.notice(Notice::Trouble(format!(
                    "the alarm '{}' has failed {} times, and is not retried ({}): fix its function '{}', and run \
                     `flexlog-edge alarms DOMAIN --retry`",
                    name.escape_debug(),
                    alarm.failures,
                    alarm.error.unwrap_or_default().replace(char::is_control, " "),
                    alarm.function.escape_debug(),
                )));
            }
        }
    }
}
