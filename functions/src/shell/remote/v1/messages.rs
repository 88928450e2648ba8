//! The replies of version 1.

use std::collections::BTreeMap;
use std::time::Duration;

use flexlog_text::amount;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::Retry;
use crate::core::context::{Request, TryError};
use crate::core::json::value_hash;
use crate::shell::remote::fields::{Json, Record, SCAN_LIMIT, attempt_error, check_retry, duration, json_text};

type Members<'a> = BTreeMap<String, &'a RawValue>;

fn parse<'a, T: Deserialize<'a>>(json: &'a RawValue) -> Result<T, String> {
    serde_json::from_str(json.get()).map_err(|error| error.to_string())
}

/// A member that is not `null`. Many encoders write `null` for the unused fields of a struct.
fn member<'a>(members: &Members<'a>, name: &str) -> Option<&'a RawValue> {
    members.get(name).copied().filter(|value| value.get() != "null")
}

/// The reason in the member `fail`. One that is no text is passed on as JSON.
fn failure(members: &Members<'_>) -> Result<Option<String>, String> {
    let Some(why) = member(members, "fail").filter(|why| why.get() != "false") else { return Ok(None) };
    if member(members, "done").is_some() {
        return Err("it has both 'done' and 'fail'".to_owned());
    }
    Ok(Some(parse(why).unwrap_or_else(|_| why.get().to_owned())))
}

/// What the function does next.
pub(super) enum Reply {
    /// All operations that have no answer.
    Do(Vec<Json>),
    Done(String),
    Fail(String),
}

impl Reply {
    pub fn parse(body: &str) -> Result<Self, String> {
        let read = || {
            let members: Members<'_> = serde_json::from_str(body).map_err(|error| error.to_string())?;
            match (member(&members, "do"), members.get("done"), failure(&members)?) {
                (Some(operations), _, None) if member(&members, "done").is_none() => parse(operations).map(Self::Do),
                (None, Some(result), None) => Ok(Self::Done(result.get().to_owned())),
                (None, _, Some(why)) => Ok(Self::Fail(why)),
                _ => Err(r#"expected one of the members 'do', 'done' and 'fail'; without a result, {"done": null}"#
                    .to_owned()),
            }
        };
        read().map_err(|why| format!("its reply '{body:.200}' is unreadable: {why}"))
    }
}

/// The outcome of an attempt, from the reply to a request with `run`.
pub(super) fn parse_attempt(body: &str) -> Result<Result<String, TryError>, String> {
    let read = || -> Result<_, String> {
        let members: Option<Members<'_>> = match body.trim() {
            "" => None,
            body => serde_json::from_str(body).map_err(|error| error.to_string())?,
        };
        let members = members.unwrap_or_default();
        if let Some(why) = failure(&members)? {
            let is_final = members.get("final").is_some_and(|flag| flag.get() == "true");
            let after = members.get("after").map(|after| parse::<Option<Span>>(after)).transpose()?.flatten();
            return Ok(Err(attempt_error(why, is_final, after.map(|Span(after)| after), None)));
        }
        match members.get("done") {
            Some(result) => Ok(Ok(result.get().to_owned())),
            // JavaScript writes `{done: undefined}` as `{}`.
            None if members.keys().all(|name| name == "fail") => Ok(Ok("null".to_owned())),
            None => Err("expected the member 'done' or 'fail'".to_owned()),
        }
    };
    read().map_err(|why| format!("its reply '{body:.200}' is unreadable: {why}"))
}

