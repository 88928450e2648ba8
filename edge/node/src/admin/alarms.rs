//! `flexlog-edge alarms`.

use flexlog_edge::admin::{AdminCall, Entry};
use flexlog_edge::limits::{ALARM_ATTEMPTS, KEYS, WRITE_BYTES};
use serde_json::json;

use super::{Target, archive, decode_reply, timestamp, transfer};
use crate::net::{ExportPart, Selection, entry_bytes};
use crate::{Result, say};

/// The alarms that one call rewrites. The rest of its limit is for their keys and due times.
const BATCH_BYTES: usize = WRITE_BYTES / 2;

pub(super) fn advice(domain: &str, failed: usize) -> String {
    format!("failed alarms: {failed}; `flexlog-edge alarms {domain} --retry` runs them again")
}

pub(super) async fn print(target: &Target, as_json: bool) -> Result {
    let print = |part| {
        let ExportPart::Entries(entries) = part else { return Ok(()) };
        for entry in entries {
            let Entry::Alarm { name, function, time, failures, error, .. } = entry else { continue };
            let has_failed = failures >= ALARM_ATTEMPTS;
            if as_json {
                say(json!({
                    "name": name,
                    "function": function,
                    "time_ms": archive::millis(time),
                    "failures": failures,
                    "failed": has_failed,
                    "error": error,
                }));
                continue;
            }
            let state = if has_failed { "has failed".to_owned() } else { format!("at {}", timestamp(time)) };
            let error = error.map(|error| format!(", {failures} failures: {}", error.trim_end())).unwrap_or_default();
            say(flexlog_service::escape::line(format!("{name}: {function} {state}{error}")));
        }
        Ok(())
    };
    transfer::fetch(&target.primaries()?, &target.domain, Selection::Alarms, print).await
}

/// Retries the alarms that have failed by now, the earliest first.
pub(super) async fn retry(target: &Target, as_json: bool) -> Result {
    let session = target.open().await?;
    let mut failed = Vec::new();
    let collect = |part| {
        let ExportPart::Entries(entries) = part else { return Ok(()) };
        for entry in &entries {
            if let Entry::Alarm { name, time, failures, .. } = entry
                && *failures >= ALARM_ATTEMPTS
            {
                failed.push((*time, name.clone(), entry_bytes(entry)));
            }
        }
        Ok(())
    };
    transfer::fetch(&target.primaries()?, &target.domain, Selection::Alarms, collect).await?;
    failed.sort_unstable();

    let mut failed = failed.into_iter().peekable();
    let mut retried = 0_u64;
    while let Some((_, first, mut bytes)) = failed.next() {
        let mut names = vec![first];
        while let Some((_, name, size)) =
            failed.next_if(|(.., size)| names.len() < KEYS && bytes + *size <= BATCH_BYTES)
        {
            names.push(name);
            bytes += size;
        }
        let count = session.call(AdminCall::RetryAlarms(names).input()).await?;
        retried += decode_reply::<u64>(&count)?;
    }
    if as_json {
        say(json!({ "retried": retried }));
    } else {
        say(format_args!("{} retries {retried} of its alarms", target.domain));
    }
    Ok(())
}
