//! The commands that list, show and repair calls, and switch tables.

use std::io::{self, Write};

use axum::http::Method;
use clap::{ArgGroup, Args, Subcommand};
use flexlog_functions::{
    BulkReport, CallInfo, EndedCall, EndedCalls, Error, Id, JournalInfo, Search, Stuck, format_span, format_time,
};
use flexlog_service::escape;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::rerun::Rerun;
use crate::{Outcome, say, say_json};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the unfinished calls, with what each waits for. Stuck and failing calls come first.
    Ls(Ls),
    /// Search the calls that ended in the last day, newest first.
    History(History),
    /// Show a call's input, operations and result, with its warnings and the stacks of its errors.
    Show {
        id: Id,
        /// Also show when each operation was answered, and when the call ended.
        #[arg(long)]
        times: bool,
    },
    /// Cancel a call, or many; they can undo their work.
    Cancel(Destructive),
    /// End a call at once, or many; nothing is undone.
    Kill(Destructive),
    /// Replay a call that is stuck or failing, has lost its worker, or has waited for a minute; or many.
    Retry {
        #[command(flatten)]
        selection: Selection,
        /// Replay on this version instead of the call's own.
        #[arg(long)]
        version: Option<u32>,
        /// Perform the operations from this position on again, although they were done.
        #[arg(long, value_name = "POSITION", conflicts_with = "filter")]
        from: Option<u32>,
        /// Give the operation at that position this answer instead of performing it.
        #[arg(long, value_name = "JSON", requires = "from", conflicts_with = "filter", allow_hyphen_values = true)]
        answer: Option<String>,
    },
    /// Run a call that failed or was killed again, from its beginning; or many.
    Rerun(Rerun),
    /// Send a named signal to a call.
    Signal {
        /// The call's id, or FUNCTION/KEY for the oldest unfinished call with that key.
        call: String,
        /// The signal's name.
        name: String,
        /// Its value.
        #[arg(value_name = "JSON", default_value = "null", allow_negative_numbers = true)]
        value: String,
    },
    /// Replay the unfinished calls on a version, without effects, and name those that would get stuck.
    Check { version: u32 },
    /// Change whether a table's writes or reads are logged, or let the workers choose.
    Switch {
        table: String,
        #[arg(value_parser = ["log-writes", "log-reads", "auto"])]
        mode: String,
    },
}

/// One call, or the unfinished calls that match all given filters.
#[derive(Args)]
#[command(group = ArgGroup::new("filter").multiple(true).args(["stuck", "function", "on_version", "all"]))]
pub(crate) struct Selection {
    #[arg(required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<Id>,
    /// Instead of an id: the stuck calls.
    #[arg(long)]
    stuck: bool,
    /// Instead of an id: the calls of this function.
    #[arg(long)]
    function: Option<String>,
    /// Instead of an id: the calls on this version.
    #[arg(long, value_name = "VERSION")]
    on_version: Option<u32>,
    /// Instead of an id: all unfinished calls.
    #[arg(long)]
    all: bool,
    /// Only count the calls that match the filters.
    #[arg(long, conflicts_with = "id")]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Destructive {
    #[command(flatten)]
    selection: Selection,
    /// Confirm the action for all calls that match the filters.
    #[arg(long)]
    yes: bool,
}

#[derive(Args)]
pub(crate) struct Ls {
    /// Only stuck calls.
    #[arg(long, conflicts_with = "state")]
    stuck: bool,
    /// Only calls in this state.
    #[arg(long, value_parser = ["stuck", "failing", "blocked", "queued", "delayed", "running"])]
    state: Option<String>,
    /// Only calls of this function.
    #[arg(long)]
    function: Option<String>,
    /// Only calls with this key.
    #[arg(long)]
    key: Option<String>,
    /// The most calls to list [default: all].
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
}

