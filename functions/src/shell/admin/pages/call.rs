//! The page of one call: its problem, its warnings and its timeline.

use axum::response::Response;

use super::Visit;
use super::actions::{self, Action};
use super::html::{self, badge, block, link, notice, text};
use crate::core::record::preview;
use crate::shell::admin::parse_field;
use crate::shell::host;
use crate::shell::http::request::Parameters;
use crate::shell::http::{Refusal, bad};
use crate::{CallFailure, CallInfo, Id, JournalInfo, OperationInfo, format_span, format_time};

/// The most operations on the page.
const MAX_ROWS: usize = 500;

pub(super) async fn page(visit: Visit) -> Response {
    visit.respond("Call", content(&visit).await)
}

pub(super) fn parse_id(parameters: &Parameters) -> Result<Id, Refusal> {
    parameters.field("id").unwrap_or_default().trim().parse().map_err(bad)
}

async fn content(visit: &Visit) -> Result<String, Refusal> {
    let parameters = Parameters::parse(&visit.uri, &["id", "done"])?;
    let id = parse_id(&parameters)?;
    let done: Option<Action> = parse_field(&parameters, "done", str::parse)?;
    let journal = visit.functions.journal(id).await?;

    let mut parts = vec![heading(visit, id, &journal)];
    parts.extend(done.map(|action| notice("done", action.report())));
    parts.push(problem(&journal));
    for warning in &journal.warnings {
        parts.push(notice("warning", &format!("<strong>Warning:</strong> {}", text(warning))));
    }
    parts.push(html::card(&facts(id, &journal)));
    for message in journal.unread.iter().take(MAX_ROWS) {
        let (name, value) = (text(&message.name), text(&preview(&message.value, 1000)));
        parts.push(format!("<p>Unread message <code>{name}</code>: <code>{value}</code></p>\n"));
    }
    let operations = journal.timeline();
    let omitted = operations.len().saturating_sub(MAX_ROWS);
    parts.push("<h2>Operations</h2>\n".to_owned());
    if omitted > 0 {
        parts.push(format!(
            "<p>The first {omitted} operations are omitted; <code>flexlog-functions show</code> has all.</p>\n"
        ));
    }
    parts.extend(journal.abridgement().map(|note| format!("<p>{note}.</p>\n")));
    parts.push(html::card(&timeline(&operations[omitted..], journal.began().unwrap_or_default())));
    Ok(parts.concat())
}

fn heading(visit: &Visit, id: Id, journal: &JournalInfo) -> String {
    let (function, state, actions) = match (&journal.ended, &journal.call) {
        (Some(call), _) => (&call.function, call.outcome.as_str(), actions::after_end(call)),
        (None, Some(call)) => (&call.function, call.state.as_str(), actions::WHILE_UNFINISHED),
        (None, None) => return html::heading("Call"),
    };
    let buttons = actions::buttons(visit, id, actions);
    format!("<div class=row><h1>{}</h1>{}<div class=end>{buttons}</div></div>\n", text(function), badge(state, state))
}

/// What has failed how often, and when it is tried again.
pub(super) fn attempts(failure: &CallFailure) -> String {
    let times = if failure.attempts == 1 { "once".to_owned() } else { format!("{} times", failure.attempts) };
    format!(
        "<code>{}</code> has failed {times}. Next attempt: <time datetime={exact} title={exact}>{}</time>.",
        text(&failure.operation),
        failure.next_attempt_from(host::now()),
        exact = format_time(failure.next_attempt),
    )
}

pub(super) fn waits_for(call: &CallInfo) -> String {
    let mut markup = html::with_link(&call.waits_for);
    if let Some(blocker) = call.blocked_by.as_ref().filter(|blocker| blocker.id != call.id) {
        markup.push_str(&format!("<br>Blocked by {}, which {}", link(blocker.id), text(&blocker.describe())));
    }
    markup
}

