//! The messages that a site sends to its caches: acknowledgements, welcomes, and updates from one stable vector to the
//! next.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use super::sessions::{PendingUpdate, Phase};
use super::users::MESSAGE_BYTES;
use super::{Output, SessionId, SiteCore};
use crate::limits::{HEARTBEAT, MAX_FOLLOWED_BYTES};
use crate::message::{EXTENSIONS, Point, Resume, ToCache, Update, Welcome};
use crate::{Blob, Millis, Name, Object, Op, Scope, SiteId, Stop, Vector};

/// After scanning this many bytes of objects for caches, the core yields to marks and heartbeats.
pub(super) const MAX_BATCH_WORK_BYTES: usize = 32 << 20;
/// The bytes that a merge must free before reconnecting caches fetch the text again.
const MIN_REFETCH_GAIN_BYTES: usize = 64 << 10;

impl SiteCore {
    pub(super) fn serve(&mut self, now: Millis) {
        self.users.set_day(self.mark.day);
        self.sessions.work = 0;
        if self.is_writing() {
            self.stabilize(&self.replicated());
        }
        if self.sessions.all.is_empty() {
            return;
        }
        if let Some(why) = self.unavailable(now) {
            return self.disconnect_all(&why);
        }
        self.acknowledge();
        for id in self.sessions.waiting.clone() {
            if self.may_fetch(now, id) {
                self.complete_handshake(now, id);
            }
        }
        if now >= self.sessions.heartbeat_at {
            self.sessions.heartbeat_at = now + HEARTBEAT / 4;
            let strict = self.mark.group.strict();
            for (id, session) in &mut self.sessions.all {
                if matches!(session.phase, Phase::Ready) && now >= session.updated_at + HEARTBEAT * 3 / 4 {
                    self.sessions.with_pending.insert(*id);
                }
                if session.access.strict != strict {
                    session.access.strict.clone_from(&strict);
                }
            }
        }
        if !self.sessions.with_pending.is_empty() {
            let point = self.mark.group.sign(self.ledger.stable());
            for id in take(&mut self.sessions.with_pending) {
                // Requested objects may have to wait, but the rest of the update need not.
                let may_fetch = self.may_fetch(now, id);
                let Some(pending) = self.sessions.all.get_mut(&id).map(|session| &mut session.pending) else {
                    continue;
                };
                let requested = if may_fetch { BTreeSet::new() } else { take(&mut pending.requested) };
                let update = self.update(now, id, point.clone());
                if let Some(session) = self.sessions.all.get_mut(&id).filter(|_| !requested.is_empty()) {
                    session.pending.requested = requested;
                    self.sessions.with_pending.extend((self.sessions.work >= MAX_BATCH_WORK_BYTES).then_some(id));
                }
                self.outputs.extend(update.map(|update| Output::Send(id, ToCache::Update(Box::new(update)))));
            }
        }
    }

    fn may_fetch(&self, now: Millis, id: SessionId) -> bool {
        let is_over_rate =
            self.sessions.all.get(&id).is_some_and(|session| self.users.is_over_rate(now, &session.access.who));
        self.sessions.work < MAX_BATCH_WORK_BYTES && !is_over_rate
    }

    /// Marks more dots as stable, and queues their effects for the caches that they concern.
    pub(super) fn stabilize(&mut self, more: &Vector) {
        for effect in self.ledger.stabilize_into(more, &mut self.recent) {
            let is_answer = effect.stamp.run != effect.run;
            self.sessions.notify_watchers(effect.run, |pending| {
                pending.runs.insert(effect.run);
                pending.answered.extend(is_answer.then_some(effect.run));
            });
            for write in effect.body.writes() {
                self.sessions
                    .notify_followers(&write.name, |pending| pending.writes.push((effect.stamp, write.clone())));
                if write.edits().next().is_some() {
                    self.merge_if_due(&write.name, write.ops.iter().any(Op::deletes_text));
                }
            }
            if super::erasure::is_erasure(effect.run) {
                self.on_stable_erasure(effect.body.writes());
            }
        }
    }

