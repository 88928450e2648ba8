//! The steps that all routes share: checking the origin, identifying the caller, and reading the body.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use flexlog_service::http::health;
use flexlog_service::http::origin::{Policy, Refusal};
use flexlog_service::http::server::Connection;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::time::timeout;

use crate::call::{Admitted, Call, Query};
use crate::caller::{Callers, MAX_REQUESTS};
use crate::late::promptly;
use crate::problem::{Code, Problem};
use crate::{Config, Limits, Node, OPENAPI, append, body, colors, cors, follow, metrics, path, read};

const OPENAPI_PATH: &str = "/v1/openapi.json";

fn routes() -> Router {
    Router::new()
        .route("/v1/colors", get(colors::list))
        .route(
            "/v1/colors/{color}",
            get(colors::get)
                .put(|call: Call| promptly(call, colors::create))
                .patch(|call: Call| promptly(call, colors::set_retention))
                .delete(|call: Call| promptly(call, colors::delete)),
        )
        .route("/v1/colors/{color}/records", post(append::one).get(read::page))
        .route("/v1/colors/{color}/records/{number}", get(read::one))
        .route("/v1/colors/{color}/lines", post(append::lines))
        .route("/v1/colors/{color}/batch", post(append::batch))
        .route("/v1/colors/{color}/tail", get(read::tail))
        .route("/v1/colors/{color}/follow", get(follow::follow))
        .route("/v1/colors/{color}/trim", post(|call: Call| promptly(call, colors::trim)))
        .route("/v1/colors/{color}/labels", post(|call: Call| promptly(call, colors::replace_labels)))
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
    node: Arc<dyn Node>,
    policy: Policy,
    is_loopback: bool,
    limits: Limits,
}

impl Front {
    pub(crate) fn new(Config { node, routes: more, tls, hosts, origins, limits }: Config, is_loopback: bool) -> Self {
        let no_route = async |uri: Uri| Problem::new(Code::NO_ROUTE, format!("there is no route {}", uri.path()));
        let wrong_method = async |method: Method, uri: Uri| {
            Problem::new(Code::METHOD_NOT_ALLOWED, format!("{} does not take {method}", uri.path()))
        };
        let router = routes().merge(more).fallback(no_route).method_not_allowed_fallback(wrong_method);
        // With TLS the certificate restricts the names.
        let hosts = (tls.is_none() && !hosts.is_empty()).then_some(hosts);
        let policy = Policy { hosts, origins: Some(origins) }.for_listener(is_loopback, tls.is_some());
        Self {
            callers: Callers::new(Arc::clone(&node), &limits),
            node,
            router: TowerToHyperService::new(router),
            policy,
            is_loopback,
            limits,
        }
    }

    pub(crate) async fn answer(&self, request: Request<Body>, connection: &Arc<Connection>) -> Response {
        let (mut head, body) = request.into_parts();
        if let Some(uri) = path::encode_slashes(&head.method, &head.uri) {
            head.uri = uri;
        }
        let method = head.method.clone();
        let uri = head.uri.clone();
        let token = token(&head).unwrap_or_default();
        let is_event_source = follow::is_event_source(&head);
        let origin = cors::listed_origin(&head, self.policy.origins.as_deref().unwrap_or_default());
        let mut response = match origin.as_ref().and_then(|_| cors::preflight(&head)) {
            Some(preflight) => preflight,
            None => self.dispatch(head, body, connection).await,
        };
        if uri.path().starts_with("/v1/") {
            let status = response.status().as_u16();
            let color = path::color(&uri);
            self.node.audit(token.as_deref(), connection.peer().ip(), method.as_str(), color.as_deref(), status);
            metrics::count_response(response.status());
        }
        if is_event_source {
            response = follow::retry_as_stream(response).await;
        }
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        if let Some(origin) = origin {
            cors::allow(origin, headers);
        }
        response
    }

