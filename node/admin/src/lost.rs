//! Detects a shard that has lost all replicas, and gives it up.

use std::time::{Duration, Instant};

use flexlog_client::status::ShardPlace;
use flexlog_protocol::api::ShardInfo;
use flexlog_protocol::{ReplicaId, ShardId};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::control::Control;
use crate::node::has_nodes;
use crate::{Cluster, Error, drain};

/// The interval between the checks of [`watch`], and between the attempts of [`give_up`].
const INTERVAL: Duration = Duration::from_secs(1);
/// How long [`give_up`] retries after transient errors.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The first of these replicas to accept a connection at its address.
async fn first_reachable(cluster: &Cluster, replicas: Vec<(ReplicaId, String)>) -> Option<ReplicaId> {
    let mut probes = FuturesUnordered::new();
    for (replica, address) in replicas {
        probes.push(async move { cluster.probe(&address).await.map(|_| replica) });
    }
    loop {
        if let Some(replica) = probes.next().await? {
            return Some(replica);
        }
    }
}

fn replicas_of(place: &ShardPlace) -> Vec<(ReplicaId, String)> {
    place.replicas.iter().map(|info| (info.replica, info.address.clone())).collect()
}

/// Whether a member of the shard accepts a connection within 2 s. Needs no rights.
pub async fn is_reachable(cluster: &Cluster, shard: &ShardInfo) -> bool {
    let members = shard.view.members.iter().copied().zip(shard.addresses.iter().cloned()).collect();
    first_reachable(cluster, members).await.is_some()
}

/// The error for a shard of which no member is reachable.
#[must_use]
pub fn unreachable(shard: ShardId) -> Error {
    Error::Late(format!(
        "no member of shard {shard} answers: start its replicas, or if all are lost for good, run `flexlog cluster \
         give-up {shard}`"
    ))
}

/// The refusal to give up a shard of which a replica is reachable.
#[must_use]
pub fn not_lost(shard: ShardId, replica: ReplicaId) -> Error {
    Error::Impossible(format!(
        "shard {shard} was not given up, because replica {replica} answers: see `flexlog status`. If its records are \
         lost too, stop it first"
    ))
}

/// Checks that each of these shards has a reachable member. Unknown shards pass.
///
/// # Errors
/// [`Error::Late`], which names the shard; those of the requests.
pub async fn require(cluster: &Cluster, shards: &[ShardId]) -> Result<(), Error> {
    find_unreachable(cluster, shards).await?.first().map_or(Ok(()), |shard| Err(unreachable(*shard)))
}

/// Those of `shards` that have no reachable member.
pub(crate) async fn find_unreachable(cluster: &Cluster, shards: &[ShardId]) -> Result<Vec<ShardId>, Error> {
    let mut checks = Vec::new();
    for place in drain::tree(cluster).await?.shards {
        let mut members = replicas_of(&place);
        members.retain(|(replica, _)| place.view.members.contains(replica));
        // A replaced member has no address, but may still serve.
        if shards.contains(&place.shard) && members.len() == place.view.members.len() {
            checks.push(async move { first_reachable(cluster, members).await.is_none().then_some(place.shard) });
        }
    }
    Ok(join_all(checks).await.into_iter().flatten().collect())
}

/// Repeats [`require`] until it fails, and returns that error.
pub async fn watch(cluster: &Cluster, shards: &[ShardId]) -> Error {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = require(cluster, shards).await {
            return error;
        }
    }
}

/// Checks that a shard can be given up, and returns the names of the colors that have a part on it. Changes nothing.
///
/// # Errors
/// [`Error::Impossible`] if there is no such shard, or one of its replicas is reachable; those of the requests.
pub async fn check(cluster: &Cluster, shard: ShardId) -> Result<Vec<String>, Error> {
    let tree = drain::tree(cluster).await?;
    let unknown = || Error::Impossible(format!("there is no shard {shard}: `flexlog status` lists the shards"));
    let place = tree.shards.iter().find(|place| place.shard == shard).ok_or_else(unknown)?;
    if let Some(replica) = first_reachable(cluster, replicas_of(place)).await {
        return Err(not_lost(shard, replica));
    }
    let mut colors = cluster.client().colors().await?;
    colors.retain(|color| color.shards.iter().any(|info| info.shard == shard));
    Ok(colors.into_iter().map(|color| color.name).collect())
}

/// Permanently deletes the colors that have a part on a shard, and removes the shard with its replicas. Call [`check`]
/// first. After an error it may be repeated.
///
/// # Errors
/// [`Error::Failed`] if the node can reach one of the replicas, or there is no other shard; those of the operation.
pub async fn give_up(cluster: &Cluster, shard: ShardId) -> Result<(), Error> {
    let times = async || given_up(cluster).await.map(|all| all.iter().filter(|other| **other == shard).count());
    let before = times().await?;
    let begun = Instant::now();
    loop {
        match cluster.control(&Control::GiveUp(shard)).await {
            Err(error) if error.is_transient() && begun.elapsed() < RETRY_FOR => sleep(INTERVAL).await,
            // A request that was resent after it had succeeded finds the shard's new replicas.
            Err(Error::Failed(_)) if times().await? > before && has_nodes(&drain::tree(cluster).await?) => {
                return Ok(());
            }
            outcome => return outcome,
        }
    }
}

/// The shards that were given up, even partly, once for each time.
///
/// # Errors
/// Those of the operation.
pub async fn given_up(cluster: &Cluster) -> Result<Vec<ShardId>, Error> {
    cluster.control(&Control::GivenUp).await
}
