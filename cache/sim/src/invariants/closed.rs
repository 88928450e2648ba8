//! Closed: the records that preceded a record at its origin precede it in every history.

use flexlog_cache_core::Dot;

use super::Check;
use super::Invariant::Closed;
use crate::world::World;

/// Checks a record as it enters a history.
pub(crate) fn check(world: &World, site: usize, dot: Dot) -> Check {
    let (vector, after) = (&world.sites[site].log.vector, world.model.origin(dot).map(|origin| &origin.after));
    let is_closed = after.is_some_and(|after| vector.covers(after));
    Closed.require(is_closed, || format!("{dot:?} originated after {after:?}, and enters site {site} after {vector:?}"))
}
