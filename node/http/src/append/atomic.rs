//! An append to several colors, which commits in all of them or in none.

use axum::response::Response;
use flexlog_client::{AppendError, AtomicAppendError, RecordError};
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::{Append, AppendedMany};
use crate::call::Call;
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
            let log = client.color(name.as_str()).await.map_err(|error| with_outcome(error.into(), false))?;
            if log.color().is_wide() {
                let problem = Problem::new(Code::UNSUPPORTED, format!("color '{name}' is on several shards"));
                return Err(problem.next_step("Append atomically only to colors of width 1."));
            }
            logs.push(log);
        }
        let parts: Vec<_> = logs.iter().zip(parts.into_iter().map(|(_, append)| append.records)).collect();
        crate::rate::announce_atomic(&call.caller, &parts).await?;
        let numbers = client.append_atomic(parts).await.map_err(problem_of)?;
        let numbers = numbers.iter().map(|it| AppendedMany::new(it.start, it.end.counter() - it.start.counter()));
        call.answer(&json!({ "parts": numbers.collect::<Vec<_>>() }))
    });
    task.await.unwrap_or_else(|error| Err(with_outcome(Problem::new(Code::FAILED, error), true)))
}

/// Parses and validates all parts before any color is created.
fn parts_of(call: &Call) -> Result<Vec<(String, Append)>, Problem> {
    let query = call.query(&["keep_time"])?;
    if call.header("idempotency-key").is_some() {
        let problem = Problem::new(Code::UNSUPPORTED, "an atomic append takes no Idempotency-Key");
        return Err(problem.next_step("Omit the key. If a response is lost, read the end of one of the colors."));
    }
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
            let step = "Read the end of one of the colors before you append again.";
            with_outcome(Problem::new(Code::TIMEOUT, error).next_step(step), true)
        }
        error if error.is_retryable() => Problem::unavailable(error),
        error => Problem::new(Code::FAILED, error),
    }
}
