//! Frees a process of its duties, so that stopping it makes no append wait.
//!
//! Nothing of it is in the metadata, so it works while processes of an earlier release are still there.

use std::time::{Duration, Instant};

use flexlog_client::status::{PositionInfo, ShardPlace, TreeInfo};
use flexlog_protocol::ReplicaId;
use tokio::time::sleep;

use crate::operation::Operation;
use crate::{Cluster, Error};

/// How long a view change or a takeover may take, and how often it is looked for.
const WITHIN: Duration = Duration::from_secs(10);
const ASK_EVERY: Duration = Duration::from_millis(20);

/// The tree as the metadata has it now.
///
/// # Errors
/// Those of the request; [`Error::Late`] if the metadata stays away.
pub async fn tree(cluster: &Cluster) -> Result<TreeInfo, Error> {
    let begun = Instant::now();
    loop {
        let tree = cluster.client().status().await?.tree;
        match &tree.stale {
            None => return Ok(tree),
            Some(why) if begun.elapsed() > WITHIN => return Err(Error::Late(format!("the metadata is away: {why}"))),
            Some(_) => sleep(ASK_EVERY).await,
        }
    }
}

/// Whether `holds` does within [`WITHIN`].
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
    found.ok_or_else(|| Error::Impossible(format!("there is no replica {replica}: `flexlog status` names all")))
}

/// Has a replica's leader keep it out of the view until it restarts, or take it in again.
///
/// # Errors
/// Those of the requests.
pub async fn set_drained(cluster: &Cluster, replica: ReplicaId, is_drained: bool) -> Result<(), Error> {
    let tree = tree(cluster).await?;
    let leaf = shard_of(&tree, replica)?.leaf;
    let holder = tree.positions.iter().find(|position| position.position == leaf).map(|position| &position.holder);
    let holder = holder.filter(|holder| !holder.is_empty()).ok_or_else(|| {
        Error::Impossible(format!("replica {replica} has no leader in a process of its own, so it cannot be drained"))
    })?;
    cluster.at(holder).await?.operate(&Operation::Drain { replica, is_drained }).await
}

/// Takes a replica out of its shard's view.
///
/// # Errors
/// [`Error::Impossible`] where the shard cannot do without it now; [`Error::Late`]; those of the requests.
pub async fn drain_replica(cluster: &Cluster, replica: ReplicaId) -> Result<(), Error> {
    let before = tree(cluster).await?;
    let ShardPlace { shard, view, min_view, .. } = shard_of(&before, replica)?;
    if view.members.contains(&replica) && view.members.len() <= *min_view as usize {
        return Err(Error::Impossible(format!(
            "shard {shard} needs {min_view} members and has no more, so appends wait while replica {replica} is away: bring \
             its other replicas back first, or add one"
        )));
    }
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

/// All processes that may hold a position: the first, then its standbys.
pub fn candidates(position: &PositionInfo) -> impl Iterator<Item = &String> {
    std::iter::once(&position.address).chain(&position.standbys)
}

/// Has the first of these processes that stands by take its position over. Gives its address once it serves.
///
/// # Errors
/// [`Error::Impossible`] where none stands by; [`Error::Late`]; those of the requests.
pub async fn hand_over(cluster: &Cluster, name: &str, to: &[String]) -> Result<String, Error> {
    let mut refusal = Error::Impossible(format!("no other process stands by for '{name}': add a standby, or start it"));
    for address in to {
        let Ok(standby) = cluster.at(address).await else { continue };
        let position = async || Ok::<_, Error>(standby.client().status().await?.position.unwrap_or_default());
        if !position().await.is_ok_and(|position| position.standby && position.name == name) {
            continue;
        }
        if let Err(error) = standby.operate::<()>(&Operation::TakeOver).await {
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
