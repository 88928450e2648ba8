//! While a shard still serves a deleted color, its deletion does not succeed, and its name is neither missing nor free.
//!
//! A shard that is cut off from the metadata keeps serving. Its numbers would overtake those of the new color, whose
//! records a reader would then skip (I17).

use flexlog_protocol::Color;
use flexlog_protocol::api::{Answer, Failure, Request, ShardInfo};
use flexlog_tree_config::{ColorRecord, operations};
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::catalog::{Catalog, metadata_failure};
use super::dialer::{DIAL_TIMEOUT, Dialer};
use super::mode::Mode;
use crate::logging;

/// Fails with a retryable error while one of a deleted color's shards still serves it.
pub(super) async fn check_deletion_is_known(catalog: &Catalog, mode: &Mode, color: Color) -> Result<(), Failure> {
    let Some(tombstone) = operations::color(catalog.metadata(), color).await.map_err(metadata_failure)? else {
        return Ok(());
    };
    check_shards_refuse(catalog, mode, tombstone).await
}

/// Like [`check_deletion_is_known`], given a tombstone that this server has applied. A member answers for its own shard.
pub(super) async fn check_shards_refuse(catalog: &Catalog, mode: &Mode, tombstone: ColorRecord) -> Result<(), Failure> {
    let Some(dialer) = mode.dialer() else { return Ok(()) };
    let is_member = |info: &ShardInfo| {
        mode.replica().is_some_and(|(replica, shard)| shard == info.shard && info.view.members.contains(&replica))
    };
    let info = catalog.info(tombstone);
    let others = info.shards.into_iter().filter(|shard| !is_member(shard));
    try_join_all(others.map(|shard| check_refuses(dialer, shard, info.color, &info.name))).await?;
    catalog.mark_checked(info.color);
    Ok(())
}

/// One member that knows is enough: it refuses the color's appends, and trims its records.
async fn check_refuses(dialer: &Dialer, info: ShardInfo, color: Color, name: &str) -> Result<(), Failure> {
    let ask = |address| spawn_local(timeout(DIAL_TIMEOUT, ask_tail_at(dialer.clone(), address, color)));
    let mut answers: FuturesUnordered<_> = info.addresses.into_iter().map(ask).collect();
    let mut is_served = false;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Ok(Some(Answer::Failed { why: Failure::NoSuchColor(_), .. }))) => return Ok(()),
            Ok(Ok(Some(Answer::Tail { .. }))) => is_served = true,
            _ => {}
        }
    }
    let shard = info.shard;
    if is_served {
        return Err(Failure::NotReady(format!(
            "shard {shard} still serves the deleted color '{name}': reconnect its replicas to the metadata, or \
                 stop them"
        )));
    }
    // A lost shard must block neither the deletion nor the name.
    logging::warn!(name, %shard, "the shard of a deleted color does not answer: assuming that it is down");
    Ok(())
}

pub(super) async fn ask_tail_at(dialer: Dialer, address: String, color: Color) -> Option<Answer> {
    let mut connection = dialer.probe(&address).await?;
    connection.sender.send(&mut vec![Request::Tail { id: 1, color }]).await.ok()?;
    let mut answers = Vec::new();
    connection.receiver.recv(&mut answers).await.ok()?;
    answers.pop()
}