    fn merge_if_due(&mut self, name: &Name, is_forced: bool) {
        let Some(object) = self.ledger.store().get(name.as_str()) else { return };
        if self.sessions.compacting.contains(name) {
            self.sessions.deleted_while_compacting.extend(is_forced.then(|| name.clone()));
        } else if is_forced && object.has_unmerged_text() || object.wants_compaction() {
            self.sessions.compacting.insert(name.clone());
            self.outputs.push(Output::Compact(name.clone(), object.updates().cloned().collect()));
        }
    }

    /// Merges the text of a full object. Returns whether a merge may still free space in it.
    pub(super) fn merge_for_space(&mut self, name: &str) -> bool {
        let Ok(name) = Name::try_from(name) else { return false };
        if !self.sessions.compacting.contains(&name) {
            self.merge_if_due(&name, true);
        }
        let patch = self.ledger.store().patch(name.as_str());
        self.sessions.compacting.contains(&name) || patch.is_some_and(|patch| patch.added.updates().next().is_some())
    }

    pub(super) fn on_compacted(&mut self, name: Name, count: usize, merged: Option<Blob>) {
        if self.sessions.compacting.remove(&name) {
            let before = self.ledger.size_of(&name);
            self.ledger.compact(&name, count, merged);
            // Caches have no other way to drop what is deleted, but that must be worth sending the whole object.
            let after = self.ledger.size_of(&name);
            if after <= before - before / 8 {
                self.sessions.notify_followers(&name, |pending| _ = pending.compacted.insert(name.clone()));
            }
            // Otherwise a cache that is offline at each merge would never shrink its copy.
            if after <= before / 2 && before - after >= MIN_REFETCH_GAIN_BYTES {
                self.recent.forget(&name);
            }
            let is_deleted = self.sessions.deleted_while_compacting.remove(&name);
            self.merge_if_due(&name, is_deleted);
        }
    }

    fn acknowledge(&mut self) {
        let confirmed = self.history.progress().1;
        self.sessions.unacknowledged.retain(|id| {
            let Some(session) = self.sessions.all.get_mut(id) else { return false };
            while let Some((_, run, count, cost)) = session.unacknowledged.pop_front_if(|(due, ..)| *due <= confirmed) {
                session.unacknowledged_bytes -= cost;
                let is_implied = session
                    .unacknowledged
                    .front()
                    .is_some_and(|next| next.0 <= confirmed && next.1 == run && next.2 > count);
                if !is_implied {
                    self.outputs.push(Output::Send(*id, ToCache::Taken(run, count)));
                }
            }
            !session.unacknowledged.is_empty()
        });
    }

    /// Whether the site has every dot that a cache has seen, except those that are lost.
    fn has_caught_up_with(&self, seen: &Vector) -> bool {
        let is_lost = |dot| self.mark.group.removed.contains(&dot) && self.are_removals_complete();
        let is_fully_appended = |site| self.durable.get(site) == self.ledger.vector().get(site);
        seen.dots().all(|dot| self.durable.has(dot) || is_lost(dot.site) && is_fully_appended(dot.site))
    }

    /// A site that waiting caches have seen and this site does not know, such as one added after a restored backup.
    pub(super) fn unknown_site(&self) -> Option<SiteId> {
        let points = self.sessions.waiting.iter().filter_map(|id| match &self.sessions.all.get(id)?.phase {
            Phase::Probing(point) | Phase::Resuming(Resume { point, .. }) => Some(point),
            Phase::Entered | Phase::Ready => None,
        });
        let group = &self.mark.group;
        let mut seen = points.flat_map(|point| point.vector.dots()).map(|dot| dot.site);
        seen.find(|site| !group.members.contains_key(site) && !group.removed.contains(site))
    }

