//! The tails that `flexlog colors` shows. A color that cannot be read does not fail the list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flexlog_admin::{Cluster, lost};
use flexlog_client::{AccessRefusal, ColorInfo, ReadError};
use flexlog_protocol::{SeqNum, ShardId};
use futures::future::{join_all, try_join_all};
use tokio::time::timeout;

use crate::cli::{Stop, note};

/// How long a page may take before its shards are probed.
const PROBE_AFTER: Duration = Duration::from_secs(1);

/// A color's tail, or the condition that keeps it from being read.
type Tail = Result<SeqNum, String>;

pub(super) struct Tails<'a> {
    cluster: &'a Cluster,
    /// Shards that are not asked again, so that each delays the list only once.
    unavailable: BTreeSet<ShardId>,
}

impl<'a> Tails<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, unavailable: BTreeSet::new() }
    }

    /// The tails of one page of colors, in its order.
    pub(super) async fn of(&mut self, page: &[ColorInfo]) -> Result<Vec<Tail>, Stop> {
        if let Ok(tails) = timeout(PROBE_AFTER, try_join_all(page.iter().map(|info| self.read(info)))).await {
            return tails;
        }
        let shards: BTreeMap<_, _> = page.iter().flat_map(|info| &info.shards).map(|info| (info.shard, info)).collect();
        let reached = join_all(shards.values().map(|info| lost::is_reachable(self.cluster, info))).await;
        for (shard, is_reachable) in shards.into_keys().zip(reached) {
            if !is_reachable && self.unavailable.insert(shard) {
                note(&lost::unreachable(shard).to_string());
            }
        }
        try_join_all(page.iter().map(|info| self.read(info))).await
    }

    async fn read(&self, info: &ColorInfo) -> Result<Tail, Stop> {
        if let Some(part) = info.shards.iter().find(|part| self.unavailable.contains(&part.shard)) {
            return Ok(Err(format!("shard {} does not answer", part.shard)));
        }
        match self.cluster.client().log(info)?.uncommitted().tail().await {
            Ok(tail) => Ok(Ok(tail)),
            Err(error) if error.access_refusal() == Some(AccessRefusal::OverLimit) => {
                Ok(Err("over a limit".to_owned()))
            }
            Err(ReadError::NoAnswer { .. }) => Ok(Err("its shard or owner does not answer".to_owned())),
            Err(error) => Err(error.into()),
        }
    }
}
