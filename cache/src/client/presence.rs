//! Ephemeral state that caches share under a name.

use std::sync::Arc;

use flexlog_cache_core::client::PresenceId;
use flexlog_cache_core::{self as core, Json, Name};
use serde_json::Value;

use super::shared::{Inner, Shared};
use crate::Stop;
use crate::txn::{from_json, to_json};

/// Another presence that has a state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    /// Unique under its name. It may change when the peer reconnects.
    pub id: u64,
    /// The user, as the site has verified it.
    pub who: String,
    /// The peer's state.
    pub state: Value,
}

/// A state that the others under its name see while the cache is connected. Dropping it leaves.
#[must_use = "it leaves when it is dropped"]
pub struct Presence {
    shared: Arc<Shared>,
    id: PresenceId,
    /// The last outcome of `changed`.
    reported: Result<Vec<core::presence::Peer>, Stop>,
}

impl Presence {
    pub(super) fn join(shared: &Arc<Shared>, name: Name) -> Result<Self, Stop> {
        let id = shared.with_core(|inner, _| inner.core.join(name))?;
        Ok(Self { shared: shared.clone(), id, reported: Ok(Vec::new()) })
    }

    /// Replaces the state. `null` withdraws it, and the presence only watches.
    ///
    /// # Errors
    /// [`Stop::TooLarge`] above 8 KiB, [`Stop::Invalid`], [`Stop::Closed`].
    pub fn set(&self, state: impl Into<Value>) -> Result<(), Stop> {
        let state: Option<Json> =
            Some(state.into()).filter(|state| !state.is_null()).as_ref().map(to_json).transpose()?;
        self.shared.with_core(|inner, _| inner.core.set_presence(self.id, state))?;
        self.shared.wake();
        Ok(())
    }

    /// The others that have a state now.
    ///
    /// # Errors
    /// Why the site does not accept this presence, and [`Stop::Closed`].
    pub fn peers(&self) -> Result<Vec<Peer>, Stop> {
        decode(self.shared.inspect(|inner| self.read(inner)))
    }

    /// Waits until [`Presence::peers`] differs from what this returned last, and returns it.
    ///
    /// # Errors
    /// As [`Presence::peers`].
    pub async fn changed(&mut self) -> Result<Vec<Peer>, Stop> {
        let check = |inner: &mut Inner| Some(self.read(inner)).filter(|now| inner.is_closed || *now != self.reported);
        self.reported = self.shared.wait_until(check).await;
        decode(self.reported.clone())
    }

    fn read(&self, inner: &Inner) -> Result<Vec<core::presence::Peer>, Stop> {
        match inner.core.presence_problem(self.id) {
            _ if inner.is_closed => Err(Stop::Closed),
            Some(problem) => Err(problem.clone()),
            None => Ok(inner.core.peers(self.id)),
        }
    }
}

fn decode(peers: Result<Vec<core::presence::Peer>, Stop>) -> Result<Vec<Peer>, Stop> {
    peers?.into_iter().map(|peer| Ok(Peer { id: peer.id, state: from_json(&peer.state)?, who: peer.who })).collect()
}

impl Drop for Presence {
    fn drop(&mut self) {
        // A closed cache has no presences.
        let _ = self.shared.with_core(|inner, now| {
            inner.core.leave(now, self.id);
            Ok(())
        });
        self.shared.wake();
    }
}

impl std::fmt::Debug for Presence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Presence").field(&self.id).finish()
    }
}
