//! Present: a cache shows only states that the named user has set under that name. Once faults end, it shows exactly
//! the current states of the other caches at its site.

use flexlog_cache_core::Json;

use super::Check;
use super::Invariant::Present;
use super::live::Goal;
use crate::clients::{App, Client};
use crate::plan::ADDRESSES;
use crate::users::{NAMES, USERS};
use crate::world::World;

pub(crate) const PEERS_CURRENT: Goal = Goal { invariant: Present, needs_operator: false, unmet: outdated_peers };

pub(crate) fn check(world: &World, client: usize, app: &App) -> Check {
    for (name, presence) in &app.presences {
        for peer in app.core.peers(presence.id) {
            let origin = peer.state.parse().ok().and_then(|index: usize| world.publications.get(index));
            let is_authentic = origin.is_some_and(|origin| origin.name == *name && USERS[origin.user] == peer.who);
            Present.require(is_authentic, || format!("cache {client} shows {peer:?} under '{}'", NAMES[*name]))?;
        }
    }
    Ok(())
}

/// The address that a client is connected to.
fn address(client: &Client) -> Option<usize> {
    Some((client.home + client.app.as_ref()?.core.status().site?) % ADDRESSES)
}

fn outdated_peers(world: &World) -> Option<String> {
    for (index, client) in world.clients.iter().enumerate() {
        let Some(app) = &client.app else { continue };
        for (name, presence) in &app.presences {
            let others = world.clients.iter().enumerate();
            let neighbors = others.filter(|(at, other)| *at != index && address(other) == address(client));
            let mut expected: Vec<Json> =
                neighbors.filter_map(|(_, other)| other.app.as_ref()?.presences.get(name)?.state.clone()).collect();
            let mut shown: Vec<Json> = app.core.peers(presence.id).into_iter().map(|peer| peer.state).collect();
            expected.sort();
            shown.sort();
            if shown != expected {
                return Some(format!("cache {index} shows {shown:?} under '{}', not {expected:?}", NAMES[*name]));
            }
        }
    }
    None
}
