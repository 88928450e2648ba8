//! The admin routes, which are documented at [`Functions::admin_routes`].

mod listing;
mod pages;

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use flexlog_text::amount;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::access::Caller;
use super::functions::Functions;
use super::host;
use super::http::request::{Parameters, invalid_json};
use super::http::waiting::{Patience, unless};
use super::http::{Refusal, bad, call_route};
use crate::{
    Bulk, BulkReport, CallError, CallInfo, CallQuery, EndedCalls, JournalInfo, Mode, Recipient, Search, Stuck,
};

const SEARCH_PARAMETERS: [&str; 8] = ["function", "key", "outcome", "since", "until", "id", "limit", "cursor"];

/// What to do with a call. It must come as `application/json`, which a page of another site cannot send.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum Action {
    Cancel,
    Kill,
    Rerun,
    Retry { version: Option<u32>, from: Option<u32>, answer: Option<String> },
}

/// A signal for the call `id`, or for that of `function` with `key`. The value is JSON text.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Signal {
    id: Option<String>,
    function: Option<String>,
    key: Option<String>,
    name: String,
    value: String,
}

type JsonBody<T> = Result<Json<T>, JsonRejection>;

fn parsed<T>(body: JsonBody<T>) -> Result<T, Refusal> {
    body.map(|Json(body)| body).map_err(|rejection| bad(rejection.body_text()))
}

/// Checks the rights for every admin route, and keeps it from hanging while the log or the store fails.
async fn guard(
    State(functions): State<Functions>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    caller.require_admin(&functions, request.method())?;
    let is_change = !request.method().is_safe();
    let response = functions.or_unavailable(async { Ok(next.run(request).await) });
    if is_change { caller.received.change(response).await } else { response.await }
}

async fn show(State(functions): State<Functions>, Path(id): Path<String>) -> Result<Json<JournalInfo>, Refusal> {
    Ok(Json(functions.journal(id.parse().map_err(bad)?).await?))
}

