//! Keeps new colors off shards that cannot append.
//!
//! Any process creates colors, but only a shard's leader has links to its replicas, so the creator probes them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_protocol::ShardId;
use flexlog_protocol::api::Failure;
use flexlog_tree_config::operations::{Placement, Tree};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use super::catalog::Catalog;
use crate::server::cluster::dialer::Dialer;
use crate::server::mode::Mode;

/// The result of a probe is reused for this multiple of its duration, so that creations spend little time on probes,
/// even on those that time out.
const REUSE_FACTOR: u32 = 10;
const MIN_REUSE: Duration = Duration::from_millis(50);
/// The limit for a shard that was available, which may be lost at any time.
const MAX_REUSE_IF_AVAILABLE: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Probe {
    is_available: bool,
    valid_until: Option<Instant>,
}

/// The last probe of each shard. Its lock is held during a probe, which concurrent creations therefore share.
#[derive(Default)]
pub(crate) struct Probes(RefCell<BTreeMap<ShardId, Rc<Mutex<Probe>>>>);

impl Probes {
    /// Replaces a placement on an unavailable shard with the one that `choose` finds among the others. Keeps it if
    /// there is none.
    pub(crate) async fn avoid_lost_shards(
        &self,
        catalog: &Catalog,
        mode: &Mode,
        preferred: Placement,
        choose: impl Fn(&Tree) -> Result<Placement, Failure>,
    ) -> Placement {
        // The shards of a single process fail together.
        let Some(dialer) = mode.dialer() else { return preferred };
        if catalog.tree().shards.len() <= preferred.shards.len() {
            return preferred;
        }
        let mut placement = preferred.clone();
        let mut lost = Vec::new();
        loop {
            let available =
                join_all(placement.shards.iter().map(|shard| self.is_available(catalog, dialer, *shard))).await;
            if !available.contains(&false) {
                return placement;
            }
            lost.extend(placement.shards.iter().zip(available).filter(|(_, is_up)| !is_up).map(|(shard, _)| *shard));
            let mut tree = catalog.tree().clone();
            tree.shards.retain(|record| !lost.contains(&record.shard));
            match choose(&tree) {
                Ok(other) => placement = other,
                Err(_) => return preferred,
            }
        }
    }

    async fn is_available(&self, catalog: &Catalog, dialer: &Dialer, shard: ShardId) -> bool {
        let probe = Rc::clone(self.0.borrow_mut().entry(shard).or_default());
        let mut probe = probe.lock().await;
        let begun = Instant::now();
        if probe.valid_until.is_none_or(|until| until < begun) {
            probe.is_available = reaches_min_view(catalog, dialer, shard).await;
            let limit = if probe.is_available { MAX_REUSE_IF_AVAILABLE } else { Duration::MAX };
            probe.valid_until = Some(Instant::now() + (begun.elapsed() * REUSE_FACTOR).clamp(MIN_REUSE, limit));
        }
        probe.is_available
    }
}

/// Whether `min_view` of a shard's replicas accept a connection.
async fn reaches_min_view(catalog: &Catalog, dialer: &Dialer, shard: ShardId) -> bool {
    let mut needed = catalog.tree().shard(shard).map_or(0, |record| record.min_view);
    let mut dials = FuturesUnordered::new();
    for record in catalog.tree().replicas_of(shard) {
        let (dialer, record) = (dialer.clone(), record.clone());
        // As a task it completes its handshake even if the result is no longer needed.
        dials.push(spawn_local(async move { dialer.reaches(&record).await }));
    }
    while needed > 0
        && let Some(reached) = dials.next().await
    {
        needed -= u32::from(reached.unwrap_or(false));
    }
    needed == 0
}
