//! K-safe: a dot is stable only once two histories have it, or where its site is the only one. So the loss of one site
//! loses nothing that was durable or seen by others, and no cache is rewound.

use flexlog_cache_core::Vector;

use super::Check;
use super::Invariant::KSafe;
use crate::commits::CommitSet;
use crate::world::World;

#[derive(Default)]
pub(crate) struct Losses {
    /// Sites that were destroyed or removed.
    pub(crate) count: usize,
    /// The commits that have been in a cache's stable vector; and with those that were there only empty.
    pub(crate) exposed: CommitSet,
    pub(crate) exposed_in_any_form: CommitSet,
    /// The dots that a site had while it knew of no other that had begun.
    alone: Vector,
    /// Whether a site that was lost had such dots.
    was_alone: bool,
}

impl Losses {
    pub(crate) fn may_rewind(&self) -> bool {
        self.count >= 2 || self.count == 1 && self.was_alone
    }

    pub(crate) fn is_single_tolerable_loss(&self) -> bool {
        self.count == 1 && !self.was_alone
    }
}

pub(crate) fn check_site(world: &mut World, process: usize) -> Check {
    let process = &world.processes[process];
    let Some(core) = process.core.as_ref().filter(|core| *core.ledger().stable() != process.checked.1) else {
        return Ok(());
    };
    let (site, group, losses) = (&world.sites[process.site], &core.mark().group, &mut world.losses);
    if group.members.keys().all(|member| *member == site.id || !group.has_begun(*member)) {
        losses.alone.join(&site.log.vector);
        // A site that has been alone only since the loss is the survivor.
        losses.was_alone |= losses.count == 0 || site.is_abandoned;
    }
    core.ledger().stable().dots().try_for_each(|dot| {
        let copies = world.sites.iter().filter(|site| site.log.vector.has(dot)).count();
        KSafe.require(copies >= 2 || losses.alone.has(dot), || {
            format!("{dot:?} is stable at site {} with {copies} copies", process.site)
        })
    })
}

pub(crate) fn check_rewind(world: &World, client: usize) -> Check {
    KSafe.require(world.losses.may_rewind(), || {
        format!("cache {client} is rewound, with {} sites lost", world.losses.count)
    })
}

/// The check to run after convergence.
pub(crate) fn check_end(world: &World) -> Check {
    world.sites.iter().filter(|site| !site.is_abandoned && !world.losses.may_rewind()).try_for_each(|site| {
        let lost = world.losses.exposed - world.model.within(&site.log.vector);
        KSafe.require(lost.is_empty(), || format!("{lost:?} were stable, and are lost"))
    })
}
