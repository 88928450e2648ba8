//! A cache's handlers for a site's welcome, updates and refusals.

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_planted::planted_bug;

use super::state::{Change, Entry};
use super::tabs::Note;
use super::{CacheCore, Event, Output, Ticket};
use crate::limits::{MAX_RESUMED_OBJECTS, RUN_DAYS};
use crate::message::{Body, EXTENSIONS, Update, Welcome};
use crate::reserved::{self, Key};
use crate::{Access, Day, Millis, Name, Object, Op, Refusal, RunId, Stamp, Stop, Write, gather};

impl CacheCore {
    /// # Errors
    /// Why this site cannot be used.
    pub(super) fn on_welcome(&mut self, now: Millis, welcome: Welcome) -> Result<(), String> {
        let Welcome { access, taken, is_rewound, stale, mut update } = welcome;
        if EXTENSIONS.iter().any(|hash| stale.contains(hash)) {
            return Err("it is too old for this cache: upgrade the site".to_owned());
        }
        let owner = self.state.access.as_ref().map(|access| &access.who);
        let owner = owner.filter(|owner| **owner != access.who);
        self.is_locked = owner.is_some();
        if let Some(owner) = owner {
            return Err(format!(
                "the token is of '{}', and this cache of '{owner}': give each user a cache and a disk",
                access.who
            ));
        }
        let day = update.day;
        let (hashes, moved) = self.links.welcome(now, day);
        self.outputs.extend(moved.map(|site| Output::Event(Event::Moved { site })));
        self.outbox.begin(&taken, &self.state.queue);
        self.set_access(access.clone(), day);
        // A welcome lists all scopes, but only the objects that differ.
        self.journal.rewrite_if_partial();

        self.evict_unlisted();
        // Objects that differ are emptied first, so that those which the site does not send are gone.
        let sent = std::mem::take(&mut update.objects);
        let mut stale_names = BTreeSet::new();
        for (at, (hash, name)) in hashes.into_iter().enumerate() {
            // Sites send the hashes in order.
            if at >= MAX_RESUMED_OBJECTS || stale.binary_search(&hash).is_ok() {
                update.objects.push((name.clone(), Arc::default()));
                stale_names.insert(name);
            }
        }
        sent.into_iter().for_each(|object| update.objects.push(object));
        let orphaned = if is_rewound { self.dependents_of_lost_writes(&stale_names, &update) } else { Vec::new() };
        self.take_back(
            &|entry| match entry.body.writes().iter().find(|write| !access.may_write(write.name.as_str())) {
                _ if entry.is_stable_by(&update) => None,
                _ if is_expired(entry, day) => Some(Refusal::Expired),
                Some(write) => Some(Refusal::Denied(write.name.to_string())),
                None => orphaned.binary_search(&entry.ticket).is_ok().then_some(Refusal::Lost),
            },
        );
        let has_text = |name: &&Name| self.state.store.get(name.as_str()).is_some_and(|object| !object.text.is_empty());
        let discarded: Option<Vec<Name>> = is_rewound.then(|| stale_names.iter().filter(has_text).cloned().collect());
        self.tabs.next_generation();
        self.tabs.note(|| Note::Welcomed { access, day, taken: taken.clone(), discarded: discarded.clone() });
        if let Some(discarded) = discarded {
            self.rewind(discarded);
        }
        // An object that other writes have restored to its old state is not sent, yet local writes leave its overlay.
        let settled: Vec<Entry> = self.state.stable_by(&update).cloned().collect();
        let names = self.announce_removal(&settled);
        self.updated(now, Box::new(update));
        self.announce_changed(names);
        self.fail_lost_call(&taken, day);
        self.request_missing(now);
        Ok(())
    }

    /// Stores the user's rights, and gives a day to the runs that have none.
    pub(super) fn set_access(&mut self, access: Access, day: Day) {
        if self.state.access.as_ref() != Some(&access) || self.state.queue.iter().any(|entry| entry.run.day.is_none()) {
            self.change(Change::Welcomed(access, day));
        }
        let calling = self.tabs.calling.iter_mut();
        self.run.iter_mut().map(|(run, _)| run).chain(calling).for_each(|run| _ = run.day.get_or_insert(day));
    }

    /// Reports that data was lost with sites, including edits of these texts.
    pub(super) fn rewind(&mut self, discarded: Vec<Name>) {
        discarded.into_iter().for_each(|name| self.outputs.push(Output::Discarded(name)));
        self.outputs.push(Output::Event(Event::Rewound));
        // Times may repeat from here on, so they are stamped with another run.
        self.run = None;
        // Reapplies the queue: registers and maxima in the overlay may still be those of lost transactions.
        self.change(Change::Refused(Vec::new(), Vec::new()));
        let queue: Vec<Entry> = self.state.queue.iter().cloned().collect();
        let names = self.announce_removal(&queue);
        self.announce_changed(names);
    }

