//! The events of a cache.

use tokio::sync::broadcast::{self, error::RecvError};

use crate::Refusal;

/// An event of a cache.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// These objects may read differently now, by others' writes or own ones.
    Changed {
        /// Their names, in order.
        names: Vec<String>,
    },
    /// A committed transaction was rolled back.
    Refused {
        /// The names that the transaction had written.
        names: Vec<String>,
        /// The reason.
        why: Refusal,
    },
    /// The cache is connected to another site than before, or to its first.
    Moved {
        /// Its address.
        site: String,
    },
    /// Some data that the cache has shown was lost together with sites.
    Rewound,
    /// This many events were dropped because they were not received in time: reread what is shown.
    Lagged(u64),
    /// A text, or a nested type in it, was deleted by someone who had not seen content that this cache had added.
    Lost {
        /// The text.
        name: String,
        /// The Yjs updates of the whole text before the deletion. May be empty if the text was evicted meanwhile.
        updates: Vec<Vec<u8>>,
    },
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
