//! Hands a text back to the application when a concurrent deletion takes this cache's edits with it.
//!
//! A check reads the whole text. So it runs only for a text that the cache has edited: when the text or a nested type,
//! such as a paragraph, is deleted, and when the text arrives whole and changed. An evicted text is checked when it
//! returns.
//!
//! Inserts into a root type survive the deletion of their text. They are handed back too, since an application that has
//! deleted a name is unlikely to open it again.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::authors::Authored;
use super::{CacheCore, Event, Output};
use crate::message::Update;
use crate::view::View;
use crate::{Blob, Name, Object, ObjectMap, Op, Stamp, Table, Write, reserved, yjs};

/// The most texts whose nested types are indexed.
const MAX_INDEXED: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The nested types of the texts in which something was deleted, the oldest first.
    parents: Vec<(Name, yjs::Parents)>,
    /// See [`CacheCore::add_uncommitted`].
    uncommitted: Vec<(Name, Blob)>,
}

impl Losses {
    pub(super) fn has_uncommitted(&self, name: &Name) -> bool {
        self.uncommitted.iter().any(|(other, _)| other == name)
    }

    /// Keeps the index of a text complete.
    pub(super) fn note_edit(&mut self, name: &Name, edit: &Blob) {
        if let Some((_, parents)) = self.parents.iter_mut().find(|(indexed, _)| indexed == name) {
            parents.add(edit);
        }
    }

    /// The updates of a text, followed by the uncommitted ones.
    fn updates(&self, view: View<'_>, name: &Name) -> Vec<Blob> {
        let mut updates: Vec<Blob> = view.updates().cloned().collect();
        for (_, edit) in self.uncommitted.iter().filter(|(other, _)| other == name) {
            updates.push(edit.clone());
        }
        updates
    }
}

/// What is about to be applied to a text.
#[derive(Default)]
struct Incoming {
    edits: Vec<Blob>,
    /// Whether it has a deletion of the whole text that is new to the cache.
    deletes_text: bool,
}

impl CacheCore {
    /// Counts an edit that a live document has not committed yet as a part of its text for [`Event::Lost`], until
    /// [`CacheCore::clear_uncommitted`]. Meanwhile, commits to that text are checked as concurrent ones.
    pub fn add_uncommitted(&mut self, name: Name, edit: Blob) {
        self.losses.note_edit(&name, &edit);
        self.losses.uncommitted.push((name, edit));
    }

    /// Forgets the edits of [`CacheCore::add_uncommitted`].
    pub fn clear_uncommitted(&mut self) {
        self.losses.uncommitted.clear();
    }

    /// Must be called before the update is applied.
    pub(super) fn announce_losses(&mut self, update: &Update) {
        let mut texts: BTreeMap<Name, Incoming> = BTreeMap::new();
        for (stamp, write) in &update.writes {
            // A write to an evicted text is not applied.
            let deletes_text = self.deletes_text(*stamp, write) && self.state.covering(write.name.as_str()).is_some();
            if deletes_text || self.deletes_parent(write) {
                texts.entry(write.name.clone()).or_default().deletes_text |= deletes_text;
            }
        }
        // The deleter may have removed the content first, and then its parent.
        for (_, write) in &update.writes {
            if let Some(incoming) = texts.get_mut(&write.name) {
                incoming.edits.extend(write.edits().cloned());
            }
        }
        for (name, object) in &update.objects {
            let deletes_text = self.has_new_deletion(name, object);
            if object.text.is_empty() && !deletes_text {
                continue;
            }
            self.losses.parents.retain(|(indexed, _)| indexed != name);
            let old = self.state.store.get(name.as_str());
            if self.has_edited(name) && old.is_none_or(|old| old.hash(name) != object.hash(name)) {
                let incoming = texts.entry(name.clone()).or_default();
                incoming.edits.extend(object.updates().cloned());
                incoming.deletes_text |= deletes_text;
            }
        }
        for (name, incoming) in &texts {
            self.announce_if_lost(name, incoming);
        }
    }

    /// Checks a write of another tab or document. Must be called before it is applied.
    pub(super) fn announce_losses_to(&mut self, stamp: Stamp, write: &Write) {
        let deletes_text = self.deletes_text(stamp, write);
        if deletes_text || self.deletes_parent(write) {
            let mut edits = Vec::new();
            edits.extend(write.edits().cloned());
            self.announce_if_lost(&write.name, &Incoming { edits, deletes_text });
        }
    }

    /// Whether an arriving object has a deletion of its text that the cache has not applied.
    pub(super) fn has_new_deletion(&self, name: &Name, object: &Object) -> bool {
        object.text_deletions().any(|stamp| !self.has_applied_deletion(name, stamp))
    }

