//! Hands a text back to the application when a concurrent deletion takes this cache's edits with it.
//!
//! A check reads the whole text. So it runs only when a text or a nested type, such as a paragraph, is deleted, and
//! when a text that the cache may have edited arrives whole on connecting.

use std::collections::{BTreeMap, BTreeSet};

use super::replies::has_new_text_deletion;
use super::{CacheCore, Event, Output};
use crate::message::Update;
use crate::view::{View, clock_sum};
use crate::{Blob, Name, ObjectMap, Op, Write, reserved, yjs};

/// The most documents whose durable edits are remembered as this cache's.
const MAX_CLIENTS: usize = 256;
/// The most texts whose nested types are indexed.
const MAX_INDEXED: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The Yjs client ids of the edits that have become durable since the start, the oldest first.
    clients: Vec<u64>,
    /// The nested types of the texts in which something was deleted, the oldest first.
    parents: Vec<(Name, yjs::Parents)>,
    /// Whether the next update is that of a welcome.
    pub(super) is_catching_up: bool,
}

fn add_clients(clients: &mut Vec<u64>, edit: &Blob) {
    yjs::clock_ends(&edit.0, &mut |client, _| {
        if !clients.contains(&client) {
            clients.push(client);
        }
    });
}

impl Losses {
    /// Whether a write deletes a nested type of a text that may have this cache's edits.
    fn deletes_parent(&mut self, view: View<'_>, write: &Write) -> bool {
        let undurable = View { stable: None, ..view };
        let has_edited = !self.clients.is_empty() || undurable.updates().next().is_some();
        if !has_edited || !write.edits().any(yjs::has_deletion) {
            return false;
        }
        if self.parents.iter().all(|(name, _)| *name != write.name) {
            let mut parents = yjs::Parents::default();
            view.updates().for_each(|edit| parents.add(edit));
            if self.parents.len() == MAX_INDEXED {
                self.parents.remove(0);
            }
            self.parents.push((write.name.clone(), parents));
        }
        let Some((_, parents)) = self.parents.iter().find(|(name, _)| *name == write.name) else { return false };
        write.edits().any(|edit| parents.any_deleted_by(edit))
    }

    /// Keeps the index of a text complete.
    pub(super) fn note_write(&mut self, write: &Write) {
        if let Some((_, parents)) = self.parents.iter_mut().find(|(name, _)| *name == write.name) {
            write.edits().for_each(|edit| parents.add(edit));
        }
    }
}

impl CacheCore {
    /// Must be called before the update is applied.
    pub(super) fn announce_losses(&mut self, update: &Update) {
        let is_catching_up = std::mem::take(&mut self.losses.is_catching_up);
        if is_catching_up {
            self.losses.parents.clear();
        }
        let store = &self.state.store;
        let has_durable_edits = !self.losses.clients.is_empty();
        let may_have_diverged = |name: &Name| {
            is_catching_up
                && (has_durable_edits || store.patch(name.as_str()).is_some_and(|patch| !patch.added.text.is_empty()))
        };

        // The texts to check, each with its incoming edits.
        let mut texts: BTreeMap<Name, Vec<Blob>> = BTreeMap::new();
        for (_, write) in update.writes.iter().filter(|(_, write)| write.edits().next().is_some()) {
            let view = view_of(store, &write.name);
            if self.losses.deletes_parent(view, write) || write.ops.iter().any(Op::deletes_text) {
                texts.entry(write.name.clone()).or_default();
            }
        }
        // The deleter may have removed the content first, and then its parent.
        for (_, write) in &update.writes {
            if let Some(incoming) = texts.get_mut(&write.name) {
                incoming.extend(write.edits().cloned());
            }
        }
        let mut uncertain = BTreeSet::new();
        for (name, object) in &update.objects {
            self.losses.parents.retain(|(indexed, _)| indexed != name);
            let is_deleted = has_new_text_deletion(store, name, object);
            if object.text.is_empty() || texts.contains_key(name) || !(is_deleted || may_have_diverged(name)) {
                continue;
            }
            texts.entry(name.clone()).or_default().extend(object.updates().cloned());
            // A merged text lists lost content as deleted too. Only the marker tells whether the deleter saw all.
            let theirs = View { stable: Some(object), patch: None, own: None };
            let is_seen = || theirs.marker(reserved::TEXT_CLOCKS) == Some(clock_sum(&view_of(store, name).clocks()));
            if is_deleted && theirs.has_text() && !is_seen() {
                uncertain.insert(name.clone());
            }
        }

        for (name, incoming) in &texts {
            let view = view_of(store, name);
            let mut clients = self.losses.clients.clone();
            for edit in (View { stable: None, ..view }).updates() {
                add_clients(&mut clients, edit);
            }
            let updates: Vec<Blob> = view.updates().cloned().collect();
            let may_report = !clients.is_empty() && !self.is_locked;
            if may_report && yjs::orphans_content(&updates, incoming, &clients, !uncertain.contains(name)) {
                self.outputs.push(Output::Event(Event::Lost { name: name.clone(), updates }));
            }
        }

        // A concurrent deletion may also arrive after the edits are durable.
        let clients = &mut self.losses.clients;
        for write in self.state.stable_by(update).flat_map(|entry| entry.body.writes()) {
            for edit in write.edits() {
                add_clients(clients, edit);
                clients.drain(..clients.len().saturating_sub(MAX_CLIENTS));
            }
        }
    }
}

fn view_of<'a>(store: &'a ObjectMap, name: &Name) -> View<'a> {
    View { stable: store.get(name.as_str()).map(|object| &**object), patch: store.patch(name.as_str()), own: None }
}
