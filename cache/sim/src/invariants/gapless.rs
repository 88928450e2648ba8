//! Gapless: a site's dots enter each history in order, and none is assigned twice. So do a run's counts, but for those
//! that were lost with sites.

use flexlog_cache_core::Dot;
use flexlog_cache_core::site::Record;

use super::Check;
use super::Invariant::Gapless;
use crate::world::World;

/// Checks a record as it enters a history.
pub(crate) fn check(world: &World, site: usize, dot: Dot, record: &Record) -> Check {
    let (model, vector) = (&world.model, &world.sites[site].log.vector);
    Gapless.require(dot.n == vector.get(dot.site) + 1, || format!("{dot:?} enters site {site} after {vector:?}"))?;
    let is_origin = dot.site == world.sites[site].id;
    Gapless.require(is_origin == model.origin(dot).is_none(), || format!("{dot:?} is assigned twice, or never"))?;
    let Record::Txn(_, txn) = record else { return Ok(()) };
    let Some(before) = model.by_count.get(&(txn.run, txn.count - 1)) else { return Ok(()) };
    let was_lost = world.losses.may_rewind() && world.losses.exposed_in_any_form.has(*before);
    Gapless.require(model.named_by(vector).has(*before) || was_lost, || {
        format!("{dot:?} enters site {site} before commit {before}")
    })
}
