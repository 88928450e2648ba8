//! A worker's heartbeats, and its orderly shutdown.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::future::select;
use parking_lot::Mutex;

use super::{Engine, Running};
use crate::core::calling::CallError;
use crate::core::millis;
use crate::core::outage::SILENCE_MILLIS;
use crate::core::record::{Beat, Entry, Event, Id, Phase};
use crate::core::status::Activity;

/// The most calls whose waits one heartbeat reports.
const MAX_REPORTS: usize = 512;
/// The prefix of the settings that put a table in the mode `auto`.
const AUTO: &str = "auto/";
/// For this long a draining worker still begins effects, so that short calls end there.
const LAST_TRIES: Duration = Duration::from_secs(2);
const DRAIN_POLL: Duration = Duration::from_millis(10);
/// How long a stopping worker waits for the log to take a heartbeat.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
struct State {
    phase: Phase,
    /// No effect begins another try.
    holds_tries: bool,
    /// The time of the periodic heartbeat that the log has not acknowledged yet.
    pending_since: Option<u64>,
    /// The reads and writes of the tables in the mode `auto` since the last heartbeat.
    usage: BTreeMap<String, (u64, u64)>,
}

/// A try of an effect, which a drain waits for.
pub(in crate::core) struct TryInFlight<'a>(&'a Heartbeat);

impl Drop for TryInFlight<'_> {
    fn drop(&mut self) {
        self.0.tries_in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

/// What a worker's heartbeats report of itself, and what a drain waits for.
#[derive(Default)]
pub(crate) struct Heartbeat {
    state: Mutex<State>,
    tries_in_flight: AtomicUsize,
}

impl Heartbeat {
    /// Counts operations on a table, if it is in the mode `auto`.
    pub(in crate::core) fn count_use(&self, table: &str, reads: u64, writes: u64) {
        if let Some(usage) = self.state.lock().usage.get_mut(table) {
            *usage = (usage.0 + reads, usage.1 + writes);
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    /// Whether a drain has begun.
    pub fn is_draining(&self) -> bool {
        self.phase() != Phase::Serving
    }

    pub(in crate::core) fn holds_tries(&self) -> bool {
        self.state.lock().holds_tries
    }

    pub(in crate::core) fn track_try(&self) -> TryInFlight<'_> {
        self.tries_in_flight.fetch_add(1, Ordering::SeqCst);
        TryInFlight(self)
    }
}

impl Engine {
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        while self.heartbeat.phase() != Phase::Left {
            self.heartbeat.state.lock().pending_since = Some(self.host.now());
            if self.beat().await.is_err() {
                return;
            }
            self.heartbeat.state.lock().pending_since = None;
            self.host.sleep(self.timing.heartbeat).await;
        }
    }

    async fn beat(&self) -> Result<SeqNum, CallError> {
        let at = self.host.now();
        let began_by = at.saturating_sub(millis(self.timing.heartbeat));
        let report = |(id, running): (&Id, &Running)| Some((*id, running.status.take_report(began_by)?));
        let (nth, waits, measured) = {
            let mut state = self.state.lock();
            state.beats += 1;
            (
                state.beats,
                state.running.iter().filter_map(report).take(MAX_REPORTS).collect(),
                state.index.settings(AUTO),
            )
        };
        let measured = measured.into_iter().map(|(name, _)| (name[AUTO.len()..].to_owned(), (0, 0))).collect();
        let usage = std::mem::replace(&mut self.heartbeat.state.lock().usage, measured);
        let used = usage.into_iter().filter(|(_, counts)| *counts != (0, 0));
        let beat = Beat {
            worker: self.me,
            nth,
            alone: self.config.alone,
            serves: self.handlers.announced(),
            floor: self.tables.floor().to_raw(),
            waits,
            phase: self.heartbeat.phase(),
            usage: used.map(|(table, (reads, writes))| (table, reads, writes)).collect(),
        };
        self.append(&[Entry { at, id: Id(0), event: Event::Beat(beat) }], None, false).await.map_err(|error| {
            self.fail(error.to_string());
            CallError::Stopped(error.to_string())
        })
    }

    /// Sends a heartbeat now, and waits until this worker's index has it.
    pub async fn announce(&self) -> Result<(), CallError> {
        self.reach(self.beat().await?).await
    }

    /// Why the log counts as unavailable: it has not acknowledged a heartbeat for a while.
    pub(in crate::core) fn log_trouble(&self) -> Option<String> {
        let silence = self.host.now().saturating_sub(self.heartbeat.state.lock().pending_since?);
        let cause = self.log.last_failure().map(|why| format!(": {why}")).unwrap_or_default();
        (silence >= SILENCE_MILLIS).then(|| format!("the log has taken no append for {} s{cause}", silence / 1000))
    }

    /// The reads and writes of a table in the mode `auto`, at all workers, since this worker's index began.
    pub fn table_usage(&self, table: &str) -> (u64, u64) {
        self.with_index(|index| index.usage(table))
    }

    /// Stops taking calls, waits up to `grace` until the running tries of effects are journaled, and hands the
    /// unfinished calls to the other workers. The worker still follows the index, so listeners get their results.
    pub async fn drain(&self, grace: Duration) {
        let began = self.host.now();
        if self.heartbeat.phase() == Phase::Left {
            return;
        }
        self.heartbeat.state.lock().phase = Phase::Draining;
        let announce = async || _ = select(pin!(self.announce()), self.host.sleep(ANNOUNCE_TIMEOUT)).await;
        announce().await;
        // An answer may be on its way from one attempt to another, so one quiet moment is not enough.
        let mut quiet = 0;
        planted_bug!(DrainsAtOnce => quiet = 3);
        while quiet < 3 && self.check_running().is_ok() {
            let elapsed = Duration::from_millis(self.host.now().saturating_sub(began));
            if elapsed >= grace {
                let tries = self.heartbeat.tries_in_flight.load(Ordering::SeqCst);
                tracing::warn!(tries, "the drain has timed out: other workers repeat the effects that were running");
                break;
            }
            let is_busy = self.is_busy();
            quiet = if is_busy { 0 } else { quiet + 1 };
            self.heartbeat.state.lock().holds_tries |= quiet >= 2 || elapsed >= LAST_TRIES.min(grace / 2);
            self.host.sleep(DRAIN_POLL).await;
        }
        self.heartbeat.state.lock().phase = Phase::Left;
        self.state.lock().running.clear();
        announce().await;
    }

    fn is_busy(&self) -> bool {
        // A handler that does not reply must not use up the whole grace period.
        let recent = self.host.now().saturating_sub(millis(LAST_TRIES));
        let is_busy = |running: &Running| match running.status.activity() {
            Activity::Working => true,
            Activity::Consulting => running.status.waiting().since > recent,
            Activity::Waiting => false,
        };
        self.heartbeat.tries_in_flight.load(Ordering::SeqCst) > 0 || self.state.lock().running.values().any(is_busy)
    }
}
