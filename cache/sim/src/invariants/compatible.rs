//! Compatible: while a site of the group runs an older release, no site accepts a transaction that it could not read.
//! The exception is a site that has an upgraded partner, and whose process has read no mark of the older site.

use flexlog_cache_core::limits::MAX_TXN_BYTES;
use flexlog_cache_core::message::Body;
use flexlog_cache_core::site::{Record, Transaction};
use flexlog_cache_core::{Day, Dot, RunId, SiteId};

use super::Check;
use super::Invariant::Compatible;
use crate::world::World;

/// Whether an older release can read the record of this transaction: it has format 1, and needs no parts.
pub(crate) fn is_readable_by_older(body: &Body) -> bool {
    let txn = Transaction { run: RunId([0; 12]), day: Day(0), count: 1, time: 1, body: body.clone() };
    body.size() <= MAX_TXN_BYTES && Record::Txn(Dot { site: SiteId(0), n: 1 }, txn).encode()[0] == 1
}

/// Checks a transaction that this process has accepted.
pub(crate) fn check_accepted(world: &World, process: usize, body: &Body) -> Check {
    let process = &world.processes[process];
    let others = || world.sites.iter().enumerate().filter(|(index, _)| *index != process.site);
    let has_partner = others().any(|(_, site)| !site.is_older);
    for (index, site) in others().filter(|(_, site)| site.is_older && !site.is_abandoned) {
        let is_exempt = has_partner && !process.known_peers.contains(&site.id);
        Compatible.require(is_exempt || is_readable_by_older(body), || {
            format!("site {} accepts a transaction that the older site {index} cannot read", process.site)
        })?;
    }
    Ok(())
}
