//! Hands a text back to the application when a concurrent deletion takes this cache's edits with it.
//!
//! A check reads the whole text. So it runs when a text is deleted, and for other deletions, such as a paragraph's,
//! only when the cache connects with edits that are not durable.

use std::collections::{BTreeMap, BTreeSet};

use super::replies::has_new_text_deletion;
use super::{CacheCore, Event, Output};
use crate::message::Update;
use crate::view::{View, clock_sum};
use crate::{Blob, Name, Op, reserved, yjs};

/// The most documents whose durable edits are remembered as this cache's.
const MAX_CLIENTS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The Yjs client ids of the edits that have become durable since the start, the oldest first.
    clients: Vec<u64>,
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

impl CacheCore {
    /// Must be called before the update is applied.
    pub(super) fn announce_losses(&mut self, update: &Update) {
        let is_catching_up = std::mem::take(&mut self.losses.is_catching_up);
        let store = &self.state.store;
        let was_edited_offline = |name: &Name| {
            is_catching_up && store.patch(name.as_str()).is_some_and(|patch| !patch.added.text.is_empty())
        };

        // The texts to check, each with its incoming edits.
        let mut texts: BTreeMap<Name, Vec<Blob>> = BTreeMap::new();
        for (_, write) in &update.writes {
            if write.ops.iter().any(Op::deletes_text) || was_edited_offline(&write.name) {
                texts.entry(write.name.clone()).or_default().extend(write.edits().cloned());
            }
        }
        let mut uncertain = BTreeSet::new();
        for (name, object) in &update.objects {
            let is_deleted = has_new_text_deletion(store, name, object);
            if object.text.is_empty() || texts.contains_key(name) || !(is_deleted || was_edited_offline(name)) {
                continue;
            }
            texts.entry(name.clone()).or_default().extend(object.updates().cloned());
            // A merged text lists lost content as deleted too. Only the marker tells whether the deleter saw all.
            let theirs = View { stable: Some(object), patch: None, own: None };
            let is_seen = || theirs.marker(reserved::TEXT_CLOCKS) == Some(clock_sum(&self.view_of(name).clocks()));
            if is_deleted && theirs.has_text() && !is_seen() {
                uncertain.insert(name.clone());
            }
        }

        for (name, incoming) in &texts {
            let view = self.view_of(name);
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

    fn view_of(&self, name: &Name) -> View<'_> {
        let store = &self.state.store;
        View { stable: store.get(name.as_str()).map(|object| &**object), patch: store.patch(name.as_str()), own: None }
    }
}
