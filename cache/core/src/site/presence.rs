//! The presences of a site's connections. They are kept in memory only, and other sites do not learn of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{SessionId, SiteCore};
use crate::presence::{MAX_PRESENCES, Notice, Peer, Request, check_state};
use crate::{Json, Millis, Name, Stop};

/// One user's presences under one name.
const MAX_PER_USER_AND_NAME: usize = 32;
/// One user's presences at the site.
const MAX_PER_USER: usize = 1024;
/// The memory of all presences, each with its state and [`PRESENCE_BYTES`].
const MAX_SITE_BYTES: usize = 256 << 20;
const PRESENCE_BYTES: usize = 1 << 10;
/// A changed state is forwarded at most this often. Only the newest is.
const FORWARD_INTERVAL: Millis = 20;
/// The states that one user may have forwarded in a second, counted once for each receiver.
const USER_BYTES_PER_MILLI: usize = 2 << 10;
/// The overhead of a notice.
const NOTICE_BYTES: usize = 256;

type Key = (SessionId, u32);

#[derive(Debug)]
struct Presence {
    id: u64,
    name: Name,
    who: String,
    state: Option<Json>,
    /// The state that was last forwarded.
    forwarded: Option<Json>,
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
    joined: u64,
    state_bytes: usize,
    notices: Vec<(SessionId, Notice)>,
}

impl Presence {
    fn notice(&self) -> Notice {
        match self.forwarded.clone() {
            Some(state) => Notice::Set(self.name.clone(), Peer { id: self.id, who: self.who.clone(), state }),
            None => Notice::Gone(self.name.clone(), self.id),
        }
    }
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

    /// Returns the bytes of the states that it is sent.
    fn join(&mut self, key: Key, who: &str, name: &Name) -> Result<usize, Stop> {
        let others: Vec<(&Key, &Presence)> =
            self.by_name.get(name).into_iter().flatten().filter_map(|key| self.all.get_key_value(key)).collect();
        let is_full = others.iter().filter(|(_, other)| other.who == who).count() >= MAX_PER_USER_AND_NAME
            || self.users.get(who).is_some_and(|usage| usage.presences >= MAX_PER_USER)
            || self.all.range((key.0, 0)..=(key.0, u32::MAX)).count() >= MAX_PRESENCES;
        if is_full {
            let limits = format!("at most {MAX_PER_USER_AND_NAME} under '{name}', and {MAX_PER_USER} in all");
            return Err(Stop::Invalid(format!("'{who}' has too many presences ({limits}): leave some")));
        }
        let mut bytes = 0;
        if others.iter().all(|(other, _)| other.0 != key.0) {
            for (_, other) in others {
                let Some(state) = &other.forwarded else { continue };
                bytes += NOTICE_BYTES + state.len();
                self.notices.push((key.0, other.notice()));
            }
        }
        self.joined += 1;
        // A cache uses the ids below 2^32 for its own presences.
        let id = (1 << 32) + self.joined;
        self.all.insert(key, Presence { id, name: name.clone(), who: who.to_owned(), state: None, forwarded: None });
        self.by_name.entry(name.clone()).or_default().insert(key);
        self.users.entry(who.to_owned()).or_default().presences += 1;
        Ok(bytes)
    }

    fn set(&mut self, key: Key, state: Option<Json>) {
        let Some(presence) = self.all.get_mut(&key) else { return };
        self.state_bytes += length_of(state.as_ref());
        self.state_bytes -= length_of(presence.state.as_ref());
        presence.state = state;
        let usage = self.users.entry(presence.who.clone()).or_default();
        if presence.state != presence.forwarded && !usage.changed.contains(&key) {
            usage.changed.push(key);
            self.waiting.insert(presence.who.clone());
        }
    }

    /// Sends a presence's state to the other connections under its name, and returns the bytes.
    fn forward(&mut self, key: Key) -> usize {
        let Some(presence) = self.all.get_mut(&key).filter(|presence| presence.state != presence.forwarded) else {
            return 0;
        };
        presence.forwarded.clone_from(&presence.state);
        let receivers = self.by_name.get(&presence.name).into_iter().flatten().map(|(session, _)| *session);
        let receivers: BTreeSet<SessionId> = receivers.filter(|session| *session != key.0).collect();
        self.notices.extend(receivers.iter().map(|session| (*session, presence.notice())));
        receivers.len() * (NOTICE_BYTES + length_of(presence.state.as_ref()))
    }

    /// Returns the bytes that it sends to others.
    fn leave(&mut self, key: Key) -> usize {
        let Some(presence) = self.all.get_mut(&key) else { return 0 };
        self.state_bytes -= length_of(presence.state.take().as_ref());
        let bytes = self.forward(key);
        let Some(Presence { name, who, .. }) = self.all.remove(&key) else { return bytes };
        if self.by_name.get_mut(&name).is_some_and(|keys| keys.remove(&key) && keys.is_empty()) {
            self.by_name.remove(&name);
        }
        if let Some(usage) = self.users.get_mut(&who) {
            usage.presences -= 1;
            usage.changed.retain(|other| *other != key);
            // The user's rate must outlast its last presence.
            self.waiting.insert(who);
        }
        bytes
    }

    pub(super) fn end_session(&mut self, session: SessionId) {
        let keys: Vec<Key> = self.all.range((session, 0)..=(session, u32::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            self.leave(key);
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
                usage.forward_at = now + FORWARD_INTERVAL.max((bytes / USER_BYTES_PER_MILLI) as Millis);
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
        let sent = match request {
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
                    Ok(()) => presences.join(key, &access.who, &name),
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
        self.presences.forward_due(now);
        std::mem::take(&mut self.presences.notices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::presence::MAX_STATE_BYTES;

    #[test]
    fn the_memory_of_all_presences_is_bounded_and_freed_when_they_leave() {
        let mut presences = Presences::default();
        let state = Json::from("1".repeat(MAX_STATE_BYTES));
        let fitting = (MAX_SITE_BYTES / (PRESENCE_BYTES + MAX_STATE_BYTES)) as u64;
        for session in 0..fitting {
            let key = (SessionId(session), 0);
            let name = Name::try_from(session.to_string().as_str()).unwrap();
            assert!(presences.has_space(key, Some(&state)));
            presences.join(key, name.as_str(), &name).unwrap();
            presences.set(key, Some(state.clone()));
        }
        let next = (SessionId(fitting), 0);
        assert!(!presences.has_space(next, Some(&state)));
        assert!(presences.has_space((SessionId(0), 0), Some(&state)), "a state can still be replaced");
        presences.end_session(SessionId(0));
        assert!(presences.has_space(next, Some(&state)));
    }
}
