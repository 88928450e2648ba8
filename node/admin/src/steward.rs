//! Background work of the root's holder: executes the moves recorded in the metadata, and balances load.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::balance::{self, Sample};
use crate::control::Control;
use crate::operation::Survey;
use crate::{Cluster, Error, lost, mover};

/// Delay after a failed round.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Runs until no move is pending and balancing is off. Notify `changed` when the cluster's record changes.
pub async fn run(cluster: &Cluster, changed: &Notify) {
    run_boxed(cluster, changed).await;
}

/// Not `async`, so that the work is compiled in this crate, which is optimized less than the server.
fn run_boxed<'a>(cluster: &'a Cluster, changed: &'a Notify) -> LocalBoxFuture<'a, ()> {
    Box::pin(run_rounds(cluster, changed))
}

async fn run_rounds(cluster: &Cluster, changed: &Notify) {
    let mut sample = None;
    let mut warned = String::new();
    loop {
        match round(cluster, &mut sample).await {
            Ok(Some(pause)) => _ = timeout(pause, changed.notified()).await,
            Ok(None) => return,
            Err(error) => {
                if std::mem::replace(&mut warned, error.to_string()) != warned {
                    tracing::warn!(%error, "colors cannot be moved or load measured now: trying again");
                }
                sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// Returns the delay until the next round; `None` if no work is left.
async fn round(cluster: &Cluster, sample: &mut Option<Sample>) -> Result<Option<Duration>, Error> {
    let mut survey: Survey = cluster.control(&Control::Survey).await?;
    let mut outcomes = Vec::new();
    for transfer in survey.transfers.iter().filter(|transfer| transfer.from.is_some()) {
        *sample = None;
        outcomes.push(mover::carry_out(cluster, transfer.to).await);
    }
    if !outcomes.is_empty() {
        return outcomes.into_iter().collect::<Result<(), Error>>().map(|()| Some(Duration::ZERO));
    }
    if !survey.balance.colors && !survey.balance.leaders {
        return Ok(None);
    }
    let every = Duration::from_secs(survey.balance.every_secs.max(1));
    if let Some(left) = sample.as_ref().and_then(|sample| every.checked_sub(sample.taken().elapsed())) {
        return Ok(Some(left));
    }
    // Measuring a lost shard would delay every move, and end the balancing of the others.
    let shards = Vec::from_iter(survey.shards.iter().map(|(shard, _)| *shard));
    let unreachable = lost::find_unreachable(cluster, &shards).await?;
    survey.shards.retain(|(shard, _)| !unreachable.contains(shard));
    let before = sample.take();
    let now = Sample::take(cluster, &survey).await?;
    match before {
        Some(before) if balance::spread(cluster, &survey, &before, &now).await? => Ok(Some(Duration::ZERO)),
        _ => {
            *sample = Some(now);
            Ok(Some(every))
        }
    }
}
