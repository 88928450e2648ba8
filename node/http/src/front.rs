//! What every request passes before its route: the check of its origin, its caller, and the reading of its body.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use flexlog_service::http::origin::{Policy, Refusal};
use flexlog_service::http::server::Connection;
use http_body_util::BodyExt as _;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::time::timeout;

use crate::call::{Admitted, Call};
use crate::caller::{Caller, Callers};
use crate::problem::{Code, Problem};
use crate::share::Buffer;
use crate::{Config, Limits, OPENAPI, append, colors, follow, read};

/// The largest body: the largest append in base64 fits.
const MAX_BODY_BYTES: usize = 8 << 20;
/// The most bytes of a refused body that are read and dropped. A caller that is still sending would lose the answer to a reset.
const MAX_DISCARDED_BYTES: usize = 64 << 20;
const OPENAPI_PATH: &str = "/v1/openapi.json";

fn routes() -> Router {
    Router::new()
        .route("/v1/colors", get(colors::list))
        .route(
            "/v1/colors/{color}",
            get(colors::get).put(colors::create).patch(colors::set_retention).delete(colors::delete),
        )
        .route("/v1/colors/{color}/records", post(append::one).get(read::page))
        .route("/v1/colors/{color}/records/{number}", get(read::one))
        .route("/v1/colors/{color}/lines", post(append::lines))
        .route("/v1/colors/{color}/batch", post(append::batch))
        .route("/v1/colors/{color}/tail", get(read::tail))
        .route("/v1/colors/{color}/follow", get(follow::follow))
        .route("/v1/colors/{color}/trim", post(colors::trim))
        .route("/v1/atomic", post(append::atomic::append))
        .route("/v1/status", get(status))
        .route(OPENAPI_PATH, get(async || ([(header::CONTENT_TYPE, "application/json")], OPENAPI)))
}

async fn status(call: Call) -> Result<Response, Problem> {
    call.query(&[])?;
    call.answer(&call.caller.status().await?)
}

pub(crate) struct Front {
    pub(crate) callers: Callers,
    router: TowerToHyperService<Router>,
    policy: Policy,
    limits: Limits,
}

impl Front {
    pub(crate) fn new(Config { node, routes: more, tls, hosts, limits }: Config, is_loopback: bool) -> Self {
        let no_route = async |uri: Uri| Problem::new(Code::NO_ROUTE, format!("there is nothing at {}", uri.path()));
        let wrong_method = async |method: Method, uri: Uri| {
            Problem::new(Code::METHOD_NOT_ALLOWED, format!("{} does not take {method}", uri.path()))
        };
        let router = routes().merge(more).fallback(no_route).method_not_allowed_fallback(wrong_method);
        // With TLS the certificate says which names are the node's. Beyond loopback everybody can reach it under any.
        let hosts = (is_loopback && tls.is_none()).then_some(hosts);
        let policy = Policy { hosts, origins: Some(Vec::new()) };
        Self { callers: Callers::new(node, &limits), router: TowerToHyperService::new(router), policy, limits }
    }

    pub(crate) async fn answer(&self, request: Request<Body>, connection: &Arc<Connection>) -> Response {
        let (mut head, mut body) = request.into_parts();
        let mut is_sending = !head.headers.contains_key(header::EXPECT);
        let mut response = match self.admit(&head, &mut body, &mut is_sending, connection).await {
            Ok(None) => self.route(head, connection).await,
            Ok(Some(admitted)) => {
                let caller = Arc::clone(&admitted.caller);
                head.extensions.insert(admitted);
                let response = self.route(head, connection).await;
                if response.status() == StatusCode::UNAUTHORIZED {
                    self.callers.forget(&caller);
                }
                response
            }
            Err(problem) => {
                if is_sending && !problem.is(Code::BODY_TIMEOUT) {
                    // The answer is the same whether the body ends or not.
                    let _ = timeout(self.limits.body, discard(body)).await;
                }
                problem.into_response()
            }
        };
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        response
    }

    async fn route(&self, head: Parts, connection: &Arc<Connection>) -> Response {
        let _busy = connection.busy();
        let Ok(response) = self.router.call(Request::from_parts(head, Body::empty())).await;
        response
    }

    /// The caller and the body of a request to the log; `None` for other requests. Sets `is_sending` once it asks for the body.
    async fn admit(
        &self,
        head: &Parts,
        body: &mut Body,
        is_sending: &mut bool,
        connection: &Arc<Connection>,
    ) -> Result<Option<Admitted>, Problem> {
        self.policy.check(head).map_err(forbidden)?;
        if !head.uri.path().starts_with("/v1/") || head.uri.path() == OPENAPI_PATH {
            return Ok(None);
        }
        let caller = self.callers.get(token(&head.headers)?).await?;
        if head.headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
            return Err(Problem::new(Code::UNSUPPORTED_ENCODING, "the node does not decompress bodies"));
        }
        if body.size_hint().lower() > MAX_BODY_BYTES as u64 {
            return Err(too_large());
        }
        *is_sending = true;
        let buffer = timeout(self.limits.body, read_body(body, &caller)).await.map_err(|_| {
            Problem::new(Code::BODY_TIMEOUT, format!("the body did not come within {} s", self.limits.body.as_secs()))
        })??;
        let (body, room) = buffer.split();
        let (_taken, heartbeat) = (Arc::new((caller.requests.take(1)?, room)), self.limits.idle / 4);
        Ok(Some(Admitted { caller, connection: Arc::clone(connection), heartbeat, body, _taken }))
    }
}

fn token(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let Some(value) = headers.get(header::AUTHORIZATION) else { return Ok(None) };
    match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        _ => Err(Problem::unauthenticated("the header Authorization has no bearer token: is a variable not set?")),
    }
}

fn forbidden(refusal: Refusal) -> Problem {
    match refusal {
        Refusal::UnknownHost(host) => {
            Problem::new(Code::UNKNOWN_HOST, format!("this node does not answer to the name '{host}'"))
        }
        Refusal::CrossOrigin => Problem::new(Code::CROSS_ORIGIN, "a page of another origin sent this request"),
    }
}

fn too_large() -> Problem {
    Problem::new(Code::TOO_LARGE, format!("the body has more than {MAX_BODY_BYTES} bytes"))
}

async fn read_body(body: &mut Body, caller: &Caller) -> Result<Buffer, Problem> {
    let mut buffer = Buffer::default();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Problem::bad_request(format!("the body cannot be read: {error}")))?;
        let Some(bytes) = frame.data_ref() else { continue };
        if buffer.as_ref().len() + bytes.len() > MAX_BODY_BYTES {
            return Err(too_large());
        }
        buffer.extend(bytes, &caller.bodies)?;
    }
    Ok(buffer)
}

async fn discard(mut body: Body) {
    let mut bytes = 0;
    while bytes < MAX_DISCARDED_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        bytes += frame.data_ref().map_or(0, bytes::Bytes::len);
    }
}