    fn complete_handshake(&mut self, now: Millis, id: SessionId) {
        let seen = match self.sessions.all.get(&id).map(|session| &session.phase) {
            Some(Phase::Probing(point) | Phase::Resuming(Resume { point, .. }))
                if self.has_caught_up_with(&point.vector) =>
            {
                point.vector.clone()
            }
            _ => return,
        };
        self.sessions.waiting.remove(&id);
        // The site that signed the vector knew of two copies. It may be gone, so this may be the only evidence.
        self.stabilize(&seen.meet(&self.durable));
        let Some(session) = self.sessions.all.get_mut(&id) else { return };
        let Phase::Resuming(resume) = std::mem::replace(&mut session.phase, Phase::Entered) else {
            return self.outputs.push(Output::Send(id, ToCache::Fit));
        };
        session.phase = Phase::Ready;
        session.runs = resume.runs.iter().map(|secret| secret.run()).collect();
        session.runs.iter().for_each(|run| self.sessions.watchers.insert(*run, id));
        let runs = session.runs.clone();
        let requested = resume.scopes.into_iter().collect();
        let taken = runs.iter().map(|run| (*run, self.ledger.last(*run))).collect();
        session.pending = PendingUpdate { answered: runs.clone(), runs, requested, ..PendingUpdate::default() };
        let access = session.access.clone();
        let mut stale: BTreeSet<[u8; 8]> =
            resume.hashes.into_iter().filter(|hash| !EXTENSIONS.contains(hash)).collect();
        let Some(mut update) = self.update(now, id, self.mark.group.sign(self.ledger.stable())) else { return };
        let is_rewound = !self.durable.covers(&seen);
        update.objects.retain(|(name, object)| {
            if stale.is_empty() {
                return true;
            }
            if stale.remove(&object.hash(name).to_le_bytes()) {
                return false;
            }
            let missed = if is_rewound { None } else { self.recent.missed(name, &seen, &mut stale, object.size()) };
            missed.map(|missed| update.writes.extend(missed)).is_none()
        });
        let welcome = Welcome { access, taken, is_rewound, stale: stale.into_iter().collect(), update };
        self.outputs.push(Output::Send(id, ToCache::Welcome(Box::new(welcome))));
    }

    /// Builds an update from a session's pending changes.
    fn update(&mut self, now: Millis, id: SessionId, point: Point) -> Option<Update> {
        let session = self.sessions.all.get_mut(&id)?;
        session.updated_at = now;
        let PendingUpdate { writes, runs, answered, requested, compacted } = take(&mut session.pending);
        let mut update =
            Update { point, time: self.ledger.stable_time(), day: self.mark.day, writes, ..Update::default() };
        update.runs = runs.into_iter().filter_map(|run| Some((run, self.ledger.run(run)?.stable))).collect();
        let answer = |run| self.ledger.run(run)?.answer.clone().map(|(count, outcome)| (run, count, outcome));
        update.answers = answered.into_iter().filter_map(answer).collect();

        let store = self.ledger.store();
        let mut objects: Vec<(Name, Arc<Object>)> = Vec::new();
        objects
            .extend(compacted.into_iter().filter_map(|name| Some((name.clone(), store.get(name.as_str())?.clone()))));
        let mut work = 0;
        for scope in requested {
            session.followed_bytes -= session.scopes.remove(&scope).unwrap_or(0);
            self.sessions.followers.remove(&scope, id);
            if !session.access.may_read(scope.as_str()) {
                update.failed.push((scope.clone(), Stop::Denied(scope.to_string())));
                continue;
            }
            // Scopes that turn out too large count too, which bounds the work that one message can cause.
            let space = MAX_FOLLOWED_BYTES
                .saturating_sub(session.followed_bytes)
                .min((2 * MAX_FOLLOWED_BYTES).saturating_sub(work));
            let mut size = MESSAGE_BYTES + scope.as_str().len();
            let fits = store.within(&scope).all(|(name, object)| {
                size += name.as_str().len() + object.size();
                size <= space
            });
            work += size.min(space);
            if fits && size <= space {
                objects.extend(store.within(&scope).map(|(name, object)| (name.clone(), object.clone())));
                session.followed_bytes += size;
                session.scopes.insert(scope.clone(), size);
                self.sessions.followers.insert(scope.clone(), id);
                update.arrived.push(scope);
            } else {
                update.failed.push((scope.clone(), too_large(&scope)));
            }
        }
        objects.sort_by(|a, b| a.0.cmp(&b.0));
        objects.dedup_by(|a, b| a.0 == b.0);
        update.objects = objects;
        if work > 0 {
            self.sessions.work += work;
            self.charge(now, id, work);
        }
        Some(update)
    }
}

fn too_large(scope: &Scope) -> Stop {
    Stop::TooLarge(format!(
        "'{scope}', with all else that the cache follows (at most {} MiB),",
        MAX_FOLLOWED_BYTES >> 20
    ))
}
