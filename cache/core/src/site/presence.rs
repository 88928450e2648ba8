//! The presences of a site's connections: their limits, their leases, and the rate at which their states are forwarded.
//!
//! A cache keeps its presences until its lease ends, even without a connection, so that its next connection can take
//! them over.

mod relay;
mod rooms;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use self::relay::{Batch, Relay};
use self::rooms::{Applied, Change, Origin, Owner, Rooms};
use super::requests::PROTOCOL_VIOLATION;
use super::{SessionId, SiteCore};
use crate::presence::{LEASE, MAX_PRESENCES, Notice, Request, check_state};
use crate::{Json, Millis, Name, Secret, SiteId, Stop, frame, ids};

/// One user's presences under one name.
const MAX_PER_USER_AND_NAME: usize = 32;
/// One user's presences at the site.
const MAX_PER_USER: usize = 1024;
/// The memory of all presences, each with its state and [`PRESENCE_BYTES`]. Other sites' may take as much again.
const MAX_SITE_BYTES: usize = 256 << 20;
const PRESENCE_BYTES: usize = 1 << 10;
/// A changed state is forwarded at most this often. Only the newest is.
const FORWARD_INTERVAL: Millis = 20;
/// The states that one user may have forwarded in a second, counted once for each receiver.
const USER_BYTES_PER_MILLI: usize = 2 << 10;
/// The overhead of a notice.
const NOTICE_BYTES: usize = 256;
/// The other sites count as this many receivers, so that one user takes only a small share of the relay.
const RELAY_RECEIVERS: usize = 16;
/// How often leases and relayed states are checked.
const SWEEP_INTERVAL: Millis = 500;
/// The time that a new connection has to take over the presences of the last one.
const TAKEOVER_TIMEOUT: Millis = 1000;

type Key = (SessionId, u32);

#[derive(Debug)]
struct Presence {
    id: u64,
    name: Name,
    owner: Owner,
    state: Option<Json>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Live,
    /// Its lease has ended, so its states are hidden. It may only be slow.
    Silent,
    /// It has ended, and its lease has not.
    Ended,
}

/// A connection that has used presence.
#[derive(Debug)]
struct Connection {
    owner: Owner,
    phase: Phase,
    /// The end of its lease.
    expires_at: Millis,
}

#[derive(Debug, Default)]
struct Usage {
    presences: usize,
    /// Keys whose state waits to be forwarded, the longest waiting first.
    changed: Vec<Key>,
    forward_at: Millis,
}

#[derive(Debug, Default)]
pub(super) struct Presences {
    all: BTreeMap<Key, Presence>,
    by_name: BTreeMap<Name, BTreeSet<Key>>,
    users: BTreeMap<String, Usage>,
    /// Users with changes to forward.
    waiting: BTreeSet<String>,
    connections: BTreeMap<SessionId, Connection>,
    /// The keys of `connections`, by user.
    sessions: BTreeSet<(String, SessionId)>,
    rooms: Rooms,
    /// Only while there are other sites.
    relay: Option<Relay>,
    sweep_at: Millis,
    /// Until then, the site reports that a relayed state did not fit.
    overfull_until: Millis,
    state_bytes: usize,
    notices: Vec<(SessionId, Notice)>,
}

fn length_of(state: Option<&Json>) -> usize {
    state.map_or(0, |state| state.len())
}

impl Presences {
    /// Whether the site has the memory to give a new or an existing presence this state.
    fn has_space(&self, key: Key, state: Option<&Json>) -> bool {
        let freed = self.all.get(&key).map_or(0, |old| PRESENCE_BYTES + length_of(old.state.as_ref()));
        let used = self.state_bytes + PRESENCE_BYTES * self.all.len();
        used - freed + PRESENCE_BYTES + length_of(state) <= MAX_SITE_BYTES
    }

    fn keys_of(&self, session: SessionId) -> Vec<Key> {
        self.all.range((session, 0)..=(session, u32::MAX)).map(|(key, _)| *key).collect()
    }

    fn sessions_of(&self, who: &str) -> Vec<SessionId> {
        let range = (who.to_owned(), SessionId(0))..=(who.to_owned(), SessionId(u64::MAX));
        self.sessions.range(range).map(|(_, session)| *session).collect()
    }

    fn under(&self, name: &Name) -> impl Iterator<Item = (&Key, &Presence)> {
        self.by_name.get(name).into_iter().flatten().filter_map(|key| self.all.get_key_value(key))
    }

