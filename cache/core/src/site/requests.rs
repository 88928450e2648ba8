//! A site's handlers for the messages of caches.

use std::sync::Arc;

use super::ledger::RUN_BYTES;
use super::sessions::{Phase, Session};
use super::users::MESSAGE_BYTES;
use super::{Output, Record, SessionId, SiteCore, Transaction, User};
use crate::limits::{MAX_RUNS, MAX_TIME_STEP, WINDOW_BYTES};
use crate::message::{Body, EXTENSIONS, ToCache, ToSite};
use crate::{Access, Millis, Op, Refusal};

pub(super) const PROTOCOL_VIOLATION: &str = "the cache breaks the protocol: update it";
const OUTDATED: &str = "the cache is too old for this site: upgrade its library, and reload its page";
const OTHER_GROUP: &str = "the cache has used another group of sites: correct its addresses, or give it a new disk";

impl SiteCore {
    /// Why it serves no caches.
    pub(super) fn unavailable(&self, now: Millis) -> Option<String> {
        if let Some(end) = &self.end {
            Some(format!("it is stopping: {end}"))
        } else if self.history.is_behind() {
            Some("another site has more of its history, so it reads its log again".to_owned())
        } else if !self.history.is_writer() {
            Some(if self.history.is_standby() { "it is a standby" } else { "it is starting" }.to_owned())
        } else if self.history.is_stalled(now) {
            Some("its log accepts no appends".to_owned())
        } else if !self.mark.group.has_begun(self.mark.site) {
            let unaware_sites: Vec<String> = self.unaware_sites().map(|site| site.to_string()).collect();
            Some(format!("it is new, and begins once it has read these sites: {}", unaware_sites.join(", ")))
        } else {
            None
        }
    }

    pub(super) fn on_session_start(&mut self, now: Millis, id: SessionId, User { who, read, write }: User) {
        match self.unavailable(now).map_or_else(|| self.users.enter(now, &who, &self.config.limits), Err) {
            Ok(()) => {
                let access = Access { who, read, write, strict: self.mark.group.strict() };
                self.sessions.all.insert(id, Session::new(access));
            }
            Err(why) => self.outputs.push(Output::Send(id, ToCache::Bye { why, renew: false })),
        }
    }

    pub(super) fn forget_session(&mut self, id: SessionId) {
        self.presences.disconnect(id);
        self.sessions.remove(id).into_iter().for_each(|session| self.users.leave(&session.access.who));
    }

    pub(super) fn disconnect(&mut self, id: SessionId, why: &str, renew: bool) {
        self.forget_session(id);
        self.outputs.push(Output::Send(id, ToCache::Bye { why: why.to_owned(), renew }));
    }

    pub(super) fn disconnect_all(&mut self, why: &str) {
        let all: Vec<SessionId> = self.sessions.all.keys().copied().collect();
        all.into_iter().for_each(|id| self.disconnect(id, why, false));
    }

    pub(super) fn charge(&mut self, now: Millis, id: SessionId, bytes: usize) {
        let Some(session) = self.sessions.all.get(&id) else { return };
        let until = self.users.charge(now, &session.access.who, bytes, &self.config.limits);
        self.outputs.extend(until.map(|until| Output::Throttle(id, until)));
    }

    pub(super) fn on_message(&mut self, now: Millis, id: SessionId, message: ToSite, length: usize) {
        self.charge(now, id, MESSAGE_BYTES + length);
        self.presences.renew(now, id);
        let sessions = &mut self.sessions;
        let group = &self.mark.group;
        let Some(session) = sessions.all.get_mut(&id).filter(|_| self.end.is_none()) else { return };
        match (message, &session.phase) {
            (ToSite::Ping, _) => {}
            (ToSite::Probe(point), Phase::Entered) if group.has_signed(&point) => {
                session.phase = Phase::Probing(point);
                sessions.waiting.insert(id);
            }
            (ToSite::Resume(resume), _) if !EXTENSIONS.iter().all(|hash| resume.hashes.contains(hash)) => {
                self.disconnect(id, OUTDATED, false);
            }
            (ToSite::Resume(resume), Phase::Entered)
                if group.has_signed(&resume.point) && resume.runs.len() <= 2 * MAX_RUNS =>
            {
                session.phase = Phase::Resuming(resume);
                sessions.waiting.insert(id);
            }
            (ToSite::Probe(_) | ToSite::Resume(_), Phase::Entered) => self.disconnect(id, OTHER_GROUP, false),
            (ToSite::Follow(scope), Phase::Ready) => {
                session.pending.requested.insert(scope);
                sessions.with_pending.insert(id);
            }
            (ToSite::Unfollow(scope), Phase::Ready) => {
                session.pending.requested.remove(&scope);
                session.followed_bytes -= session.scopes.remove(&scope).unwrap_or(0);
                sessions.followers.remove(&scope, id);
            }
            (ToSite::Run { .. }, Phase::Ready) if session.runs.len() > 2 * MAX_RUNS => {
                self.disconnect(id, "it has had too many runs", true)
            }
            (ToSite::Run { secret, day }, Phase::Ready) => {
                let run = secret.run();
                session.run = Some((run, day));
                session.runs.insert(run);
                sessions.watchers.insert(run, id);
            }
            (ToSite::Again, Phase::Ready) => session.is_skipping = false,
            (ToSite::Submit { .. }, Phase::Ready) if session.is_skipping => {}
            (ToSite::Submit { count, time, body }, Phase::Ready) => match session.run {
                // Transactions that were in flight at an `Again` arrive twice.
                Some((run, day)) if session.unacknowledged_bytes <= 4 * WINDOW_BYTES && count > 0 => {
                    self.submit(now, id, Transaction { run, day, count, time, body });
                }
                _ => self.disconnect(id, PROTOCOL_VIOLATION, false),
            },
            _ => self.disconnect(id, PROTOCOL_VIOLATION, false),
        }
    }

