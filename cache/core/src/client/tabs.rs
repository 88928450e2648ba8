//! Several cores as one cache, such as the tabs of a browser.
//!
//! The leader has the disk and the connection. Each follower is a replica: it applies the leader's notes, commits on
//! top of them in its own runs, and offers those transactions to the leader.
//!
//! Relies on: at most one leader can write the disk, and a follower receives all messages of each leader in order,
//! beginning with its snapshot. Holds and presences are forwarded by the driver.
//!
//! Promises: a transaction is queued after all that its tab had seen, and is offered to each new leader until it is
//! saved. Tickets are local to a core; between cores a transaction is identified by its run and count.

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;

use serde::{Deserialize, Serialize};

use super::journal::Journal;
use super::state::{Change, Counts, Entry, Run, State};
use super::{CacheCore, LoadError, Ticket};
use crate::message::{Point, Update};
use crate::{Access, Day, Millis, Name, Refusal, RunId, Scope, Secret, Stamp, frame};

/// The most runs with calls of followers that the leader remembers.
const MAX_CALLING_RUNS: usize = 1024;

/// An update from the leader to its followers.
#[derive(Serialize, Deserialize)]
pub(super) enum Note {
    Change(Change),
    Welcomed {
        access: Access,
        day: Day,
        taken: Vec<(RunId, u64)>,
        discarded: Option<Vec<Name>>,
    },
    Refused(Vec<(RunId, u64, Refusal)>),
    Saved(RunId, u64),
    /// Precedes the checkpoint of a snapshot.
    Stable(RunId, u64),
    Head(Head),
}

/// The part of the leader's status that followers act on.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    /// Grows with each welcome and refusal. Both may change a follower's transactions, so older offers are ignored.
    generation: u64,
    /// Set while the leader is connected.
    pub(super) day: Option<Day>,
    pub(super) is_offline: bool,
    pub(super) stall: Option<String>,
}

/// Transactions that a follower asks the leader to queue.
#[derive(Serialize, Deserialize)]
struct Offer {
    generation: u64,
    /// The stable vector that the transactions may depend on.
    point: Point,
    /// Whether an earlier leader may have sent them.
    is_repeated: bool,
    calling: Option<Run>,
    created: Vec<Scope>,
    entries: Vec<Entry>,
}

#[derive(Debug, Default)]
pub(super) struct Tabs {
    pub(super) is_following: bool,
    /// Whether this core leads, so that another one may take over its disk.
    is_leading: bool,
    /// The leader's next run, which it has named to the site in advance.
    reserved_run: Option<Run>,
    /// Whether the leader writes notes.
    is_shared: bool,
    notes: Vec<u8>,
    generation: u64,
    /// The last head that was sent or received.
    pub(super) head: Head,
    /// The transactions that the leader has queued.
    queued: Counts,
    /// For a follower, `queued` and its pending transactions.
    seen: Counts,
    /// For a follower, the transactions that are on the disk.
    saved_counts: Counts,
    /// For a follower, the last ticket known to be on the disk. For the leader, the last one announced as saved.
    pub(super) saved: Ticket,
    /// A follower counts as saved once this ticket is. Other tabs may commit later ones without a pause.
    pub(super) committed: Ticket,
    /// Runs in which followers have made calls. The leader names them at each connection, since an answer may be due.
    pub(super) calling: VecDeque<Run>,
    /// The last ticket that was offered in the current generation.
    offered: Ticket,
    /// Created names that were not offered yet.
    pub(super) created: Vec<Scope>,
    /// The follower's point before the last snapshot, until the leader has the transactions committed on it.
    floor: Option<Point>,
    /// The last ticket that was committed under an earlier leader.
    inherited: Ticket,
    /// Whether the run of an open call must still be sent to the current leader.
    owes_offer: bool,
    /// The [`Note::Stable`] counts of the snapshot that is being applied.
    stable: Counts,
}

impl Tabs {
    pub(super) fn note(&mut self, note: impl FnOnce() -> Note) {
        if self.is_shared {
            self.notes.extend(frame::encode(&note()));
        }
    }

    pub(super) fn note_change(&mut self, change: &Change) {
        match change {
            Change::Committed(entry) if self.is_shared => self.queued.add(entry.run.id, entry.count),
            Change::Committed(entry) if self.is_following => self.seen.add(entry.run.id, entry.count),
            _ => {}
        }
        if self.is_shared && matches!(change, Change::Committed(_) | Change::Evicted(_) | Change::Created(_)) {
            push_change(&mut self.notes, change);
        }
    }

