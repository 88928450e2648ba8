//! The routes for callers, which are documented at [`Functions::routes`].

pub(super) mod late;
mod refusal;
pub(super) mod request;
pub(super) mod waiting;

use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get, post};
use axum::{Json, Router};
use flexlog_text::spelling::nearest;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

pub(super) use self::refusal::{Refusal, bad};
use self::request::{Parameters, idempotency_key, json_body};
use self::waiting::NoResult;
use super::access::{Action, Caller};
use super::functions::{Functions, Start};
use super::openapi;
use crate::core::calling::{CallError, Listener};
use crate::core::promises::Ignored;
use crate::core::record::Id;
use crate::{BlockerKind, Error, PromiseId, Recipient};

/// The characters that are percent-encoded in a path segment.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

type Segments<T> = Result<Path<T>, PathRejection>;

/// The outcome of a promise or an effect, as it is sent from outside.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Ended {
    Done(Box<RawValue>),
    Fail(String),
}

/// Encodes a name or a key as a path segment.
pub(super) fn part(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, RESERVED)
}

pub(super) async fn not_allowed(method: Method, uri: Uri) -> Refusal {
    let why = format!("{method} {} is not allowed: functions are called by POST", uri.path());
    Refusal::new(StatusCode::METHOD_NOT_ALLOWED, why)
}

async fn not_found(uri: Uri) -> Refusal {
    let why = format!(
        "there is no route {}: call a function with POST /FUNCTION or POST /FUNCTION/KEY, where / in a key is %2F. \
         GET /openapi.json lists all routes",
        uri.path()
    );
    Refusal::new(StatusCode::NOT_FOUND, why)
}

async fn not_an_admin_route() -> Refusal {
    let why = "this is not an admin route, or those are at another address: see `Worker::admin` or `serve --admin`";
    Refusal::new(StatusCode::NOT_FOUND, why)
}

/// Calls the function whose name is also the path of another route.
pub(super) fn call_route(function: &'static str) -> MethodRouter<Functions> {
    post(move |State(functions): State<Functions>, caller: Caller, request: Request| async move {
        call(&functions, &caller, function.to_owned(), None, request).await
    })
}

async fn call(
    functions: &Functions,
    caller: &Caller,
    function: String,
    key: Option<String>,
    request: Request,
) -> Result<Response, Refusal> {
    caller.require_for_function(functions, Action::Call, &function)?;
    let (listener, waits) = caller.received.clone().detached(start(functions.clone(), function, key, request)).await?;
    if waits { result_response(functions, listener).await } else { Ok(accepted(functions, listener.id)) }
}

/// Starts a call. Also returns whether the client waits for its result.
async fn start(
    functions: Functions,
    function: String,
    key: Option<String>,
    request: Request,
) -> Result<(Listener, bool), Refusal> {
    let (head, body) = request.into_parts();
    let input = json_body(body).await?;
    check_key(&functions, &function, key.as_deref())?;
    let parameters = Parameters::parse(&head.uri, &["after", "wait"])?;
    let waits = parameters.waits()?;
    let mut start = functions.call_json::<()>(function, key, Ok(input));
    if let Some(delay) = parameters.delay()? {
        start = start.after(delay);
    }
    if let Some(key) = idempotency_key(&head.headers)? {
        start = start.idempotency_key(key);
    }
    if let Some(traceparent) = head.headers.get("traceparent").and_then(|value| value.to_str().ok()) {
        start = start.traceparent(traceparent);
    }
    Ok((begin(&functions, start).await?, waits))
}

async fn begin(functions: &Functions, mut start: Start<()>) -> Result<Listener, Refusal> {
    let id = start.fix_id();
    match functions.unless_unavailable(start.begin()).await {
        Ok(Err(CallError::NoFunction(function))) => {
            let known = functions.engine.handlers.functions();
            let guess = nearest(&function, known.keys().map(|name| &**name));
            let guess = guess.map(|guess| format!(" (did you mean {guess}?)")).unwrap_or_default();
            Err(Refusal::new(StatusCode::NOT_FOUND, CallError::NoFunction(function).to_string() + &guess))
        }
        Ok(begun) => Ok(begun?),
        Err(why) => {
            let why = format!(
                "call {id} may or may not have started: {why}. Repeat the request with the same Idempotency-Key, or \
                 check GET /calls/{id} later"
            );
            Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why).with_id(id))
        }
    }
}

