//! Drains a process, so that stopping it delays no append.
//!
//! A drain is not stored in the metadata, so it works during a rolling upgrade.

use std::time::{Duration, Instant};

use flexlog_client::status::{PositionInfo, ShardPlace, TreeInfo};
use flexlog_protocol::{Color, ReplicaId};
use flexlog_tree_config::placement::Basis;
use flexlog_tree_config::topology::Topology;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::control::Control;
use crate::operation::Survey;
use crate::{Cluster, Error};

/// Timeout and polling interval for a view change or a takeover.
const WITHIN: Duration = Duration::from_secs(10);
const ASK_EVERY: Duration = Duration::from_millis(20);

/// Reads the current tree from the metadata.
///
/// # Errors
/// Those of the request; [`Error::Late`] if the metadata stays unreachable.
pub async fn tree(cluster: &Cluster) -> Result<TreeInfo, Error> {
    let begun = Instant::now();
    loop {
        let tree = cluster.client().status().await?.tree;
        match &tree.stale {
            None => return Ok(tree),
            Some(why) if begun.elapsed() > WITHIN => {
                return Err(Error::Late(format!(
                    "the metadata is unreachable: {why}. Start a majority of its nodes, and try again"
                )));
            }
            Some(_) => {
                // A status stays at its node, but any lookup moves the client to one that reaches the metadata.
                let _ = timeout(WITHIN.saturating_sub(begun.elapsed()), cluster.locate(Color::default())).await;
                sleep(ASK_EVERY).await;
            }
        }
    }
}

/// Polls a condition. Returns whether it became true within [`WITHIN`].
async fn comes_true(mut holds: impl AsyncFnMut() -> Result<bool, Error>) -> Result<bool, Error> {
    let begun = Instant::now();
    while !holds().await? {
        if begun.elapsed() > WITHIN {
            return Ok(false);
        }
        sleep(ASK_EVERY).await;
    }
    Ok(true)
}

fn shard_of(tree: &TreeInfo, replica: ReplicaId) -> Result<&ShardPlace, Error> {
    let found = tree.shards.iter().find(|shard| shard.replicas.iter().any(|it| it.replica == replica));
    found.ok_or_else(|| Error::Impossible(format!("there is no replica {replica}: `flexlog status` lists them")))
}

/// Tells a replica's leader to keep it out of the view until it restarts or is needed, or to let it rejoin.
///
/// # Errors
/// Those of the requests.
pub async fn set_drained(cluster: &Cluster, replica: ReplicaId, is_drained: bool) -> Result<(), Error> {
    let is_accepted = async || {
        let tree = tree(cluster).await?;
        let place = shard_of(&tree, replica)?;
        let Some(leaf) = tree.positions.iter().find(|it| it.position == place.leaf && !it.holder.is_empty()) else {
            let why = format!("replica {replica} has no leader in a process of its own, so it cannot be drained");
            return Err(Error::Impossible(why));
        };
        let basis = Basis { position: place.leaf, epoch: leaf.epoch, view: Some((place.shard, place.view.number)) };
        let leader = cluster.at(&leaf.holder).await?;
        let outdated: Option<String> = leader.control(&Control::DrainFrom { basis, replica, is_drained }).await?;
        Ok(outdated.is_none())
    };
    if comes_true(is_accepted).await? {
        return Ok(());
    }
    Err(Error::Late(format!("the leader or the view of replica {replica} keeps changing: see `flexlog status`")))
}

/// The names of the drained replicas. A holder that is unreachable reports none.
async fn drained_processes(cluster: &Cluster) -> Result<Vec<String>, Error> {
    let mut requests = Vec::new();
    for position in tree(cluster).await?.positions {
        requests.push(async move {
            cluster.probe(&position.holder).await?.control::<Vec<ReplicaId>>(&Control::Drained).await.ok()
        });
    }
    Ok(join_all(requests).await.into_iter().flatten().flatten().map(Topology::replica_name).collect())
}

