//! The system's clock and randomness, and tokio's tasks.

use std::time::{Duration, SystemTime};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::core::Host;

/// Milliseconds since 1970.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A value that no other worker draws.
pub(super) fn random() -> u128 {
    // Clones of a memory snapshot share the thread's generator, and would give different calls the same id.
    let drawn = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
    drawn.map_or_else(|_| rand::random(), |bytes| u128::from_le_bytes(bytes.expose()))
}

/// The real [`Host`]. It owns a worker's tasks, and aborts them when the worker stops.
pub(super) struct System(Mutex<Option<JoinSet<()>>>);

impl System {
    pub fn new() -> Self {
        Self(Mutex::new(Some(JoinSet::new())))
    }
}

impl Host for System {
    fn now(&self) -> u64 {
        now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        tokio::time::sleep(duration).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Some(tasks) = &mut *self.0.lock() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn(task);
        }
    }

    fn stop(&self) {
        let tasks = self.0.lock().take();
        drop(tasks);
    }

    fn random(&self) -> u128 {
        random()
    }
}
