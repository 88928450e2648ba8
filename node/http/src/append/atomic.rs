//! An append to several colors, which commits in all of them or in none.

use axum::response::Response;
use flexlog_client::{AppendError, AtomicAppendError, Client, Log, Record, RecordError, SeqNum, Tag};
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::{Append, AppendedMany, with_replay_header};
use crate::call::Call;
use crate::idempotency::atomic::{History, KeyedParts, RivalCheck};
use crate::late;
use crate::problem::{Code, Problem};

const MAX_PARTS: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parts<'a> {
    #[serde(borrow)]
    parts: Vec<Part<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Part<'a> {
    color: String,
    #[serde(borrow)]
    records: Vec<&'a RawValue>,
}

pub(crate) async fn append(call: Call) -> Result<Response, Problem> {
    let parts = parts_of(&call)?;
    let bytes = parts.iter().map(|(_, append)| append.bytes).sum();
    if bytes > MAX_TOKEN_BYTES {
        return Err(RecordError::AppendTooLarge { bytes }.into());
    }
    parts.iter().try_for_each(|(color, _)| call.caller.admits_append(color))?;
    // The append continues if its client disconnects, so a task holds its reservations until it completes.
    let task = tokio::spawn(async move {
        let _turn = call.caller.turn_to_append(bytes).await?;
        let client = &call.caller.writer().await?.client;
        let mut logs = Vec::new();
        for (name, _) in &parts {
            late::check(&call)?;
            let log = client.color(name.as_str()).await.map_err(|error| with_outcome(error.into(), false))?;
            if log.color().is_wide() {
                let problem = Problem::new(Code::UNSUPPORTED, format!("color '{name}' is on several shards"));
                return Err(problem.next_step("Append atomically only to colors of width 1."));
            }
            logs.push(log);
        }
        let key = parts.first().and_then(|(_, append)| append.key.clone());
        let counts = Vec::from_iter(parts.iter().map(|(_, append)| append.records.len() as u32));
        let parts: Vec<_> = logs.iter().zip(parts.into_iter().map(|(_, append)| append.records)).collect();
        let (firsts, is_replay) = if let Some(key) = &key {
            commit_once(&call, client, key, &parts).await?
        } else {
            crate::rate::announce_atomic(&call.caller, &parts).await?;
            (commit(&call, client, parts, None).await?, false)
        };
        let numbers = firsts.into_iter().zip(counts).map(|(first, count)| AppendedMany::new(first, count));
        Ok(with_replay_header(call.answer(&json!({ "parts": numbers.collect::<Vec<_>>() }))?, is_replay))
    });
    task.await.unwrap_or_else(|error| Err(with_outcome(Problem::new(Code::FAILED, error), true)))
}

/// Makes one attempt, and returns the first number of each part. It is aborted if the node is frozen meanwhile.
async fn commit(
    call: &Call,
    client: &Client,
    parts: Vec<(&Log, Vec<Record>)>,
    rivals: Option<RivalCheck>,
) -> Result<Vec<SeqNum>, Problem> {
    late::check(call)?;
    let receipt = call.receipt.clone();
    let check = move |firsts: &[SeqNum]| -> BoxFuture<'static, bool> {
        let (firsts, rivals, receipt) = (firsts.to_vec(), rivals.clone(), receipt.clone());
        Box::pin(async move {
            if let Some(rivals) = rivals
                && !rivals.passes(&firsts).await
            {
                return false;
            }
            !receipt.is_late()
        })
    };
    let numbers = client.append_atomic_if(parts, Some(Box::new(check))).await.map_err(problem_of)?;
    Ok(numbers.into_iter().map(|numbers| numbers.start).collect())
}

/// Appends the parts, unless their key has appended them before. Also returns whether it has.
async fn commit_once(
    call: &Call,
    client: &Client,
    key: &Tag,
    parts: &[(&Log, Vec<Record>)],
) -> Result<(Vec<SeqNum>, bool), Problem> {
    let _turn = call.caller.turn_to_check_atomic_key().await?;
    let mut keyed = KeyedParts::new(&call.caller, key, parts).await?;
    let rivals = match keyed.history().await? {
        History::Replay(firsts) => return Ok((firsts, true)),
        History::Unused(rivals) => rivals,
    };
    crate::rate::announce_atomic(&call.caller, parts).await?;
    let stored = parts.iter().map(|(log, _)| *log).zip(keyed.with_digests()?).collect();
    match commit(call, client, stored, Some(rivals)).await {
        Ok(firsts) => Ok((firsts, false)),
        Err(mut problem) if problem.is_outcome_unknown => {
            problem.is_retryable = true;
            Err(problem.next_step("Send the request again, with the same Idempotency-Key."))
        }
        // Another request with the key may have won.
        Err(problem) if problem.is_retryable => match keyed.history().await? {
            History::Replay(firsts) => Ok((firsts, true)),
            History::Unused(_) => Err(problem),
        },
        Err(problem) => Err(problem),
    }
}

/// Parses and validates all parts before any color is created.
fn parts_of(call: &Call) -> Result<Vec<(String, Append)>, Problem> {
    let query = call.query(&["keep_time"])?;
    let Parts { parts } = call.json()?;
    if !(1..=MAX_PARTS).contains(&parts.len()) {
        return Err(Problem::bad_request(format!("an atomic append has 1 to {MAX_PARTS} parts")));
    }
    let mut checked: Vec<(String, Append)> = Vec::new();
    for Part { color, records } in parts {
        if records.is_empty() || checked.iter().any(|(name, _)| *name == color) {
            return Err(Problem::bad_request(format!("color '{color}' must have one part, with at least one record")));
        }
        let mut append = Append::new(call, &query)?;
        append.add_batch(&records).map_err(|problem| problem.within(format_args!("color '{color}'")))?;
        checked.push((color, append));
    }
    Ok(checked)
}

fn with_outcome(mut problem: Problem, is_unknown: bool) -> Problem {
    problem.is_outcome_unknown = is_unknown;
    problem.is_retryable &= !is_unknown;
    problem
}

fn problem_of(error: AtomicAppendError) -> Problem {
    match error {
        AtomicAppendError::Invalid { source, .. } => source.into(),
        AtomicAppendError::Refused { color, address, why } => AppendError::Refused { color, address, why }.into(),
        AtomicAppendError::NoSession { color, address, why } => AppendError::NoSession { color, address, why }.into(),
        error if error.is_outcome_unknown() => {
            let step =
                "Read the end of one of the colors before you append again. An Idempotency-Key makes retries safe.";
            with_outcome(Problem::new(Code::TIMEOUT, error).next_step(step), true)
        }
        error if error.is_retryable() => Problem::unavailable(error),
        error => Problem::new(Code::FAILED, error),
    }
}
