//! Runs the [forgetting](flexlog_engine::jobs::forgetting) of deleted colors at the root's holder.

use std::collections::BTreeSet;
use std::time::Duration;

use flexlog_engine::jobs::forgetting::{Cluster, ShardStep, forget_batch};
use flexlog_engine::jobs::{Job, JobError, Scope};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::{Color, Epoch, Position, ShardId};
use flexlog_tree_config::{ColorRecord, Metadata, operations};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::{JobHost, SharedHost};
use crate::logging;
use crate::server::colors::operations::renew;

/// The default number of new tombstones that starts a batch. Each batch costs every position an epoch.
const BATCH: u64 = 4096;
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The least age of a tombstone, by which requests that raced with the deletion have ended.
const GRACE: Duration = Duration::from_secs(5);
/// The most colors in flight at one shard.
const IN_FLIGHT: usize = 64;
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
            let forgotten = forget(host).await.map_err(|error| format!("cannot forget deleted colors: {error}"))?;
            self.kept = tombstones.saturating_sub(forgotten);
        }
        Ok(CHECK_EVERY)
    }
}

/// Returns the number of removed tombstones.
async fn forget(host: &JobHost) -> Result<u64, JobError> {
    let ids: BTreeSet<Color> = host.catalog.tombstones().colors().collect();
    let mut tombstones = Vec::new();
    for id in ids {
        tombstones.extend(operations::color(host.catalog.local(), id).await?.filter(ColorRecord::is_tombstone));
    }
    let (builder, connector) = (host.connect)();
    let admin = flexlog_admin::Cluster::new(builder.clone().connect_with(connector).await?, builder);
    Ok(forget_batch(&Connected { host, admin }, tombstones).await?.len() as u64)
}

fn batch_size() -> u64 {
    let Some(value) = crate::options::variable("FLEXLOG_TOMBSTONE_BATCH") else { return BATCH };
    let value = value.to_string_lossy();
    value.parse().ok().filter(|size| *size > 0).unwrap_or_else(|| {
        logging::warn!("invalid FLEXLOG_TOMBSTONE_BATCH '{value}': expected a number above 0; using {BATCH}");
        BATCH
    })
}

struct Connected<'a> {
    host: &'a JobHost,
    admin: flexlog_admin::Cluster,
}

impl Cluster for Connected<'_> {
    fn metadata(&self) -> &dyn Metadata {
        self.host.catalog.metadata()
    }

    fn local_copy(&self) -> &dyn Metadata {
        self.host.catalog.local()
    }

    async fn settle(&self, ended: &[ColorRecord]) {
        for record in ended {
            self.host.deleter.color_deleted(record);
        }
        sleep(GRACE).await;
    }

    async fn shards(&self) -> Result<Vec<ShardId>, JobError> {
        Ok(self.admin.client().find_shards().await?.into_iter().collect())
    }

    async fn run_on(&self, shard: ShardId, step: ShardStep, colors: &[Color]) -> Result<(), JobError> {
        let send = async |command| self.admin.try_command(shard, command).await;
        for batch in colors.chunks(IN_FLIGHT) {
            if try_join_all(batch.iter().map(|color| step.run(*color, &send))).await?.contains(&false) {
                return Err(flexlog_admin::Error::Refused(shard).into());
            }
        }
        Ok(())
    }

    fn on_forgotten(&self, colors: &[Color]) {
        for color in colors {
            self.host.deleter.color_forgotten(*color);
        }
        logging::info!(colors = colors.len(), "forgot deleted colors");
    }

    async fn renew(&self, position: Position, above: Epoch) {
        let JobHost { catalog, mode, holder, .. } = self.host;
        if let Err(why) = renew(catalog, mode, holder.as_ref(), position, above).await {
            logging::debug!(%why, "a position has not yet dropped the counters of forgotten colors");
        }
    }
}
