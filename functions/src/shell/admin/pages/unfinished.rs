//! The list of unfinished calls.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::html::{self, badge, count, kept, query, text};
use super::{Visit, actions, call};
use crate::core::admin::Selection;
use crate::shell::admin::parse_field;
use crate::shell::http::Refusal;
use crate::shell::http::request::Parameters;
use crate::{CallInfo, CallQuery, CallState, Functions, Id};

const PARAMETERS: [&str; 5] = ["state", "function", "key", "refresh", "offset"];
const PAGE_ROWS: usize = 100;
/// Each stack costs a read of a journal, so only the first rows have theirs, and only if they come in time.
const MAX_STACKS: usize = 20;
const STACKS_TIMEOUT: Duration = Duration::from_secs(2);
const REFRESH_SECONDS: &str = "10";

pub(super) async fn page(visit: Visit) -> Response {
    let parameters = match Parameters::parse(&visit.uri, &PARAMETERS) {
        Ok(parameters) => parameters,
        Err(refusal) => return visit.respond("Calls", Err(refusal)),
    };
    let mut response = visit.respond("Calls", content(&visit, &parameters).await);
    if parameters.field("refresh").is_some() {
        response.headers_mut().insert(header::REFRESH, HeaderValue::from_static(REFRESH_SECONDS));
    }
    response
}

async fn content(visit: &Visit, parameters: &Parameters) -> Result<String, Refusal> {
    let wanted = CallQuery {
        state: parse_field(parameters, "state", str::parse)?,
        function: parameters.field("function").map(str::to_owned),
        key: parameters.field("key").map(str::to_owned),
        offset: parse_field(parameters, "offset", str::parse)?.unwrap_or(0),
        limit: Some(PAGE_ROWS),
    };
    let engine = &visit.functions.engine;
    let selection = engine.admin().select(&wanted).await?;
    let calls = engine.admin().describe(&selection, &selection.ids);
    let stacks = stacks(&visit.functions, &calls).await;

    let rows = calls.iter().map(|call| row(visit, call, stacks.get(&call.id).map(String::as_str)));
    let table = html::table(
        &["State", "Call", "Key", "Waits for", "Since", ""],
        rows,
        "No unfinished call matches. <a href=history>Search the ended calls</a>",
    );
    let list = filter_form(parameters) + &table + &pager(parameters, &wanted, &selection);
    Ok(heading(parameters) + &counts(parameters, &wanted, &selection) + &html::card(&list))
}

async fn stacks(functions: &Functions, calls: &[CallInfo]) -> HashMap<Id, String> {
    let failed: Vec<_> = calls.iter().filter(|call| call.stuck.is_some() || call.failure.is_some()).collect();
    let reads = FuturesUnordered::new();
    for call in failed.into_iter().take(MAX_STACKS) {
        reads.push(async move { Some((call.id, functions.engine.admin().current_stack(call).await?)) });
    }
    reads.take_until(tokio::time::sleep(STACKS_TIMEOUT)).filter_map(std::future::ready).collect().await
}

/// A reload clears what was typed into the form, so it is repeated only on request.
fn heading(parameters: &Parameters) -> String {
    let others = kept(parameters, &["state", "function", "key", "offset"]);
    let (query, label) = match parameters.field("refresh") {
        Some(_) => (query(others), "Stop refreshing".to_owned()),
        None => (query(others.chain([("refresh", "yes")])), format!("Refresh every {REFRESH_SECONDS} s")),
    };
    format!("<div class=row><h1>Calls</h1><a class=end href=\"./?{query}\">{label}</a></div>\n")
}

/// The number of calls in each state, as links that select it.
fn counts(parameters: &Parameters, wanted: &CallQuery, selection: &Selection) -> String {
    let tile = |state: Option<CallState>| {
        let calls = matches(selection, state);
        let name = state.map_or("all", CallState::as_str);
        let chosen = state.map(|state| ("state", state.as_str()));
        let query = query(chosen.into_iter().chain(kept(parameters, &["function", "key", "refresh"])));
        let tone = if calls > 0 { name } else { "plain" };
        let current = if state == wanted.state { " aria-current=true" } else { "" };
        format!("<a class=\"card {tone}\" href=\"./?{query}\"{current}><b>{}</b> {name}</a>\n", count(calls))
    };
    format!(
        "<nav class=counts aria-label=States>\n{}{}</nav>\n",
        tile(None),
        CallState::ALL.map(Some).map(tile).concat()
    )
}

fn matches(selection: &Selection, state: Option<CallState>) -> usize {
    match state {
        Some(state) => selection.counts.get(&state).copied().unwrap_or(0),
        None => selection.counts.values().sum(),
    }
}

fn filter_form(parameters: &Parameters) -> String {
    let state = html::escape(parameters.field("state").unwrap_or_default());
    let is_filtered = kept(parameters, &["state", "function", "key"]).next().is_some();
    format!(
        "<form class=\"row padded\" action=\"./\"><input type=hidden name=state value=\"{state}\">\n\
         {}{}<button>Filter</button>{}</form>\n",
        html::input(parameters, "function", "Function", ""),
        html::input(parameters, "key", "Key", ""),
        if is_filtered { "<a href=\"./\">Clear</a>" } else { "" },
    )
}

fn pager(parameters: &Parameters, wanted: &CallQuery, selection: &Selection) -> String {
    let (offset, total) = (wanted.offset, matches(selection, wanted.state));
    if offset == 0 && total <= PAGE_ROWS {
        return String::new();
    }
    let link = |offset: usize, label: &str| {
        let offset = offset.to_string();
        let query = query(kept(parameters, &["state", "function", "key", "refresh"]).chain([("offset", &*offset)]));
        format!("<a href=\"./?{query}\">{label}</a>")
    };
    let end = offset.saturating_add(PAGE_ROWS).min(total);
    let range = if offset < total { format!("{} to {}", count(offset + 1), count(end)) } else { "None".to_owned() };
    let previous = (offset > 0).then(|| link(offset.min(total).saturating_sub(PAGE_ROWS), "Previous"));
    let next = (end < total).then(|| link(end, "Next"));
    format!(
        "<div class=\"row padded\">{range} of {} calls<span class=end></span>{}{}</div>\n",
        count(total),
        previous.unwrap_or_default(),
        next.unwrap_or_default(),
    )
}

fn row(visit: &Visit, call: &CallInfo, stack: Option<&str>) -> String {
    let state = call.state.as_str();
    let details = match (&call.stuck, &call.failure) {
        (Some(why), _) => html::error(why) + "<small>No attempt follows until it is retried.</small>",
        (None, Some(failure)) => format!("{}<small>{}</small>", html::error(&failure.error), call::attempts(failure)),
        (None, None) => call::waits_for(call),
    };
    format!(
        "<tr class={state}><td class=short>{}{}<td>{}<td class=wide>{details}{}<td class=short>{}<td class=short>{}\n",
        badge(state, state),
        html::call_cell(call.id, &call.function, call.version),
        text(call.key.as_deref().unwrap_or_default()),
        html::folded(stack),
        html::time(call.since),
        actions::buttons(visit, call.id, actions::in_list(call)),
    )
}