#[derive(Args)]
pub(crate) struct History {
    /// Only calls of this function.
    #[arg(long)]
    function: Option<String>,
    /// Only calls with this key.
    #[arg(long)]
    key: Option<String>,
    /// Only calls with this outcome.
    #[arg(long, value_parser = ["done", "failed", "cancelled"])]
    outcome: Option<String>,
    /// Only calls that ended at or after this time: an age such as 15m, or 2030-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only calls that ended at or before this time.
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only the call with this id.
    #[arg(long)]
    id: Option<Id>,
    /// The most calls to list.
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
}

pub(crate) fn encode(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

/// `&NAME=VALUE` for each parameter that has a value.
fn query(parameters: &[(&str, &Option<String>)]) -> String {
    parameters.iter().filter_map(|(name, value)| Some(format!("&{name}={}", encode(value.as_ref()?)))).collect()
}

/// Prints the reply as JSON, or the lines that describe it.
pub(crate) fn print<T: DeserializeOwned>(
    admin: &Admin,
    reply: Value,
    lines: impl FnOnce(T) -> Vec<String>,
) -> Outcome<()> {
    if admin.json {
        return say_json(&reply);
    }
    lines(serde_json::from_value(reply)?).iter().try_for_each(|line| say(line))
}

fn name(function: &str, key: Option<&str>, version: u32) -> String {
    format!("{function}{} v{version}", key.map(|key| format!("/{key}")).unwrap_or_default())
}

fn describe(call: &CallInfo) -> String {
    let mut state = match &call.stuck {
        Some(why) => format!("STUCK: {why}"),
        None => format!("waits for {}", call.waits_for),
    };
    if let Some(blocker) = call.blocked_by.as_ref().filter(|blocker| blocker.id != call.id) {
        state += &format!("; blocked by {}, which {}", blocker.id, blocker.describe());
    }
    if let Some(failure) = &call.failure {
        let now = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        state += &format!("; FAILING, next attempt {}", failure.next_attempt_from(now));
    }
    if call.is_delayed {
        state += " (delayed call)";
    }
    format!("{}  {:>7}  {}  {state}", call.id, call.waited(), name(&call.function, call.key.as_deref(), call.version))
}

fn describe_answer(answer: &Result<String, Error>) -> String {
    answer.clone().unwrap_or_else(|error| format!("failed: {error}"))
}

fn describe_ended(call: &EndedCall) -> String {
    let name = name(&call.function, call.key.as_deref(), call.version);
    let took = format_span(call.began, call.ended);
    format!("{}  {}  {took:>8}  {name}  {}", call.id, format_time(call.ended), describe_answer(&call.result))
}

/// The lines of a text, the first of which follows the label.
fn labelled<'a>(label: &'a str, text: Option<&'a str>) -> impl Iterator<Item = String> {
    let lines = text.unwrap_or_default().lines().enumerate();
    lines.map(move |(nth, line)| format!("{:>6}  {line}", if nth == 0 { label } else { "" }))
}

fn describe_journal(journal: &JournalInfo, times: bool) -> Vec<String> {
    let mut lines: Vec<_> = journal.call.iter().map(describe).collect();
    lines.extend(labelled("stack", journal.stack.as_deref()));
    lines.extend(journal.warnings.iter().map(|warning| format!("  warn  {warning}")));
    let ended = journal.ended.as_ref();
    lines.extend(journal.input.as_ref().or(ended.map(|call| &call.input)).map(|input| format!(" input  {input}")));
    for operation in journal.timeline() {
        let answer = operation.answer.as_ref().map_or_else(|| "open".to_owned(), describe_answer);
        let time = journal.began().zip(operation.at).map(|(began, at)| format!("+{}", format_span(began, at)));
        let time = if times { format!("{:>9}  ", time.unwrap_or_default()) } else { String::new() };
        lines.push(format!("{:>6}  {time}{}: {answer}", operation.position, operation.what));
        lines.extend(labelled("error", operation.hidden_error()));
        lines.extend(labelled("stack", operation.stack.as_deref()));
    }
    lines.extend(journal.unread.iter().map(|message| format!("unread  {}: {}", message.name, message.value)));
    lines.extend(journal.abridgement().map(|note| format!("  note  {note}")));
    if let Some(call) = ended.filter(|_| times || journal.summary.is_some()) {
        let name = name(&call.function, call.key.as_deref(), call.version);
        let took = format_span(call.began, call.ended);
        lines.push(format!(" ended  {}, after {took}: {name}", format_time(call.ended)));
    }
    let result = journal.result.as_ref().or(ended.map(|call| &call.result));
    lines.extend(result.map(|result| format!("result  {}", describe_answer(result))));
    lines
}