async fn act(
    State(functions): State<Functions>,
    Path(id): Path<String>,
    action: JsonBody<Action>,
) -> Result<Response, Refusal> {
    let engine = &functions.engine;
    let id = id.parse().map_err(bad)?;
    match parsed(action)? {
        Action::Cancel => engine.admin().cancel_unfinished(id).await?,
        Action::Kill => engine.admin().kill(id).await?,
        Action::Rerun => return Ok(Json(engine.admin().rerun(id).await?).into_response()),
        Action::Retry { from: None, answer: Some(_), .. } => {
            return Err(bad("an answer needs its position: give 'from' too"));
        }
        Action::Retry { version, from, answer } => {
            if let Some(Err(error)) = answer.as_deref().map(serde_json::from_str::<&RawValue>) {
                return Err(invalid_json("the answer", &error));
            }
            engine.admin().retry(id, version, from.map(|from| (from, answer))).await?;
        }
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn signal(State(functions): State<Functions>, body: JsonBody<Signal>) -> Result<Response, Refusal> {
    let Signal { id, function, key, name, value } = parsed(body)?;
    let to = match (id, function, key) {
        (Some(id), None, None) => Recipient::Call(id.parse().map_err(bad)?),
        (None, Some(function), Some(key)) => Recipient::Key { function, key },
        _ => return Err(bad("the signal has no recipient: give either 'id', or 'function' and 'key'")),
    };
    let value: Box<RawValue> = serde_json::from_str(&value).map_err(|error| invalid_json("the value", &error))?;
    let id = functions.engine.send_signal(&to, &name, value.get()).await?;
    Ok(Json(serde_json::json!({ "id": id.to_string() })).into_response())
}

async fn act_on_many(State(functions): State<Functions>, bulk: JsonBody<Bulk>) -> Result<Json<BulkReport>, Refusal> {
    Ok(Json(functions.bulk(&parsed(bulk)?).await?))
}

async fn ended(State(functions): State<Functions>, uri: Uri) -> Result<Json<EndedCalls>, Refusal> {
    let search = parse_search(&Parameters::parse(&uri, &SEARCH_PARAMETERS)?)?;
    Ok(Json(functions.ended(&search).await?))
}

/// Parses a parameter, unless it is missing or empty.
fn parse_field<T, E: std::fmt::Display>(
    parameters: &Parameters,
    name: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Option<T>, Refusal> {
    parameters.field(name).map(|text| parse(text.trim())).transpose().map_err(|why| bad(format!("{name}: {why}")))
}

fn parse_search(parameters: &Parameters) -> Result<Search, Refusal> {
    let limit = |text: &str| match text.parse() {
        Ok(limit @ 1..=Search::MAX_LIMIT) => Ok(limit),
        _ => Err(format!("expected a number from 1 to {}", Search::MAX_LIMIT)),
    };
    Ok(Search {
        function: parameters.field("function").map(str::to_owned),
        key: parameters.field("key").map(str::to_owned),
        outcome: parse_field(parameters, "outcome", str::parse)?,
        since: parse_field(parameters, "since", parse_time)?,
        until: parse_field(parameters, "until", parse_time)?,
        id: parse_field(parameters, "id", str::parse)?,
        limit: parse_field(parameters, "limit", limit)?,
        cursor: parse_field(parameters, "cursor", str::parse)?,
    })
}

/// Parses an age, a time in RFC 3339, or milliseconds since 1970.
fn parse_time(text: &str) -> Result<u64, String> {
    /// In 2001. A smaller number was meant in another unit.
    const EARLIEST_MILLIS: u64 = 1_000_000_000_000;
    let millis = text.parse().ok().filter(|millis| *millis >= EARLIEST_MILLIS);
    let date = || u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok();
    let age = || Some(host::now().saturating_sub(amount::seconds(text).ok()?.get().saturating_mul(1000)));
    millis.or_else(date).or_else(age).ok_or_else(|| {
        format!("invalid time '{text}': expected an age such as 15m, 2030-01-31T12:00:00Z, or milliseconds since 1970")
    })
}

async fn check(State(functions): State<Functions>, version: JsonBody<u32>) -> Result<Json<Vec<Stuck>>, Refusal> {
    Ok(Json(functions.check(parsed(version)?).await?))
}

async fn switch(
    State(functions): State<Functions>,
    Path(table): Path<String>,
    mode: JsonBody<Mode>,
) -> Result<StatusCode, Refusal> {
    let engine = &functions.engine;
    let mode = parsed(mode)?;
    let mut patience = Patience::default();
    let switched =
        unless(engine.switch(&table, mode), || patience.check(&functions, engine.admin().switch_blocker())).await;
    switched.map_err(|blocker| {
        let why = blocker.explain(blocker.id);
        CallError::Unavailable(format!("the switch of '{table}' is delayed: {why}. Then send the request again"))
    })??;
    Ok(StatusCode::NO_CONTENT)
}

async fn metrics(State(functions): State<Functions>, caller: Caller) -> Result<Response, Refusal> {
    caller.require_admin(&functions, &Method::GET)?;
    Ok(([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], functions.metrics()).into_response())
}

impl CallInfo {
    /// How long it has waited by now, in one unit: `12 min`.
    #[must_use]
    pub fn waited(&self) -> String {
        let seconds = host::now().saturating_sub(self.since) / 1000;
        let unit = [(86_400, "d"), (3600, "h"), (60, "min")].into_iter().find(|(unit, _)| seconds >= 2 * unit);
        let (unit, name) = unit.unwrap_or((1, "s"));
        format!("{} {name}", seconds / unit)
    }
}

impl Functions {
    /// The unfinished calls of all workers that match a query, those with a problem first.
    ///
    /// # Errors
    /// This worker has stopped.
    pub async fn find(&self, query: &CallQuery) -> Result<Vec<CallInfo>, CallError> {
        self.engine.admin().find(query).await
    }

    /// Searches the calls of all workers that ended in the last day, newest first. One search examines a bounded number
    /// of calls, so a page may be short or empty although [`EndedCalls::next`] leads to more.
    ///
    /// # Errors
    /// This worker has stopped, or the store cannot be read.
    pub async fn ended(&self, search: &Search) -> Result<EndedCalls, CallError> {
        let _slot = self.serving.searches.acquire().await;
        self.engine.admin().search(search).await
    }

    /// Retries, cancels or kills the unfinished calls that match a filter.
    ///
    /// # Errors
    /// This worker has stopped. The failures of single calls are in the report.
    pub async fn bulk(&self, bulk: &Bulk) -> Result<BulkReport, CallError> {
        self.engine.admin().bulk(bulk).await
    }

    /// The routes for operators, which the command `flexlog-functions` uses. They show inputs and results, and end
    /// calls. They are open to anyone who can reach them, unless the worker
    /// [requires tokens](crate::Worker::require_tokens).
    ///
    /// | route | effect |
    /// |---|---|
    /// | `GET /_/` | pages of the calls, the consumers and the deployments |
    /// | `GET /metrics` | [`Functions::metrics`] |
    /// | `GET /_/calls?state=failing&function=NAME&key=KEY&limit=N` | [`Functions::find`] |
    /// | `GET /_/ended?function=NAME&outcome=failed` | [`Functions::ended`] |
    /// | `GET /_/calls/ID` | [`Functions::journal`] |
    /// | `POST /_/calls/ID` | `"cancel"`, `"kill"`, or `{"retry": {"version": 2, "from": 3, "answer": "JSON"}}` |
    /// | `POST /_/calls` | [`Functions::bulk`] |
    /// | `POST /_/calls/ID` with `"rerun"` | [`Functions::rerun`] |
    /// | `POST /_/signals` | [`Functions::signal`] |
    /// | `POST /_/messages` | [`Functions::send_message`] |
    /// | `POST /_/check` | [`Functions::check`] of the version in the body |
    /// | `PUT /_/tables/NAME` | [`Functions::switch`] to `"log-writes"` or `"log-reads"` |
    ///
    /// They include the routes for deployments, schedules, consumers and limits.
    pub fn admin_routes(&self) -> Router {
        Router::new()
            .route("/_/calls", get(listing::list).post(act_on_many))
            .route("/_/calls/{id}", get(show).post(act))
            .route("/_/signals", post(signal))
            .route("/_/ended", get(ended))
            .route("/_/check", post(check))
            .route("/_/tables/{table}", put(switch))
            .merge(pages::routes())
            .merge(super::deployments::routes())
            .merge(super::messages::admin_routes())
            .merge(super::triggers::routes())
            .route_layer(from_fn_with_state(self.clone(), guard))
            .route("/metrics", call_route("metrics").get(metrics))
            .with_state(self.clone())
    }
}