    /// Announces the keys of transactions that leave the overlay, and returns the names that they write.
    pub(super) fn announce_removal(&mut self, entries: &[Entry]) -> Vec<Name> {
        let mut names = Vec::new();
        for entry in entries {
            for write in entry.body.writes() {
                self.announce_write(write);
                names.push(write.name.clone());
            }
        }
        names
    }

    /// A call that has left the queue was stable. If the site lacks it, it was lost or is forgotten.
    pub(super) fn fail_lost_call(&mut self, taken: &[(RunId, u64)], day: Day) {
        if let Some((_, call)) = &self.calls.open
            && taken.iter().any(|(run, count)| *run == call.run.id && *count < call.count)
            && self.state.queue.iter().all(|entry| entry.ticket != call.ticket)
        {
            let why = if is_expired(call, day) { Refusal::Expired } else { Refusal::Lost };
            self.answer(call.run.id, call.count, Err(Stop::Refused(why)));
        }
    }

    /// The transactions that may depend on writes that were lost with sites. Their authors may resend those writes,
    /// which would then be applied after their dependents.
    fn dependents_of_lost_writes(&self, stale: &BTreeSet<Name>, update: &Update) -> Vec<Ticket> {
        let own: BTreeSet<Stamp> = gather(self.state.queue.iter().map(Entry::stamp));
        // The emptied objects come first, and then the site's. Both parts are sorted by name.
        let (emptied, sent) = update.objects.split_at(stale.len());
        let fresh = |name: &Name| {
            [sent, emptied].into_iter().find_map(|part| Some(&part[part.binary_search_by(|it| it.0.cmp(name)).ok()?].1))
        };
        let may_depend_on_lost = |name: &Name, op: &Op| match op {
            _ if is_deletion(op) => stale.contains(name) || self.state.covering(name.as_str()).is_none(),
            Op::Put { table, key, seen, .. } => {
                let object = fresh(name).or_else(|| self.state.store.get(name.as_str()));
                // A move or an update of a list item also names the item's insert.
                let keys = [key.clone(), reserved::item_key(*table, key).unwrap_or(key).into()];
                let survives = |put: &Stamp| {
                    object
                        .is_some_and(|left| keys.iter().any(|key| left.puts.contains_key(&(*table, key.clone(), *put))))
                };
                !seen.iter().all(|put| own.contains(put) || survives(put))
            }
            // Without a copy of the text, this cannot be decided.
            Op::Edit(_) => stale.contains(name) || self.state.covering(name.as_str()).is_none(),
            Op::Count(_) | Op::Raise(_) | Op::Assign(_) => false,
        };
        let is_dependent_write = |write: &Arc<Write>| write.ops.iter().any(|op| may_depend_on_lost(&write.name, op));
        let is_orphaned =
            |entry: &&Entry| entry.is_far_ahead_of(update.time) || entry.body.writes().iter().any(is_dependent_write);
        self.state.queue.iter().filter(is_orphaned).map(|entry| entry.ticket).collect()
    }

    pub(super) fn updated(&mut self, now: Millis, mut update: Box<Update>) {
        self.tabs.note(|| Note::Change(Change::Updated(update.clone())));
        self.links.set_day(update.day);
        self.announce_losses(&update);
        if !update.runs.is_empty() {
            // Transactions of other tabs may become stable before earlier ones of this queue.
            let later = self.state.queue.range(self.state.stable_by(&update).count()..);
            let overtaking: Vec<Entry> = later.filter(|entry| entry.is_stable_by(&update)).cloned().collect();
            self.settle(&overtaking);
        }
        update.runs.iter().for_each(|(run, count)| self.outbox.acknowledge(*run, *count));
        let answers = std::mem::take(&mut update.answers);
        let state = &self.state;
        let mut changed = Vec::new();
        let own = state.stable_by(&update).filter(|entry| entry.body != Body::Empty);
        let own: BTreeSet<Stamp> = gather(own.map(Entry::stamp));
        for (scope, _) in &update.failed {
            changed.extend(state.store.within(scope).map(|(name, _)| name.clone()));
        }
        // A created name's scope is the name itself.
        let created = update.failed.iter().filter(|(scope, _)| state.created.contains(scope));
        let created: Vec<Name> = created.filter_map(|(scope, _)| scope.as_str().try_into().ok()).collect();
        changed.extend_from_slice(&created);
        changed.iter().for_each(|name| self.announce_replacement(name, &Object::default()));
        for (_, write) in update.writes.iter().filter(|(stamp, _)| !own.contains(stamp)) {
            if self.state.covering(write.name.as_str()).is_some() {
                changed.push(write.name.clone());
                self.announce(write);
            }
        }
        // An object that the cache follows comes whole only to be compacted, or at a welcome.
        // A welcome empties each stale object first. The last entry of a name wins.
        let mut announced = BTreeSet::new();
        for (name, object) in update.objects.iter().rev() {
            let may_differ = self.links.site().is_none() || self.links.was_requested_around(name.as_str());
            if may_differ && announced.insert(name.clone()) {
                changed.push(name.clone());
                self.announce_replacement(name, object);
                self.announce_edits(name, object.updates());
                if self.state.covering(name.as_str()).is_some() && self.has_new_deletion(name, object) {
                    self.outputs.push(Output::Discarded(name.clone()));
                }
            }
        }
        let texts = update.failed.iter().flat_map(|(scope, _)| self.state.store.within(scope));
        let texts: Vec<Name> =
            texts.filter(|(_, object)| !object.text.is_empty()).map(|(name, _)| name.clone()).collect();
        self.apply_update(now, update);
        let lost = texts.into_iter().chain(created).filter(|name| self.state.covering(name.as_str()).is_none());
        self.outputs.extend(lost.map(Output::Discarded));
        self.announce_changed(changed);
        answers.into_iter().for_each(|(run, count, outcome)| self.answer(run, count, outcome));
    }

