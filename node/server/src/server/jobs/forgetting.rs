//! Forgets deleted colors in batches, so that they take no metadata and no memory.
//!
//! The root's holder first has the shards discard their state, then removes the tombstones, and finally has every
//! position claimed again, which drops the sequencers' counters. It keeps no state: each step is safe to repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_admin::forget::forget_on;
use flexlog_engine::jobs::{Job, JobError, Scope};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{Color, ShardId};
use flexlog_tree_config::{ColorRecord, operations};
use futures::future::join_all;
use tokio::time::sleep;

use super::{JobHost, SharedHost};
use crate::logging;
use crate::server::colors::operations::renew;

/// The default number of new tombstones that starts a batch. Each batch costs every position an epoch.
const BATCH: u64 = 4096;
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The least age of a tombstone, by which requests that raced with the deletion have ended.
const GRACE: Duration = Duration::from_secs(5);
/// Delay after a failed batch.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Once the replica knows a color, its knowledge replaces the catalog's cache. So even a server that is cut off from
/// the metadata stops serving a color when its shard forgets it.
#[derive(Default)]
pub(super) struct CatalogEviction;

impl Job<SharedHost> for CatalogEviction {
    const NAME: &'static str = "catalog-eviction";
    const SCOPE: Scope = Scope::EachMember;

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        host.catalog.evict_served(|color| host.driver.engine().knows(color));
        Ok(CHECK_EVERY)
    }
}

/// The job that forgets deleted colors.
#[derive(Default)]
pub(super) struct Forgetter {
    batch: Option<u64>,
    /// The tombstones that the last batch had to keep.
    kept: u64,
}

impl Job<SharedHost> for Forgetter {
    const NAME: &'static str = "deleted-colors";
    const SCOPE: Scope = Scope::Root;
    const RETRY: Backoff = Backoff::new(RETRY_AFTER, RETRY_AFTER);

    async fn turn(&mut self, host: &SharedHost) -> Result<Duration, JobError> {
        let tombstones = host.catalog.deleted();
        self.kept = tombstones.min(self.kept);
        if tombstones - self.kept >= *self.batch.get_or_insert_with(batch_size) {
            let forgotten =
                forget_batch(host).await.map_err(|error| format!("cannot forget deleted colors: {error}"))?;
            self.kept = tombstones.saturating_sub(forgotten);
        }
        Ok(CHECK_EVERY)
    }
}

/// Returns the number of removed tombstones.
async fn forget_batch(host: &JobHost) -> Result<u64, Box<dyn Error>> {
    let metadata = host.catalog.metadata();
    let local = host.catalog.local();
    let ids: BTreeSet<Color> = host.catalog.tombstones().colors().collect();
    let mut all = Vec::new();
    for id in ids {
        all.extend(operations::color(local, id).await?.filter(ColorRecord::is_tombstone));
    }
    let tombstones = operations::forgettable_among(metadata, all).await?;
    let (builder, connector) = (host.connect)();
    let cluster = Cluster::new(builder.clone().connect_with(connector).await?, builder);
    for ended in operations::end_forwarding(metadata, &tombstones).await? {
        host.deleter.color_deleted(&ended);
    }
    sleep(GRACE).await;
    let colors = forget_on_shards(&cluster, &tombstones).await?;
    if colors.is_empty() {
        return Ok(0);
    }
    let latest = operations::forget_listed(metadata, local, &colors).await?;
    colors.iter().for_each(|color| host.deleter.color_forgotten(*color));
    for record in operations::tree(metadata).await?.positions {
        // The request stays in the metadata, so a position that is down follows later.
        if let Err(why) = renew(&host.catalog, &host.mode, host.holder.as_ref(), record.position, latest).await {
            logging::debug!(%why, "a position has not yet dropped the counters of forgotten colors");
        }
    }
    logging::info!(colors = colors.len(), "forgot deleted colors");
    Ok(colors.len() as u64)
}

fn batch_size() -> u64 {
    let Some(value) = crate::options::variable("FLEXLOG_TOMBSTONE_BATCH") else { return BATCH };
    let value = value.to_string_lossy();
    value.parse().ok().filter(|size| *size > 0).unwrap_or_else(|| {
        logging::warn!("invalid FLEXLOG_TOMBSTONE_BATCH '{value}': expected a number above 0; using {BATCH}");
        BATCH
    })
}

/// Returns the colors that all their shards have forgotten. A shard that is down holds back only its own.
async fn forget_on_shards(cluster: &Cluster, tombstones: &[ColorRecord]) -> Result<Vec<Color>, Box<dyn Error>> {
    // Removed shards are not listed, and have nothing to forget.
    let shards = cluster.client().find_shards().await?;
    let forget = async |shard: ShardId| {
        let colors: Vec<_> = tombstones.iter().filter(|it| it.shards.contains(&shard)).map(|it| it.color).collect();
        Some((shard, forget_on(cluster, shard, &colors).await.err()?))
    };
    let failed: BTreeMap<_, _> = join_all(shards.into_iter().map(forget)).await.into_iter().flatten().collect();
    for (shard, error) in &failed {
        logging::warn!(%shard, %error, "a shard cannot forget its deleted colors now; they stay for the next batch");
    }
    let is_forgotten = |record: &&ColorRecord| record.shards.iter().all(|shard| !failed.contains_key(shard));
    Ok(tombstones.iter().filter(is_forgotten).map(|record| record.color).collect())
}
