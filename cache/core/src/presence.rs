//! The messages of presence: JSON state that lasts while its cache is connected, and is in no history.
//!
//! They share a connection with those of [`message`](crate::message), and begin with a byte that none of those does.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Json, Millis, Name, Stop, frame};

const TAG: u8 = 100;

/// The longest state.
pub const MAX_STATE_BYTES: usize = 8 << 10;
/// The presences of one cache.
pub const MAX_PRESENCES: usize = 256;
/// The presences of a cache are shown for this long after its last message.
pub(crate) const LEASE: Millis = 8000;

/// From a cache to a site. The cache numbers its presences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Request {
    /// Joins a name, or replaces the presence's state. Without a state it only watches.
    Set(u32, Name, Option<Json>),
    /// Ends a presence.
    Leave(u32),
    /// Precedes a connection's other requests. Its presences then replace those of the cache's earlier connections, at
    /// any site, and are shown only while the cache keeps sending messages.
    Identify {
        /// Random, and the same for all connections of the cache.
        cache: u64,
        /// Higher for each connection.
        epoch: u32,
    },
}

/// From a site to a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Notice {
    /// A presence of another cache has a new state.
    Set(Name, Peer),
    /// The presence with this [`Peer::id`] has no state any more.
    Gone(Name, u64),
    /// The site does not accept the cache's presence with this number.
    Refused(u32, Stop),
}

/// A presence with a state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Peer {
    /// Unique under its name, and below 2^53. It may change when either cache reconnects.
    pub id: u64,
    /// The user, as the site has verified it.
    pub who: String,
    /// Its state.
    pub state: Json,
}

/// Prefixes a presence message with its tag, ready to be encoded.
pub fn tagged<T: Serialize>(message: &T) -> (u8, &T) {
    (TAG, message)
}

/// Decodes a whole message if it is a presence message.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    frame::decode(bytes.strip_prefix(&[TAG])?)
}

pub(crate) fn check_state(state: Option<&str>) -> Result<(), Stop> {
    match state {
        Some(state) if state.len() > MAX_STATE_BYTES => {
            Err(Stop::TooLarge(format!("a presence of {} bytes (at most {MAX_STATE_BYTES})", state.len())))
        }
        Some(state) if !crate::json::is_canonical(state) => {
            Err(Stop::Invalid("a presence's state is not canonical JSON".to_owned()))
        }
        _ => Ok(()),
    }
}
