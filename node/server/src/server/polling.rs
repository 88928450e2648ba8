//! Busy polling: after each message the server's thread looks for the next one for a while, before it sleeps. That spares the
//! wake-up of an idle core, and costs processor time. It is off unless the environment asks for it.

use std::cell::Cell;
use std::rc::Rc;

use flexlog_protocol::Time;
use flexlog_protocol::net::shm;
use tokio::sync::Notify;

use super::Server;
use crate::logging;

const VARIABLE: &str = "FLEXLOG_BUSY_POLL_US";

/// See the module.
pub(super) struct BusyPoll {
    micros: u64,
    until: Cell<Time>,
    began: Notify,
}

impl BusyPoll {
    /// As the environment has it; `None` for off.
    pub(super) fn wanted() -> Option<Self> {
        let given = std::env::var_os(VARIABLE)?;
        let Some(micros) = given.to_str().and_then(|given| given.parse::<u32>().ok()) else {
            logging::warn!("{VARIABLE} is {given:?}, so busy polling is off: set it to microseconds, such as 200");
            return None;
        };
        (micros > 0).then(|| Self { micros: micros.into(), until: Cell::default(), began: Notify::new() })
    }

    /// The engine has had work.
    pub(super) fn extend(&self, now: Time) {
        self.until.set(now.after(self.micros));
        self.began.notify_one();
    }
}

impl Server {
    pub(super) async fn poll_busily(self: Rc<Self>) {
        let Some(poll) = &self.driver.busy_poll else { return };
        loop {
            poll.began.notified().await;
            let rings = shm::Polling::begin();
            while self.driver.now() < poll.until.get() {
                // Other processes on this core have their turn, and then the runtime looks at the sockets without waiting.
                std::thread::yield_now();
                rings.wake_readers();
                tokio::task::yield_now().await;
            }
        }
    }
}
