//! FlexLog's side of the sustained load.

use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::status::ReplicaStatus;
use flexlog_client::{Log, Record, Tag};
use flexlog_protocol::api::ShardInfo;

use super::FlexLog;
use crate::Outcome;
use crate::consensus::load::PATIENCE;
use crate::consensus::sustained::{Keyed, Layout};
use crate::consensus::systems::{BatchWriter, REPLICAS};
use crate::stores::SEGMENT;

/// The default high mark of an area on a disk, and the segment that is being filled.
const SETTLED_AREA_BYTES: u64 = (256 << 20) + SEGMENT;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Appends a batch at once if it is for one color, and otherwise submits its records, which the client merges.
pub(super) struct Writer<'a> {
    system: &'a FlexLog,
    logs: Vec<Log>,
    tags: Vec<Tag>,
    shards: Vec<ShardInfo>,
}

impl<'a> Writer<'a> {
    pub(super) async fn new(system: &'a FlexLog, layout: Layout) -> Outcome<Self> {
        let mut writer = Self { system, logs: vec![system.log.clone()], tags: Vec::new(), shards: Vec::new() };
        match layout {
            Layout::OneLog => {}
            Layout::Tags => {
                writer.tags = (0..layout.keys()).map(|key| Tag::new(format!("tag{key}"))).collect::<Result<_, _>>()?;
            }
            Layout::Logs => {
                for key in 1..layout.keys() {
                    writer.logs.push(system.color(&format!("log{key}")).await?);
                }
            }
        }
        for log in &writer.logs {
            writer.shards.extend(system.client.color_info(log.name()).await?.shards);
        }
        writer.shards.sort_by_key(|info| info.shard);
        writer.shards.dedup_by_key(|info| info.shard);
        Ok(writer)
    }

    async fn replicas(&self) -> Outcome<Vec<ReplicaStatus>> {
        let mut replicas = Vec::new();
        for shard in &self.shards {
            for node in 0..REPLICAS {
                replicas.push(self.system.nodes()?.replica(node, shard).await?);
            }
        }
        Ok(replicas)
    }
}

#[async_trait(?Send)]
impl BatchWriter for Writer<'_> {
    async fn append(&self, records: Vec<Keyed>) -> Outcome<()> {
        if let [log] = &self.logs[..] {
            let record =
                |Keyed { key, payload }| Record::with_tags(payload, Vec::from_iter(self.tags.get(key).cloned()));
            log.append_batch(records.into_iter().map(record).collect::<Result<Vec<_>, _>>()?).await?;
            return Ok(());
        }
        let mut submitted = Vec::new();
        for Keyed { key, payload } in records {
            submitted.push(self.logs[key].submit(Record::new(payload)?).await?);
        }
        for pending in submitted {
            pending.await?;
        }
        Ok(())
    }

    async fn count(&self) -> Outcome<u64> {
        let mut count = 0;
        for log in &self.logs {
            count += log.stats().await?.count;
        }
        Ok(count)
    }

    async fn is_steady(&self) -> Outcome<bool> {
        Ok(self.replicas().await?.iter().all(|replica| replica.ssd_records > 0))
    }

    /// An area takes a burst of gigabytes, which would otherwise move to SSD files during the turns of the peers.
    async fn finish_background_work(&self) -> Outcome<()> {
        let moved = async {
            while self.replicas().await?.iter().any(|replica| replica.used_bytes > SETTLED_AREA_BYTES) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let error = "the areas stay above their high mark: unset FLEXLOG_HIGH_MARK and FLEXLOG_SSD";
        tokio::time::timeout(PATIENCE, moved).await.map_err(|_| error)?
    }
}
