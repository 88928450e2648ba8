//! Presence in the workload: caches join names, change their states and leave.

use flexlog_cache_core::Json;
use flexlog_cache_core::client::PresenceId;
use flexlog_cache_core::frame;
use flexlog_cache_core::presence::{self, Notice, Request};
use flexlog_cache_core::site::SessionId;

use crate::DriverBug;
use crate::invariants::{Check, rights};
use crate::network::Packet;
use crate::users::NAMES;
use crate::world::{Event, World};

/// The indexes of the names that caches join. Users may lose the right to read the second.
const ROOMS: [usize; 2] = [0, 2];

/// A cache's presence under a name.
pub(crate) struct Presence {
    pub(crate) id: PresenceId,
    pub(crate) state: Option<Json>,
}

/// The origin of a presence state. Each state is the index of its publication.
pub(crate) struct Publication {
    pub(crate) user: usize,
    pub(crate) name: usize,
}

impl World {
    pub(crate) fn change_presence(&mut self) -> Check {
        if !self.is_fault_phase() {
            return Ok(());
        }
        self.within(400, Event::ChangePresence);
        let client = self.rng.below(self.clients.len());
        let name = self.rng.pick(&ROOMS);
        let user = self.clients[client].user;
        let Some(app) = &mut self.clients[client].app else { return Ok(()) };
        match app.presences.get_mut(&name) {
            None => {
                let joined = NAMES[name].try_into().and_then(|name| app.core.join(name));
                app.presences.extend(joined.map(|id| (name, Presence { id, state: None })));
            }
            Some(presence) if self.rng.percent(20) => {
                app.core.leave(self.now, presence.id);
                app.presences.remove(&name);
            }
            Some(presence) => {
                presence.state = self.rng.percent(85).then(|| self.publications.len().to_string().into());
                self.publications.push(Publication { user, name });
                assert_eq!(app.core.set_presence(presence.id, presence.state.clone()), Ok(()));
            }
        }
        self.drive_cache(client, false)
    }

    pub(crate) fn on_presence_request(&mut self, socket: usize, request: Request, length: usize) -> Check {
        let Some(process) = self.sockets[socket].process else { return Ok(()) };
        // The inbox of a paused process holds only inputs, so the connection is lost instead.
        if self.now < self.processes[process].paused {
            return self.drop_session(socket);
        }
        self.deliver(process, Vec::new())?;
        if let Some(core) = &mut self.processes[process].core {
            core.handle_presence(self.now, SessionId(socket as u64), request, length);
        }
        self.deliver(process, Vec::new())
    }

    pub(crate) fn send_notices(&mut self, process: usize) -> Check {
        let Some(core) = &mut self.processes[process].core else { return Ok(()) };
        for (session, notice) in core.notices(self.now) {
            let socket = session.0 as usize;
            let is_dropped = self.is_planted(DriverBug::NoDepartures) && matches!(notice, Notice::Gone(..));
            if is_dropped || self.sockets[socket].process.is_none() {
                continue;
            }
            if let Notice::Set(name, _) = &notice {
                rights::check_readable(&self.sockets[socket], name)?;
                self.count("presences forwarded");
            }
            self.trace(|| format!("socket {socket} is sent {notice:?}"));
            frame::split(&presence::tagged(&notice))
                .for_each(|frame| self.send_down(socket, Packet::Frame(frame, None)));
        }
        Ok(())
    }
}
