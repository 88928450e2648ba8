//! Presence in the workload: caches join names, change their states and leave.

use flexlog_cache_core::client::PresenceId;
use flexlog_cache_core::frame;
use flexlog_cache_core::presence::{self, Notice, Request};
use flexlog_cache_core::site::SessionId;
use flexlog_cache_core::{Json, Millis};

use crate::DriverBug;
use crate::invariants::{Check, rights};
use crate::network::Packet;
use crate::sites::Process;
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
    /// The client, and its incarnation.
    pub(crate) cache: (usize, u32),
    pub(crate) presence: PresenceId,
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
        let cache = (client, self.clients[client].incarnation);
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
                self.publications.push(Publication { user, name, cache, presence: presence.id });
                assert_eq!(app.core.set_presence(presence.id, presence.state.clone()), Ok(()));
            }
        }
        self.drive_cache(client, false)
    }

    pub(crate) fn on_presence_request(&mut self, socket: usize, mut request: Request, length: usize) -> Check {
        let Some(process) = self.sockets[socket].process else { return Ok(()) };
        if self.is_planted(DriverBug::NoIdentity)
            && let Request::Identify { cache, .. } = &mut request
        {
            *cache = socket as u64;
        }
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

    /// Sends a process's next presence record to those that follow its site. Outages and partitions lose it.
    pub(crate) fn relay_presences(&mut self, process: usize) {
        let Process { site, core: Some(core), .. } = &mut self.processes[process] else { return };
        let site = *site;
        let Some(record) = core.presence_record(self.now) else { return };
        if self.now < self.sites[site].outage || self.log_fails() {
            return;
        }
        for reader in &mut self.processes {
            let is_cut = self.cuts.get(&(site, reader.site)).is_some_and(|until| self.now < *until);
            for (stream, source, _) in reader.streams.values() {
                if *source == site && reader.core.is_some() && !is_cut {
                    reader.relayed.push((stream.site, record.clone()));
                }
            }
        }
        self.count("presences relayed");
    }

    pub(crate) fn read_presence_records(&mut self, process: usize) {
        if self.processes[process].relayed.is_empty() || self.is_fault_phase() && self.rng.percent(self.plan.stalls) {
            return;
        }
        let now = if self.is_planted(DriverBug::NoExpiry) { Millis::MAX / 2 } else { self.now };
        let Process { core: Some(core), relayed, .. } = &mut self.processes[process] else { return };
        for (site, record) in relayed.drain(..) {
            core.handle_presence_record(now, site, &record);
        }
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
