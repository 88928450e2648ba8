//! The states that a site shows under each name: those of its own caches, and those that other sites have relayed.
//!
//! A presence has one entry, which belongs to the newest connection of its cache. A relayed entry expires unless it is
//! repeated, so lost records and lost sites need no repair.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{MAX_SITE_BYTES, NOTICE_BYTES, PRESENCE_BYTES, length_of};
use crate::presence::{Notice, Peer};
use crate::{Json, Millis, Name};

/// A presence's state, or its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) name: Name,
    pub(super) id: u64,
    pub(super) owner: Owner,
    pub(super) state: Option<Json>,
}

/// The connection that a presence belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) who: String,
    /// A keyed hash of the user and the cache's number, so that no user can name another's cache.
    pub(super) cache: u64,
    /// Higher for each connection of that cache.
    pub(super) epoch: u32,
}

impl Change {
    pub(super) fn notice(&self) -> Notice {
        match self.state.clone() {
            Some(state) => Notice::Set(self.name.clone(), Peer { id: self.id, who: self.owner.who.clone(), state }),
            None => Notice::Gone(self.name.clone(), self.id),
        }
    }

    /// An upper bound of its encoded size.
    pub(super) fn size(&self) -> usize {
        NOTICE_BYTES + self.name.as_str().len() + self.owner.who.len() + length_of(self.state.as_ref())
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    Local { repeat_at: Millis },
    Relayed { expires_at: Millis },
}

/// The effect of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Applied {
    Unchanged,
    /// The same state now belongs to a newer connection.
    Moved,
    Changed,
    NoSpace,
}

#[derive(Debug, Default)]
pub(super) struct Rooms {
    all: BTreeMap<(Name, u64), (Change, Origin)>,
    /// The encoded size of the local entries.
    pub(super) local_bytes: usize,
    /// The memory of the relayed entries.
    relayed_bytes: usize,
}

impl Rooms {
    pub(super) fn under(&self, name: &Name) -> impl Iterator<Item = &Change> {
        self.all.range((name.clone(), 0)..=(name.clone(), u64::MAX)).map(|(_, (change, _))| change)
    }

    pub(super) fn apply(&mut self, change: &Change, origin: Origin) -> Applied {
        let key = (change.name.clone(), change.id);
        let old = self.all.get(&key).map(|(old, _)| old);
        let applied = match old {
            Some(old) if old.owner.cache != change.owner.cache || old.owner.epoch > change.owner.epoch => {
                return Applied::Unchanged;
            }
            None if change.state.is_none() => return Applied::Unchanged,
            // It is not relayed, so its next repetition must stay due.
            Some(old) if old == change && matches!(origin, Origin::Local { .. }) => return Applied::Unchanged,
            Some(old) if old == change => Applied::Unchanged,
            Some(old) if old.state == change.state => Applied::Moved,
            _ => Applied::Changed,
        };
        let grows = old.is_none_or(|old| old.size() < change.size());
        if grows && matches!(origin, Origin::Relayed { .. }) && self.relayed_bytes >= MAX_SITE_BYTES {
            return Applied::NoSpace;
        }
        match self.all.remove(&key) {
            Some((old, Origin::Local { .. })) => self.local_bytes -= old.size(),
            Some((old, Origin::Relayed { .. })) => self.relayed_bytes -= PRESENCE_BYTES + old.size(),
            None => {}
        }
        if change.state.is_some() {
            match origin {
                Origin::Local { .. } => self.local_bytes += change.size(),
                Origin::Relayed { .. } => self.relayed_bytes += PRESENCE_BYTES + change.size(),
            }
            self.all.insert(key, (change.clone(), origin));
        }
        applied
    }

    /// Schedules the next repetition of a local entry.
    pub(super) fn repeat_at(&mut self, change: &Change, at: Millis) {
        if let Some((_, Origin::Local { repeat_at })) = self.all.get_mut(&(change.name.clone(), change.id)) {
            *repeat_at = at;
        }
    }

    /// The local entries that other sites must be sent again.
    pub(super) fn due(&self, now: Millis) -> impl Iterator<Item = &Change> {
        let is_due = move |origin: &Origin| matches!(origin, Origin::Local { repeat_at } if now >= *repeat_at);
        self.all.values().filter(move |(_, origin)| is_due(origin)).map(|(change, _)| change)
    }

    /// Removes the relayed entries that were not repeated in time, and returns their ends.
    pub(super) fn expire(&mut self, now: Millis) -> Vec<Change> {
        let has_expired = |origin: Origin| matches!(origin, Origin::Relayed { expires_at } if now >= expires_at);
        let mut ends = Vec::new();
        for (_, (change, _)) in self.all.extract_if(.., |_, (_, origin)| has_expired(*origin)) {
            self.relayed_bytes -= PRESENCE_BYTES + change.size();
            ends.push(Change { state: None, ..change });
        }
        ends
    }
}
