//! Forgets deleted colors in batches, so that they take no metadata and no memory.
//!
//! The root's holder first has the shards discard their state, then removes the tombstones, and finally has every
//! position claimed again, which drops the sequencers' counters. It keeps no state: each step is safe to repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::Cluster;
use flexlog_admin::forget::forget_on;
use flexlog_protocol::{Color, ShardId};
use flexlog_tree_config::record::FORGETTING_FORMAT;
use flexlog_tree_config::{ColorRecord, operations};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::Server;
use crate::logging;

/// The operation that a process accepts if it can forget colors.
pub(super) const PROBE: &[u8] = br#""can-forget""#;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The default number of new tombstones that starts a batch. Each batch costs every position an epoch.
const BATCH: u64 = 4096;
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The least age of a tombstone, by which requests that raced with the deletion have ended.
const GRACE: Duration = Duration::from_secs(5);
/// Delay after a failed batch.
const RETRY_AFTER: Duration = Duration::from_secs(30);

impl Server {
    pub(super) async fn run_forgetting(self: Rc<Self>) {
        self.until_stopped(async { tokio::join!(self.evict_known_colors(), self.forget_batches()) }).await;
    }

    /// Once the replica knows a color, its knowledge replaces the catalog's cache. So even a server that is cut off
    /// from the metadata stops serving a color when its shard forgets it.
    async fn evict_known_colors(&self) {
        while self.engine.borrow().has_members() {
            sleep(CHECK_EVERY).await;
            self.catalog.evict_served(|color| self.engine.borrow().knows(color));
        }
    }

    async fn forget_batches(self: &Rc<Self>) {
        let batch = batch_size();
        let mut kept = 0;
        loop {
            sleep(CHECK_EVERY).await;
            let tombstones = self.catalog.deleted();
            kept = tombstones.min(kept);
            if !self.holds_root() || tombstones - kept < batch {
                continue;
            }
            match self.forget_batch().await {
                Ok(forgotten) => kept = tombstones.saturating_sub(forgotten),
                Err(error) => {
                    logging::warn!(%error, tombstones, "cannot forget deleted colors now; retrying");
                    sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    /// Returns the number of removed tombstones.
    async fn forget_batch(self: &Rc<Self>) -> Result<u64, Box<dyn Error>> {
        let metadata = &*self.metadata;
        let tombstones = operations::forgettable(metadata).await?;
        let (builder, connector) = self.node_connector();
        let cluster = Cluster::new(builder.clone().connect_with(connector).await?, builder);
        self.allow_forgetting(&cluster).await?;
        operations::end_forwarding(metadata, &tombstones).await?.iter().for_each(|ended| self.color_deleted(ended));
        sleep(GRACE).await;
        let colors = forget_on_shards(&cluster, &tombstones).await?;
        if colors.is_empty() {
            return Ok(0);
        }
        let latest = operations::forget_colors(metadata, &colors).await?;
        colors.iter().for_each(|color| self.color_forgotten(*color));
        for record in operations::tree(metadata).await?.positions {
            // The request stays in the metadata, so a position that is down follows later.
            if let Err(why) = self.renew(record.position, latest).await {
                logging::debug!(%why, "a position has not yet dropped the counters of forgotten colors");
            }
        }
        logging::info!(colors = colors.len(), "forgot deleted colors");
        Ok(colors.len() as u64)
    }

    /// Checks that all processes can forget colors, and records that in the metadata. An unreachable process is
    /// skipped: if it is of an older release, it will not start again.
    async fn allow_forgetting(&self, cluster: &Cluster) -> Result<(), Box<dyn Error>> {
        if operations::cluster(&*self.metadata).await?.is_some_and(|record| record.format >= FORGETTING_FORMAT) {
            return Ok(());
        }
        for address in self.process_addresses().await? {
            if let Ok(Ok(process)) = timeout(PROBE_TIMEOUT, cluster.at(&address)).await
                && !process.client().operate(PROBE.into()).await.is_ok_and(|reply| reply == "true")
            {
                return Err(format!("the process at {address} is of an earlier release: update it").into());
            }
        }
        Ok(operations::allow_forgetting(&*self.metadata).await?)
    }

    /// Handles the removal of a tombstone.
    pub(super) fn color_forgotten(&self, color: Color) {
        self.catalog.forget(color);
        self.retention.enforcer().reaper.remove(color);
    }

    /// Replaces all known tombstones, after the metadata watch has missed changes.
    pub(super) fn replace_tombstones(self: &Rc<Self>, tombstones: &[ColorRecord]) {
        let mut removed: BTreeSet<Color> = self.catalog.tombstones.borrow().colors().collect();
        for tombstone in tombstones {
            removed.remove(&tombstone.color);
            self.color_deleted(tombstone);
        }
        removed.into_iter().for_each(|color| self.color_forgotten(color));
        // A color may have been both deleted and forgotten meanwhile.
        self.catalog.evict_served(|_| true);
    }
}

fn batch_size() -> u64 {
    let Ok(value) = std::env::var("FLEXLOG_TOMBSTONE_BATCH") else { return BATCH };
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