impl Command {
    pub async fn run(&self, admin: &Admin) -> Outcome<()> {
        match self {
            Self::Ls(ls) => ls.run(admin).await,
            Self::History(history) => history.run(admin).await,
            Self::Show { id, times } => {
                let journal = admin.ask(Method::GET, &format!("calls/{id}"), Value::Null).await?;
                print(admin, journal, |journal| describe_journal(&journal, *times))
            }
            Self::Cancel(Destructive { selection: Selection { id: Some(id), .. }, .. }) => cancel(admin, *id).await,
            Self::Cancel(many) => many.selection.run(admin, json!("cancel"), "cancelled", many.yes).await,
            Self::Kill(kill) => kill.selection.run(admin, json!("kill"), "killed", kill.yes).await,
            Self::Retry { selection, version, from, answer } => {
                let mut action = json!({ "retry": { "version": version } });
                if selection.id.is_some() {
                    action["retry"]["from"] = json!(from);
                    action["retry"]["answer"] = json!(answer);
                }
                selection.run(admin, action, "retrying", true).await
            }
            Self::Rerun(rerun) => rerun.run(admin).await,
            Self::Signal { call, name, value } => {
                let body = match call.split_once('/') {
                    Some((function, key)) => json!({ "function": function, "key": key, "name": name, "value": value }),
                    None => json!({ "id": call, "name": name, "value": value }),
                };
                let reply = admin.ask(Method::POST, "signals", body).await?;
                print(admin, reply, |reply: Value| vec![format!("sent to {}", reply["id"].as_str().unwrap_or(call))])
            }
            Self::Check { version } => check(admin, *version).await,
            Self::Switch { table, mode } => {
                let (path, body) = if mode == "auto" { ("/auto", Value::Null) } else { ("", json!(mode)) };
                let reply = admin.ask(Method::PUT, &format!("tables/{}{path}", encode(table)), body).await?;
                print(admin, reply, |_: Value| vec![format!("{table}: {mode}")])
            }
        }
    }
}

async fn cancel(admin: &Admin, id: Id) -> Outcome<()> {
    let path = format!("calls/{id}");
    let reply = admin.ask(Method::POST, &path, json!("cancel")).await?;
    // The cancel has succeeded, whether or not advice can be added.
    let journal = admin.ask(Method::GET, &path, Value::Null).await.unwrap_or_default();
    let call = serde_json::from_value::<JournalInfo>(journal).ok().and_then(|journal| journal.call);
    let line = match call.and_then(|call| call.blocked_by) {
        Some(blocker) => format!("cancelled {id}; it cannot end yet, since {}", blocker.explain(id)),
        None => format!("cancelled {id}"),
    };
    print(admin, reply, |_: Value| vec![line])
}

async fn check(admin: &Admin, version: u32) -> Outcome<()> {
    let reply = admin.ask(Method::POST, "check", json!(version)).await?;
    let count = reply.as_array().map_or(0, Vec::len);
    print(admin, reply, |stuck: Vec<_>| match count {
        0 => vec![format!("all unfinished calls fit version {version}")],
        _ => stuck.into_iter().map(|Stuck { id, function, why, .. }| format!("{id}  {function}  {why}")).collect(),
    })?;
    if count == 0 {
        return Ok(());
    }
    Err(format!("{count} would be stuck on version {version}: serve their own versions until they have ended").into())
}

