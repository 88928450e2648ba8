//! Turns an HTTP request into the input of a call.

use std::borrow::Cow;
use std::net::SocketAddr;

use flexlog_edge::http::{HttpRequest, IDEMPOTENCY_KEY};
use flexlog_edge::limits::INPUT_BYTES;
use flexlog_edge::{Input, Reply};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;

use super::routes::Target;

/// The length of an idempotency key. Without credentials, a key and its request get the reply, so it must be hard to
/// guess.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 16..=255;

pub(super) fn too_large() -> Reply {
    let why =
        format!("path, headers and body have more than {INPUT_BYTES} bytes: put large things into an object store");
    Reply::error(413, why)
}

/// Decodes a segment of the path. It may become part of a key, so two different ones must not decode alike.
fn decode(text: &str) -> Result<String, Reply> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| Reply::error(400, "the path is not UTF-8: percent-encode it as UTF-8"))
}

/// Decodes a name or value of the query as browsers do: bytes that are not UTF-8 are replaced.
fn decode_parameter(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// The time, the seed and the random bits are chosen here, once, so that every run sees the same values.
pub(super) fn input(head: &Parts, client: SocketAddr, target: &Target<'_>, body: &[u8]) -> Result<Input, Reply> {
    let args = target.args.iter().map(|arg| decode(arg)).collect::<Result<Vec<_>, _>>()?;
    let idempotency_key = head.headers.get(IDEMPOTENCY_KEY).map(HeaderValue::as_bytes);
    if idempotency_key.is_some_and(|key| !KEY_BYTES.contains(&key.len())) {
        return Err(Reply::error(400, "an Idempotency-Key has 16 to 255 bytes: take a new UUID for each request"));
    }
    let pairs = head.uri.query().unwrap_or("").split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let query: Vec<_> = pairs.map(|(name, value)| (decode_parameter(name), decode_parameter(value))).collect();
    let values: Vec<Cow<'_, str>> =
        head.headers.iter().map(|(_, value)| String::from_utf8_lossy(value.as_bytes())).collect();
    // A listener on `[::]` sees an IPv4 client as an IPv6 address.
    let client = SocketAddr::new(client.ip().to_canonical(), client.port()).to_string();

    let mut request = HttpRequest::default();
    request.time = crate::date();
    request.seed = rand::random();
    // The thread's generator is cryptographic, and the operating system seeds it.
    request.random = Some(rand::random());
    request.method = head.method.as_str();
    request.args = args.iter().map(String::as_str).collect();
    request.query = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    request.headers = head.headers.iter().zip(&values).map(|((name, _), value)| (name.as_str(), &**value)).collect();
    // The host of an absolute target overrides the header (RFC 9112, 3.2.2), and has chosen the route.
    if let Some(authority) = head.uri.authority() {
        request.headers.retain(|(name, _)| *name != "host");
        request.headers.push(("host", authority.as_str()));
    }
    request.body = body;
    request.origin.target = Some(head.uri.path_and_query().map_or("", |target| target.as_str()));
    request.origin.client = Some(&client);
    request.origin.routed_host = target.host.as_deref();
    request.input(&target.function, idempotency_key).ok_or_else(too_large)
}
