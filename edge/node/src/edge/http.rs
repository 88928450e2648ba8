//! The users' port: turns a request into a call, and the call's end into a response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flexlog_edge::Reply;
use flexlog_edge::edge::{self, End};
use flexlog_edge::limits::INPUT_BYTES;
use flexlog_service::freeze::Receipt;
use flexlog_service::http::health;
use flexlog_service::http::response::{self, Response};
use flexlog_service::http::server::{Closing, Config, WhenFull};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode};
use tokio::time::Instant;

use super::Node;
use super::domains::Domains;
use super::input::{input, too_large};
use super::routes::Target;

/// The default of `--connections`.
pub(super) const CONNECTIONS: usize = 4096;
/// The time for a request's head, and so for an idle connection; for its body; and for discarding a refused one.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The header that says where the committed run took place.
pub(super) const RAN: &str = "flexlog-ran";
/// The headers that a function cannot set.
const RESERVED: [&str; 6] = ["connection", "content-length", "trailer", "transfer-encoding", "upgrade", RAN];

/// Accepts every origin: an edge is public, and its functions see that header.
pub(super) fn default_config() -> Config {
    Config { connections: CONNECTIONS, when_full: WhenFull::Close, idle_timeout: READ_TIMEOUT, ..Config::default() }
}

/// Shutdown waits as long as a call can take, including the search for its domain.
pub(super) fn closing() -> Closing {
    let limits = edge::Config::default();
    let mut closing = Closing::default();
    closing.shutdown_timeout = limits.leader_timeout + limits.call_timeout;
    closing.linger = Some(READ_TIMEOUT);
    closing
}

pub(super) struct Frontend {
    pub(super) node: Arc<Node>,
    pub(super) domains: Arc<Domains>,
    pub(super) is_stopping: AtomicBool,
}

impl Frontend {
    pub(super) async fn respond(&self, request: Request<Incoming>, client: SocketAddr) -> Response {
        let (head, body) = request.into_parts();
        // The body is read even if the request is refused, so that the connection stays usable.
        let body = read(body).await;
        let is_unread = body.is_err();
        let mut response = self.dispatch(&head, body, client).await;
        let headers = response.headers_mut();
        if is_unread {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let is_from_function = headers.contains_key(RAN);
        self.node.options.cors.apply(&head, headers, is_from_function);
        response
    }

    async fn dispatch(&self, head: &Parts, body: Result<Bytes, Reply>, client: SocketAddr) -> Response {
        if let Some(response) = self.node.options.cors.preflight(head) {
            return response;
        }
        let target = match head.extensions.get::<health::ForeignProbe>() {
            Some(_) => Err("an unknown host has no routes"),
            None => self.node.router.resolve(head),
        };
        // No domain's name contains `~`. The plain paths yield to routes.
        let answer = match (head.uri.path(), target, body) {
            ("/~health", ..) | ("/health", Err(_), _) => return health::response(None),
            ("/~ready", ..) | ("/ready", Err(_), _) => return health::response(self.why_not_ready().await),
            (_, Err(why), _) => Err(Reply::error(404, why)),
            (_, _, Err(refusal)) => Err(refusal),
            (_, Ok(target), Ok(body)) => self.call(head, client, &target, &body).await,
        };
        match answer {
            Ok((reply, ran)) => response(reply, Some(ran)),
            Err(refusal) => response(refusal, None),
        }
    }

    async fn why_not_ready(&self) -> Option<String> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Some("it is stopping".to_owned());
        }
        self.domains.why_not_ready().await.map(str::to_owned)
    }

    /// Returns the function's reply and where it ran, or else the edge's own error.
    async fn call(
        &self,
        head: &Parts,
        client: SocketAddr,
        target: &Target<'_>,
        body: &[u8],
    ) -> Result<(Reply, &'static str), Reply> {
        let input = input(head, client, target, body)?;
        let Target { domain, function, .. } = target;
        let started = Instant::now();
        let no_primary = || Reply::error(503, "the primary is away, and nothing was written: try again");
        let no_domain = || Reply::error(404, "there is no such domain: `flexlog-edge deploy` makes one");
        let link = self.domains.link(domain).await.map_err(|_| no_primary())?.ok_or_else(no_domain)?;
        let receipt = head.extensions.get::<Receipt>();
        if receipt.is_some_and(Receipt::is_late) {
            return Err(Reply::error(
                503,
                "this edge was paused while the call waited, and nothing was written: try again",
            ));
        }
        let (end, answer) = match link.call(input, receipt.cloned()).await {
            End::Valid(reply) | End::Ran(reply) if reply.is_refusal() => ("refused", Err(reply)),
            End::Valid(reply) => ("valid", Ok((reply, "edge"))),
            End::Ran(reply) => ("ran", Ok((reply, "primary"))),
            _ if link.is_deleted() => return Err(no_domain()),
            End::Busy => {
                ("busy", Err(Reply::error(503, "too many calls are in flight, and nothing was written: try again")))
            }
            End::NoLeader => ("away", Err(no_primary())),
            End::Unknown => {
                let why = "the primary has not answered, and the call may have happened: send it again if it has an \
                           Idempotency-Key";
                ("unknown", Err(Reply::error(504, why)))
            }
        };
        let metrics = &self.node.metrics;
        let function = link.label(function);
        metrics.calls.with_label_values(&[domain.as_str(), function, end]).inc();
        metrics.call_seconds.with_label_values(&[domain.as_str(), function]).observe(started.elapsed().as_secs_f64());
        answer
    }
}

async fn read(body: Incoming) -> Result<Bytes, Reply> {
    // Before the first read, which would answer `Expect: 100-continue`.
    if body.size_hint().lower() > INPUT_BYTES as u64 {
        return Err(too_large());
    }
    match tokio::time::timeout(READ_TIMEOUT, Limited::new(body, INPUT_BYTES).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(_)) | Err(_) => Err(Reply::error(400, "the body is incomplete: send the request again")),
    }
}

fn response(Reply { status, headers, body }: Reply, ran: Option<&'static str>) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = response::text(status, Bytes::copy_from_slice(&body));
    let own = headers.into_iter().filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
    let own = own.filter(|(name, _): &(HeaderName, HeaderValue)| !RESERVED.contains(&name.as_str()));
    response.headers_mut().extend(own.collect::<header::HeaderMap>());
    if let Some(ran) = ran {
        response.headers_mut().insert(RAN, HeaderValue::from_static(ran));
    }
    response
}
