//! Connections between caches and sites. Each direction keeps its order; once it has lost a frame it stays silent.

use flexlog_cache_core::client::{self, Connection};
use flexlog_cache_core::frame::{self, Assembler};
use flexlog_cache_core::limits::MAX_HELLO_BYTES;
use flexlog_cache_core::message::{ToCache, ToSite};
use flexlog_cache_core::site::{Input, SessionId, User};
use flexlog_cache_core::{Day, Millis, presence};

use crate::DriverBug;
use crate::invariants::{Check, rights};
use crate::users::{self, USERS};
use crate::world::{Event, World};

/// A site's driver closes a connection after this much silence. A cache that still receives frames has no other way to
/// find out.
const IDLE: Millis = 60_000;

/// A packet delivered to a cache.
pub(crate) enum Packet {
    /// A frame, and the day that it carries, for the model.
    Frame(Vec<u8>, Option<Day>),
    End,
}

#[derive(Default)]
struct Direction {
    /// The arrival time of its last frame.
    due: Millis,
    is_silent: bool,
}

/// A connection. Its index is its session's id.
#[derive(Default)]
pub(crate) struct Socket {
    /// `None` for the Byzantine client, and once the cache has closed it.
    pub(crate) client: Option<(usize, Connection)>,
    /// The client that opened the connection.
    pub(crate) owner: usize,
    pub(crate) place: usize,
    /// None until it is established, and once the site has closed it.
    pub(crate) process: Option<usize>,
    /// Known after the hello.
    pub(crate) user: Option<User>,
    assembler: Assembler,
    /// The size limit of the message that is being assembled.
    limit: Option<usize>,
    up: Direction,
    down: Direction,
}

impl World {
    pub(crate) fn dial(&mut self, client: Option<(usize, Connection)>, owner: usize, place: usize) -> usize {
        self.sockets.push(Socket { client, owner, place, ..Socket::default() });
        self.sockets.len() - 1
    }

    /// Whether requests and replies are lost.
    fn is_cut(&self, socket: usize) -> (bool, bool) {
        let Socket { client: Some((client, _)), place, .. } = self.sockets[socket] else { return (false, false) };
        let (requests, replies) = self.clients[client].cuts[place];
        (self.now < requests, self.now < replies)
    }

    pub(crate) fn open(&mut self, socket: usize) -> Check {
        let place = self.sockets[socket].place;
        let site = self.sites.iter().rposition(|site| site.place == place);
        if self.is_cut(socket).0 || site.is_some_and(|site| self.sites[site].is_destroyed) {
            return Ok(());
        }
        let process = site.and_then(|site| self.serving_process(site));
        let Some((client, connection)) = self.sockets[socket].client else {
            self.sockets[socket].process = process.filter(|_| self.sockets[socket].owner == users::BYZANTINE);
            return Ok(());
        };
        self.sockets[socket].process = process;
        self.trace(|| format!("cache {client} opens socket {socket} to site {site:?}, process {process:?}"));
        let input = match process {
            Some(_) => client::Input::Opened(connection, USERS[self.clients[client].signed_in].to_owned()),
            None => client::Input::Closed(connection, "connection refused".to_owned()),
        };
        self.deliver_to_cache(client, input)
    }

    /// Sends a frame to the site, or with `None` the end of the connection, which is never lost.
    pub(crate) fn request(&mut self, socket: usize, frame: Option<Vec<u8>>) {
        let (is_cut, delay) = (self.is_cut(socket).0, self.rng.within(1..self.plan.network_delay));
        let up = &mut self.sockets[socket].up;
        let was_silent = up.is_silent;
        up.is_silent |= is_cut;
        up.due = up.due.max(self.now + delay);
        let delay = up.due - self.now;
        if !up.is_silent || frame.is_none() {
            self.after(delay, Event::ToSite { socket, frame });
        } else if !was_silent {
            self.after(delay + IDLE, Event::ToSite { socket, frame: None });
        }
    }

    pub(crate) fn throttle(&mut self, socket: usize, until: Millis) {
        let up = &mut self.sockets[socket].up;
        up.due = up.due.max(until);
        self.count("throttles");
    }

