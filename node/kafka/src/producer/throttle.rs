//! Waits for rate limits at the gateway, where a batch can still be dropped if its client gives up.
//!
//! As in Kafka, a request is admitted whole, and its connection is not read meanwhile. Only replicas see all appends,
//! so the gateway asks them. They still enforce the limits, so a failed question is ignored.

use std::rc::Rc;
use std::time::Duration;

use flexlog_client::{AccessRefusal, Log, Record};
use flexlog_protocol::quota::QuotaRequest;
use futures::future::join_all;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::parts::Part;
use crate::callers::Appender;

/// A replica reports delays of up to this long, and refuses longer ones.
pub(crate) const HORIZON: Duration = Duration::from_secs(1);

/// The permission for one request. It is held until the request's batches are [announced](announce).
pub(crate) struct Admission<'a> {
    pub has_waited: bool,
    _turn: MutexGuard<'a, ()>,
}

/// Waits until none of these partitions would delay an append, or until the request is abandoned.
pub(crate) async fn admit<'a>(
    turns: &'a Mutex<()>,
    limited: &[Rc<Appender>],
    is_abandoned: impl Fn() -> bool,
) -> Option<Admission<'a>> {
    let mut has_waited = false;
    while !is_abandoned() {
        let turn = turns.lock().await;
        let delays = join_all(limited.iter().map(|appender| delay_of(&appender.log))).await;
        let delay = delays.into_iter().max().unwrap_or_default();
        if delay.is_zero() {
            return Some(Admission { has_waited, _turn: turn });
        }
        drop(turn);
        has_waited = true;
        // Gateways that woke together would all be admitted. The limit's burst makes up for the lost time.
        let jitter = Duration::from_millis(uuid::Uuid::new_v4().as_bytes()[0].into());
        sleep(delay.min(HORIZON) + jitter).await;
    }
    None
}

async fn delay_of(log: &Log) -> Duration {
    match log.quota(QuotaRequest::Peek).await {
        Ok(micros) => Duration::from_micros(micros),
        Err(error) if error.access_refusal() == Some(AccessRefusal::OverLimit) => HORIZON,
        Err(_) => Duration::ZERO,
    }
}

/// Makes later requests wait for a batch that the replicas do not have yet.
pub(crate) async fn announce(log: &Log, parts: &[Part]) {
    let records = || parts.iter().flat_map(|part| &part.records);
    let bytes = records().map(Record::encoded_len).sum::<usize>() as u32;
    let _ = log.quota(QuotaRequest::Announce { records: records().count() as u32, bytes, is_forced: true }).await;
}
