//! The scopes that a cache follows: the held ones, and others up to its capacity. Those are evicted by the CLOCK
//! approximation of LRU, and only while the cache is connected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::CacheCore;
use super::journal::Extent;
use super::state::{Change, State};
use crate::message::{ToSite, Update};
use crate::{Millis, Scope, Source, Stop};

#[derive(Debug, Default)]
struct Interest {
    holds: usize,
    /// Its number of objects while it is idle (present and not held), and otherwise 0.
    weight: usize,
    was_used: bool,
    is_in_ring: bool,
    failure: Option<Stop>,
}

#[derive(Debug)]
pub(super) struct Interests {
    /// All requested scopes.
    /// Boxed, so that the WebAssembly module shares this map's code with others.
    all: BTreeMap<Scope, Box<Interest>>,
    /// Contains all idle scopes.
    ring: VecDeque<Scope>,
    weight: usize,
    capacity: usize,
    /// Created names that the site has not been asked for yet.
    unrequested: Vec<Scope>,
}

impl Interests {
    pub(super) fn new(state: &State, capacity: usize) -> Self {
        let mut interests =
            Self { all: BTreeMap::new(), ring: VecDeque::new(), weight: 0, capacity, unrequested: Vec::new() };
        for scope in state.scopes.iter().chain(&state.created) {
            interests.all.insert(scope.clone(), Box::default());
            interests.update_weight(scope, state);
        }
        interests
    }

    pub(super) fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.all.keys()
    }

    pub(super) fn touch(&mut self, scope: &Scope) {
        if let Some(interest) = self.all.get_mut(scope) {
            interest.was_used = true;
        }
    }

    /// Recomputes the weight of a scope after it was held, released, fetched or refused.
    fn update_weight(&mut self, scope: &Scope, state: &State) {
        let Some(interest) = self.all.get_mut(scope) else { return };
        self.weight -= std::mem::take(&mut interest.weight);
        if interest.holds > 0 {
            return;
        }
        if state.scopes.contains(scope) {
            interest.weight = state.store.within(scope).take(self.capacity.saturating_add(1)).count().max(1);
            self.weight += interest.weight;
            if !std::mem::replace(&mut interest.is_in_ring, true) {
                self.ring.push_back(scope.clone());
            }
        } else if interest.failure.is_some() {
            self.all.remove(scope);
        }
    }

    /// Removes and returns the next scope to evict.
    fn next_victim(&mut self) -> Option<Scope> {
        while self.weight > self.capacity {
            let scope = self.ring.pop_front()?;
            let Some(interest) = self.all.get_mut(&scope) else { continue };
            if interest.weight == 0 {
                interest.is_in_ring = false;
            } else if std::mem::take(&mut interest.was_used) {
                self.ring.push_back(scope);
            } else {
                self.weight -= interest.weight;
                self.all.remove(&scope);
                return Some(scope);
            }
        }
        None
    }
}

impl CacheCore {
    /// Fetches a scope if necessary, and keeps it until [`CacheCore::release`] is called with what this returns.
    pub fn hold(&mut self, now: Millis, scope: &Scope) -> Scope {
        // Requested even within a cached prefix: the user may lose the right to the prefix and keep this one.
        let scope = scope.clone();
        let is_new = !self.interests.all.contains_key(&scope);
        let interest = self.interests.all.entry(scope.clone()).or_default();
        interest.holds += 1;
        if interest.failure.take().is_some() || is_new {
            self.request_scope(now, &scope);
        }
        self.interests.update_weight(&scope, &self.state);
        self.journal.require(scope.as_str());
        scope
    }

    /// Lets a name read as empty until it arrives, and fetches it.
    pub(super) fn create(&mut self, scope: Scope) {
        self.interests.all.entry(scope.clone()).or_default().failure = None;
        self.interests.unrequested.push(scope.clone());
        if self.tabs.is_following {
            self.tabs.created.push(scope.clone());
        }
        self.change(Change::Created(scope));
    }

    pub(super) fn create_if_missing(&mut self, scope: Scope) {
        if self.state.covering(scope.as_str()).is_none() && !self.state.created.contains(&scope) {
            self.create(scope);
        }
    }

    /// Evicts a scope that the leader lacks.
    pub(super) fn forget(&mut self, scope: Scope) {
        self.change(Change::Evicted(scope.clone()));
        self.interests.update_weight(&scope, &self.state);
        if self.interests.all.get(&scope).is_some_and(|interest| interest.holds == 0) {
            self.interests.all.remove(&scope);
            self.interests.ring.retain(|other| *other != scope);
        }
    }