pub(super) enum Operation {
    Request(Request),
    Run {
        name: String,
        retry: Retry,
    },
    /// Makes a promise, and is answered with its id.
    Promise,
    /// Waits for the promise with this id.
    Await(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TableKey {
    table: String,
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Write {
    table: String,
    key: String,
    value: Json,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scan {
    table: String,
    prefix: Option<String>,
    after: Option<String>,
    limit: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Callee {
    function: String,
    key: Option<String>,
    input: Option<Json>,
    after: Option<Span>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Run {
    name: String,
    tries: Option<u32>,
    first: Option<Span>,
    factor: Option<f32>,
    longest: Option<Span>,
    timeout: Option<Span>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Append {
    color: String,
    records: Vec<Record>,
}

/// Seconds, or a text such as `10m`.
#[derive(Deserialize)]
#[serde(try_from = "WrittenSpan")]
struct Span(Duration);

#[derive(Deserialize)]
#[serde(untagged, expecting = "a duration is a number of seconds, or a text such as \"10m\"")]
enum WrittenSpan {
    Seconds(f64),
    Text(String),
}

impl TryFrom<WrittenSpan> for Span {
    type Error = String;

    fn try_from(written: WrittenSpan) -> Result<Self, String> {
        let text = match written {
            WrittenSpan::Seconds(seconds) => return Ok(Self(duration(seconds))),
            WrittenSpan::Text(text) => text,
        };
        match amount::duration(&text) {
            Ok(duration) => Ok(Self(duration)),
            // A negative duration, or one in ISO 8601.
            Err(why) => match text.trim().parse::<jiff::SignedDuration>() {
                Ok(signed) => Ok(Self(signed.try_into().unwrap_or_default())),
                Err(_) => Err(why),
            },
        }
    }
}

impl TryFrom<Run> for Operation {
    type Error = String;

    fn try_from(run: Run) -> Result<Self, String> {
        let default = Retry::default();
        let span = |span: Option<Span>, default| span.map_or(default, |Span(duration)| duration);
        let retry = Retry {
            tries: run.tries.unwrap_or(default.tries),
            first: span(run.first, default.first),
            factor: run.factor.unwrap_or(default.factor),
            longest: span(run.longest, default.longest),
            timeout: span(run.timeout, default.timeout),
        };
        Ok(Self::Run { name: run.name, retry: check_retry(retry)? })
    }
}

/// An operation, as the handler has written it.
pub(super) struct Written {
    pub operation: Operation,
    /// Its kind and subject, such as `run mail`.
    pub what: String,
    pub is_shielded: bool,
}

impl Written {
    pub fn parse(json: &RawValue) -> Result<Self, String> {
        Self::read(json).map_err(|why| format!("its operation {:.200} is invalid: {why}", json.get()))
    }

    fn read(json: &RawValue) -> Result<Self, String> {
        let mut members: Members<'_> =
            if json.get().starts_with('"') { [(parse(json)?, RawValue::NULL)].into() } else { parse(json)? };
        let shield: Option<Option<bool>> = members.remove("shield").map(parse).transpose()?;
        let (Some((kind, fields)), true) = (members.pop_first(), members.is_empty()) else {
            return Err("expected one member besides 'shield'".to_owned());
        };
        let operation = Operation::parse(&kind, fields)?;
        let what = operation.subject().map_or_else(|| kind.clone(), |subject| format!("{kind} {subject}"));
        Ok(Self { operation, what, is_shielded: shield == Some(Some(true)) })
    }
}

impl Operation {
    fn parse(kind: &str, fields: &RawValue) -> Result<Self, String> {
        Ok(Self::Request(match kind {
            "read" => parse(fields).map(|TableKey { table, key }| Request::Read { table: table.into(), key })?,
            "write" => {
                let Write { table, key, value } = parse(fields)?;
                Request::Write { table: table.into(), key, value: Some(json_text(Some(value))) }
            }
            "delete" => {
                let TableKey { table, key } = parse(fields)?;
                Request::Write { table: table.into(), key, value: None }
            }
            "scan" => {
                let Scan { table, prefix, after, limit } = parse(fields)?;
                let limit = limit.unwrap_or(SCAN_LIMIT);
                Request::Scan { table: table.into(), prefix: prefix.unwrap_or_default(), after, limit }
            }
            "call" | "send" => {
                let Callee { function, key, input, after } = parse(fields)?;
                let after = after.map(|Span(after)| after);
                Request::Call { function, key, input: json_text(input), after, waits: kind == "call" }
            }
            "append" => {
                let Append { color, records } = parse(fields)?;
                Request::Append { color, records: records.into_iter().map(|Record(record)| record).collect() }
            }
            "sleep" => Request::Sleep(parse::<Span>(fields)?.0),
            "cancel" => Request::Cancel(parse::<String>(fields)?.parse().map_err(|error| format!("{error}"))?),
            "sync" => Request::Sync,
            "run" => return parse::<Run>(fields)?.try_into(),
            "promise" => return Ok(Self::Promise),
            "await" => return parse(fields).map(Self::Await),
            _ => {
                let known = "read, write, delete, scan, call, send, run, sleep, promise, await, append, cancel or sync";
                return Err(format!("expected {known}"));
            }
        }))
    }

    fn subject(&self) -> Option<&str> {
        match self {
            Self::Request(Request::Read { table, .. } | Request::Write { table, .. } | Request::Scan { table, .. }) => {
                Some(table)
            }
            Self::Request(Request::Call { function: name, .. } | Request::Append { color: name, .. })
            | Self::Run { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Whether it changes anything outside its call.
    pub fn has_effect(&self) -> bool {
        use Request::{Read, Scan, Sleep, Sync};
        !matches!(self, Self::Promise | Self::Await(_) | Self::Request(Read { .. } | Scan { .. } | Sleep(_) | Sync))
    }
}

pub(super) fn is_same_value(a: &RawValue, b: &RawValue) -> bool {
    a.get() == b.get() || value_hash(a.get()) == value_hash(b.get())
}

/// Whether two operations differ at most in their arguments.
pub(super) fn is_same_kind(a: &RawValue, b: &RawValue) -> bool {
    Written::read(a).is_ok_and(|a| Written::read(b).is_ok_and(|b| a.what == b.what))
}

/// Whether an operation can stand for one that already has its answer. Durations, retry policies and shields no longer
/// matter then.
pub(super) fn is_same_step(a: &RawValue, b: &RawValue) -> bool {
    if a.get() == b.get() {
        return true;
    }
    let (Ok(a), Ok(b)) = (Written::read(a), Written::read(b)) else { return false };
    match (a.operation, b.operation) {
        (Operation::Request(Request::Sleep(_)), Operation::Request(Request::Sleep(_))) => true,
        (Operation::Request(a), Operation::Request(b)) => a.signature() == b.signature(),
        (Operation::Await(a), Operation::Await(b)) => a == b,
        _ => a.what == b.what,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clear_durations_are_accepted() {
        let millis = |json: &str| serde_json::from_str(json).ok().map(|Span(duration)| duration.as_millis());
        for (json, expected) in [
            ("-0.25", 0),
            ("0", 0),
            ("0.5", 500),
            ("\"0s\"", 0),
            ("\"-1s\"", 0),
            ("\"500ms\"", 500),
            ("\"1d\"", 86_400_000),
        ] {
            assert_eq!(millis(json), Some(expected), "{json}");
        }
        for json in ["\"6M\"", "\"soon\"", "null", "[1]"] {
            assert_eq!(millis(json), None, "{json}");
        }
    }
}
