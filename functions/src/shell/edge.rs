//! Steps that call a function at an edge.

use std::sync::Arc;

use axum::http::{Request, StatusCode, header};
use bytes::Bytes;
use flexlog_service::http::client::{Client, error_chain};
use http_body_util::{BodyExt, Full, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::remote::http_client;
use crate::{Ctx, Error, Run};

/// More than an edge replies.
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

/// What a function at an edge has replied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EdgeReply {
    /// Of HTTP.
    pub status: u16,
    /// Bytes that are not UTF-8 are replaced.
    pub body: String,
}

impl Edge {
    /// The domain at a URL such as `http://127.0.0.1:8080/hotel`.
    ///
    /// # Errors
    /// It is no such URL.
    pub fn new(url: &str) -> Result<Self, Error> {
        let (_, client) = http_client(url).map_err(Error::failed)?;
        Ok(Self { url: url.trim_end_matches('/').to_owned(), client: Arc::new(client) })
    }

    /// A step that posts `body` to a function. The function takes effect once, however often the step is tried within a day: all
    /// tries have the step's idempotency key. It is tried until an edge gives the function's reply, whatever status that has,
    /// or 413 for a request that is too large.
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
    // What an edge or a proxy says by itself may pass, and after a 504 only a retry tells what has happened.
    let is_failure = status.is_client_error() || status.is_server_error();
    if !has_run && is_failure && status != StatusCode::PAYLOAD_TOO_LARGE {
        return Err(format!("{url} answered {status}: {body:.200}"));
    }
    Ok(EdgeReply { status: status.as_u16(), body })
}
