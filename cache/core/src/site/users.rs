//! Each user's usage of a site: connections, work and written bytes. A process counts from its start.

use std::collections::BTreeMap;

use super::Limits;
use crate::limits::HEARTBEAT;
use crate::{Day, Millis};

/// The overhead of a message.
pub(super) const MESSAGE_BYTES: usize = 256;
/// A user may do this much time's worth of work in one burst.
const BURST_MICROS: u64 = 16_000_000;

#[derive(Debug, Default)]
struct Usage {
    connections: usize,
    /// When its work so far would be done at its rate, in microseconds.
    busy_until: u64,
    written: usize,
}

#[derive(Debug, Default)]
pub(super) struct Users {
    all: BTreeMap<String, Usage>,
    day: Day,
}

impl Users {
    /// # Errors
    /// Why the user may not open another connection.
    pub(super) fn enter(&mut self, now: Millis, who: &str, limits: &Limits) -> Result<(), String> {
        let usage = self.all.entry(who.to_owned()).or_default();
        if usage.connections >= limits.user_connections {
            return Err(format!("'{who}' has {} connections to it: close some", usage.connections));
        }
        if usage.busy_until > now * 1000 + 2 * BURST_MICROS {
            return Err(format!("'{who}' has sent and fetched too much: wait a minute"));
        }
        usage.connections += 1;
        Ok(())
    }

    pub(super) fn leave(&mut self, who: &str) {
        self.all.get_mut(who).into_iter().for_each(|usage| usage.connections -= 1);
    }

    /// Charges the user for work, and returns the time until which it is throttled.
    pub(super) fn charge(&mut self, now: Millis, who: &str, bytes: usize, limits: &Limits) -> Option<Millis> {
        let usage = self.all.get_mut(who)?;
        let micros = (bytes as u64).saturating_mul(1_000_000) / limits.user_bytes_per_second.max(1) as u64;
        usage.busy_until = usage.busy_until.max(now * 1000).saturating_add(micros);
        Some(usage.busy_until.saturating_sub(BURST_MICROS) / 1000).filter(|until| *until > now)
    }

    /// Whether the user is so far above its rate that its fetches and deletions must wait too.
    pub(super) fn is_over_rate(&self, now: Millis, who: &str) -> bool {
        self.all.get(who).is_some_and(|usage| usage.busy_until > (now + HEARTBEAT) * 1000 + BURST_MICROS)
    }

    /// Charges the user for a write, unless that would exceed today's limit. Returns whether it did.
    pub(super) fn write(&mut self, who: &str, bytes: usize, limits: &Limits) -> bool {
        let has_room = |usage: &&mut Usage| usage.written.saturating_add(bytes) <= limits.user_bytes_per_day;
        self.all.get_mut(who).filter(has_room).map(|usage| usage.written += bytes).is_some()
    }

    pub(super) fn set_day(&mut self, day: Day) {
        if std::mem::replace(&mut self.day, day) != day {
            self.all.retain(|_, usage| usage.connections > 0);
            self.all.values_mut().for_each(|usage| usage.written = 0);
        }
    }
}
