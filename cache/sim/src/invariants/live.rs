//! Live: once faults end, caches are served, also while a lost site is not removed. Once it is, all sites and caches
//! come to the same dots, all of them stable, with no transaction, call or hold left waiting.

use super::Invariant::{self, Live};
use crate::world::World;

/// A state that must be reached.
#[derive(Clone, Copy)]
pub(crate) struct Goal {
    /// The invariant that fails if the goal is not reached in time.
    pub(crate) invariant: Invariant,
    /// Whether lost sites must be removed for it.
    pub(crate) needs_operator: bool,
    /// Why the goal is not reached yet.
    pub(crate) unmet: fn(&World) -> Option<String>,
}

pub(crate) const SERVED: Goal = Goal { invariant: Live, needs_operator: false, unmet: unserved };
pub(crate) const SETTLED: Goal = Goal { invariant: Live, needs_operator: true, unmet: unsettled };

fn unserved(world: &World) -> Option<String> {
    world.clients.iter().enumerate().find_map(|(at, client)| {
        let status = client.app.as_ref().map(|app| app.core.status());
        let is_served = !client.needs_final_read && status.as_ref().is_some_and(|status| status.site.is_some());
        (!is_served).then(|| format!("cache {at} is not served: {status:?}"))
    })
}

fn unsettled(world: &World) -> Option<String> {
    let Some(first) = world.sites.iter().find(|site| !site.is_abandoned) else {
        return Some("no site is left".to_owned());
    };
    let vector = &first.log.vector;
    let site = |(at, site): (usize, &crate::sites::Site)| {
        let is_settled = match site.is_abandoned {
            true => world.running(at).next().is_none(),
            false => {
                site.has_begun()
                    && world.running(at).next().is_some()
                    && world.running(at).all(|(_, core)| {
                        core.ledger().stable() == vector
                            && core.ledger().vector() == vector
                            && core.report(world.now).unstable == 0
                    })
            }
        };
        let reports = || world.running(at).map(|(_, core)| core.report(world.now)).collect::<Vec<_>>();
        (!is_settled).then(|| format!("site {at} has {:?} of {vector:?}: {:?}", site.log.vector, reports()))
    };
    let cache = |(at, client): (usize, &crate::clients::Client)| {
        let app = client.app.as_ref()?;
        let (status, is_held) = (app.core.status(), app.holds.iter().all(|held| app.core.has(held) != Ok(false)));
        let is_settled =
            app.core.vector() == vector && status.undurable == 0 && status.is_saved && app.calls.is_empty() && is_held;
        (!is_settled).then(|| {
            format!("cache {at} has {:?} of {vector:?}, and calls {:?}: {status:?}", app.core.vector(), app.calls)
        })
    };
    let sites = world.sites.iter().enumerate().find_map(site);
    sites.or_else(|| unserved(world)).or_else(|| world.clients.iter().enumerate().find_map(cache))
}
