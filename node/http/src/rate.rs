//! Refuses an append that would wait long for a rate limit. After sending it, a timeout has an unknown outcome.
//!
//! Only the color's replicas see all its appends, so the port asks one of them. That replica counts what was announced
//! to it, so concurrent requests cannot all pass.

use flexlog_client::{AccessRefusal, Log, Record};
use flexlog_protocol::quota::QuotaRequest;

use crate::caller::Caller;
use crate::problem::Problem;

/// Announces an append, or fails with the time to wait.
pub(crate) async fn announce(caller: &Caller, log: &Log, records: &[Record]) -> Result<(), Problem> {
    if is_limited(caller, log) { ask(log, announcement(records, false)).await } else { Ok(()) }
}

/// Announces all parts of an atomic append, or none.
pub(crate) async fn announce_atomic(caller: &Caller, parts: &[(&Log, Vec<Record>)]) -> Result<(), Problem> {
    let limited: Vec<_> = parts.iter().filter(|(log, _)| is_limited(caller, log)).collect();
    if limited.is_empty() {
        return Ok(());
    }
    let _turn = caller.announcing.lock().await;
    for (log, _) in &limited {
        ask(log, QuotaRequest::Peek).await?;
    }
    for (log, records) in &limited {
        ask(log, announcement(records, true)).await?;
    }
    Ok(())
}

pub(crate) fn is_limited(caller: &Caller, log: &Log) -> bool {
    caller.node.is_rate_limited(caller.token.as_deref(), log.name())
}

fn announcement(records: &[Record], is_forced: bool) -> QuotaRequest {
    let bytes: usize = records.iter().map(Record::encoded_len).sum();
    QuotaRequest::Announce { records: records.len() as u32, bytes: bytes as u32, is_forced }
}

async fn ask(log: &Log, request: QuotaRequest) -> Result<(), Problem> {
    match log.quota(request).await {
        // If a role is missing, the append reports that.
        Err(error) if error.access_refusal() != Some(AccessRefusal::Denied) => Err(error.into()),
        _ => Ok(()),
    }
}