    fn has_applied_deletion(&self, name: &Name, stamp: Stamp) -> bool {
        let marker = (Table::Set, reserved::TEXT_CLOCKS.into(), stamp);
        let View { stable, patch, .. } = view_of(&self.state.store, name);
        let is_evicted = self.state.covering(name.as_str()).is_none();
        stable.is_some_and(|object| object.puts.contains_key(&marker))
            || patch.is_some_and(|patch| patch.added.puts.contains_key(&marker) || patch.hidden.contains(&marker))
            || is_evicted && self.state.authors.of(name).is_some_and(|text| text.has_deletion(stamp))
    }

    /// Whether a write is a new deletion of a text that this cache has edited.
    fn deletes_text(&self, stamp: Stamp, write: &Write) -> bool {
        write.ops.iter().any(Op::deletes_text)
            && self.has_edited(&write.name)
            && !self.has_applied_deletion(&write.name, stamp)
    }

    fn has_edited(&self, name: &Name) -> bool {
        self.state.authors.of(name).is_some() || self.losses.has_uncommitted(name)
    }

    /// Whether a write deletes a nested type of a text that this cache has edited.
    fn deletes_parent(&mut self, write: &Write) -> bool {
        let name = &write.name;
        if !self.has_edited(name) || !write.edits().any(yjs::has_deletion) {
            return false;
        }
        let losses = &mut self.losses;
        if losses.parents.iter().all(|(indexed, _)| indexed != name) {
            let mut parents = yjs::Parents::default();
            for edit in &losses.updates(view_of(&self.state.store, name), name) {
                parents.add(edit);
            }
            if losses.parents.len() == MAX_INDEXED {
                losses.parents.remove(0);
            }
            losses.parents.push((name.clone(), parents));
        }
        let Some((_, parents)) = losses.parents.iter().find(|(indexed, _)| indexed == name) else { return false };
        write.edits().any(|edit| parents.any_deleted_by(edit))
    }

    fn announce_if_lost(&mut self, name: &Name, incoming: &Incoming) {
        let view = view_of(&self.state.store, name);
        let mut clients = self.state.authors.of(name).map(|text| text.clients.clone()).unwrap_or_default();
        for edit in &self.losses.updates(View { stable: None, ..view }, name) {
            yjs::clock_ends(&edit.0, &mut |client, _| {
                if let Err(at) = clients.binary_search(&client) {
                    clients.insert(at, client);
                }
            });
        }
        let updates = self.losses.updates(view, name);
        let has_copy = self.state.covering(name.as_str()).is_some();
        if yjs::orphans_content(&updates, &incoming.edits, incoming.deletes_text && has_copy, &clients) {
            self.hand_back(name, updates.clone());
        } else if !has_copy
            && let Some(text) = self.state.authors.of(name)
            && let Some(before_loss) = before_new_orphans(text, &incoming.edits, &updates)
        {
            self.hand_back(name, before_loss);
        }
        // Without a copy, the inserts that have survived are found in what is left of the text.
        if incoming.deletes_text && !has_copy {
            let remainder = [&incoming.edits[..], &updates[..]].concat();
            if yjs::orphans_content(&remainder, &[], true, &clients) {
                self.hand_back(name, remainder);
            }
        }
    }

    fn hand_back(&mut self, name: &Name, updates: Vec<Blob>) {
        if !self.is_locked {
            self.outputs.push(Output::Event(Event::Lost { name: name.clone(), updates }));
        }
    }
}

/// If a text returns with more orphans than it left with: its updates from before that, followed by the `local` ones.
/// There are none from before if the site has merged them with the deletion.
fn before_new_orphans(text: &Authored, incoming: &[Blob], local: &[Blob]) -> Option<Vec<Blob>> {
    let prefix = |count: usize| [&incoming[..count], local].concat();
    let ticks = |count: usize| yjs::orphaned_ticks(&prefix(count), &text.clients);
    let known = text.orphaned.max(ticks(0));
    let (mut intact, mut lost) = (0, incoming.len());
    if ticks(lost) <= known {
        return None;
    }
    while intact + 1 < lost {
        let middle = intact.midpoint(lost);
        if ticks(middle) <= known {
            intact = middle;
        } else {
            lost = middle;
        }
    }
    Some(prefix(intact))
}

fn view_of<'a>(store: &'a ObjectMap, name: &Name) -> View<'a> {
    View { stable: store.get(name.as_str()).map(|object| &**object), patch: store.patch(name.as_str()), own: None }
}
