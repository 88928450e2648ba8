//! A cache's presences, and their peers.

use super::{CacheCore, Event, Output};
use crate::presence::{self, LEASE, MAX_PRESENCES, Notice, Peer, Request};
use crate::{Json, Millis, Name, Stop};

/// Changes of state are sent at most this often. Only the newest state is sent.
const SEND_INTERVAL: Millis = 30;
/// How long a new connection has to confirm the peers of the last one.
const CONFIRM_TIMEOUT: Millis = 2000;

/// One of a cache's presences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PresenceId(pub u32);

#[derive(Debug)]
struct LocalPresence {
    id: u32,
    name: Name,
    state: Option<Json>,
    is_sent: bool,
    problem: Option<Stop>,
}

#[derive(Debug)]
struct RemotePresence {
    name: Name,
    peer: Peer,
    /// Whether the current connection has reported it. The others stay briefly, so that a reconnection goes unnoticed.
    is_confirmed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Presences {
    own: Vec<LocalPresence>,
    /// The presences of other caches.
    peers: Vec<RemotePresence>,
    has_unconfirmed: bool,
    /// When the unconfirmed peers are dropped.
    pub(super) expire_at: Option<Millis>,
    last_id: u32,
    send_at: Millis,
    /// Whether the current connection has sent [`Request::Identify`].
    is_identified: bool,
    epoch: u32,
}

impl Presences {
    /// Whether the site hides a state of this cache if it falls silent.
    pub(super) fn needs_lease(&self) -> bool {
        self.is_identified && self.own.iter().any(|own| own.state.is_some())
    }

    fn find(&mut self, id: u32) -> Option<&mut LocalPresence> {
        self.own.iter_mut().find(|own| own.id == id)
    }
}

impl CacheCore {
    /// Joins a name without a state. The presence is restored at each reconnection until it leaves.
    ///
    /// # Errors
    /// [`Stop::Denied`] without the right to read the name, [`Stop::Invalid`] above [`MAX_PRESENCES`].
    pub fn join(&mut self, name: Name) -> Result<PresenceId, Stop> {
        let is_connected = self.day().is_some();
        if is_connected && self.state.access.as_ref().is_some_and(|access| !access.may_read(name.as_str())) {
            return Err(Stop::Denied(name.to_string()));
        }
        let presences = &mut self.presences;
        if presences.own.len() >= MAX_PRESENCES {
            return Err(Stop::Invalid(format!("the cache has {MAX_PRESENCES} presences: leave one")));
        }
        presences.last_id = presences.last_id.wrapping_add(1);
        presences.own.push(LocalPresence { id: presences.last_id, name, state: None, is_sent: false, problem: None });
        Ok(PresenceId(presences.last_id))
    }

    /// Replaces a presence's state. Without one it only watches.
    ///
    /// # Errors
    /// [`Stop::TooLarge`], and [`Stop::Invalid`] also for a presence that has left.
    pub fn set_presence(&mut self, id: PresenceId, state: Option<Json>) -> Result<(), Stop> {
        presence::check_state(state.as_deref())?;
        let Some(own) = self.presences.find(id.0) else {
            return Err(Stop::Invalid("the presence has left: join again".to_owned()));
        };
        own.state = state;
        own.is_sent = false;
        own.problem = None;
        let name = own.name.clone();
        self.announce_presence(name);
        Ok(())
    }

    /// Ends a presence.
    pub fn leave(&mut self, now: Millis, id: PresenceId) {
        let Some(at) = self.presences.own.iter().position(|own| own.id == id.0) else { return };
        let LocalPresence { name, .. } = self.presences.own.remove(at);
        // Another presence of this name must reach the site first, or the site would stop sending its peers.
        self.presences.send_at = 0;
        self.send_presences(now);
        if self.links.site().is_some() {
            self.send_request(now, &Request::Leave(id.0));
        }
        if self.presences.own.iter().all(|own| own.name != name) {
            self.presences.peers.retain(|other| other.name != name);
        }
        self.announce_presence(name);
    }

