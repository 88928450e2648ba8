//! Responses whose whole body is in memory.

use http_body_util::Full;
use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};

/// A response with its whole body.
pub type Response = hyper::Response<Full<Bytes>>;

/// A response whose content type browsers will not second-guess.
pub fn new(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A plain text response.
pub fn text(status: StatusCode, body: impl Into<Bytes>) -> Response {
    new(status, "text/plain; charset=utf-8", body)
}

/// A response with the body `{"error": message}`.
pub fn error(status: StatusCode, message: &str) -> Response {
    new(status, "application/json", format!("{}\n", serde_json::json!({ "error": message })))
}