    pub(crate) fn reach_site(&mut self, socket: usize, frame: Option<Vec<u8>>) -> Check {
        let Some(frame) = frame else { return self.drop_session(socket) };
        self.mix(&frame);
        let Socket { process: Some(process), assembler, limit, user, .. } = &mut self.sockets[socket] else {
            return Ok(());
        };
        let (process, session) = (*process, SessionId(socket as u64));
        let max_bytes =
            if user.is_some() { *limit.get_or_insert_with(|| ToSite::limit(&frame)) } else { MAX_HELLO_BYTES };
        let bytes = match assembler.push_bytes(&frame, max_bytes) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Ok(()),
            Err(_) => return self.drop_session(socket),
        };
        *limit = None;
        if let Some(request) = presence::decode(&bytes).filter(|_| user.is_some()) {
            return self.on_presence_request(socket, request, bytes.len());
        }
        let input = match (frame::decode(&bytes), &user) {
            (Some(message), Some(_)) => Input::Message(session, message, bytes.len()),
            (Some(ToSite::Hello { token, .. }), None) => {
                let Some(who) = USERS.iter().position(|who| *who == token) else { return self.drop_session(socket) };
                let rights = users::rights(who, self.sites[self.processes[process].site].grants[who]);
                Input::Entered(session, user.insert(rights).clone())
            }
            _ => return self.drop_session(socket),
        };
        self.trace(|| format!("process {process} gets {input:?}"));
        self.deliver(process, vec![input])
    }

    /// Ends a connection at the site.
    pub(crate) fn drop_session(&mut self, socket: usize) -> Check {
        let Some(process) = self.sockets[socket].process else { return Ok(()) };
        self.hang_up(socket);
        self.deliver(process, vec![Input::Left(SessionId(socket as u64))])
    }

    pub(crate) fn hang_up(&mut self, socket: usize) {
        self.sockets[socket].process = None;
        self.send_down(socket, Packet::End);
    }

    /// Closes the connections of a process that has ended. If its machine is gone, they fall silent instead.
    pub(crate) fn hang_up_all(&mut self, process: usize) {
        let is_silent = self.sites[self.processes[process].site].is_destroyed || self.rng.percent(30);
        for socket in 0..self.sockets.len() {
            if self.sockets[socket].process == Some(process) {
                self.sockets[socket].down.is_silent |= is_silent;
                self.hang_up(socket);
            }
        }
    }

    pub(crate) fn reply(&mut self, socket: usize, message: &ToCache) -> Check {
        if self.sockets[socket].process.is_none() {
            return Ok(());
        }
        self.trace(|| format!("socket {socket} is sent {message:?}"));
        if let ToCache::Welcome(welcome) = message
            && !welcome.update.writes.is_empty()
        {
            self.count("catch-ups");
        }
        let update = match message {
            ToCache::Welcome(welcome) => Some(&welcome.update),
            ToCache::Update(update) => Some(&**update),
            _ => None,
        };
        update.into_iter().try_for_each(|update| rights::check_sent(&self.sockets[socket], update))?;
        frame::split(message)
            .for_each(|frame| self.send_down(socket, Packet::Frame(frame, update.map(|update| update.day))));
        match message {
            ToCache::Bye { .. } => self.hang_up(socket),
            ToCache::Later(_) => self.count("deferrals"),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn send_down(&mut self, socket: usize, packet: Packet) {
        let (is_cut, delay) = (self.is_cut(socket).1, self.rng.within(1..self.plan.network_delay));
        let down = &mut self.sockets[socket].down;
        down.is_silent |= is_cut;
        down.due = down.due.max(self.now + delay);
        if !down.is_silent {
            let delay = down.due - self.now;
            self.after(delay, Event::ToCache { socket, packet });
        }
    }

    pub(crate) fn reach_cache(&mut self, socket: usize, packet: Packet) -> Check {
        let Some((client, connection)) = self.sockets[socket].client else { return Ok(()) };
        match packet {
            Packet::Frame(frame, day) => {
                let mut frame = self.inject_into_frame(client, frame);
                if self.is_planted(DriverBug::MissedTwice)
                    && let Some(ToCache::Welcome(mut welcome)) = frame.strip_prefix(&[0]).and_then(frame::decode)
                {
                    welcome.update.writes.extend_from_within(..);
                    frame = [&[0][..], &frame::encode(&ToCache::Welcome(welcome))].concat();
                }
                self.mix(&frame);
                day.into_iter().for_each(|day| self.record_day(client, day));
                self.deliver_to_cache(client, client::Input::Frame(connection, &frame))
            }
            Packet::End => self.deliver_to_cache(client, client::Input::Closed(connection, "it has ended".to_owned())),
        }
    }
}
