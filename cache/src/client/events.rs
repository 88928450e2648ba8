//! What a cache tells its user.

use tokio::sync::broadcast::{self, error::RecvError};

use crate::Refusal;

/// What has happened to a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// These objects may read differently now, by others' writes or own ones.
    Changed {
        /// Their names, in order.
        names: Vec<String>,
    },
    /// A committed transaction was taken back.
    Refused {
        /// What it had written.
        names: Vec<String>,
        /// Why.
        why: Refusal,
    },
    /// The cache is connected to another site than before, or to its first.
    Moved {
        /// Its address.
        site: String,
    },
    /// Some of what the cache has shown was lost with sites.
    Rewound,
    /// So many events were not taken in time, and are gone: read again what is shown.
    Lagged(u64),
}

/// The events of a cache. Up to 1,024 wait to be taken.
#[derive(Debug)]
pub struct Events(pub(super) broadcast::Receiver<Event>);

impl Events {
    pub(super) const CAPACITY: usize = 1024;

    /// The next event; none once the cache is closed. Loses nothing when dropped.
    pub async fn next(&mut self) -> Option<Event> {
        match self.0.recv().await {
            Ok(event) => Some(event),
            Err(RecvError::Lagged(count)) => Some(Event::Lagged(count)),
            Err(RecvError::Closed) => None,
        }
    }
}