    pub(super) fn next_generation(&mut self) {
        self.generation += 1;
    }

    /// Whether a transaction is only in this follower so far.
    pub(super) fn is_pending(&self, entry: &Entry) -> bool {
        self.is_following && !self.queued.has(entry)
    }
}

/// Encodes [`Note::Change`] without a copy of the change.
fn push_change(notes: &mut Vec<u8>, change: &Change) {
    notes.push(0);
    notes.extend(frame::encode(change));
}

impl CacheCore {
    /// Gives up the disk and the connection. The core keeps showing its state, and waits for a leader's snapshot.
    pub fn follow(&mut self) {
        if !self.tabs.is_following {
            self.reconnect();
            let saved = self.journal.saved_ticket(&self.state);
            self.tabs = Tabs { is_following: true, saved, committed: self.state.last, ..Tabs::default() };
            self.journal = Journal::default();
        }
    }

    /// Makes a follower the leader. `saves` must be read after the previous leader has lost the disk, and all messages
    /// from before that must have been handled.
    ///
    /// # Errors
    /// [`LoadError`]; the core is unchanged.
    pub fn lead(&mut self, now: Millis, saves: &[impl AsRef<[u8]>]) -> Result<(), LoadError> {
        let (disk, journal) = Journal::load(saves, true)?;
        let is_new = self.state.access.is_none() && self.state.last == Ticket(0) && self.state.created.is_empty();
        if is_new && self.interests.scopes().next().is_none() {
            self.interests = super::Interests::new(&disk, self.config.capacity);
            self.state = disk;
            self.journal = journal;
        } else {
            if self.state.point.vector.covers(&disk.point.vector) {
                self.merge(now, disk, false);
            } else {
                self.replace(now, disk);
            }
            if let Some(floor) = self.tabs.floor.take() {
                self.raise_point(now, floor);
            }
            self.journal = Journal::replacing(self.tabs.saved, !self.state.queue.is_empty());
        }
        self.tabs = Tabs { is_leading: true, ..Tabs::default() };
        self.reconnect();
        Ok(())
    }

    /// Returns the leader's next run, for the resume message.
    ///
    /// A successor may send a transaction from the disk while this core is frozen. The site reports it as stable only
    /// to connections that have named its run. Any other would get it as a foreign write, and show it twice.
    pub(super) fn reserve_run(&mut self) -> Option<Run> {
        if self.tabs.is_leading && self.tabs.reserved_run.is_none() {
            self.tabs.reserved_run = Some(Run::new(Secret(self.draw_random()), None));
        }
        self.tabs.reserved_run
    }

    /// Returns the secret of a new run. A leader that has used up its reserved run reconnects to name this one.
    pub(super) fn next_run_secret(&mut self) -> Secret {
        if let Some(run) = self.tabs.reserved_run.take() {
            return run.secret;
        }
        if self.tabs.is_leading {
            self.reconnect_if_resumed();
        }
        Secret(self.draw_random())
    }

    /// Returns the leader's state for a new follower, and makes it write notes from now on. Pending notes must be taken
    /// first.
    pub fn snapshot(&mut self) -> Vec<u8> {
        self.tabs.is_shared = true;
        let mut notes = Vec::new();
        self.state.stable.iter().for_each(|(run, count)| notes.extend(frame::encode(&Note::Stable(run, count))));
        for change in self.state.checkpoint(&BTreeSet::new()) {
            push_change(&mut notes, &change);
        }
        let saved = self.journal.saved_ticket(&self.state);
        for entry in &self.state.queue {
            self.tabs.queued.add(entry.run.id, entry.count);
            if entry.ticket <= saved {
                notes.extend(frame::encode(&Note::Saved(entry.run.id, entry.count)));
            }
        }
        self.tabs.head = self.head();
        notes.extend(frame::encode(&Note::Head(self.tabs.head.clone())));
        notes
    }

    /// Returns the message that follows a [`CacheCore::snapshot`].
    #[must_use]
    pub fn authors_message(&self) -> Vec<u8> {
        let mut notes = Vec::new();
        for change in &self.state.authorship(&|_| false) {
            push_change(&mut notes, change);
        }
        notes
    }

    fn head(&self) -> Head {
        Head { generation: self.tabs.generation, day: self.day(), is_offline: self.is_offline(), stall: self.stall() }
    }