    async fn dispatch(&self, mut head: Parts, mut body: Body, connection: &Arc<Connection>) -> Response {
        if self.policy.is_foreign_probe(&head) {
            let response = self.route(head, connection).await;
            // Beyond loopback the reasons are public, and scripts read them under any name.
            return if self.is_loopback {
                health::without_reasons(response.status()).into_response()
            } else {
                response
            };
        }
        let mut is_sending = !head.headers.contains_key(header::EXPECT);
        match self.admit(&head, &mut body, &mut is_sending, connection).await {
            Ok(None) => self.route(head, connection).await,
            Ok(Some(admitted)) => {
                let caller = Arc::clone(&admitted.caller);
                head.extensions.insert(admitted);
                let is_read = head.method == Method::GET;
                let mut response = self.route(head, connection).await;
                if is_read && let Ok(cluster) = caller.reader.client.cluster().to_string().try_into() {
                    response.headers_mut().insert("flexlog-cluster", cluster);
                }
                if response.status() == StatusCode::UNAUTHORIZED {
                    self.callers.forget(&caller);
                }
                response
            }
            Err(problem) => {
                if is_sending && !problem.is(Code::BODY_TIMEOUT) {
                    // The response is the same whether or not the body ends in time.
                    let _ = timeout(self.limits.body, body::discard(body)).await;
                }
                problem.into_response()
            }
        }
    }

    async fn route(&self, head: Parts, connection: &Arc<Connection>) -> Response {
        let _busy = connection.busy();
        let Ok(response) = self.router.call(Request::from_parts(head, Body::empty())).await;
        response
    }

    /// Identifies the caller and reads the body. Returns `None` for routes that do not use the log. Sets `is_sending`
    /// when it starts to read, which triggers `100 Continue`.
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
        let caller = self.callers.get(token(head)?.as_deref()).await?;
        let reader = body::Reader::new(head, body)?;
        *is_sending = true;
        let buffer = timeout(self.limits.body, reader.read(body, &caller.shares.bodies)).await.map_err(|_| {
            Problem::new(Code::BODY_TIMEOUT, format!("the body did not arrive within {} s", self.limits.body.as_secs()))
        })??;
        let (body, memory) = buffer.split();
        // Followers have slots of their own. They need a request's too if both together could fill all connections.
        let is_follower = head.method == Method::GET && body.is_empty() && is_follow_path(head.uri.path());
        let needs_slot = !is_follower || self.limits.connections.saturating_sub(self.limits.followers) < MAX_REQUESTS;
        let _reserved = Arc::new((needs_slot.then(|| caller.shares.requests.take(1)).transpose()?, memory));
        let heartbeat = self.limits.pace() / 4;
        Ok(Some(Admitted { caller, connection: Arc::clone(connection), heartbeat, body, _reserved }))
    }
}

/// A color may itself be named `follow`.
fn is_follow_path(path: &str) -> bool {
    path.strip_prefix("/v1/colors/").and_then(|rest| rest.split_once('/')).is_some_and(|(_, end)| end == "follow")
}

/// The request's token. A follower may pass it in the query, because `EventSource` cannot set headers.
fn token(head: &Parts) -> Result<Option<String>, Problem> {
    let in_header = bearer_token(head)?.map(str::to_owned);
    if !head.uri.path().ends_with("/follow") {
        return Ok(in_header);
    }
    let non_empty = |text: &str| Some(text.trim().to_owned()).filter(|token| !token.is_empty());
    match (in_header, Query::only(&head.uri, "access_token").parsed("access_token", "a token", non_empty)?) {
        (Some(_), Some(_)) => Err(Problem::bad_request("access_token and a bearer token exclude each other")),
        (in_header, in_query) => Ok(in_header.or(in_query)),
    }
}

fn bearer_token(head: &Parts) -> Result<Option<&str>, Problem> {
    let Some(value) = head.headers.get(header::AUTHORIZATION) else { return Ok(None) };
    match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        // Other schemes, such as Basic, are meant for a proxy.
        Some(_) => Ok(None),
        None => Err(Problem::unauthenticated("the header Authorization has no bearer token: is a variable not set?")),
    }
}

fn forbidden(refusal: Refusal) -> Problem {
    match refusal {
        Refusal::UnknownHost(host) => Problem::new(Code::UNKNOWN_HOST, format!("unknown host '{host}'")),
        Refusal::CrossOrigin => Problem::new(Code::CROSS_ORIGIN, "a page of another origin sent this request"),
    }
}
