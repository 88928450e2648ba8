//! Busy polling: after each message the server's thread polls for the next one for a while before it sleeps. That
//! avoids the wake-up latency of an idle core, at the cost of processor time. It is off unless the environment enables
//! it.

use std::cell::Cell;

use flexlog_net::shm;
use flexlog_protocol::Time;
use tokio::sync::Notify;

use crate::logging;

const VARIABLE: &str = "FLEXLOG_BUSY_POLL_US";

/// The duration of busy polling, and the end of the current period.
pub(crate) struct BusyPoll {
    micros: u64,
    until: Cell<Time>,
    began: Notify,
}

impl BusyPoll {
    /// Reads the setting from the environment; `None` if it is off.
    pub(crate) fn from_env() -> Option<Self> {
        let given = crate::options::variable(VARIABLE)?;
        let Some(micros) = given.to_str().and_then(|given| given.parse::<u32>().ok()) else {
            logging::warn!("{VARIABLE} is {given:?}, so busy polling is off: set it to microseconds, such as 200");
            return None;
        };
        (micros > 0).then(|| Self { micros: micros.into(), until: Cell::default(), began: Notify::new() })
    }

    /// Extends the polling period, because the engine just had work.
    pub(crate) fn extend(&self, now: Time) {
        self.until.set(now.after(self.micros));
        self.began.notify_one();
    }

    /// Polls during each period. `now` is the engine's clock.
    pub(crate) async fn run(&self, now: impl Fn() -> Time) {
        loop {
            self.began.notified().await;
            let rings = shm::Polling::begin();
            while now() < self.until.get() {
                // Yield to other processes on this core, then let the runtime poll the sockets without blocking.
                std::thread::yield_now();
                rings.wake_readers();
                tokio::task::yield_now().await;
            }
        }
    }
}
