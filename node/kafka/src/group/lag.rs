//! Measures how far each group is behind, for the metrics and the page.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::gateway::Gateway;
use crate::metrics::{self, Lag};

const MEASURE_EVERY: Duration = Duration::from_secs(2);
/// With many partitions it pauses longer, so that it is busy for a tenth of the time at most.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(60);
const PARTITIONS_AT_ONCE: usize = 64;
const PARTITION_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn measure(gateway: &Gateway) -> ! {
    let mut ends = BTreeMap::new();
    loop {
        let started = Instant::now();
        ends = read_ends(gateway, &ends).await;
        if gateway.groups.store.is_loaded() {
            metrics::set_lags(lags(gateway, &ends));
        }
        sleep((started.elapsed() * PAUSE_FACTOR).clamp(MEASURE_EVERY, MAX_PAUSE)).await;
    }
}

/// For each partition: the id of its topic, and its end offset.
type Ends = BTreeMap<(String, i32), (Uuid, i64)>;

/// The end offsets of the partitions that have committed offsets. An unavailable one keeps its last known end.
async fn read_ends(gateway: &Gateway, known: &Ends) -> Ends {
    let partitions: BTreeSet<(String, i32)> =
        gateway.groups.store.state().groups().flat_map(|(_, group)| group.offsets.keys().cloned()).collect();
    let read = async |key: (String, i32)| {
        let end = async {
            let topic = gateway.topics.with_partition(&key.0, key.1).await?;
            gateway.topics.open(&topic, key.1 as u32).await?.end().await.map(|end| (topic.id(), end))
        };
        let end = match timeout(PARTITION_TIMEOUT, end).await {
            Ok(Ok(end)) => end,
            Ok(Err(error)) if error.is_unknown_topic() => return None,
            Ok(Err(_)) | Err(_) => *known.get(&key)?,
        };
        Some((key, end))
    };
    stream::iter(partitions)
        .map(read)
        .buffer_unordered(PARTITIONS_AT_ONCE)
        .filter_map(std::future::ready)
        .collect()
        .await
}

fn lags(gateway: &Gateway, ends: &Ends) -> Vec<Lag> {
    let coordinates = gateway.coordinated();
    let mut lags: Vec<Lag> = Vec::new();
    for (name, group) in gateway.groups.store.state().groups() {
        for (key @ (topic, _), committed) in &group.offsets {
            let Some((_, end)) = ends.get(key).filter(|(id, _)| committed.belongs_to(*id)) else { continue };
            if lags.last().is_none_or(|last| (&last.group, &last.topic) != (name, topic)) {
                let (members, is_coordinated) = (group.membership.members.len() as u64, coordinates(name));
                lags.push(Lag {
                    group: name.clone(),
                    topic: topic.clone(),
                    members,
                    partitions: 0,
                    lag: 0,
                    is_coordinated,
                });
            }
            if let Some(lag) = lags.last_mut() {
                lag.partitions += 1;
                lag.lag += (end - committed.offset.clamp(0, *end)) as u64;
            }
        }
    }
    lags
}
