//! The HTTP client below `object_store`.
//!
//! It replaces the built-in one for three reasons: a timeout must grow with the size of an upload, a conditional write
//! must be retried after a timeout too, and an error must not quote a URL or a body, which may contain a token.

use std::cell::Cell;
use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use hyper_rustls::ConfigBuilderExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::{Client, NoProxy, Proxy, Url};
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;

use super::response;
use crate::Environment;
use crate::error::{ErrorKind, Failure};
use crate::location::Provider;

/// The slowest upload that does not time out, in bytes a second.
const MIN_UPLOAD_RATE: u64 = 128 << 10;
/// Amazon S3 closes an idle connection after about 20 s.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a service that has never responded is retried. Its address is probably wrong.
const FIRST_CONTACT: Duration = Duration::from_secs(12);
/// A call that has failed for this long is logged.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// The credential services of instances and containers, which no proxy can reach.
const LINK_LOCAL: &str = "169.254.0.0/16,fd00:ec2::/32,metadata.google.internal";
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

tokio::task_local! {
    /// When the first request of the current call that failed transiently was sent.
    static FAILING_SINCE: Cell<Option<Instant>>;
}

/// Groups the requests of `call`, which are retries of one another.
pub(super) fn as_one_call<F: Future>(call: F) -> impl Future<Output = F::Output> {
    FAILING_SINCE.scope(Cell::new(None), call)
}

/// Whether a request of the current call has failed transiently.
pub(super) fn was_retried() -> bool {
    FAILING_SINCE.try_with(|since| since.get().is_some()).unwrap_or(false)
}

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: Client,
    provider: Provider,
    timeout: Duration,
    has_responded: Arc<AtomicBool>,
}

impl Transport {
    /// `endpoint` is `None` for the provider's own service.
    pub(super) fn new(
        provider: Provider,
        endpoint: Option<&str>,
        timeout: Duration,
        env: &Environment,
    ) -> Result<Self, Failure> {
        let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
        let tls = tls_config(is_plain).map_err(|error| {
            let next = "Install ca-certificates, or name the service's CA in SSL_CERT_FILE";
            Failure::new(ErrorKind::Refused, format!("cannot load the root certificates ({error})"), next)
        })?;
        let mut builder = Client::builder()
            .tls_backend_preconfigured(tls)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(timeout)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .no_proxy();
        for scheme in ["http", "https"] {
            if let Some(proxy) = proxy_for(scheme, env)? {
                builder = builder.proxy(proxy);
            }
        }
        let refused = |error| Failure::new(ErrorKind::Refused, root_cause(&error), "Check the proxy variables");
        Ok(Self { client: builder.build().map_err(refused)?, provider, timeout, has_responded: Arc::default() })
    }

