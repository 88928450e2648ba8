//! Present: a cache shows only states that the named user has set under that name, none of its own, and no
//! presence twice. Once faults end, it shows exactly the current states of the other caches, at all sites.

use std::collections::BTreeSet;

use flexlog_cache_core::Json;

use super::Check;
use super::Invariant::Present;
use super::live::Goal;
use crate::clients::App;
use crate::users::{NAMES, USERS};
use crate::world::World;

pub(crate) const PEERS_CURRENT: Goal = Goal { invariant: Present, needs_operator: false, unmet: outdated_peers };

pub(crate) fn check(world: &World, client: usize, app: &App) -> Check {
    for (name, presence) in &app.presences {
        let own = (client, world.clients[client].incarnation);
        let mut shown = BTreeSet::new();
        for peer in app.core.peers(presence.id) {
            let origin = peer.state.parse().ok().and_then(|index: usize| world.publications.get(index));
            let is_authentic = origin.is_some_and(|origin| origin.name == *name && USERS[origin.user] == peer.who);
            Present.require(is_authentic, || format!("cache {client} shows {peer:?} under '{}'", NAMES[*name]))?;
            let is_new =
                origin.is_some_and(|origin| origin.cache != own && shown.insert((origin.cache, origin.presence)));
            Present.require(is_new, || format!("cache {client} shows {peer:?}, which is its own or a duplicate"))?;
        }
    }
    Ok(())
}

fn outdated_peers(world: &World) -> Option<String> {
    for (index, client) in world.clients.iter().enumerate() {
        let Some(app) = &client.app else { continue };
        for (name, presence) in &app.presences {
            let others = world.clients.iter().enumerate();
            let neighbors = others.filter(|(at, _)| *at != index);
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
