//! Reads the query, the headers and the body of a request.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Query;
use axum::http::{HeaderMap, StatusCode, Uri};
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_text::amount;
use flexlog_text::spelling::advice;
use futures::StreamExt;
use serde_json::value::RawValue;

use super::{Refusal, bad};

/// How much of an oversized body is read, so that its sender gets to read the response.
const MAX_READ: usize = 64 * MAX_RECORD_BYTES;
/// How long a client may stall while it sends a body. It holds one of a limited number of connections.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters of a query.
pub(crate) struct Parameters(HashMap<String, String>);

impl Parameters {
    /// Refuses parameters that are repeated or not among `known`.
    pub fn parse(uri: &Uri, known: &[&str]) -> Result<Self, Refusal> {
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|error| bad(error.body_text()))?;
        let mut parameters = HashMap::new();
        for (name, value) in pairs {
            if !known.contains(&&*name) {
                return Err(bad(format!("unknown parameter '{name}' in the query: {}", advice(&name, known))));
            }
            if parameters.contains_key(&name) {
                return Err(bad(format!("the query has '{name}' twice: remove one")));
            }
            parameters.insert(name, value);
        }
        Ok(Self(parameters))
    }

    /// A parameter's value, unless it is empty, as a form sends its blank fields.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Whether the response is the call's result, and not only its id.
    pub fn waits(&self) -> Result<bool, Refusal> {
        let Some(wait) = self.0.get("wait") else { return Ok(true) };
        amount::flag(wait).ok_or_else(|| bad(format!("invalid wait={wait}: expected yes or no")))
    }

    pub fn delay(&self) -> Result<Option<Duration>, Refusal> {
        let seconds = self.0.get("after").map(|after| amount::seconds(after)).transpose();
        let seconds = seconds.map_err(|why| bad(format!("after: {why}")))?;
        Ok(seconds.map(|seconds| Duration::from_secs(seconds.get())))
    }
}

/// Whether the query has `strict=yes`. Other parameters are allowed, since webhooks add their own.
pub(super) fn is_strict(uri: &Uri) -> Result<bool, Refusal> {
    let value = uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("strict="));
    let Some(value) = value else { return Ok(false) };
    amount::flag(value).ok_or_else(|| bad(format!("invalid strict={value}: expected yes or no")))
}

pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, Refusal> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(bad("the request has two Idempotency-Keys: send one"));
    }
    match std::str::from_utf8(value.as_bytes()) {
        Ok("") => Err(bad("the Idempotency-Key is empty: send a text that no other call has, or omit the header")),
        Ok(key) => Ok(Some(key)),
        Err(_) => Err(bad("the Idempotency-Key is not valid UTF-8: send it in that encoding")),
    }
}

/// The body, which must be JSON; `null` if it is empty.
pub(crate) async fn json_body(body: Body) -> Result<String, Refusal> {
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    let mut length = 0;
    let stalled = |_| bad(format!("the body stalled for {} s: send the request again", BODY_TIMEOUT.as_secs()));
    while let Some(chunk) = tokio::time::timeout(BODY_TIMEOUT, chunks.next()).await.map_err(stalled)? {
        let chunk = chunk.map_err(|error| bad(format!("the body is incomplete ({error}): send the request again")))?;
        length += chunk.len();
        if length > MAX_READ {
            break;
        }
        if length <= MAX_RECORD_BYTES {
            bytes.extend_from_slice(&chunk);
        }
    }
    if length > MAX_RECORD_BYTES {
        let why = format!("the body exceeds {MAX_RECORD_BYTES} bytes: store it elsewhere, and send a reference");
        return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, why));
    }
    if bytes.is_empty() {
        return Ok("null".to_owned());
    }
    let json: Box<RawValue> = serde_json::from_slice(&bytes).map_err(|error| invalid_json("the body", &error))?;
    Ok(json.get().to_owned())
}

pub(crate) fn invalid_json(what: &str, error: &serde_json::Error) -> Refusal {
    bad(format!("{what} is not valid JSON ({error}): a string needs quotes, as in \"ann\""))
}