    /// Sends a request once, and reads the whole response.
    async fn exchange(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, Box<dyn Error + Send + Sync>> {
        let len = request.body().len() as u64;
        if [Method::PUT, Method::POST].contains(request.method()) {
            // Services require it for an empty body too.
            request.headers_mut().insert(CONTENT_LENGTH, len.into());
        }
        let limit = self.timeout.saturating_add(Duration::from_secs(len / MIN_UPLOAD_RATE));
        let redact = reqwest::Error::without_url;
        let response = timeout(limit, self.client.execute(request.try_into().map_err(redact)?)).await;
        let mut response = response.map_err(|_| format!("no answer within {limit:?}"))?.map_err(redact)?;
        self.has_responded.store(true, Ordering::Relaxed);
        let mut body = Vec::new();
        let stalled = |_| format!("its answer stalled for {:?}", self.timeout);
        while let Some(chunk) = timeout(self.timeout, response.chunk()).await.map_err(stalled)?.map_err(redact)? {
            body.extend_from_slice(&chunk);
        }
        Ok(Response::<reqwest::Body>::from(response).map(|_| body.into()))
    }

    /// The failure of a request that got no response.
    fn unanswered(&self, request: &Parts, error: &(dyn Error + 'static)) -> Failure {
        let cause = format!("{}: {}", response::origin(request), root_cause(error));
        if is_invalid_certificate(error) {
            // A service that has responded before may be in the middle of replacing its certificate.
            let kind =
                if self.has_responded.load(Ordering::Relaxed) { ErrorKind::Transient } else { ErrorKind::Refused };
            let next = "Name the service's CA in SSL_CERT_FILE, and check the hosts and dates of its certificate";
            return Failure::new(kind, cause, next);
        }
        if response::is_for_role(self.provider, request) {
            return Failure::new(ErrorKind::Transient, cause, response::ROLE_ADVICE);
        }
        let variable = self.provider.endpoint_variable();
        let next = format!("Check that the service runs and can be reached ({variable}, proxy variables)");
        Failure::new(ErrorKind::Transient, cause, &next)
    }

    /// Wraps a failure in the kind of error that `object_store` retries, or in one that it does not.
    fn report(&self, failure: Failure, sent: Instant) -> HttpError {
        if failure.kind != ErrorKind::Transient {
            return HttpError::new(HttpErrorKind::Unknown, failure);
        }
        let since = FAILING_SINCE.try_with(Cell::get).ok().flatten().unwrap_or(sent);
        let _ = FAILING_SINCE.try_with(|cell| cell.set(Some(since)));
        if since.elapsed() > FIRST_CONTACT && !self.has_responded.load(Ordering::Relaxed) {
            return HttpError::new(HttpErrorKind::Unknown, failure);
        }
        if since.elapsed() > WARN_AFTER {
            tracing::warn!("waiting for the object store: {failure}");
        }
        HttpError::new(HttpErrorKind::Request, failure)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        // The bucket and the credential service each get a client.
        Ok(HttpClient::new(Self { has_responded: Arc::default(), ..self.clone() }))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let sent = Instant::now();
        let outcome = match self.exchange(Request::from_parts(head.clone(), body)).await {
            Ok(received) => response::check(self.provider, &head, received),
            Err(error) => Err(self.unanswered(&head, &*error)),
        };
        outcome.map(|response| response.map(Into::into)).map_err(|failure| self.report(failure, sent))
    }
}

/// A plain HTTP endpoint works on a machine without root certificates. Its credential service may still use them.
#[allow(deprecated, reason = "`ring` has no post-quantum key exchange, but builds with cargo alone")]
fn tls_config(is_plain: bool) -> Result<ClientConfig, Box<dyn Error>> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?;
    let builder = match builder.clone().with_native_roots() {
        Err(_) if is_plain => builder.with_root_certificates(RootCertStore::empty()),
        loaded => loaded?,
    };
    Ok(builder.with_no_client_auth())
}

/// The proxy that `env` sets for URLs with this scheme.
fn proxy_for(scheme: &str, env: &Environment) -> Result<Option<Proxy>, Failure> {
    let variable = |name: &str| env.get(name).or_else(|| env.get(&name.to_ascii_uppercase()));
    let name = format!("{scheme}_proxy");
    let excluded = variable("no_proxy").unwrap_or(LINK_LOCAL);
    let Some(address) = variable(&name).filter(|_| excluded != "*") else { return Ok(None) };
    let invalid = || {
        let cause = format!("{} is not a valid proxy", name.to_ascii_uppercase());
        Failure::new(ErrorKind::Invalid, cause, "Set it to http://HOST:PORT, or set NO_PROXY=*")
    };
    let address = if address.contains("://") { address.to_owned() } else { format!("http://{address}") };
    let url = Url::parse(&address).map_err(|_| invalid())?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let mut direct = vec![excluded, LINK_LOCAL];
    if !is_local {
        direct.push(LOOPBACK);
    }
    let proxy = if scheme == "http" { Proxy::http(url) } else { Proxy::https(url) };
    Ok(Some(proxy.map_err(|_| invalid())?.no_proxy(NoProxy::from_string(&direct.join(",")))))
}

fn is_invalid_certificate(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    if let Some(inner) = error.downcast_ref().and_then(std::io::Error::get_ref) {
        return is_invalid_certificate(inner);
    }
    matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
        || error.source().is_some_and(is_invalid_certificate)
}

/// The innermost error: the outer ones only name the layers that it passed.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
