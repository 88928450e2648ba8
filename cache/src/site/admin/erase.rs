//! Erasing objects through a site's log. [`Erasure`] describes the site's part.

use std::collections::BTreeSet;
use std::time::Duration;

use flexlog_cache_core::site::{Erasure, Mark, Parts, Position, Record};
use flexlog_cache_core::{Dot, Name};
use flexlog_client::{Client, Event};
use tokio::time::{Instant, timeout_at};

use super::objects::objects;
use crate::site::SiteError;
use crate::site::colors::{Colors, failed};

/// The orders that are appended together. The writer reads new ones only when it next appends, at least once a second.
const MAX_BATCH_ORDERS: usize = 8;
/// Only a process that is the writer when it reads an order carries it out, so a takeover needs a repetition.
const REPEAT_AFTER: Duration = Duration::from_secs(3);
/// How long each stage may take: carrying out an order, reaching a second site, and trimming.
const STAGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The result of [`erase`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erased {
    /// How many objects were deleted.
    pub objects: usize,
    /// Whether this site has already trimmed their content from its history. Otherwise it will, once all sites are
    /// reachable and the snapshot is written.
    pub is_trimmed: bool,
}

/// Deletes the objects of a name, or of a prefix that ends in `/`, at all sites, also under strict prefixes. Each site
/// then writes a snapshot and trims its history. Concurrent writes may survive. Repeat this after an error.
///
/// # Errors
/// The site is not running, or the deletion does not become durable in time.
pub async fn erase(log: &Client, name: &str, scope: &str) -> Result<Erased, SiteError> {
    let colors = Colors::open(log, name).await?;
    // A site under load may miss a few marks, so only one that has stopped is refused at once.
    if colors.newest().await?.0.writer.is_none() {
        return Err(SiteError::Refused(format!(
            "the site at {} is not running, so nothing is erased: start it, and erase again",
            log.address()
        )));
    }
    let mut names = objects(log, name, scope).await?.names;
    let found = names.len();
    let progress = loop {
        match submit(&colors, &Erasure::orders(rand::random(), &names)).await? {
            Some(progress) => break progress,
            None => names = objects(log, name, scope).await?.names,
        }
    };

    let is_stable = |mark: &Mark| progress.last.is_some_and(|dot| mark.stable.has(dot));
    if !poll(async || Ok(is_stable(&colors.newest().await?.0))).await? {
        return Err(SiteError::Refused(format!(
            "the erasure is in the log at {}, and takes effect once a second site has it: see `flexlog-cache-site \
             status`",
            log.address()
        )));
    }
    // Usually a user has deleted such an object in the meantime.
    if progress.deleted.len() < names.len() {
        let is_skipped = |left: &Name| names.binary_search(left).is_ok() && !progress.deleted.contains(left);
        if let Some(left) = objects(log, name, scope).await?.names.into_iter().find(is_skipped) {
            return Err(SiteError::Refused(format!("{left:?} was not erased: erase it again")));
        }
    }
    let is_trimmed = poll(async || Ok(is_stable(&colors.first(Position::default()).await?.1))).await?;
    Ok(Erased { objects: found, is_trimmed })
}

#[derive(Default)]
struct Progress {
    deleted: BTreeSet<Name>,
    /// The dot of the last transaction that an order has caused.
    last: Option<Dot>,
}

/// Appends the orders, and follows the history until each has caused its transaction. `None` if the history was trimmed
/// meanwhile, so that a transaction may have been missed.
async fn submit(colors: &Colors, mut orders: &[Erasure]) -> Result<Option<Progress>, SiteError> {
    let mut records = colors.history.subscribe(colors.history.tail().await.map_err(failed)?);
    let mut parts = Parts::default();
    let mut progress = Progress::default();
    let mut deadline = Instant::now() + STAGE_TIMEOUT;
    while !orders.is_empty() && Instant::now() < deadline {
        let batch = &orders[..orders.len().min(MAX_BATCH_ORDERS)];
        for order in batch {
            colors.history.append(order.encode()).await.map_err(failed)?;
        }
        let repeat_at = Instant::now() + REPEAT_AFTER;
        let after_batch = orders.len() - batch.len();
        while orders.len() > after_batch
            && let Ok(Some(event)) = timeout_at(repeat_at, records.next()).await
        {
            let record = match event.map_err(failed)? {
                Event::Record { record, .. } => parts.push(record.payload().to_vec()),
                Event::Trimmed { .. } => return Ok(None),
                Event::Progress { .. } => None,
            };
            if let Some(Ok(Record::Txn(dot, txn))) = record.map(|bytes| Record::decode(&bytes))
                && orders[0].has_caused(&txn)
            {
                progress.deleted.extend(txn.body.writes().iter().map(|write| write.name.clone()));
                progress.last = Some(dot);
                orders = &orders[1..];
                deadline = Instant::now() + STAGE_TIMEOUT;
            }
        }
    }
    if orders.is_empty() {
        return Ok(Some(progress));
    }
    Err(SiteError::Refused(format!(
        "the site does not respond, or a site of its group runs a release without `erase`. At least {} objects are \
         erased: check `flexlog-cache-site status`, and erase again",
        progress.deleted.len()
    )))
}

/// Returns false if the condition does not hold in time.
async fn poll(condition: impl AsyncFn() -> Result<bool, SiteError>) -> Result<bool, SiteError> {
    let deadline = Instant::now() + STAGE_TIMEOUT;
    while !condition().await? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}