    pub(super) fn on_refusal(&mut self, now: Millis, run: RunId, count: u64, why: &Refusal) {
        let is_refused = |entry: &Entry| entry.count == count || entry.count > count && *why == Refusal::Expired;
        self.take_back(&|entry| (entry.run.id == run && is_refused(entry)).then(|| why.clone()));
        self.resend(now);
    }

    /// Rolls back the unacknowledged transactions for which `refusal_of` gives a reason, and their dependents.
    pub(super) fn take_back(&mut self, refusal_of: &dyn Fn(&Entry) -> Option<Refusal>) {
        let mut stamps = BTreeSet::new();
        let mut texts = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut entries = Vec::new();
        let mut reasons = Vec::new();
        for entry in self.state.queue.iter().filter(|entry| self.tabs.is_following || !self.outbox.has(entry)) {
            let replaces =
                |op: &Op| matches!(op, Op::Put { seen, .. } if seen.iter().any(|seen| stamps.contains(seen)));
            let is_dependent_write = |write: &Arc<Write>| {
                let deletes = names.contains(&write.name) && write.ops.iter().any(is_deletion);
                deletes || is_edit_of(write, &texts) || write.ops.iter().any(replaces)
            };
            // The leader checks the transactions that it has.
            let is_checked_here = !self.tabs.is_following || self.tabs.is_pending(entry);
            let is_dependent = is_checked_here && entry.body.writes().iter().any(is_dependent_write);
            planted_bug!(NoCascade => let is_dependent = false);
            let Some(why) = refusal_of(entry).or(is_dependent.then_some(Refusal::Dependent)) else { continue };
            stamps.insert(entry.stamp());
            for write in entry.body.writes() {
                names.insert(write.name.clone());
                if write.edits().next().is_some() {
                    texts.insert(write.name.clone());
                }
            }
            entries.push(entry.clone());
            reasons.push((entry.run.id, entry.count, why));
        }
        if entries.is_empty() {
            return;
        }
        let mut emptied = Vec::new();
        let mut dropped = Vec::new();
        texts.iter().for_each(|name| self.outputs.push(Output::Discarded(name.clone())));
        for (entry, (.., why)) in entries.iter().zip(&reasons) {
            let is_expired = *why == Refusal::Expired;
            (if is_expired { &mut dropped } else { &mut emptied }).push(entry.ticket);
            // Its run has a gap now, so it must not continue at a site whose clock is slow.
            self.run.take_if(|(run, _)| is_expired && run.id == entry.run.id);
            if entry.body != Body::Empty {
                self.announce_refusal(entry, why);
            }
        }
        self.tabs.next_generation();
        self.tabs.note(|| Note::Refused(reasons));
        self.change(Change::Refused(emptied, dropped));
        let changed = self.announce_removal(&entries);
        self.announce_changed(changed);
    }

    fn announce_refusal(&mut self, entry: &Entry, why: &Refusal) {
        let names = entry.body.writes().iter().map(|write| write.name.clone()).collect();
        let writes = if let Body::Writes(writes) = &entry.body { writes.clone() } else { Arc::default() };
        self.answer(entry.run.id, entry.count, Err(Stop::Refused(why.clone())));
        self.outputs.push(Output::Event(Event::RolledBack { ticket: entry.ticket, writes, why: why.clone() }));
        self.outputs.push(Output::Refused(entry.ticket, why.clone()));
        self.outputs.push(Output::Event(Event::Refused { names, why: why.clone() }));
    }
}

fn is_expired(entry: &Entry, today: Day) -> bool {
    entry.run.day.is_some_and(|day| day < today.minus(RUN_DAYS))
}

/// Whether an operation is a part of a deletion that records what the cache has seen of the object.
fn is_deletion(op: &Op) -> bool {
    matches!(op, Op::Put { table, key, .. } if matches!(Key::of(*table, key), Key::Marker | Key::Delete))
}

fn is_edit_of(write: &Write, texts: &BTreeSet<Name>) -> bool {
    texts.contains(&write.name) && write.edits().next().is_some()
}
