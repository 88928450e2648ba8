//! Rights: a site sends a connection only what its user may read, and accepts only that user's own, permitted
//! writes.

use flexlog_cache_core::Name;
use flexlog_cache_core::message::{Body, Update};

use super::Check;
use super::Invariant::Rights;
use crate::network::Socket;
use crate::users::{NAMES, STRICT, USERS, covers};

pub(crate) fn check_sent(socket: &Socket, update: &Update) -> Check {
    let written = update.writes.iter().map(|(_, write)| &write.name);
    written.chain(update.objects.iter().map(|(name, _)| name)).try_for_each(|name| check_readable(socket, name))
}

pub(crate) fn check_readable(socket: &Socket, name: &Name) -> Check {
    let may = socket.user.as_ref().is_some_and(|user| covers(&user.read, name.as_str()));
    Rights.require(may, || format!("'{name}' is sent to {:?}", socket.user))
}

pub(crate) fn check_accepted(socket: &Socket, body: &Body) -> Check {
    let is_own = socket.user.as_ref().is_some_and(|user| user.who == USERS[socket.owner]);
    Rights.require(is_own, || format!("a transaction of '{}' is taken from {:?}", USERS[socket.owner], socket.user))?;
    body.writes().iter().map(|write| write.name.as_str()).try_for_each(|name| {
        let may = name != NAMES[STRICT] && socket.user.as_ref().is_some_and(|user| covers(&user.write, name));
        Rights.require(may, || format!("a write to '{name}' is taken from {:?}", socket.user))
    })
}