    fn phase(&self, session: SessionId) -> Phase {
        self.connections.get(&session).map_or(Phase::Ended, |connection| connection.phase)
    }

    fn connect(&mut self, now: Millis, session: SessionId, owner: Owner) {
        // The cache may have left some names while it had no connection.
        for earlier in self.sessions_of(&owner.who) {
            if let Some(Connection { owner: other, expires_at: at, .. }) = self.connections.get_mut(&earlier)
                && other.cache == owner.cache
                && other.epoch < owner.epoch
            {
                *at = (now + TAKEOVER_TIMEOUT).min(*at);
            }
        }
        self.sessions.insert((owner.who.clone(), session));
        self.connections.insert(session, Connection { owner, phase: Phase::Live, expires_at: now + LEASE });
    }

    /// Extends a connection's lease, after any message of it.
    pub(super) fn renew(&mut self, now: Millis, session: SessionId) {
        let Some(Connection { phase, expires_at: at, .. }) = self.connections.get_mut(&session) else { return };
        if *phase == Phase::Ended {
            return;
        }
        *at = now + LEASE;
        if std::mem::replace(phase, Phase::Live) == Phase::Silent {
            for key in self.keys_of(session) {
                self.mark_changed(key);
            }
        }
    }

    /// Keeps the presences of a connection that has ended for the rest of its lease.
    pub(super) fn disconnect(&mut self, session: SessionId) {
        let has_presences = !self.keys_of(session).is_empty();
        match self.connections.get_mut(&session) {
            Some(Connection { phase, .. }) if has_presences && *phase != Phase::Silent => {
                *phase = Phase::Ended;
            }
            _ => self.end_session(session),
        }
    }

    fn end_session(&mut self, session: SessionId) {
        for key in self.keys_of(session) {
            self.leave(key);
        }
        if let Some(connection) = self.connections.remove(&session) {
            self.sessions.remove(&(connection.owner.who, session));
        }
    }

    fn is_at_limit(&self, who: &str, name: &Name) -> bool {
        self.under(name).filter(|(_, other)| other.owner.who == who).count() >= MAX_PER_USER_AND_NAME
            || self.users.get(who).is_some_and(|usage| usage.presences >= MAX_PER_USER)
    }

    /// Returns the bytes of the states that it is sent.
    fn join(&mut self, key: Key, name: &Name) -> Result<usize, Stop> {
        let Some(owner) = self.connections.get(&key.0).map(|connection| connection.owner.clone()) else { return Ok(0) };
        let who = &owner.who;
        // Below 2^53, and above the ids that a cache uses for its own presences.
        let id = (1 << 52) | (ids::hash(&(owner.cache, key.1)) >> 12);

        // A presence that is taken over needs no further space. Otherwise those without a connection give way.
        let is_earlier = |other: &Owner| other.cache == owner.cache && other.epoch < owner.epoch;
        let earlier = self.under(name).find(|(_, other)| other.id == id && is_earlier(&other.owner));
        let earlier = earlier.map(|(key, _)| *key);
        if earlier.is_none() && self.is_at_limit(who, name) {
            for session in self.sessions_of(who) {
                if self.phase(session) == Phase::Ended {
                    self.end_session(session);
                }
            }
        }
        if earlier.is_none() && self.is_at_limit(who, name) || self.keys_of(key.0).len() >= MAX_PRESENCES {
            let limits = format!("at most {MAX_PER_USER_AND_NAME} under '{name}', and {MAX_PER_USER} in all");
            return Err(Stop::Invalid(format!("'{who}' has too many presences ({limits}): leave some")));
        }
        if let Some(earlier) = earlier {
            self.remove(earlier);
        }

        let mut bytes = 0;
        if self.under(name).all(|(other, _)| other.0 != key.0) {
            for other in self.rooms.under(name).filter(|other| other.owner.cache != owner.cache) {
                bytes += other.size();
                self.notices.push((key.0, other.notice()));
            }
        }
        self.by_name.entry(name.clone()).or_default().insert(key);
        self.users.entry(who.clone()).or_default().presences += 1;
        self.all.insert(key, Presence { id, name: name.clone(), owner, state: None });
        Ok(bytes)
    }

