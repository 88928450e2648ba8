//! Keeps a move from filling its target shards, which would stop their other colors.

use flexlog_client::ColorInfo;
use flexlog_protocol::ShardId;
use flexlog_protocol::api::{ReplicaStatus, ShardInfo};
use futures::future::join_all;

use crate::{Cluster, Error};

/// An estimate of the bytes that a store needs for a record besides its payload.
pub(crate) const RECORD_OVERHEAD: u64 = 24;
/// A move leaves an eighth of a replica's area free, but at most this many bytes.
const MAX_RESERVE: u64 = 64 << 20;

/// The status of a shard's members that answer and have a working store.
async fn members(cluster: &Cluster, shard: &ShardInfo) -> Vec<ReplicaStatus> {
    let mut addresses = shard.addresses.clone();
    addresses.dedup();
    let statuses = join_all(addresses.iter().map(|address| cluster.status_at(address))).await;
    let replicas = statuses.into_iter().flatten().flat_map(|status| status.shards).flat_map(|shard| shard.replicas);
    replicas.filter(|replica| replica.is_ok() && shard.view.members.contains(&replica.replica)).collect()
}

/// The bytes that the fullest replica of `color` can spare. `None` if no replica answers.
pub async fn spare_bytes(cluster: &Cluster, color: &ColorInfo) -> Option<u64> {
    Space::of(cluster, color).await.map(|space| space.bytes)
}

/// The space that a move may use on the fullest of its target shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    shard: ShardId,
    pub(crate) bytes: u64,
}

impl Space {
    /// `None` if no member of the target answers.
    pub(crate) async fn of(cluster: &Cluster, target: &ColorInfo) -> Option<Self> {
        let usable =
            |replica: &ReplicaStatus| replica.left_bytes.saturating_sub(MAX_RESERVE.min(replica.limit_bytes / 8));
        let of_shard = async |info: &ShardInfo| {
            let bytes = members(cluster, info).await.iter().map(usable).min()?;
            Some(Self { shard: info.shard, bytes })
        };
        join_all(target.shards.iter().map(&of_shard)).await.into_iter().flatten().min_by_key(|space| space.bytes)
    }

    pub(crate) fn require(self, bytes: u64) -> Result<(), Error> {
        if bytes <= self.bytes {
            return Ok(());
        }
        Err(Error::Impossible(format!(
            "shard {} has {} MiB of space to spare, and the copy needs at least {} MiB more: trim colors, give its \
             replicas more space, or choose another shard",
            self.shard,
            self.bytes >> 20,
            (bytes - self.bytes).div_ceil(1 << 20),
        )))
    }

    /// Checks that each of `width` shards can take its share of a color.
    pub(crate) async fn require_for(self, cluster: &Cluster, source: &ColorInfo, width: u64) -> Result<(), Error> {
        let mut stored = 0;
        for shard in &source.shards {
            let members = members(cluster, shard).await;
            stored += members.iter().map(|replica| replica.used_bytes + replica.ssd_bytes).max().unwrap_or(0);
        }
        // Statistics read the whole color, so they are skipped if everything on its shards would fit.
        if stored / width <= self.bytes {
            return Ok(());
        }
        // Without statistics, the checks during the copy remain.
        let Ok(stats) = cluster.client().log(source)?.stats().await else { return Ok(()) };
        self.require(stored.min(stats.bytes + stats.count * RECORD_OVERHEAD) / width)
    }
}
