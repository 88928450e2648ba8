//! Responses for `/health` and `/ready`.

use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use serde_json::json;

use super::response::{self, Response};

/// Status 200 or 503 with the given JSON body. Caches must not store it.
pub fn with_body(is_ok: bool, json: String) -> Response {
    let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut response = response::new(status, "application/json", json);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Status 200 with `{"ok": true}`, or, if there is a problem, 503 with `{"ok": false, "why": problem}`.
pub fn response(problem: Option<String>) -> Response {
    match problem {
        None => with_body(true, json!({ "ok": true }).to_string()),
        Some(why) => with_body(false, json!({ "ok": false, "why": why }).to_string()),
    }
}

/// A request extension that marks a probe under an unknown host name. It must not reach a user's code.
#[derive(Clone, Copy, Debug)]
pub struct ForeignProbe;

/// The response to such a probe, which a page of another site may be able to read: the status without its reasons.
pub fn without_reasons(status: StatusCode) -> Response {
    let mut response = with_body(true, json!({ "ok": status.is_success() }).to_string());
    *response.status_mut() = status;
    response
}