    fn set(&mut self, key: Key, state: Option<Json>) {
        let Some(presence) = self.all.get_mut(&key) else { return };
        self.state_bytes += length_of(state.as_ref());
        self.state_bytes -= length_of(presence.state.as_ref());
        presence.state = state;
        self.mark_changed(key);
    }

    fn mark_changed(&mut self, key: Key) {
        let Some(Presence { owner, .. }) = self.all.get(&key) else { return };
        let usage = self.users.entry(owner.who.clone()).or_default();
        if !usage.changed.contains(&key) {
            usage.changed.push(key);
            self.waiting.insert(owner.who.clone());
        }
    }

    /// Sends a presence's state to the other caches and sites, and returns the bytes.
    fn forward(&mut self, key: Key) -> usize {
        let Some(Presence { id, name, owner, state }) = self.all.get(&key) else { return 0 };
        let state = if self.phase(key.0) == Phase::Silent { None } else { state.clone() };
        let change = Change { name: name.clone(), id: *id, owner: owner.clone(), state };
        let mut receivers = match self.rooms.apply(&change, Origin::Local { repeat_at: 0 }) {
            Applied::Unchanged | Applied::NoSpace => return 0,
            Applied::Moved => 0,
            Applied::Changed => self.notify(&change),
        };
        if let Some(relay) = &mut self.relay {
            relay.push(&change);
            receivers += RELAY_RECEIVERS;
        }
        receivers * change.size()
    }

    /// Sends a change to the other caches under its name, and returns their number.
    fn notify(&mut self, change: &Change) -> usize {
        let others = self.under(&change.name).filter(|(_, other)| other.owner.cache != change.owner.cache);
        let receivers: BTreeSet<SessionId> =
            others.map(|(key, _)| key.0).filter(|session| self.phase(*session) != Phase::Ended).collect();
        self.notices.extend(receivers.iter().map(|session| (*session, change.notice())));
        receivers.len()
    }

    /// Returns the bytes that it sends to others.
    fn leave(&mut self, key: Key) -> usize {
        self.set(key, None);
        let bytes = self.forward(key);
        self.remove(key);
        bytes
    }

    /// Forgets a presence without telling anyone.
    fn remove(&mut self, key: Key) {
        let Some(Presence { name, owner, state, .. }) = self.all.remove(&key) else { return };
        self.state_bytes -= length_of(state.as_ref());
        if self.by_name.get_mut(&name).is_some_and(|keys| keys.remove(&key) && keys.is_empty()) {
            self.by_name.remove(&name);
        }
        if let Some(usage) = self.users.get_mut(&owner.who) {
            usage.presences -= 1;
            usage.changed.retain(|other| *other != key);
            // The user's rate must outlast its last presence.
            self.waiting.insert(owner.who);
        }
    }

    fn on_batch(&mut self, now: Millis, batch: &Batch) {
        let origin = Origin::Relayed { expires_at: now.saturating_add(batch.lifetime) };
        for change in &batch.changes {
            match self.rooms.apply(change, origin) {
                Applied::Unchanged | Applied::Moved => {}
                Applied::Changed => _ = self.notify(change),
                Applied::NoSpace => self.overfull_until = now + LEASE,
            }
        }
    }

    fn next_record(&mut self, now: Millis, site: SiteId) -> Option<Vec<u8>> {
        self.relay.as_mut()?.next_record(now, site, &mut self.rooms)
    }

    pub(super) fn problem(&self, now: Millis) -> Option<String> {
        let is_overloaded = now < self.overfull_until || self.relay.as_ref().is_some_and(Relay::is_full);
        is_overloaded.then(|| "some presences are not shown at all sites: use fewer or smaller states".to_owned())
    }

    fn take_notices(&mut self, now: Millis) -> Vec<(SessionId, Notice)> {
        if now >= self.sweep_at {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.end_leases(now);
            for end in self.rooms.expire(now) {
                self.notify(&end);
            }
            if let Some(relay) = &mut self.relay {
                for change in self.rooms.due(now) {
                    relay.push(change);
                }
            }
        }
        self.forward_due(now);
        std::mem::take(&mut self.notices)
    }

    fn end_leases(&mut self, now: Millis) {
        let mut expired = Vec::new();
        for (session, connection) in &mut self.connections {
            if connection.phase != Phase::Silent && now >= connection.expires_at {
                if connection.phase == Phase::Live {
                    connection.phase = Phase::Silent;
                }
                expired.push(*session);
            }
        }
        for session in expired {
            if self.phase(session) == Phase::Ended {
                self.end_session(session);
            }
            for key in self.keys_of(session) {
                self.forward(key);
            }
        }
    }

