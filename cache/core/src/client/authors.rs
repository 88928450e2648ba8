//! The Yjs client ids under which a cache has edited each of its texts. They tell its typing from that of others.

use crate::{Name, ObjectMap, Write, yjs};

/// The most ids of one text. Each document that is opened and edited has its own.
const MAX_CLIENTS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Authors {
    /// Sorted by name. The id that was used last comes last.
    texts: Vec<(Name, Vec<u64>)>,
    /// Above this number of texts, those that have left the cache are dropped.
    prune_above: usize,
}

impl Authors {
    fn position(&self, name: &Name) -> Result<usize, usize> {
        self.texts.binary_search_by(|(other, _)| other.cmp(name))
    }

    pub(super) fn of(&self, name: &Name) -> &[u64] {
        self.position(name).map_or(&[], |at| &self.texts[at].1)
    }

    pub(super) fn add(&mut self, name: &Name, client: u64) {
        let at = self.position(name).unwrap_or_else(|at| {
            self.texts.insert(at, (name.clone(), Vec::new()));
            at
        });
        let clients = &mut self.texts[at].1;
        if let Some(at) = clients.iter().rposition(|other| *other == client) {
            clients.remove(at);
        } else if clients.len() == MAX_CLIENTS {
            clients.remove(0);
        }
        clients.push(client);
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (name, clients) in &other.texts {
            for client in clients {
                self.add(name, *client);
            }
        }
    }

    /// Adds the ids of a local write, which `store` must have already.
    pub(super) fn add_write(&mut self, write: &Write, store: &ObjectMap) {
        for edit in write.edits() {
            yjs::clock_ends(&edit.0, &mut |client, _| self.add(&write.name, client));
        }
        if self.texts.len() > self.prune_above {
            self.texts.retain(|(name, _)| store.get(name.as_str()).is_some() || store.patch(name.as_str()).is_some());
            self.prune_above = 2 * self.texts.len();
        }
    }

    pub(super) fn texts(&self) -> &[(Name, Vec<u64>)] {
        &self.texts
    }
}