impl Selection {
    /// Applies an action. `done` describes a call after it.
    async fn run(&self, admin: &Admin, action: Value, done: &str, is_confirmed: bool) -> Outcome<()> {
        if let Some(id) = self.id {
            let reply = admin.ask(Method::POST, &format!("calls/{id}"), action).await?;
            return print(admin, reply, |_: Value| vec![format!("{done} {id}")]);
        }
        let dry_run = self.dry_run || !is_confirmed;
        let filter = json!({ "function": self.function, "version": self.on_version, "stuck": self.stuck });
        let request = json!({ "action": action, "filter": filter, "dry_run": dry_run });
        let reply = admin.ask(Method::POST, "calls", request).await?;
        let BulkReport { matched, changed, left_to_callers, ended, failed, failures, .. } =
            serde_json::from_value(reply.clone())?;
        if dry_run && !self.dry_run && matched > 0 {
            return Err(format!("matching calls: {matched}. Nothing was changed: add --yes to confirm").into());
        }
        let mut lines: Vec<_> = failures.iter().map(|failure| format!("{}  {}", failure.id, failure.error)).collect();
        let mut counts = format!("; {done}: {changed}, ended meanwhile: {ended}, failed: {failed}");
        if left_to_callers > 0 {
            counts += &format!(", left to their callers: {left_to_callers} (repeat this for any that outlive them)");
        }
        lines.push(format!("matching calls: {matched}{}", if dry_run { "" } else { &counts }));
        if action == "cancel" && !dry_run && changed > 0 {
            lines.push(
                "A call that is stuck or blocked ends only once it can run: `ls` shows those that remain".to_owned(),
            );
        }
        print(admin, reply, |_: Value| lines)?;
        if failed == 0 {
            return Ok(());
        }
        Err(format!("it failed for {failed} of {matched} calls; the output has {} reasons", failures.len()).into())
    }
}

impl Ls {
    async fn run(&self, admin: &Admin) -> Outcome<()> {
        let limit = self.limit.map(|limit| limit.to_string());
        let query =
            query(&[("state", &self.state), ("function", &self.function), ("key", &self.key), ("limit", &limit)]);
        let reply = admin.ask_unparsed(Method::GET, &format!("calls?stuck={}{query}", self.stuck), Value::Null).await?;
        // One call at a time is parsed, since 100,000 parsed calls take many times the memory of their text.
        let calls: Vec<&RawValue> = serde_json::from_slice(&reply)?;
        if !admin.json {
            return calls.iter().try_for_each(|call| say(&describe(&serde_json::from_str(call.get())?)));
        }
        let mut output = io::BufWriter::new(io::stdout());
        write!(output, "[")?;
        for (nth, call) in calls.iter().enumerate() {
            let call = serde_json::from_str::<Value>(call.get())?.to_string();
            write!(output, "{}{}", if nth == 0 { "" } else { "," }, escape::json(&call))?;
        }
        writeln!(output, "]")?;
        Ok(output.flush()?)
    }
}

impl History {
    async fn run(&self, admin: &Admin) -> Outcome<()> {
        let id = self.id.map(|id| id.to_string());
        let query = query(&[
            ("function", &self.function),
            ("key", &self.key),
            ("outcome", &self.outcome),
            ("since", &self.since),
            ("until", &self.until),
            ("id", &id),
        ]);
        let mut calls = Vec::new();
        let mut cursor = Some(String::new());
        while let Some(from) = cursor.filter(|_| calls.len() < self.limit as usize) {
            let limit = Search::MAX_LIMIT.min(self.limit as usize - calls.len());
            let path = format!("ended?limit={limit}&cursor={}{query}", encode(&from));
            let page: EndedCalls = serde_json::from_value(admin.ask(Method::GET, &path, Value::Null).await?)?;
            if !admin.json {
                page.calls.iter().try_for_each(|call| say(&describe_ended(call)))?;
            }
            calls.extend(page.calls);
            cursor = page.next.map(|next| next.to_string());
        }
        print(admin, json!(calls), |_: Value| Vec::new())
    }
}