    /// The other presences with a state under this one's name, those of the same cache included.
    #[must_use]
    pub fn peers(&self, id: PresenceId) -> Vec<Peer> {
        let Presences { own, peers, .. } = &self.presences;
        let Some(LocalPresence { name, .. }) = own.iter().find(|own| own.id == id.0) else { return Vec::new() };
        let who = self.state.access.as_ref().map_or("", |access| &access.who);
        let mut all = Vec::new();
        for other in own.iter().filter(|other| other.id != id.0 && other.name == *name) {
            all.extend(other.state.clone().map(|state| Peer { id: other.id.into(), who: who.to_owned(), state }));
        }
        all.extend(peers.iter().filter(|other| other.name == *name).map(|other| other.peer.clone()));
        all
    }

    /// Why the site does not accept a presence. It is tried again at its next state and at the next connection.
    #[must_use]
    pub fn presence_problem(&self, id: PresenceId) -> Option<&Stop> {
        self.presences.own.iter().find(|own| own.id == id.0)?.problem.as_ref()
    }

    fn announce_presence(&mut self, name: Name) {
        self.outputs.push(Output::Event(Event::Presence { name }));
    }

    pub(super) fn presence_deadline(&self) -> Option<Millis> {
        let has_unsent = self.links.site().is_some() && self.presences.own.iter().any(|own| !own.is_sent);
        has_unsent.then_some(self.presences.send_at)
    }

    pub(super) fn send_presences(&mut self, now: Millis) {
        if self.presence_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        self.presences.send_at = now + SEND_INTERVAL;
        for at in 0..self.presences.own.len() {
            let own = &mut self.presences.own[at];
            if std::mem::replace(&mut own.is_sent, true) {
                continue;
            }
            let request = Request::Set(own.id, own.name.clone(), own.state.clone());
            self.send_request(now, &request);
        }
    }

    fn send_request(&mut self, now: Millis, request: &Request) {
        let presences = &mut self.presences;
        if !presences.is_identified {
            presences.is_identified = true;
            presences.epoch = presences.epoch.saturating_add(1);
            presences.expire_at = presences.has_unconfirmed.then_some(now + CONFIRM_TIMEOUT);
            let identify = Request::Identify { cache: self.config.seed.number(b"presence"), epoch: presences.epoch };
            self.send(now, &presence::tagged(&identify));
        }
        self.send(now, &presence::tagged(request));
    }

    pub(super) fn on_notice(&mut self, notice: Notice) {
        let (name, id, peer) = match notice {
            Notice::Set(name, peer) => (name, peer.id, Some(peer)),
            Notice::Gone(name, id) => (name, id, None),
            Notice::Refused(id, why) => {
                let Some(own) = self.presences.find(id) else { return };
                own.problem = Some(why);
                let name = own.name.clone();
                return self.announce_presence(name);
            }
        };
        let Presences { own, peers, .. } = &mut self.presences;
        // The notice may have been in flight when the last presence left.
        if own.iter().any(|own| own.name == name) {
            let peer = peer.map(|peer| RemotePresence { name: name.clone(), peer, is_confirmed: true });
            match (peers.iter().position(|other| other.peer.id == id && other.name == name), peer) {
                (Some(at), Some(peer)) => peers[at] = peer,
                (Some(at), None) => _ = peers.remove(at),
                (None, peer) => peers.extend(peer),
            }
            self.announce_presence(name);
        }
    }

    pub(super) fn disconnect_presences(&mut self) {
        let presences = &mut self.presences;
        for own in &mut presences.own {
            own.is_sent = false;
            if own.problem.take().is_some() {
                self.outputs.push(Output::Event(Event::Presence { name: own.name.clone() }));
            }
        }
        for peer in &mut presences.peers {
            peer.is_confirmed = false;
        }
        presences.has_unconfirmed = !presences.peers.is_empty();
        presences.is_identified = false;
    }

    /// Drops the peers of earlier connections once no confirmation can be expected.
    pub(super) fn expire_peers(&mut self, now: Millis) {
        let may_confirm = !(self.is_offline() || self.is_locked || self.tabs.is_following);
        let Presences { own, peers, has_unconfirmed, expire_at, .. } = &mut self.presences;
        if *has_unconfirmed && may_confirm && now < *expire_at.get_or_insert(now + LEASE) {
            return;
        }
        *expire_at = None;
        if std::mem::take(has_unconfirmed) {
            for own in own {
                if peers.iter().any(|peer| !peer.is_confirmed && peer.name == own.name) {
                    self.outputs.push(Output::Event(Event::Presence { name: own.name.clone() }));
                }
            }
            peers.retain(|peer| peer.is_confirmed);
        }
    }
}