    /// Returns the leader's message for all followers, or a follower's for the leader; empty if there is none. Call it
    /// after [`CacheCore::outputs`].
    pub fn tab_message(&mut self) -> Vec<u8> {
        if self.tabs.is_following {
            return self.offer();
        }
        if self.tabs.is_shared {
            let saved = self.journal.saved_ticket(&self.state);
            for entry in self.state.after(self.tabs.saved).take_while(|entry| entry.ticket <= saved) {
                self.tabs.note(|| Note::Saved(entry.run.id, entry.count));
            }
            self.tabs.saved = saved;
            let head = self.head();
            if head != self.tabs.head {
                self.tabs.head = head.clone();
                self.tabs.note(|| Note::Head(head));
            }
        }
        take(&mut self.tabs.notes)
    }

    fn offer(&mut self) -> Vec<u8> {
        let tabs = &mut self.tabs;
        let mut entries = Vec::new();
        for entry in self.state.after(tabs.offered) {
            if tabs.is_pending(entry) {
                entries.push(entry.clone());
            }
        }
        if tabs.offered == Ticket(0) && entries.is_empty() {
            tabs.floor = None;
        }
        tabs.offered = self.state.last;
        let calling = self.calls.open_run();
        let is_repeated = take(&mut tabs.owes_offer) && calling.is_some();
        let is_repeated = is_repeated || entries.first().is_some_and(|entry| entry.ticket <= tabs.inherited);
        if entries.is_empty() && tabs.created.is_empty() && !is_repeated {
            return Vec::new();
        }
        tabs.floor.take_if(|floor| self.state.point.vector.covers(&floor.vector));
        let point = tabs.floor.clone().unwrap_or_else(|| self.state.point.clone());
        let created = take(&mut tabs.created);
        frame::encode(&Offer { generation: tabs.head.generation, point, is_repeated, calling, created, entries })
    }

    /// Handles a [`CacheCore::tab_message`] or a [`CacheCore::snapshot`] of another core.
    ///
    /// # Errors
    /// [`LoadError::Damaged`] if it is not of this release.
    pub fn on_tab_message(&mut self, now: Millis, mut message: &[u8]) -> Result<(), LoadError> {
        while !message.is_empty() {
            if self.tabs.is_following {
                let (note, rest) = postcard::take_from_bytes(message).map_err(|_| LoadError::Damaged)?;
                self.on_note(now, note);
                message = rest;
            } else {
                self.on_offer(now, frame::decode(take(&mut message)).ok_or(LoadError::Damaged)?);
            }
        }
        Ok(())
    }

    fn on_offer(&mut self, now: Millis, offer: Offer) {
        offer.created.into_iter().for_each(|scope| self.create_if_missing(scope));
        let new_caller = offer.calling.filter(|run| self.tabs.calling.iter().all(|other| other.id != run.id));
        if let Some(run) = new_caller {
            self.tabs.calling.push_back(run);
            if self.tabs.calling.len() > MAX_CALLING_RUNS {
                self.tabs.calling.pop_front();
            }
        }
        let is_current = offer.generation == self.tabs.generation;
        let is_lost = is_current && !self.raise_point(now, offer.point);
        let mut needs_welcome = offer.is_repeated && (is_current || offer.entries.is_empty() || new_caller.is_some());
        let last = self.state.last;
        for entry in offer.entries {
            if is_current && !self.tabs.queued.has(&entry) && !self.state.stable.has(&entry) {
                // The pending welcome will not report on this run, yet may contain what a successor has sent of it.
                let is_same_run = |other: &Entry| other.run.id == entry.run.id;
                needs_welcome |= self.links.is_resuming() && !self.state.queue.iter().rev().any(is_same_run);
                self.append(entry);
            }
        }
        // Only a welcome says whether the site has them already.
        if needs_welcome {
            self.reconnect_if_resumed();
        }
        if is_lost {
            self.take_back(&|entry| (entry.ticket > last).then_some(Refusal::Lost));
        }
    }

    /// Makes sure that transactions which depend on a point go only to a site that has it. Returns whether that is
    /// possible: sites sign points, so two cannot be joined.
    fn raise_point(&mut self, now: Millis, point: Point) -> bool {
        let own = &self.state.point.vector;
        if own.covers(&point.vector) {
            return true;
        }
        let is_newer = point.vector.covers(own);
        if is_newer {
            self.reconnect_if_resumed();
            self.updated(now, Box::new(Update { point, time: self.state.time, ..Update::default() }));
        }
        is_newer
    }

    /// Queues another core's transaction.
    fn append(&mut self, mut entry: Entry) {
        entry.ticket = Ticket(self.state.last.0 + 1);
        for write in entry.body.writes() {
            self.announce_losses_to(entry.stamp(), write);
        }
        self.commit_entry(entry);
    }

