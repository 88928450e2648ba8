//! `split=true`: a request that is too large for one append becomes several, made in order.

use std::time::{Duration, Instant};

use flexlog_client::SeqNum;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};

use super::{Append, AppendedMany};
use crate::call::Call;
use crate::problem::Problem;

/// The maximum number of records in a request that may be split.
pub(super) const MAX_RECORDS: usize = 200_000;
/// The most bytes of headers, and of tags beyond each record's eighth, in a request that may be split.
pub(super) const MAX_EXTENSION_BYTES: usize = 16 << 20;
/// The approximate memory of a parsed record, apart from its payload.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 256;
/// How long a part after the first is retried. A client that repeated the request would duplicate the earlier parts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Appends the records of `append`, which has no conditions, in parts that are as large as the log allows.
pub(super) async fn append(mut append: Append, call: &Call) -> Result<AppendedMany, Problem> {
    let mut records = std::mem::take(&mut append.records).into_iter().peekable();
    let mut total = AppendedMany::new(SeqNum::MIN, 0);
    while records.peek().is_some() {
        append.records.clear();
        append.bytes = 0;
        while append.records.len() < MAX_RECORDS_PER_TOKEN
            && let Some(record) = records.next_if(|record| append.bytes + record.encoded_len() <= MAX_TOKEN_BYTES)
        {
            append.bytes += record.encoded_len();
            append.records.push(record);
        }
        let count = append.records.len() as u32;
        if total.count == 0 {
            total = AppendedMany::new(append.send(call).await?.first, count);
        } else {
            let first =
                send_with_retries(&append, call).await.map_err(|problem| problem.after_appending(total.count))?;
            total.last = AppendedMany::new(first, count).last;
            total.count += count;
        }
    }
    Ok(total)
}

async fn send_with_retries(part: &Append, call: &Call) -> Result<SeqNum, Problem> {
    let started = Instant::now();
    loop {
        match part.send(call).await {
            Err(problem) if problem.is_retryable && !call.receipt.is_late() && started.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result.map(|outcome| outcome.first),
        }
    }
}