    fn forward_due(&mut self, now: Millis) {
        for who in std::mem::take(&mut self.waiting) {
            let Some(mut usage) = self.users.remove(&who) else { continue };
            if now >= usage.forward_at && !usage.changed.is_empty() {
                let mut bytes = 0;
                while bytes < USER_BYTES_PER_MILLI * FORWARD_INTERVAL as usize && !usage.changed.is_empty() {
                    bytes += self.forward(usage.changed.remove(0));
                }
                if bytes > 0 {
                    usage.forward_at = now + FORWARD_INTERVAL.max((bytes / USER_BYTES_PER_MILLI) as Millis);
                }
            }
            let is_waiting = !usage.changed.is_empty() || usage.presences == 0 && now < usage.forward_at;
            if is_waiting {
                self.waiting.insert(who.clone());
            }
            if is_waiting || usage.presences > 0 {
                self.users.insert(who, usage);
            }
        }
    }
}

impl SiteCore {
    /// Takes a cache's presence message of this length. Reading a name is the only right that it needs.
    pub fn handle_presence(&mut self, now: Millis, session: SessionId, request: Request, length: usize) {
        let Some(access) = self.sessions.all.get(&session).map(|session| &session.access) else { return };
        let presences = &mut self.presences;
        if !presences.connections.contains_key(&session) {
            let Request::Identify { cache, epoch } = request else {
                return self.disconnect(session, PROTOCOL_VIOLATION, false);
            };
            let key = Secret(self.mark.group.key.derive(b"presence"));
            // All sites of a group must hash the same bytes, the final zero included.
            let cache = key.number(&frame::encode(&(&access.who, cache, 0_u8)));
            presences.connect(now, session, Owner { who: access.who.clone(), cache, epoch });
        }
        presences.renew(now, session);
        let sent = match request {
            Request::Identify { .. } => 0,
            Request::Leave(number) => presences.leave((session, number)),
            Request::Set(number, name, state) => {
                let key = (session, number);
                let joined = match check_state(state.as_deref()) {
                    Err(why) => Err(why),
                    Ok(()) if !access.may_read(name.as_str()) => Err(Stop::Denied(name.to_string())),
                    Ok(()) if !presences.has_space(key, state.as_ref()) => Err(Stop::Invalid(format!(
                        "the site has no memory for the presence under '{name}': set it again later"
                    ))),
                    Ok(()) if presences.all.contains_key(&key) => Ok(0),
                    Ok(()) => presences.join(key, &name),
                };
                match &joined {
                    Ok(_) => presences.set(key, state),
                    Err(why) => presences.notices.push((session, Notice::Refused(number, why.clone()))),
                }
                joined.unwrap_or(0)
            }
        };
        self.charge(now, session, NOTICE_BYTES + length + sent);
    }

    /// The presence messages to send, after those of [`SiteCore::outputs`]. Call it whenever that is called.
    pub fn notices(&mut self, now: Millis) -> Vec<(SessionId, Notice)> {
        if self.peers.is_empty() {
            self.presences.relay = None;
        } else {
            self.presences.relay.get_or_insert_default();
        }
        self.presences.take_notices(now)
    }

    /// Ends a connection's presences without waiting for its lease, since its cache will not reconnect.
    pub fn end_presences(&mut self, session: SessionId) {
        self.presences.end_session(session);
    }

    /// The next record for the other sites. Call it after [`SiteCore::notices`], whenever one can be sent.
    pub fn presence_record(&mut self, now: Millis) -> Option<Vec<u8>> {
        self.presences.next_record(now, self.mark.site)
    }

    /// Whether the bytes are a [`SiteCore::presence_record`] of any site.
    #[must_use]
    pub fn is_presence_record(record: &[u8]) -> bool {
        Batch::decode(record).is_some()
    }

    /// Takes a [`SiteCore::presence_record`] of another site. Records of other formats and writers are not for it.
    pub fn handle_presence_record(&mut self, now: Millis, from: SiteId, record: &[u8]) {
        if let Some(batch) = Batch::decode(record)
            && batch.site == from
            && self.peers.contains_key(&from)
        {
            self.presences.on_batch(now, &batch);
        }
    }
}