    fn on_note(&mut self, now: Millis, note: Note) {
        match note {
            Note::Change(whole @ Change::Whole(_)) => {
                let mut state = State::default();
                state.apply(whole);
                state.stable = take(&mut self.tabs.stable);
                self.replace(now, state);
            }
            Note::Change(Change::Committed(entry)) => {
                self.tabs.queued.add(entry.run.id, entry.count);
                if !self.tabs.seen.has(&entry) {
                    self.append(entry);
                }
            }
            Note::Change(Change::Updated(update)) => self.updated(now, update),
            Note::Change(Change::Evicted(scope)) => self.forget(scope),
            Note::Change(Change::Created(scope)) => self.create_if_missing(scope),
            Note::Change(authored @ Change::Authored(..)) => self.state.apply(authored),
            Note::Change(_) => {}
            Note::Welcomed { access, day, taken, discarded } => {
                self.set_access(access, day);
                if let Some(discarded) = discarded {
                    let queued = self.tabs.queued.clone();
                    self.take_back(&|entry| (!queued.has(entry)).then_some(Refusal::Lost));
                    self.rewind(discarded);
                }
                self.fail_lost_call(&taken, day);
            }
            Note::Refused(refused) => self.on_refused_note(refused),
            Note::Saved(run, count) => {
                self.tabs.saved_counts.add(run, count);
                self.tabs.saved = self.saved_by_leader();
            }
            Note::Stable(run, count) => self.tabs.stable.set(run, count),
            Note::Head(head) => {
                if head.generation != self.tabs.head.generation {
                    self.tabs.offered = Ticket(0);
                }
                self.tabs.head = head;
            }
        }
    }

    fn on_refused_note(&mut self, refused: Vec<(RunId, u64, Refusal)>) {
        // Both queues are in nearly the same order, so the search mostly ends at once.
        let next = std::cell::Cell::new(0);
        let mut last = Counts::default();
        refused.iter().for_each(|(run, count, _)| last.add(*run, *count));
        self.take_back(&|entry| {
            let mut places = (next.get()..refused.len()).chain(0..next.get()).take_while(|_| last.has(entry));
            let at = places.find(|at| (refused[*at].0, refused[*at].1) == (entry.run.id, entry.count))?;
            next.set(at);
            Some(refused[at].2.clone())
        });
    }

    /// For a follower, the ticket up to which all transactions are on the disk or have left the queue.
    pub(super) fn saved_by_leader(&self) -> Ticket {
        let unsaved = self.state.after(self.tabs.saved).find(|entry| !self.tabs.saved_counts.has(entry));
        unsaved.map_or(self.state.last, |entry| Ticket(entry.ticket.0 - 1))
    }

    /// Replaces the state by a new leader's, and keeps the transactions that were not saved.
    fn replace(&mut self, now: Millis, mut other: State) {
        if self.tabs.floor.as_ref().is_none_or(|floor| self.state.point.vector.covers(&floor.vector)) {
            self.tabs.floor = Some(self.state.point.clone());
        }
        self.state.access = other.access.take().or(self.state.access.take());
        let missing: Vec<Scope> = self.state.scopes.difference(&other.scopes).cloned().collect();
        missing.into_iter().for_each(|scope| self.forget(scope));

        let (own, theirs) = (Contents::of(&self.state.queue), Contents::of(&other.queue));
        let saved = self.saved_by_leader();
        let mut settled = Vec::new();
        for entry in &self.state.queue {
            let is_saved = entry.ticket <= saved || self.tabs.saved_counts.has(entry);
            if !theirs.contains(entry) && (is_saved || theirs.last.has(entry) || other.stable.has(entry)) {
                other.stable.add(entry.run.id, entry.count);
                settled.push(entry.clone());
            }
        }
        self.settle(&settled);
        self.state.stable = take(&mut other.stable);

        let mut update = Update { point: other.point.clone(), time: other.time, ..Update::default() };
        for (name, _) in self.state.store.objects() {
            if other.store.get(name.as_str()).is_none() {
                update.objects.push((name.clone(), Default::default()));
            }
        }
        for (name, object) in other.store.objects() {
            if self.state.store.get(name.as_str()).is_none_or(|own| own.hash(name) != object.hash(name)) {
                update.objects.push((name.clone(), object.clone()));
            }
        }
        update.arrived.extend(other.scopes.iter().cloned());
        self.state.add_authors_of(&other);
        self.updated(now, Box::new(update));
        other.created.iter().for_each(|scope| self.create_if_missing(scope.clone()));
        for entry in other.queue {
            if !own.contains(&entry) {
                self.append(entry);
            }
        }

        // The new leader may lack the day of the current run.
        self.run = None;
        let tabs = &mut self.tabs;
        tabs.queued = theirs.last;
        tabs.seen = Contents::of(&self.state.queue).last;
        tabs.saved = saved;
        tabs.offered = Ticket(0);
        tabs.inherited = self.state.last;
        tabs.committed = self.state.last;
        tabs.owes_offer = true;
        tabs.created = self.state.created.iter().cloned().collect();
    }

