//! The persistent state of a cache, and its changes. Replaying the journal applies the same changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Ticket;
use super::authors::{Authored, Authors};
use crate::limits::MAX_TIME_STEP;
use crate::message::{Body, Point, Update};
use crate::{Access, Day, Name, Object, ObjectMap, RunId, Scope, Secret, Stamp};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) secret: Secret,
    pub(super) id: RunId,
    /// Set at the next welcome if the run began offline. The run is not sent before its day is saved.
    pub(super) day: Option<Day>,
}

impl Run {
    pub(super) fn new(secret: Secret, day: Option<Day>) -> Self {
        Self { secret, id: secret.run(), day }
    }
}

/// A local transaction that is not stable yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) ticket: Ticket,
    pub(super) run: Run,
    pub(super) count: u64,
    pub(super) time: u64,
    pub(super) body: Body,
}

impl Entry {
    pub(super) fn stamp(&self) -> Stamp {
        Stamp { time: self.time, run: self.run.id }
    }

    pub(super) fn is_stable_by(&self, update: &Update) -> bool {
        let at = update.runs.binary_search_by_key(&self.run.id, |(run, _)| *run);
        at.is_ok_and(|at| self.count <= update.runs[at].1)
    }

    /// Whether a site whose highest time is this would refuse it.
    pub(super) fn is_far_ahead_of(&self, time: u64) -> bool {
        self.time > time.saturating_add(MAX_TIME_STEP)
    }
}

/// The highest count of each run in a set of transactions.
#[derive(Debug, Clone, Default)]
pub(super) struct Counts(BTreeMap<RunId, u64>);

impl Counts {
    pub(super) fn get(&self, run: RunId) -> Option<u64> {
        self.0.get(&run).copied()
    }

    pub(super) fn has(&self, entry: &Entry) -> bool {
        self.get(entry.run.id).is_some_and(|count| entry.count <= count)
    }

    pub(super) fn add(&mut self, run: RunId, count: u64) {
        self.set(run, count.max(self.get(run).unwrap_or(0)));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RunId, u64)> {
        self.0.iter().map(|(run, count)| (*run, *count))
    }

    pub(super) fn set(&mut self, run: RunId, count: u64) {
        self.0.insert(run, count);
    }
}

/// Variants are encoded by index, so new ones come last.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change {
    /// A checkpoint. It is the first change of a journal.
    Whole(Box<Whole>),
    Committed(Entry),
    /// A site has sent the rights, and the day for runs that have none.
    Welcomed(Access, Day),
    Updated(Box<Update>),
    /// The first tickets lose their operations; the second leave the queue.
    Refused(Vec<Ticket>, Vec<Ticket>),
    Evicted(Scope),
    /// A name reads as empty until it arrives.
    Created(Scope),
    /// The cache has edited a text. Only in checkpoints: a commit implies it.
    Authored(Authored),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Whole {
    access: Option<Access>,
    point: Point,
    time: u64,
    last: Ticket,
    scopes: Vec<Scope>,
    objects: Vec<(Name, Arc<Object>)>,
    queue: Vec<Entry>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) access: Option<Access>,
    pub(super) point: Point,
    /// The highest time in `point` and `queue`.
    pub(super) time: u64,
    /// The last ticket that was assigned.
    pub(super) last: Ticket,
    /// The scopes for which `store` has all objects as of `point`.
    pub(super) scopes: BTreeSet<Scope>,
    /// Names that were created here, and have not arrived from a site yet.
    pub(super) created: BTreeSet<Scope>,
    /// Whether it has had a list, a deletion or a created name, which the first format of saves lacks.
    pub(super) is_extended: bool,
    pub(super) store: ObjectMap,
    pub(super) authors: Authors,
    pub(super) queue: VecDeque<Entry>,
    pub(super) queue_bytes: usize,
    /// Transactions that are known to be in `point`. Checkpoints do not keep this.
    pub(super) stable: Counts,
}

impl State {
    /// The narrowest cached scope that contains a name or a prefix.
    pub(super) fn covering(&self, name: &str) -> Option<&Scope> {
        Scope::around(name).find_map(|scope| self.scopes.get(scope))
    }

