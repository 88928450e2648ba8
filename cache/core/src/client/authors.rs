//! The Yjs client ids under which a cache has edited each text. They tell its typing from that of others.
//!
//! None is ever forgotten, since a deletion can arrive at any time. A text itself keeps each of its ids too.

use serde::{Deserialize, Serialize};

use crate::ids::hash;
use crate::{Blob, Name, Object, Stamp, yjs};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Authored {
    pub(super) name: Name,
    /// Sorted. Also has the [`deletion_id`] of deletions that the cache has applied, for the time when it has no copy.
    pub(super) clients: Vec<u64>,
    /// The clock ticks of `clients` that were orphaned in the cache's last copy. Used only while it has no copy.
    pub(super) orphaned: u64,
}

impl Authored {
    fn add(&mut self, client: u64) {
        if let Err(at) = self.clients.binary_search(&client) {
            self.clients.insert(at, client);
        }
    }

    fn add_deletions(&mut self, object: &Object) {
        for stamp in object.text_deletions() {
            self.add(deletion_id(stamp));
        }
    }

    pub(super) fn has_deletion(&self, stamp: Stamp) -> bool {
        self.clients.binary_search(&deletion_id(stamp)).is_ok()
    }

    /// Records the losses that a copy shows, so that they are not reported again when the text returns.
    pub(super) fn note_losses(&mut self, copy: &Object) {
        self.add_deletions(copy);
        let mut text = Vec::new();
        text.extend(copy.updates().cloned());
        self.orphaned = yjs::orphaned_ticks(&text, &self.clients);
    }
}

/// Never a Yjs client id, which has at most 53 bits.
fn deletion_id(stamp: Stamp) -> u64 {
    hash(&stamp) | (1 << 63)
}

#[derive(Debug, Default)]
pub(super) struct Authors {
    /// Sorted by name.
    texts: Vec<Authored>,
}

impl Authors {
    fn position(&self, name: &Name) -> Result<usize, usize> {
        self.texts.binary_search_by(|text| text.name.cmp(name))
    }

    fn entry(&mut self, name: &Name) -> &mut Authored {
        let at = self.position(name).unwrap_or_else(|at| {
            self.texts.insert(at, Authored { name: name.clone(), clients: Vec::new(), orphaned: 0 });
            at
        });
        &mut self.texts[at]
    }

    pub(super) fn of(&self, name: &Name) -> Option<&Authored> {
        self.position(name).ok().map(|at| &self.texts[at])
    }

    pub(super) fn add_edit(&mut self, name: &Name, edit: &Blob) {
        yjs::clock_ends(&edit.0, &mut |client, _| self.entry(name).add(client));
    }

    /// Records the deletions among the unstable writes to a text, which may be evicted before it has them.
    pub(super) fn add_deletions(&mut self, name: &Name, unstable: &Object) {
        if let Ok(at) = self.position(name) {
            self.texts[at].add_deletions(unstable);
        }
    }

    pub(super) fn merge(&mut self, other: &Authored) {
        let text = self.entry(&other.name);
        text.orphaned = text.orphaned.max(other.orphaned);
        for client in &other.clients {
            text.add(*client);
        }
    }

    pub(super) fn note_eviction(&mut self, name: &Name, copy: &Object) {
        if let Ok(at) = self.position(name) {
            self.texts[at].note_losses(copy);
        }
    }

    pub(super) fn texts(&self) -> &[Authored] {
        &self.texts
    }
}
