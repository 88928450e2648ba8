//! Carries presence between sites, through the color `NAME.presence` of each site's log.
//!
//! The core repeats its states and lets those of others expire, so a record may be lost: a failed append is not
//! repeated, readers begin at the tail, and records are trimmed after seconds.

use std::time::Duration;

use flexlog_cache_core::SiteId;
use flexlog_cache_core::site::SiteCore;
use flexlog_client::{Client, Condition, Event, PrevOutcome, Record, SeqNum};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::SiteError;
use super::colors::failed;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A record is kept for one to two such intervals.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

fn color_name(history: &str) -> String {
    format!("{history}.presence")
}

/// Logs a failure unless it repeats the last one, and waits for the next attempt.
async fn pause_after(failure: String, last: &mut String) {
    if failure != *last {
        tracing::warn!("{failure}");
        *last = failure;
    }
    tokio::time::sleep(RETRY_PAUSE).await;
}

/// Appends this site's records until the channel closes.
pub(super) async fn publish(client: Client, history: String, mut records: mpsc::Receiver<Vec<u8>>) {
    let color = color_name(&history);
    let mut last_failure = String::new();
    while let Err(error) = append_and_trim(&client, &color, &mut records).await {
        let failure = format!(
            "other sites miss this site's presences ({error}): check its rights to color '{color}', and that no other \
             program uses that color"
        );
        pause_after(failure, &mut last_failure).await;
    }
}

/// An application may have a color of this name, so this never appends after a foreign record, and never trims one.
async fn append_and_trim(client: &Client, color: &str, records: &mut mpsc::Receiver<Vec<u8>>) -> Result<(), SiteError> {
    let log = client.color(color).await.map_err(failed)?;
    let mut tail = log.tail().await.map_err(failed)?;
    // The last record of the current interval, and of the one before. An earlier process may have left some.
    let mut newest = None;
    let mut expired = match log.read_prev(SeqNum::MAX).await.map_err(failed)? {
        PrevOutcome::Record { number, record } if SiteCore::is_presence_record(record.payload()) => Some(number),
        PrevOutcome::Record { .. } => return Err(failed("its last record is not a presence")),
        PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => None,
    };
    let mut trims = tokio::time::interval(TRIM_INTERVAL);
    trims.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = trims.tick() => {
                if let Some(last) = expired {
                    log.trim(last).await.map_err(failed)?;
                }
                expired = newest.take();
            }
            record = records.recv() => {
                let Some(record) = record else { return Ok(()) };
                let record = Record::with_tags(record, Vec::new()).map_err(failed)?;
                let numbers = log.append_batch_if(vec![record], &[Condition::Tail(tail)]).await.map_err(failed)?;
                newest = Some(numbers.start);
                tail = numbers.end;
            }
        }
    }
}

/// Forwards the new records of another site.
pub(super) async fn follow(
    client: &Client,
    history: &str,
    site: SiteId,
    records: &mpsc::Sender<(SiteId, Vec<u8>)>,
) -> ! {
    let color = color_name(history);
    let mut last_failure = String::new();
    loop {
        if let Err(error) = forward(client, &color, site, records).await {
            let failure = format!("cannot read the presences of site {site} ({error}): check its color '{color}'");
            pause_after(failure, &mut last_failure).await;
        } else {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

async fn forward(
    client: &Client,
    color: &str,
    site: SiteId,
    records: &mpsc::Sender<(SiteId, Vec<u8>)>,
) -> Result<(), SiteError> {
    let log = match client.existing_color(color).await {
        // The site is starting.
        Err(error) if error.is_no_such_color() => return Ok(()),
        log => log.map_err(failed)?,
    };
    let tail = log.tail().await.map_err(failed)?;
    let mut events = log.subscribe(tail);
    while let Some(event) = events.next().await {
        if let Event::Record { record, .. } = event.map_err(failed)? {
            _ = records.send((site, record.payload().to_vec())).await;
        }
    }
    Ok(())
}
