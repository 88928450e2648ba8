//! Effects that call a function at an edge.

use std::sync::Arc;

use axum::http::{Request, StatusCode, header};
use bytes::Bytes;
use flexlog_service::http::client::{self, Client, error_chain};
use http_body_util::{BodyExt, Full, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::remote::endpoint::{CONNECT_TIMEOUT, parse_url};
use crate::{Ctx, Error, Run};

/// More than the largest reply of an edge.
const MAX_BYTES: usize = 512 << 10;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// A domain of functions near users, at the address of one of its edges.
///
/// ```no_run
/// # use flexlog_functions::{Ctx, Edge, Error};
/// async fn travel(ctx: Ctx, hotel: Edge) -> Result<String, Error> {
///     let booked = hotel.call(&ctx, "book", &["7", "0101"], "").await?;
///     if booked.status == 200 { Ok(booked.body) } else { Err(Error::failed(booked.body)) }
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Edge {
    url: String,
    client: Arc<Client>,
}

/// The reply of a function at an edge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EdgeReply {
    /// The HTTP status.
    pub status: u16,
    /// Bytes that are not UTF-8 are replaced.
    pub body: String,
}

impl Edge {
    /// The domain at a URL such as `http://127.0.0.1:8080/hotel`.
    ///
    /// # Errors
    /// The URL is invalid, or the root certificates for `https` cannot be loaded.
    pub fn new(url: &str) -> Result<Self, Error> {
        let uri = parse_url(url).map_err(Error::failed)?;
        let client = client::new(uri.scheme_str().unwrap_or_default(), CONNECT_TIMEOUT);
        let client = client.map_err(|error| Error::Failed(format!("{url}: {error}")))?;
        Ok(Self { url: url.trim_end_matches('/').to_owned(), client: Arc::new(client) })
    }

    /// An effect that posts `body` to a function. All tries have the same idempotency key, so within a day the function
    /// takes effect once. The effect is retried until an edge returns the function's reply, whatever its status, or 413
    /// for a request that is too large.
    ///
    /// A replay does not compare `args` and `body`, which may hold a fresh token. Tell several calls of one function
    /// apart with [`Run::arguments`].
    pub fn call(&self, ctx: &Ctx, function: &str, args: &[&str], body: impl Into<Bytes>) -> Run<EdgeReply> {
        let path = [&function].into_iter().chain(args).map(|text| format!("/{}", utf8_percent_encode(text, ESCAPED)));
        let url = format!("{}{}", self.url, path.collect::<String>());
        let (client, body) = (self.client.clone(), body.into());
        ctx.run(function, move |once| post(client.clone(), url.clone(), once, body.clone()))
    }
}

async fn post(client: Arc<Client>, url: String, once: String, body: Bytes) -> Result<EdgeReply, String> {
    let request = Request::post(&url).header("idempotency-key", once).header(header::CONTENT_TYPE, "application/json");
    let request = request.body(Full::from(body)).map_err(|error| format!("{url}: {error}"))?;
    let response = client.request(request).await.map_err(|error| format!("{url}: {}", error_chain(&error)))?;
    let (status, has_run) = (response.status(), response.headers().contains_key("flexlog-ran"));
    let body = Limited::new(response.into_body(), MAX_BYTES).collect().await.map_err(|error| error_chain(&*error))?;
    let body = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    // An error of the edge or a proxy may be transient, and after a 504 only a retry shows the outcome.
    let is_failure = status.is_client_error() || status.is_server_error();
    if !has_run && is_failure && status != StatusCode::PAYLOAD_TOO_LARGE {
        return Err(format!("{url} answered {status}: {body:.200}"));
    }
    Ok(EdgeReply { status: status.as_u16(), body })
}