    /// The scopes that a checkpoint of this extent leaves out.
    pub(super) fn omitted_scopes(&self, extent: Extent) -> BTreeSet<Scope> {
        let mut omitted = BTreeSet::new();
        if extent != Extent::All {
            self.state.scopes.iter().for_each(|scope| _ = omitted.insert(scope.clone()));
        }
        if extent == Extent::Needed {
            let mut keep = |name: &str| _ = self.state.covering(name).map(|scope| omitted.remove(scope));
            for (scope, _) in self.interests.all.iter().filter(|(_, interest)| interest.holds > 0) {
                keep(scope.as_str());
            }
            for entry in &self.state.queue {
                entry.body.writes().iter().for_each(|write| keep(write.name.as_str()));
            }
        }
        omitted
    }

    pub(super) fn request_created(&mut self, now: Millis) {
        std::mem::take(&mut self.interests.unrequested).iter().for_each(|scope| self.request_scope(now, scope));
    }

    /// Whether a held scope is cached. The result can change with each input.
    ///
    /// # Errors
    /// The reason why it cannot be fetched: [`Stop::Offline`], [`Stop::Denied`], [`Stop::TooLarge`].
    pub fn has(&self, held: &Scope) -> Result<bool, Stop> {
        match (self.locate(held.as_str()), self.interests.all.get(held).and_then(|interest| interest.failure.as_ref()))
        {
            (Err(Stop::Miss), Some(failure)) => Err(failure.clone()),
            (Err(Stop::Miss), None) if self.is_offline() => Err(Stop::Offline(held.to_string())),
            (Err(Stop::Miss), None) => Ok(false),
            (located, _) => located.map(|_| true),
        }
    }

    /// Whether the cache is connected, and has the site's copy of a held scope. Being created is not enough.
    ///
    /// # Errors
    /// As [`CacheCore::has`], except for [`Stop::Offline`].
    pub fn is_synced(&self, held: &Scope) -> Result<bool, Stop> {
        match self.has(held) {
            Ok(_) | Err(Stop::Offline(_)) => Ok(self.day().is_some() && self.state.covering(held.as_str()).is_some()),
            Err(stop) => Err(stop),
        }
    }

    /// Ends a hold. The scope stays until its space is needed.
    pub fn release(&mut self, held: &Scope) {
        let Some(interest) = self.interests.all.get_mut(held) else { return };
        interest.holds = interest.holds.saturating_sub(1);
        let is_cached = self.state.scopes.contains(held) || self.state.created.contains(held);
        if interest.holds == 0 && !is_cached && !self.links.was_requested(held) {
            self.interests.all.remove(held);
        }
        self.interests.update_weight(held, &self.state);
    }

    /// Evicts scopes above the capacity. Call it at the end of a transaction that held a scope.
    pub fn shrink(&mut self, now: Millis) {
        while self.links.site().is_some()
            && let Some(scope) = self.interests.next_victim()
        {
            self.send(now, &ToSite::Unfollow(scope.clone()));
            self.change(Change::Evicted(scope));
        }
    }

    /// Applies an update, and records which scopes have arrived or failed.
    pub(super) fn apply_update(&mut self, now: Millis, update: Box<Update>) {
        let arrived = update.arrived.clone();
        let failed = update.failed.clone();
        let has_new = arrived.iter().any(|scope| !self.state.scopes.contains(scope));
        let has_lost = failed.iter().any(|(scope, _)| self.state.scopes.contains(scope));
        self.change(Change::Updated(update));
        if has_lost {
            self.journal.rewrite();
        }
        for (scope, failure) in arrived
            .into_iter()
            .map(|scope| (scope, None))
            .chain(failed.into_iter().map(|(scope, stop)| (scope, Some(stop))))
        {
            self.links.answered(&scope);
            self.interests.all.entry(scope.clone()).or_default().failure = failure;
            self.interests.update_weight(&scope, &self.state);
        }
        if has_new {
            self.shrink(now);
        }
    }

    /// Evicts the scopes that did not fit into the `Resume` message.
    pub(super) fn evict_unlisted(&mut self) {
        let unlisted: Vec<Scope> =
            self.state.scopes.iter().filter(|scope| !self.links.was_requested(scope)).cloned().collect();
        for scope in unlisted {
            self.change(Change::Evicted(scope.clone()));
            self.interests.update_weight(&scope, &self.state);
        }
    }

    /// Requests the scopes that did not fit into the `Resume` message, or were held since.
    pub(super) fn request_missing(&mut self, now: Millis) {
        let mut missing = Vec::new();
        for (scope, interest) in &self.interests.all {
            if interest.failure.is_none() && !self.state.scopes.contains(scope) {
                missing.push(scope.clone());
            }
        }
        missing.iter().for_each(|scope| self.request_scope(now, scope));
    }
}