/// Refuses a missing or superfluous key, in terms of the path.
fn check_key(functions: &Functions, function: &str, key: Option<&str>) -> Result<(), Refusal> {
    match (functions.engine.handlers.is_keyed(function), key) {
        (Some(true), None) => Err(bad(format!("'{function}' needs a key: POST /{}/KEY", part(function)))),
        (Some(false), Some(key)) => {
            Err(bad(format!("'{function}' has no keys, but the path has '{key}': POST /{}", part(function))))
        }
        _ => Ok(()),
    }
}

async fn result_response(functions: &Functions, call: Listener) -> Result<Response, Refusal> {
    Ok(([(header::CONTENT_TYPE, "application/json")], functions.wait_for(call).await?).into_response())
}

/// Status 202 for an unfinished call, with an explanation if it is blocked.
fn accepted(functions: &Functions, id: Id) -> Response {
    let mut body = json!({ "id": id.to_string() });
    if let Some(blocker) = functions.blocker(id) {
        body["blocked"] = blocker.explain(id).into();
    }
    (StatusCode::ACCEPTED, Json(body)).into_response()
}

async fn result(
    State(functions): State<Functions>,
    caller: Caller,
    path: Segments<String>,
    uri: Uri,
) -> Result<Response, Refusal> {
    let id: Id = path?.0.parse().map_err(bad)?;
    let waits = Parameters::parse(&uri, &["wait"])?.waits()?;
    functions.or_unavailable(caller.require_for_call(&functions, Action::ReadResult, id)).await?;
    if waits {
        return result_response(&functions, functions.engine.listen(id)).await;
    }
    let ended = functions.unless_unavailable(functions.engine.ended_with(id)).await;
    let ended = ended.map_err(|why| NoResult::Delayed(id, format!("call {id} cannot be looked up: {why}")))??;
    match (ended, functions.blocker(id)) {
        (Some(answer), _) => {
            Ok(([(header::CONTENT_TYPE, "application/json")], answer.map_err(CallError::from)?).into_response())
        }
        (None, Some(blocker)) if blocker.kind == BlockerKind::Stuck => Err(NoResult::blocked(id, &blocker).into()),
        (None, _) => Ok(accepted(&functions, id)),
    }
}

async fn cancel(
    State(functions): State<Functions>,
    caller: Caller,
    path: Segments<String>,
) -> Result<Response, Refusal> {
    let id: Id = path?.0.parse().map_err(bad)?;
    let cancel = async {
        caller.require_for_call(&functions, Action::Call, id).await?;
        Ok(functions.engine.admin().cancel_unfinished(id).await?)
    };
    caller.received.clone().change(functions.or_unavailable(cancel)).await?;
    Ok(accepted(&functions, id))
}

async fn resolve(
    functions: &Functions,
    caller: Caller,
    promise: PromiseId,
    body: String,
) -> Result<Option<Ignored>, Refusal> {
    caller.require_for_call(functions, Action::ResolvePromise, promise.id).await?;
    let outcome = match serde_json::from_str(&body) {
        Ok(Ended::Done(value)) => Ok(value.get().to_owned()),
        Ok(Ended::Fail(why)) => Err(Error::Failed(why)),
        Err(error) => {
            return Err(bad(format!("invalid body ({error}): send {{\"done\": VALUE}} or {{\"fail\": \"why\"}}")));
        }
    };
    let ignored = functions.engine.resolve(promise, outcome).await?;
    if ignored == Some(Ignored::Ended) {
        let why = format!("call {} has ended, so its promise cannot be resolved", promise.id);
        return Err(Refusal::new(StatusCode::CONFLICT, why));
    }
    Ok(ignored)
}

async fn promise(
    State(functions): State<Functions>,
    caller: Caller,
    path: Segments<String>,
    uri: Uri,
    body: Body,
) -> Result<Response, Refusal> {
    let promise: PromiseId = path?.0.parse().map_err(bad)?;
    let is_strict = request::is_strict(&uri)?;
    let received = caller.received.clone();
    let resolved = async move {
        let body = json_body(body).await?;
        functions.or_unavailable(resolve(&functions, caller, promise, body)).await
    };
    match received.detached(resolved).await?.map(Ignored::why) {
        None => Ok(StatusCode::NO_CONTENT.into_response()),
        Some(why) if is_strict => {
            let why = format!("the answer to {promise} is ignored: {why}. See `flexlog-functions show {}`", promise.id);
            Err(Refusal::new(StatusCode::CONFLICT, why).with_kind("ignored"))
        }
        Some(why) => Ok((StatusCode::NO_CONTENT, [("flexlog-ignored", why)]).into_response()),
    }
}