    /// Takes over the objects and transactions of another disk of the same user, which may be deleted once this cache
    /// is saved.
    ///
    /// Returns `false`, with no effect, if only a site can merge the two.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn adopt(&mut self, now: Millis, saves: &[impl AsRef<[u8]>]) -> Result<bool, LoadError> {
        let (other, _) = Journal::load(saves, true)?;
        let (own, theirs) = (&self.state.point.vector, &other.point.vector);
        let is_ahead = !theirs.covers(own);
        let users = self.state.access.as_ref().zip(other.access.as_ref());
        // If it was sent, and its object has changed since, that object may include it. If it edits a text that has
        // changed, only the other disk has the content to hand back after a deletion.
        let needs_site = |entry: &Entry| {
            let differs = |name: &Name| {
                let hash = |state: &State| state.store.get(name.as_str()).map(|object| object.hash(name));
                self.state.covering(name.as_str()).is_some() && hash(&self.state) != hash(&other)
            };
            let may_be_sent = entry.run.day.is_some();
            let mut writes = entry.body.writes().iter();
            writes.any(|write| (may_be_sent || write.edits().next().is_some()) && differs(&write.name))
        };
        if users.is_some_and(|(own, theirs)| own.who != theirs.who)
            || is_ahead && (!own.covers(theirs) || other.queue.iter().any(needs_site))
        {
            return Ok(false);
        }
        self.reconnect_if_resumed();
        self.merge(now, other, true);
        self.journal.rewrite();
        Ok(true)
    }

    /// Adds the scopes and transactions that this core lacks. One of the two points must cover the other.
    fn merge(&mut self, now: Millis, other: State, with_objects: bool) {
        if self.state.access.is_none() {
            self.state.access.clone_from(&other.access);
        }
        let is_newer = !self.state.point.vector.covers(&other.point.vector);
        let point = if is_newer { &other.point } else { &self.state.point };
        let mut update = Update { point: point.clone(), time: self.state.time.max(other.time), ..Update::default() };
        // The other's objects may include what this core has sent.
        let is_replaced = |name: &Name| match self.state.covering(name.as_str()) {
            Some(_) => is_newer && self.state.store.patch(name.as_str()).is_none(),
            None => true,
        };
        if with_objects {
            for (name, object) in other.store.objects() {
                if is_replaced(name) {
                    update.objects.push((name.clone(), object.clone()));
                }
            }
            update.arrived.extend(other.scopes.iter().cloned());
        }
        self.state.add_authors_of(&other);
        self.updated(now, Box::new(update));
        other.created.into_iter().for_each(|scope| self.create_if_missing(scope));
        let own = Contents::of(&self.state.queue);
        for entry in other.queue {
            if !own.last.has(&entry) && !self.state.stable.has(&entry) {
                self.append(entry);
            }
        }
    }

    /// Removes transactions that are stable, and so are in the objects.
    pub(super) fn settle(&mut self, entries: &[Entry]) {
        if entries.is_empty() {
            return;
        }
        let names = self.announce_removal(entries);
        self.change(Change::Refused(Vec::new(), entries.iter().map(|entry| entry.ticket).collect()));
        self.announce_changed(names);
    }
}

/// The transactions of a queue. A run's counts may be out of order there: after a takeover, stable ones can return.
#[derive(Default)]
struct Contents {
    /// Stamps with the count as their time, since the WebAssembly module has the code of this set already.
    all: BTreeSet<Stamp>,
    last: Counts,
}

impl Contents {
    fn of(queue: &VecDeque<Entry>) -> Self {
        let mut contents = Self::default();
        for entry in queue {
            contents.all.insert(Stamp { time: entry.count, run: entry.run.id });
            contents.last.add(entry.run.id, entry.count);
        }
        contents
    }

    fn contains(&self, entry: &Entry) -> bool {
        self.all.contains(&Stamp { time: entry.count, run: entry.run.id })
    }
}
