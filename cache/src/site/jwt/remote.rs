//! A JSON Web Key Set at a URL. One task fetches it: periodically, and when a token needs a key that it lacks.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use flexlog_service::http::client::{self, Client, error_chain};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::header::{ACCEPT, LOCATION, USER_AGENT};
use hyper::{Request, Uri};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::key::{KeyError, KeySet};
use super::source::Loaded;
use super::token::quoted;

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// For a whole fetch, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// The least time between two fetches that tokens cause, and the pause after a failure.
const COOLDOWN: Duration = Duration::from_secs(5);
const MIN_REFRESH: Duration = Duration::from_secs(1);

/// The URL of an issuer's JSON Web Key Set, for [`Jwt::jwks`](super::Jwt::jwks).
#[must_use]
#[derive(Debug, Clone)]
pub struct Jwks {
    url: String,
    ca: Option<Vec<u8>>,
    refresh: Duration,
}

impl Jwks {
    /// The default for [`Jwks::refresh`].
    pub const DEFAULT_REFRESH: Duration = Duration::from_secs(300);

    /// The URL must use `https`, unless its host is a loopback address. Redirects are not followed.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ca: None, refresh: Self::DEFAULT_REFRESH }
    }

    /// Trusts the certificates in this PEM instead of the system's.
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// The time between periodic fetches, at least a second. It bounds how long a removed key is still accepted.
    pub fn refresh(mut self, interval: Duration) -> Self {
        self.refresh = interval.max(MIN_REFRESH);
        self
    }

    fn uri(&self) -> Result<Uri, String> {
        let uri: Uri = self.url.parse().map_err(|error| format!("it is not a URL ({error}): check the spelling"))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err("a user and password are not supported: give a public URL".to_owned());
        }
        match uri.scheme_str() {
            Some("https") => Ok(uri),
            Some("http") if is_loopback => Ok(uri),
            _ => Err("keys could be replaced in transit: use https, or http only with a loopback address".to_owned()),
        }
    }

    fn client(&self, uri: &Uri) -> Result<Client, String> {
        let Some(pem) = &self.ca else {
            return client::new(uri.scheme_str().unwrap_or_default(), FETCH_TIMEOUT).map_err(|error| error.to_string());
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
        if roots.is_empty() {
            return Err("its CA has no certificate: give one in PEM".to_owned());
        }
        client::with_roots(roots, FETCH_TIMEOUT).map_err(|error| error.to_string())
    }
}

struct State {
    loaded: Loaded,
    /// Setting this starts a fetch. The task clears it with the outcome.
    is_fetching: bool,
    /// When a token last caused a fetch.
    requested: Option<Instant>,
}

pub(super) struct Remote {
    state: watch::Sender<State>,
    task: AbortHandle,
}

impl Remote {
    pub(super) fn start(jwks: &Jwks) -> Result<Self, KeyError> {
        // A query may hold an API key, and the name appears in logs and metrics.
        let name = jwks.url.split('?').next().unwrap_or_default().to_owned();
        let unusable = |why| KeyError::Source { name: name.clone(), why };
        let uri = jwks.uri().map_err(unusable)?;
        let client = jwks.client(&uri).map_err(unusable)?;
        let runtime = Handle::try_current().map_err(|_| unusable("add it within a tokio runtime".to_owned()))?;
        let state = watch::Sender::new(State { loaded: Loaded::new(name), is_fetching: true, requested: None });
        let task = runtime.spawn(keep_fresh(client, uri, jwks.refresh, state.clone())).abort_handle();
        Ok(Self { state, task })
    }

    pub(super) fn inspect<T>(&self, view: impl FnOnce(&Loaded) -> T) -> T {
        view(&self.state.borrow().loaded)
    }

    /// Whether the last fetch succeeded, and no other is in flight.
    pub(super) fn is_current(&self) -> bool {
        let state = self.state.borrow();
        !state.is_fetching && !state.loaded.has_failed()
    }

    /// Starts a fetch, unless one is in flight or a token has caused one recently.
    pub(super) fn request_refresh(&self) {
        self.state.send_if_modified(|state| {
            let is_due = !state.is_fetching && state.requested.is_none_or(|last| last.elapsed() >= COOLDOWN);
            if is_due {
                state.is_fetching = true;
                state.requested = Some(Instant::now());
            }
            is_due
        });
    }

    /// Waits for the fetch in flight, if there is one.
    pub(super) async fn fetched(&self) {
        // The channel stays open, since `self` has a sender.
        let _ = self.state.subscribe().wait_for(|state| !state.is_fetching).await;
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn keep_fresh(client: Client, uri: Uri, refresh: Duration, state: watch::Sender<State>) {
    let mut requests = state.subscribe();
    loop {
        let outcome = tokio::time::timeout(FETCH_TIMEOUT, fetch(&client, &uri)).await.unwrap_or_else(|_| {
            Err(format!("no complete response within {} s: check the issuer", FETCH_TIMEOUT.as_secs()))
        });
        let pause = if outcome.is_ok() { refresh } else { refresh.min(COOLDOWN) };
        state.send_modify(|state| {
            state.loaded.update(outcome);
            state.is_fetching = false;
        });
        let _ = tokio::time::timeout(pause, requests.wait_for(|state| state.is_fetching)).await;
        state.send_modify(|state| state.is_fetching = true);
    }
}

async fn fetch(client: &Client, uri: &Uri) -> Result<KeySet, String> {
    let request = Request::get(uri)
        .header(ACCEPT, "application/jwk-set+json, application/json")
        .header(USER_AGENT, "flexlog-cache-site")
        .body(Full::default())
        .map_err(|error| error.to_string())?;
    let response = client
        .request(request)
        .await
        .map_err(|error| format!("{}; check the URL, and --jwks-ca for a private CA", error_chain(&error)))?;
    let status = response.status();
    if !status.is_success() {
        return Err(match response.headers().get(LOCATION).and_then(|location| location.to_str().ok()) {
            Some(location) => format!("it redirects to {}: give the final URL", quoted(location)),
            None => format!("the response has status {status}: check the URL and the issuer"),
        });
    }
    match Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await {
        Ok(body) => KeySet::parse(&body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(format!("the response has more than {MAX_RESPONSE_BYTES} bytes: check the URL"))
        }
        Err(error) => Err(format!("{}; check the issuer", error_chain(&*error))),
    }
}