async fn signal(
    State(functions): State<Functions>,
    caller: Caller,
    path: Segments<(String, String, String)>,
    body: Body,
) -> Result<Response, Refusal> {
    let Path((function, key, name)) = path?;
    let to = recipient_in_path(&functions, function, key)?;
    let received = caller.received.clone();
    let sent = async move {
        let value = json_body(body).await?;
        functions.or_unavailable(send_signal(&functions, caller, to, name, value)).await
    };
    let id = received.detached(sent).await?;
    Ok(Json(json!({ "id": id.to_string() })).into_response())
}

async fn send_signal(
    functions: &Functions,
    caller: Caller,
    to: Recipient,
    name: String,
    value: String,
) -> Result<Id, Refusal> {
    require_for_recipient(functions, &caller, &to).await?;
    Ok(functions.engine.send_signal(&to, &name, &value).await?)
}

/// Reads `/calls/ID` or `/FUNCTION/KEY`.
pub(super) fn recipient_in_path(functions: &Functions, function: String, key: String) -> Result<Recipient, Refusal> {
    match key.parse::<Id>() {
        Ok(id) if function == "calls" => Ok(Recipient::Call(id)),
        Err(error) if function == "calls" && functions.engine.handlers.is_keyed("calls").is_none() => Err(bad(error)),
        _ => Ok(Recipient::Key { function, key }),
    }
}

/// Checks the right to send signals and messages.
pub(super) async fn require_for_recipient(
    functions: &Functions,
    caller: &Caller,
    to: &Recipient,
) -> Result<(), Refusal> {
    match to {
        Recipient::Call(id) => caller.require_for_call(functions, Action::ResolvePromise, *id).await,
        Recipient::Key { function, .. } => caller.require_for_function(functions, Action::ResolvePromise, function),
    }
}

/// Describes the functions that the caller may call.
async fn describe(State(functions): State<Functions>, caller: Caller) -> Response {
    let mut served = functions.engine.handlers.functions();
    served.retain(|name, _| caller.require_for_function(&functions, Action::Call, name).is_ok());
    Json(openapi::describe(&served, functions.engine.handlers.version(), functions.access.requires_tokens()))
        .into_response()
}

impl Functions {
    /// The HTTP routes for callers, to which a program can add its own.
    ///
    /// | route | effect |
    /// |---|---|
    /// | `POST /FUNCTION`, `POST /FUNCTION/KEY` | runs the function on the JSON body, and returns its result |
    /// | `GET /calls/ID` | waits for a call's result |
    /// | `POST /calls/ID/cancel` | cancels a call |
    /// | `POST /promises/ID` | resolves a promise, with `{"done": VALUE}` or `{"fail": "why"}` |
    /// | `POST /calls/ID/signals/NAME`, `POST /FUNCTION/KEY/signals/NAME` | sends the JSON body as a signal |
    /// | `POST /calls/ID/messages/NAME`, `POST /FUNCTION/KEY/messages/NAME` | sends the JSON body as a message |
    /// | `GET /openapi.json` | describes these routes and their parameters in OpenAPI 3.1 |
    ///
    /// Names and keys are percent-encoded. An error has the body `{"error": "why"}`.
    ///
    /// The router has a fallback. Call [`Router::reset_fallback`] before you merge it with one that has its own.
    pub fn routes(&self) -> Router {
        let plain = async |State(functions): State<Self>, caller: Caller, path: Segments<_>, request: Request| {
            call(&functions, &caller, path?.0, None, request).await
        };
        let keyed = async |State(functions): State<Self>, caller: Caller, path: Segments<_>, request: Request| {
            let Path((function, key)) = path?;
            call(&functions, &caller, function, Some(key), request).await
        };
        // A keyed function may be named `calls`.
        let calls = async |State(functions): State<Self>, caller: Caller, path: Segments<_>, request: Request| {
            call(&functions, &caller, "calls".to_owned(), Some(path?.0), request).await
        };
        Router::new()
            .route("/{function}", post(plain))
            .route("/{function}/", post(plain))
            .route("/{function}/{key}", post(keyed))
            .route("/{function}/{key}/signals/{name}", post(signal))
            .route("/{function}/{key}/messages/{name}", post(super::messages::send_by_path))
            .route("/calls/{id}", get(result).post(calls))
            .route("/calls/{id}/cancel", post(cancel))
            .route("/_/{*rest}", any(not_an_admin_route))
            .route("/promises/{id}", post(promise))
            .route("/openapi.json", call_route("openapi.json").get(describe))
            .method_not_allowed_fallback(not_allowed)
            .fallback(not_found)
            .layer(map_response(async |response: Response| ([(header::CACHE_CONTROL, "no-store")], response)))
            .with_state(self.clone())
    }
}