    fn submit(&mut self, now: Millis, id: SessionId, txn: Transaction) {
        let run = txn.run;
        let count = txn.count;
        // A duplicate takes no space while it waits for its acknowledgement.
        let is_new = count > self.ledger.last(run);
        let cost = if is_new { txn.body.cost() } else { Body::Empty.cost() };
        let outcome = if is_new { self.accept(now, id, txn) } else { Ok(()) };
        let Some(session) = self.sessions.all.get_mut(&id) else { return };
        match outcome {
            Ok(()) => {
                session.unacknowledged.push_back((self.history.progress().0, run, count, cost));
                session.unacknowledged_bytes += cost;
                self.sessions.unacknowledged.insert(id);
            }
            Err(reply) => {
                session.is_skipping = true;
                self.outputs.push(Output::Send(id, reply));
            }
        }
    }

    /// Assigns a transaction its dot. Any counts between the run's last and this one were lost with other sites, since
    /// a cache sends all of its unstable transactions in order.
    fn accept(&mut self, now: Millis, id: SessionId, mut txn: Transaction) -> Result<(), ToCache> {
        let later = |why: &str| ToCache::Later(why.to_owned());
        let Some(access) = self.sessions.all.get(&id).map(|session| &session.access) else { return Ok(()) };
        match self.check_transaction(access, &txn) {
            Ok(()) => {}
            Err(Refusal::TooLarge(name)) => {
                if self.merge_for_space(&name) {
                    return Err(later("it is merging a large text, so writes wait here for a moment"));
                }
                return Err(ToCache::Refused(txn.run, txn.count, Refusal::TooLarge(name)));
            }
            Err(why) => return Err(ToCache::Refused(txn.run, txn.count, why)),
        }
        // A run with a future day would never be forgotten. Clocks that are off by at most a day differ by at most two.
        if txn.day.minus(2) > self.mark.day {
            return Err(later("its clock is days behind another site's, so writes wait here: tell its operator"));
        }
        if let Some(why) = self.overload_reason(&txn.body) {
            return Err(later(why));
        }
        // A deletion is small, but takes time in proportion to its object.
        let deletions = txn.body.writes().iter().filter(|write| write.ops.iter().any(Op::deletes_puts));
        let scanned_bytes: usize = deletions.map(|write| self.ledger.size_of(&write.name)).sum();
        if scanned_bytes > 0 && self.users.is_over_rate(now, &access.who) {
            return Err(later("the user has sent, fetched or deleted too much, so writes wait here for a moment"));
        }
        let cost = txn.body.cost() + if self.ledger.run(txn.run).is_none() { RUN_BYTES } else { 0 };
        if !self.users.write(&access.who, cost, &self.config.limits) {
            return Err(later("the user has written too much today, so writes wait here until tomorrow"));
        }
        // An empty transaction may have been refused for its time. Reset that here, so that all sites see the same
        // time.
        if txn.time > self.ledger.time().saturating_add(MAX_TIME_STEP) {
            txn.time = 0;
        }
        if let Body::Call(call) = &mut txn.body {
            Arc::make_mut(call).who.clone_from(&access.who);
        }
        self.accepted += u64::from(txn.body != Body::Empty);
        let body = txn.body.clone();
        self.queue(Record::Txn(self.next_dot(), txn), None);
        self.repeat_hidden_raises(body.writes());
        if scanned_bytes > 0 {
            self.charge(now, id, scanned_bytes);
        }
        Ok(())
    }
}
