//! Holds the replication factor and `min.insync.replicas` against the copies that the log makes.
//!
//! The cluster places replicas, and a partition can move to any shard, so the weakest shard decides. A shard never
//! acknowledges with fewer members than its `min_view`. A topic may ask for that many, which the log itself enforces.

use std::cell::Cell;
use std::time::{Duration, Instant};

use flexlog_client::Client;
use flexlog_client::status::ShardPlace;

use crate::error::{Code, Error, Result};

/// How long a known `min_view` is used. It falls only when an operator shrinks the cluster.
const MIN_VIEW_LIFETIME: Duration = Duration::from_secs(60);
/// The same for the size of the views.
const VIEW_LIFETIME: Duration = Duration::from_secs(1);

/// The lowest of each number among the shards.
#[derive(Clone, Copy)]
struct Counts {
    replicas: u64,
    in_sync: u64,
    min_view: u64,
}

pub(crate) struct Copies {
    client: Client,
    known: Cell<Option<(Counts, Instant)>>,
}

impl Copies {
    pub fn new(client: Client) -> Self {
        Self { client, known: Cell::new(None) }
    }

    async fn read(&self) -> Result<Counts> {
        let shards = Box::pin(self.client.status()).await.map_err(Error::unavailable)?.tree.shards;
        let lowest = |count: fn(&ShardPlace) -> usize| {
            shards.iter().filter(|shard| !shard.replicas.is_empty()).map(count).min().unwrap_or(1) as u64
        };
        let counts = Counts {
            replicas: lowest(|shard| shard.replicas.len()),
            in_sync: lowest(|shard| shard.view.members.len()),
            min_view: lowest(|shard| shard.min_view as usize),
        };
        self.known.set(Some((counts, Instant::now())));
        Ok(counts)
    }

    /// Refuses a replication factor above the number of replicas.
    pub async fn check_factor(&self, factor: u64) -> Result<()> {
        if factor <= 1 {
            return Ok(());
        }
        let Counts { replicas, .. } = self.read().await?;
        if factor <= replicas {
            return Ok(());
        }
        Err(Code::INVALID_REPLICATION_FACTOR.because(format_args!(
            "the replication factor is {factor}, but this cluster's is {replicas}: give that or -1, or add replicas"
        )))
    }

    /// Refuses a value of `min.insync.replicas` that the log would not enforce.
    pub async fn check_setting(&self, min_in_sync: u64) -> Result<()> {
        if min_in_sync <= 1 {
            return Ok(());
        }
        let Counts { min_view, .. } = self.read().await?;
        if min_in_sync <= min_view {
            return Ok(());
        }
        Err(Code::INVALID_CONFIG.because(format_args!(
            "min.insync.replicas is {min_in_sync}, but this cluster's minimum is {min_view}: give at most that, or add \
             replicas"
        )))
    }

    /// Refuses a batch for a topic that asks for more copies than it would get. Its setting may be from a larger cluster.
    pub async fn check_batch(&self, topic: &str, min_in_sync: u64) -> Result<()> {
        if min_in_sync <= 1 {
            return Ok(());
        }
        let lifetime = |counts: Counts| if min_in_sync <= counts.min_view { MIN_VIEW_LIFETIME } else { VIEW_LIFETIME };
        let Counts { in_sync, .. } = match self.known.get() {
            Some((counts, read_at)) if read_at.elapsed() < lifetime(counts) => counts,
            Some((counts, _)) => {
                // Only one batch waits for the status.
                self.known.set(Some((counts, Instant::now())));
                self.read().await.unwrap_or(counts)
            }
            None => self.read().await?,
        };
        if min_in_sync <= in_sync {
            return Ok(());
        }
        Err(Code::NOT_ENOUGH_REPLICAS.because(format_args!(
            "min.insync.replicas of the topic '{topic}' is {min_in_sync}, but a shard has {in_sync} in sync: see \
             `flexlog status`, or lower the setting"
        )))
    }
}