/// Checks that the metadata keeps a majority of its voters if this process stops. Drained replicas count as stopped.
/// With fewer than three voters none can ever be spared, and the check passes.
///
/// # Errors
/// [`Error::Impossible`], which names the unavailable voters; those of the requests.
pub async fn check_majority(cluster: &Cluster, process: &str) -> Result<(), Error> {
    let mut voters = cluster.control::<Survey>(&Control::Survey).await?.voters;
    let total = voters.len();
    voters.retain(|voter| voter.name != process);
    if total < 3 || voters.len() == total {
        return Ok(());
    }
    let drained = drained_processes(cluster).await?;
    let requests: Vec<_> = voters.iter().map(|voter| cluster.status_at(&voter.address)).collect();
    let statuses = join_all(requests).await;
    let mut unavailable = Vec::new();
    for (voter, status) in voters.iter().zip(statuses) {
        let state = match status {
            None => "does not answer",
            Some(status) if status.tree.stale.is_some() => "does not reach the other voters",
            Some(_) if drained.contains(&voter.name) => "is drained",
            Some(_) => continue,
        };
        unavailable.push(format!("{} {state}", voter.name));
    }
    let remaining = voters.len() - unavailable.len();
    if remaining > total / 2 {
        return Ok(());
    }
    Err(Error::Impossible(format!(
        "stopping {process} would leave the metadata {remaining} of its {total} voters, which is not a majority \
         ({}): bring the other voters back first",
        unavailable.join(", ")
    )))
}

/// Checks that enough members besides `replica` are reachable. An idle shard keeps a dead member in its view.
async fn check_other_members(cluster: &Cluster, place: &ShardPlace, replica: ReplicaId) -> Result<(), Error> {
    let ShardPlace { shard, view, min_view, replicas, .. } = place;
    let others = Vec::from_iter(view.members.iter().copied().filter(|member| *member != replica));
    let mut probes = Vec::new();
    for info in replicas {
        if others.contains(&info.replica) {
            probes.push(async move { cluster.probe(&info.address).await.is_none().then_some(info.replica) });
        }
    }
    let down: Vec<String> = join_all(probes).await.into_iter().flatten().map(Topology::replica_name).collect();
    if others.len() - down.len() >= *min_view as usize {
        return Ok(());
    }
    Err(Error::Impossible(format!(
        "shard {shard} needs {min_view} members, so appends would wait without replica {replica}: bring {} back first",
        down.join(" and ")
    )))
}

/// Takes a replica out of its shard's view.
///
/// # Errors
/// [`Error::Impossible`] if its shard or the metadata needs it now; [`Error::Late`]; those of the requests.
pub async fn drain_replica(cluster: &Cluster, replica: ReplicaId) -> Result<(), Error> {
    let before = tree(cluster).await?;
    let place @ ShardPlace { shard, view, min_view, .. } = shard_of(&before, replica)?;
    if view.members.contains(&replica) && view.members.len() <= *min_view as usize {
        return Err(Error::Impossible(format!(
            "shard {shard} needs {min_view} members and has no more, so appends wait while replica {replica} is down: \
             bring its other replicas back first, or add one"
        )));
    }
    check_majority(cluster, &Topology::replica_name(replica)).await?;
    check_other_members(cluster, place, replica).await?;
    set_drained(cluster, replica, true).await?;
    let is_out = async || Ok(!shard_of(&tree(cluster).await?, replica)?.view.members.contains(&replica));
    if comes_true(is_out).await? {
        return Ok(());
    }
    set_drained(cluster, replica, false).await?;
    Err(Error::Late(format!(
        "replica {replica} stays, since others of shard {shard} are not in the view: see `flexlog status`"
    )))
}

/// The addresses of the processes that may hold a position: the primary, then its standbys.
pub fn candidates(position: &PositionInfo) -> impl Iterator<Item = &String> {
    std::iter::once(&position.address).chain(&position.standbys)
}

/// Hands a position over to the first available standby in `to`. Returns its address once it serves.
///
/// # Errors
/// [`Error::Impossible`] if no standby is available; [`Error::Late`]; those of the requests.
pub async fn hand_over(cluster: &Cluster, name: &str, to: &[String]) -> Result<String, Error> {
    let mut refusal = Error::Impossible(format!("no other process stands by for '{name}': add a standby, or start it"));
    for address in to {
        let Ok(standby) = cluster.at(address).await else { continue };
        let position = async || Ok::<_, Error>(standby.client().status().await?.position.unwrap_or_default());
        let Ok(status) = standby.client().status().await else { continue };
        let stands_by = status.position.is_some_and(|position| position.standby && position.name == name);
        let Some(held) = status.tree.positions.iter().find(|it| stands_by && it.name == name) else { continue };
        let basis = Basis { position: held.position, epoch: held.epoch, view: None };
        if let Err(error) = standby.control::<Option<String>>(&Control::TakeOverFrom(basis)).await {
            refusal = error;
        } else if comes_true(async || Ok(position().await?.serving)).await? {
            return Ok(address.clone());
        } else {
            return Err(Error::Late(format!(
                "the process at {address} does not serve '{name}' yet: see `flexlog status`"
            )));
        }
    }
    Err(refusal)
}