/// Why the call makes no progress, or why it has failed. Empty if neither is so.
pub(super) fn problem(journal: &JournalInfo) -> String {
    let mut parts = Vec::new();
    let mut class = "failed";
    if let Some(call) = journal.call.as_ref().filter(|_| journal.ended.is_none()) {
        class = call.state.as_str();
        match (&call.stuck, &call.failure, &call.blocked_by) {
            (Some(why), _, _) => parts.extend([html::error(why), "No attempt follows until it is retried.".to_owned()]),
            (None, Some(failure), _) => parts.extend([html::error(&failure.error), attempts(failure)]),
            (None, None, Some(_)) => parts.push(format!("It waits for {}", waits_for(call))),
            (None, None, None) => {}
        }
        if let (None, Some(blocker)) = (&call.stuck, &call.blocked_by) {
            parts.push(text(&blocker.advice()) + ".");
        }
    }
    parts.extend(journal.current_stack().map(block));
    if parts.is_empty() { String::new() } else { notice(class, &parts.join("</div><div>")) }
}

/// The terms and descriptions that identify a call.
pub(super) fn facts(id: Id, journal: &JournalInfo) -> String {
    let mut facts = vec![("Id", format!("<span class=id>{id}</span>"))];
    let mut identify = |function: &str, version: u32, key: Option<&str>, began: u64| {
        facts.push(("Function", format!("{}, version {version}", text(function))));
        facts.extend(key.map(|key| ("Key", html::link_to_calls(&[("key", key)], &text(key)))));
        facts.push(("Began", format!("{}, {}", format_time(began), html::time(began))));
    };
    if let Some(call) = &journal.ended {
        identify(&call.function, call.version, call.key.as_deref(), call.began);
        facts.push(("Ended", format!("{}, after {}", format_time(call.ended), format_span(call.began, call.ended))));
        facts.extend(call.caller.map(|caller| ("Caller", link(caller))));
        facts.extend(call.trace_id.as_ref().map(|trace| ("Trace", format!("<span class=id>{}</span>", text(trace)))));
    } else if let Some(call) = &journal.call {
        identify(&call.function, call.version, call.key.as_deref(), call.began);
        if call.failure.is_none() && call.blocked_by.is_none() {
            facts.push(("Waits for", format!("{}, since {}", waits_for(call), format_time(call.since))));
        }
    }
    let input = journal.input.as_ref().or(journal.ended.as_ref().map(|call| &call.input));
    facts.extend(input.map(|input| ("Input", block(input))));
    let result = journal.result.as_ref().or(journal.ended.as_ref().map(|call| &call.result));
    facts.extend(result.map(|result| ("Result", result.as_deref().map_or_else(|_| html::answer(result), block))));
    let facts: Vec<_> = facts.iter().map(|(term, value)| format!("<dt>{term}<dd>{value}\n")).collect();
    format!("<dl class=padded>\n{}</dl>\n", facts.concat())
}

/// An operation's answer, with the last error of an effect that has not succeeded.
fn outcome(operation: &OperationInfo) -> String {
    let mut markup = operation.answer.as_ref().map_or_else(|| "open".to_owned(), html::answer);
    if let Some(why) = operation.hidden_error() {
        markup.push_str(&format!("<small>Last error: {}</small>", text(why)));
    }
    markup + &html::folded(operation.stack.as_deref())
}

/// A row for each operation. Its bar reaches from the answer before it to its own.
fn timeline(operations: &[OperationInfo], began: u64) -> String {
    let last = operations.iter().filter_map(|operation| operation.at).max();
    let whole = last.map_or(0, |last| last.saturating_sub(began)).max(1);
    let percent = |at: u64| at.saturating_sub(began) as f64 * 100.0 / whole as f64;
    let mut previous = began;
    let row = |operation: &OperationInfo| {
        let (time, bar) = operation.at.map_or_else(Default::default, |at| {
            let from = percent(previous.min(at));
            previous = at;
            let bar = format!("<div style=\"margin-left: {from:.1}%; width: {:.1}%\"></div>", percent(at) - from);
            (format!("+{}", format_span(began, at)), bar)
        });
        format!(
            "<tr class={}><td class=short>{}<td>{}<td class=short>{time}<td class=bar>{bar}<td class=wide>{}\n",
            if matches!(operation.answer, Some(Err(_))) { "failed" } else { "running" },
            operation.position,
            html::with_link(&operation.what),
            outcome(operation),
        )
    };
    let columns = ["Position", "Operation", "Answered", "Timeline", "Answer"];
    html::table(&columns, operations.iter().map(row), "No operation is recorded.")
}