    /// The runs of the queue, in order.
    pub(super) fn runs(&self) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut seen = Counts::default();
        for entry in &self.queue {
            if !seen.has(entry) {
                seen.set(entry.run.id, u64::MAX);
                runs.push(entry.run);
            }
        }
        runs
    }

    /// The transactions after a ticket.
    pub(super) fn after(&self, ticket: Ticket) -> impl Iterator<Item = &Entry> {
        self.queue.range(self.queue.partition_point(|entry| entry.ticket <= ticket)..)
    }

    /// The transactions at the front of the queue that an update makes stable.
    pub(super) fn stable_by(&self, update: &Update) -> impl Iterator<Item = &Entry> {
        self.queue.iter().take_while(|entry| entry.is_stable_by(update))
    }

    pub(super) fn is_kept(&self, name: &Name, omitted: &BTreeSet<Scope>) -> bool {
        omitted.is_empty()
            || Scope::around(name.as_str()).any(|scope| self.scopes.contains(scope) && !omitted.contains(scope))
    }

    /// The changes that add the authors of its texts to another state. `has_copy` tells whether that state is sure to
    /// have a text already, which saves reading it.
    pub(super) fn authorship(&self, has_copy: &dyn Fn(&Name) -> bool) -> Vec<Change> {
        let mut changes = Vec::new();
        for mut text in self.authors.texts().iter().cloned() {
            if !has_copy(&text.name)
                && let Some(copy) = self.store.get(text.name.as_str())
            {
                text.note_losses(copy);
            }
            changes.push(Change::Authored(text));
        }
        changes
    }

    pub(super) fn add_authors_of(&mut self, other: &Self) {
        for change in other.authorship(&|_| false) {
            self.apply(change);
        }
    }

    /// Counts all content as this cache's own, for a checkpoint that does not name authors.
    pub(super) fn assume_authorship(&mut self) {
        for (name, object) in self.store.objects() {
            for edit in object.updates() {
                self.authors.add_edit(name, edit);
            }
        }
    }

    pub(super) fn has_texts(&self) -> bool {
        !self.authors.texts().is_empty() || self.store.objects().any(|(_, object)| !object.text.is_empty())
    }

    /// The changes that rebuild this state, without its authors and some scopes.
    pub(super) fn checkpoint(&self, omitted: &BTreeSet<Scope>) -> Vec<Change> {
        let mut objects = self.store.share();
        objects.retain(|(name, _)| self.is_kept(name, omitted));
        let mut changes = vec![Change::Whole(Box::new(Whole {
            access: self.access.clone(),
            point: self.point.clone(),
            time: self.time,
            last: self.last,
            scopes: self.scopes.iter().filter(|scope| !omitted.contains(*scope)).cloned().collect(),
            objects,
            queue: self.queue.iter().cloned().collect(),
        }))];
        self.created.iter().for_each(|scope| changes.push(Change::Created(scope.clone())));
        changes
    }

    pub(super) fn clear_queue(&mut self) {
        self.take_queue();
    }

    fn take_queue(&mut self) -> VecDeque<Entry> {
        self.store.clear_overlay();
        self.queue_bytes = 0;
        std::mem::take(&mut self.queue)
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Whole(whole) => {
                let Whole { access, point, time, last, scopes, objects, queue } = *whole;
                *self = Self { access, point, time, last, store: ObjectMap::of(objects), ..Self::default() };
                self.is_extended = self.store.objects().any(|(_, object)| object.has_reserved());
                self.scopes.extend(scopes);
                queue.into_iter().for_each(|entry| self.push(entry));
            }
            Change::Committed(entry) => self.push(entry),
            Change::Welcomed(access, day) => {
                self.access = Some(access);
                self.queue.iter_mut().for_each(|entry| _ = entry.run.day.get_or_insert(day));
            }
            Change::Updated(update) => self.update(*update),
            Change::Refused(emptied, dropped) => {
                for mut entry in self.take_queue() {
                    if emptied.binary_search(&entry.ticket).is_ok() {
                        entry.body = Body::Empty;
                    }
                    if dropped.binary_search(&entry.ticket).is_err() {
                        self.push(entry);
                    }
                }
            }
            Change::Evicted(scope) => self.evict(&scope),
            Change::Created(scope) => {
                self.is_extended = true;
                self.created.insert(scope);
            }
            Change::Authored(text) => self.authors.merge(&text),
        }
    }

    fn push(&mut self, entry: Entry) {
        self.is_extended |= entry.body.has_reserved();
        for write in entry.body.writes() {
            self.store.push(entry.stamp(), write);
            for edit in write.edits() {
                self.authors.add_edit(&write.name, edit);
            }
            if let Some(patch) = self.store.patch(write.name.as_str()) {
                self.authors.add_deletions(&write.name, &patch.added);
            }
        }
        if entry.body != Body::Empty {
            self.time = self.time.max(entry.time);
        }
        self.last = self.last.max(entry.ticket);
        self.queue_bytes += entry.body.cost();
        self.queue.push_back(entry);
    }

    fn update(&mut self, update: Update) {
        // An object may have been evicted while its writes were in flight.
        for (stamp, write) in &update.writes {
            self.is_extended |= write.has_reserved();
            if self.covering(write.name.as_str()).is_some() {
                self.store.apply(*stamp, write);
            }
        }
        while let Some(entry) = self.queue.pop_front_if(|entry| entry.is_stable_by(&update)) {
            self.queue_bytes -= entry.body.cost();
            entry.body.writes().iter().for_each(|write| self.store.retire(entry.stamp(), write));
        }
        update.arrived.iter().for_each(|scope| _ = self.created.remove(scope));
        self.scopes.extend(update.arrived);
        update.failed.iter().for_each(|(scope, _)| self.evict(scope));
        for (name, object) in update.objects {
            self.is_extended |= object.has_reserved();
            if object.is_empty() || self.covering(name.as_str()).is_some() {
                self.store.put(&name, object);
            }
        }
        update.runs.iter().for_each(|(run, count)| self.stable.add(*run, *count));
        self.point = update.point;
        // A transaction that was refused for its time must not advance the clock, or the next would be refused too.
        let advances_clock = |entry: &&Entry| entry.body != Body::Empty || !entry.is_far_ahead_of(update.time);
        if self.queue.is_empty() || self.time > update.time.saturating_add(MAX_TIME_STEP) {
            self.time = self.queue.iter().filter(advances_clock).map(|entry| entry.time).max().unwrap_or(0);
        }
        self.time = self.time.max(update.time);
    }

    fn evict(&mut self, scope: &Scope) {
        self.scopes.remove(scope);
        self.created.remove(scope);
        let names = self.store.within(scope).map(|(name, _)| name);
        let names: Vec<Name> = names.filter(|name| self.covering(name.as_str()).is_none()).cloned().collect();
        for name in &names {
            if let Some(copy) = self.store.get(name.as_str()) {
                self.authors.note_eviction(name, copy);
            }
            self.store.remove(name);
        }
    }
}
