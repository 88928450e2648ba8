//! Erased: once faults end, each site's history begins with a snapshot in which its erasures are stable, so that no
//! record or snapshot has the erased values. Convergent checks the deletion itself.

use super::Invariant::Erased;
use super::live::Goal;
use crate::commits::CommitSet;
use crate::world::World;

pub(crate) const TRIMMED: Goal = Goal { invariant: Erased, needs_operator: false, unmet: untrimmed };

fn untrimmed(world: &World) -> Option<String> {
    let erasures: CommitSet = world.model.erasures.iter().copied().collect();
    world.sites.iter().enumerate().filter(|(_, site)| !site.is_abandoned).find_map(|(index, site)| {
        let first = site.log.first().map(|(_, first)| world.model.within(first.ledger.stable()));
        let untrimmed = (erasures & world.model.within(&site.log.vector)) - first.unwrap_or_default();
        (!untrimmed.is_empty()).then(|| format!("site {index} keeps the records before the erasures {untrimmed:?}"))
    })
}
