//! The messages of version 2.

use serde::Deserialize;
use serde_json::Value;

use crate::core::context::{Delivery, Request, Try, TryError};
use crate::core::record::{Answer, is_envelope};
use crate::shell::remote::fields::{Json, Record, SCAN_LIMIT, attempt_error, check_retry, duration, json_text, quoted};
use crate::{Ctx, Error, Recipient, Retry};

pub(super) const DESCRIBE: &str = r#"{"describe":{}}"#;
const MAX_MEMO_BYTES: usize = 1024;

/// Line breaks in JSON are white space, and would end the line of the request.
fn on_one_line(message: String) -> String {
    if message.contains('\n') || message.contains('\r') { message.replace(['\n', '\r'], " ") } else { message }
}

pub(super) fn start(ctx: &Ctx, function: &str, version: u32, input: &str) -> String {
    let function = quoted(function);
    let id = ctx.id();
    let key = if ctx.has_key() { quoted(ctx.key()) } else { "null".to_owned() };
    let now = crate::shell::remote::now(ctx);
    let trace = ctx.traceparent().map(|parent| format!(r#","traceparent":{}"#, quoted(&parent))).unwrap_or_default();
    let seed = ctx.seed().map(|seed| format!(r#","seed":"{seed:032x}""#)).unwrap_or_default();
    let salt = ctx.salt().map(|salt| format!(r#","salt":{salt}"#)).unwrap_or_default();
    let revision = super::REVISION;
    let triggered = if ctx.is_triggered() { r#","triggered":true"# } else { "" };
    on_one_line(format!(
        r#"{{"start":{{"function":{function},"version":{version},"id":"{id}","key":{key},"input":{input},"now":{now},"revision":{revision}{seed}{salt}{trace}{triggered}}}}}"#
    ))
}

fn memo_field(memo: &str) -> String {
    if memo.is_empty() { String::new() } else { format!(r#","memo":{}"#, quoted(memo)) }
}

pub(super) fn answer(delivery: &Delivery, memo: &str) -> String {
    let memo = memo_field(memo);
    let Delivery { position, now, .. } = delivery;
    let cancellation = if delivery.is_cancellation { r#","cancellation":true"# } else { "" };
    let head = format_args!(r#""op":{position},"now":{now}{cancellation}{memo}"#);
    match &delivery.answer {
        Ok(json) => {
            // An SDK that would take an envelope for data refuses this name.
            let kind = if is_envelope(json) { "encoded_answer" } else { "answer" };
            on_one_line(format!(r#"{{"{kind}":{{{head},"done":{json}}}}}"#))
        }
        Err(error) => {
            let kind = match error {
                Error::Failed(_) => "failed",
                Error::Cancelled => "cancelled",
                Error::Circle => "deadlock",
            };
            let message = quoted(&error.to_string());
            format!(r#"{{"answer":{{{head},"fail":{{"kind":"{kind}","message":{message}}}}}}}"#)
        }
    }
}

/// Adds `"eager": true` to a `start` or an `answer`.
pub(super) fn eager(message: &str) -> String {
    format!(r#"{},"eager":true}}}}"#, message.strip_suffix("}}").unwrap_or(message))
}

pub(super) fn without_eager(message: &str) -> String {
    message.strip_suffix(r#","eager":true}}"#).map_or_else(|| message.to_owned(), |rest| format!("{rest}}}}}"))
}

pub(super) fn is_eager(message: &str) -> bool {
    message.ends_with(r#","eager":true}}"#)
}

/// Identifies an attempt within a call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptId {
    pub op: u32,
    pub number: u32,
}

pub(super) fn attempt(op: u32, name: &str, memo: &str, Try { number, once }: &Try) -> String {
    let memo = memo_field(memo);
    format!(r#"{{"attempt":{{"op":{op},"number":{number}{memo},"name":{},"once":{}}}}}"#, quoted(name), quoted(once))
}

pub(super) fn abort(AttemptId { op, number }: AttemptId) -> String {
    format!(r#"{{"abort":{{"op":{op},"number":{number}}}}}"#)
}

/// A line of the response.
pub(super) enum Reply {
    Action(Action),
    Ending(Ending),
    Attempted(AttemptId, Result<String, TryError>),
    /// The response ends, and the attempts without a report have not begun.
    Stopping,
    Warning(String),
}

/// Something that the function does within a turn.
pub(super) enum Action {
    Submit {
        op: u32,
        request: Request,
        is_shielded: bool,
    },
    Effect {
        op: u32,
        name: String,
        retry: Retry,
        is_shielded: bool,
        is_started: bool,
        fingerprint: u32,
        memo: Box<str>,
    },
    Drop(u32),
    Observed,
    Unaware,
}

/// The last message of a turn.
pub(super) enum Ending {
    Idle { has_returned: bool },
    End(Answer),
    Stuck(Stuck),
    Manifest(Json),
}

/// Why the function cannot go on.
#[derive(Deserialize)]
pub(super) struct Stuck {
    pub message: String,
    pub stack: Option<String>,
    crashed: Option<bool>,
}

impl Stuck {
    /// Whether the cause is the function's own code, or its input.
    pub fn has_crashed(&self) -> bool {
        self.crashed.unwrap_or(true)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Message {
    Read {
        op: u32,
        table: String,
        key: String,
    },
    Write {
        op: u32,
        table: String,
        key: String,
        value: Json,
    },
    Delete {
        op: u32,
        table: String,
        key: String,
    },
    Scan {
        op: u32,
        table: String,
        prefix: Option<String>,
        after: Option<String>,
        limit: Option<f64>,
    },
    Call(Callee),
    Send(Callee),
    Effect {
        op: u32,
        name: String,
        retry: Option<RetryPolicy>,
        shield: Option<bool>,
        started: Option<bool>,
        arguments: Option<u32>,
        memo: Option<Box<str>>,
    },
    Sleep {
        op: u32,
        seconds: Option<f64>,
        until: Option<f64>,
        shield: Option<bool>,
    },
    Promise {
        op: u32,
        shield: Option<bool>,
    },
    Signal {
        op: u32,
        name: String,
        shield: Option<bool>,
    },
    Notify(Addressed),
    Receive {
        op: u32,
        name: String,
        shield: Option<bool>,
    },
    Post(Addressed),
    Append {
        op: u32,
        color: String,
        records: Vec<Record>,
    },
    Cancel {
        op: u32,
        id: String,
    },
    Sync {
        op: u32,
    },
    Drop {
        op: u32,
    },
    Observed {},
    Unaware {},
    Idle {
        returned: Option<bool>,
    },
    Stopping {},
    End {
        done: Option<Json>,
        fail: Option<Failure>,
    },
    Stuck(Stuck),
    Warning {
        message: String,
    },
    Attempted {
        op: u32,
        number: u32,
        done: Option<Json>,
        fail: Option<String>,
        r#final: Option<bool>,
        after: Option<f64>,
        stack: Option<String>,
    },
    Manifest(Json),
}

#[derive(Deserialize)]
struct Callee {
    op: u32,
    function: String,
    key: Option<String>,
    input: Option<Json>,
    after: Option<f64>,
    shield: Option<bool>,
}

/// A signal or a message.
#[derive(Deserialize)]
struct Addressed {
    op: u32,
    name: String,
    value: Option<Json>,
    id: Option<String>,
    function: Option<String>,
    key: Option<String>,
}

#[derive(Default, Deserialize)]
struct RetryPolicy {
    attempts: Option<f64>,
    first: Option<f64>,
    factor: Option<f32>,
    longest: Option<f64>,
    timeout: Option<f64>,
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Failure {
    Failed { message: String },
    Cancelled {},
    Deadlock {},
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Failed { message } => Self::Failed(message),
            Failure::Cancelled {} => Self::Cancelled,
            Failure::Deadlock {} => Self::Circle,
        }
    }
}

impl From<RetryPolicy> for Retry {
    fn from(policy: RetryPolicy) -> Self {
        let default = Self::default();
        Self {
            tries: policy.attempts.map_or(default.tries, |attempts| attempts as u32),
            first: policy.first.map_or(default.first, duration),
            factor: policy.factor.unwrap_or(default.factor),
            longest: policy.longest.map_or(default.longest, duration),
            timeout: policy.timeout.map_or(default.timeout, duration),
        }
    }
}

fn submit(op: u32, request: Request, shield: Option<bool>) -> Reply {
    Reply::Action(Action::Submit { op, request, is_shielded: shield == Some(true) })
}

impl Callee {
    fn submit(self, waits: bool) -> Reply {
        let Self { op, function, key, input, after, shield } = self;
        submit(op, Request::Call { function, key, input: json_text(input), after: after.map(duration), waits }, shield)
    }
}

impl Addressed {
    /// `request` takes the recipient, the name and the value.
    fn submit(self, kind: &str, request: fn(Recipient, String, String) -> Request) -> Reply {
        let Self { op, name, value, id, function, key } = self;
        let to = match (id, function, key) {
            (Some(id), None, None) => id.parse().map(Recipient::Call).map_err(Error::of),
            (None, Some(function), Some(key)) => Ok(Recipient::Key { function, key }),
            _ => Err(Error::Failed(format!("a {kind} has no recipient: give a call's id, or a function and a key"))),
        };
        submit(op, to.map_or_else(Request::Invalid, |to| request(to, name, json_text(value))), None)
    }
}

impl Reply {
    pub fn parse(line: &str) -> Result<Self, String> {
        let unreadable = |why: &dyn std::fmt::Display| format!("it sent an unreadable message, {line:.200}: {why}");
        Ok(match serde_json::from_str(line).map_err(|error| unreadable(&error))? {
            Message::Read { op, table, key } => submit(op, Request::Read { table: table.into(), key }, None),
            Message::Write { op, table, key, value } => {
                submit(op, Request::Write { table: table.into(), key, value: Some(json_text(Some(value))) }, None)
            }
            Message::Delete { op, table, key } => {
                submit(op, Request::Write { table: table.into(), key, value: None }, None)
            }
            Message::Scan { op, table, prefix, after, limit } => {
                let limit = limit.map_or(SCAN_LIMIT, |limit| limit as u32);
                submit(
                    op,
                    Request::Scan { table: table.into(), prefix: prefix.unwrap_or_default(), after, limit },
                    None,
                )
            }
            Message::Call(callee) => callee.submit(true),
            Message::Send(callee) => callee.submit(false),
            Message::Effect { memo: Some(memo), .. } if memo.len() > MAX_MEMO_BYTES => {
                return Err(unreadable(&format!("a memo has at most {MAX_MEMO_BYTES} bytes")));
            }
            Message::Effect { op, name, retry, shield, started, arguments, memo } => Self::Action(Action::Effect {
                op,
                name,
                retry: check_retry(retry.unwrap_or_default().into()).map_err(|why| unreadable(&why))?,
                is_shielded: shield == Some(true),
                is_started: started == Some(true),
                fingerprint: arguments.unwrap_or_default(),
                memo: memo.unwrap_or_default(),
            }),
            Message::Sleep { op, seconds, until, shield } => match (seconds, until) {
                (Some(seconds), None) => submit(op, Request::Sleep(duration(seconds)), shield),
                (None, Some(until)) => submit(op, Request::SleepUntil(until.ceil() as u64), shield),
                _ => return Err(unreadable(&"a sleep has either 'seconds' or 'until'")),
            },
            Message::Promise { op, shield } => submit(op, Request::Promise, shield),
            Message::Signal { op, name, shield } => submit(op, Request::Signal(name), shield),
            Message::Notify(sent) => sent.submit("signal", |to, name, value| Request::SendSignal { to, name, value }),
            Message::Receive { op, name, shield } => submit(op, Request::Receive(name), shield),
            Message::Post(sent) => sent.submit("message", |to, name, value| Request::SendMessage { to, name, value }),
            Message::Append { op, color, records } => {
                let records = records.into_iter().map(|Record(record)| record).collect();
                submit(op, Request::Append { color, records }, None)
            }
            Message::Cancel { op, id } => {
                submit(op, id.parse().map_or_else(|error| Request::Invalid(Error::of(error)), Request::Cancel), None)
            }
            Message::Sync { op } => submit(op, Request::Sync, None),
            Message::Drop { op } => Self::Action(Action::Drop(op)),
            Message::Observed {} => Self::Action(Action::Observed),
            Message::Unaware {} => Self::Action(Action::Unaware),
            Message::Idle { returned } => Self::Ending(Ending::Idle { has_returned: returned == Some(true) }),
            Message::Stopping {} => Self::Stopping,
            Message::End { fail: Some(failure), .. } => Self::Ending(Ending::End(Err(failure.into()))),
            Message::End { done, fail: None } => Self::Ending(Ending::End(Ok(json_text(done)))),
            Message::Stuck(stuck) => Self::Ending(Ending::Stuck(stuck)),
            Message::Warning { message } => Self::Warning(message),
            Message::Attempted { op, number, done, fail, r#final, after, stack } => {
                let outcome = match fail {
                    Some(why) => Err(attempt_error(why, r#final == Some(true), after.map(duration), stack)),
                    None => Ok(json_text(done)),
                };
                Self::Attempted(AttemptId { op, number }, outcome)
            }
            Message::Manifest(manifest) => Self::Ending(Ending::Manifest(manifest)),
        })
    }
}

/// The part of a line that a replay must repeat.
fn meaning(line: &str) -> Option<Value> {
    let mut message: Value = serde_json::from_str(line).ok()?;
    // A replay is never eager, and a new retry policy changes no answer.
    if let Some(Value::Object(effect)) = message.get_mut("effect") {
        for field in ["started", "retry", "memo", "arguments"] {
            effect.remove(field);
        }
    }
    if let Some(Value::Object(idle)) = message.get_mut("idle") {
        idle.remove("returned");
    }
    Some(message)
}

/// Whether a line of a replay means the same as the line that the handler sent before, apart from `arguments`.
pub(super) fn is_repeated(before: &str, now: &str) -> bool {
    before == now || meaning(before).zip(meaning(now)).is_some_and(|(before, now)| before == now)
}

/// The name and the fingerprint in a line with an effect.
pub(super) fn effect_in(line: &str) -> Option<(String, u32)> {
    match Reply::parse(line) {
        Ok(Reply::Action(Action::Effect { name, fingerprint, .. })) => Some((name, fingerprint)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_memo_is_returned_and_not_compared() {
        let delivery = Delivery { position: 0, answer: Ok("1".to_owned()), now: 0, is_cancellation: false };
        assert_eq!(answer(&delivery, "a"), r#"{"answer":{"op":0,"now":0,"memo":"a","done":1}}"#);
        assert!(is_repeated(r#"{"effect":{"op":0,"memo":"a"}}"#, r#"{"effect":{"op":0,"memo":"b"}}"#));
    }

    #[test]
    fn only_an_envelope_is_an_encoded_answer() {
        for (json, kind) in [
            (r#"{"$flexlog":["result",1]}"#, "encoded_answer"),
            (r#"{"flexlog.python":["bytes",""]}"#, "encoded_answer"),
            ("[\t\t\t 1]", "answer"),
        ] {
            let delivery = Delivery { position: 0, answer: Ok(json.to_owned()), now: 0, is_cancellation: false };
            assert_eq!(answer(&delivery, ""), format!(r#"{{"{kind}":{{"op":0,"now":0,"done":{json}}}}}"#));
        }
    }
}
