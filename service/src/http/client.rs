//! The client for outgoing HTTP and HTTPS requests. It follows no redirects and uses no proxy.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Body, Bytes};
use hyper::http::uri::Scheme;
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

/// How long an idle connection is pooled. Amazon S3 closes one after about 20 s, and an edge after 30 s.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A connection pool. Requests need a tokio runtime.
pub type Client<B = Full<Bytes>> = legacy::Client<HttpsConnector<HttpConnector>, B>;

/// Creates a client for URLs with this scheme.
///
/// For `https`, servers are verified against the system's root certificates, or those that `SSL_CERT_FILE` or
/// `SSL_CERT_DIR` names. Otherwise no certificates are loaded, so plain HTTP works on a machine that has none.
///
/// # Errors
/// The root certificates cannot be loaded.
pub fn new(scheme: &str, connect_timeout: Duration) -> io::Result<Client> {
    with_body(scheme, connect_timeout)
}

/// As [`new`], for requests with another type of body, such as a stream.
///
/// # Errors
/// As [`new`].
pub fn with_body<B: Body<Data: Send> + Send>(scheme: &str, connect_timeout: Duration) -> io::Result<Client<B>> {
    let tls = tls_builder()?;
    let tls = if Scheme::HTTPS == *scheme {
        tls.with_native_roots().map_err(|error| {
            let advice = "install ca-certificates, or name the server's CA in SSL_CERT_FILE";
            io::Error::other(format!("cannot load the root certificates ({error}): {advice}"))
        })?
    } else {
        tls.with_root_certificates(RootCertStore::empty())
    };
    Ok(build(tls.with_no_client_auth(), connect_timeout))
}

/// Creates a client that verifies servers against `roots` alone.
///
/// # Errors
/// TLS cannot be configured.
pub fn with_roots(roots: RootCertStore, connect_timeout: Duration) -> io::Result<Client> {
    Ok(build(tls_builder()?.with_root_certificates(roots).with_no_client_auth(), connect_timeout))
}

fn tls_builder() -> io::Result<ConfigBuilder<ClientConfig, WantsVerifier>> {
    let tls = ClientConfig::builder_with_provider(Arc::new(super::crypto_provider()));
    tls.with_safe_default_protocol_versions().map_err(io::Error::other)
}

fn build<B: Body<Data: Send> + Send>(tls: ClientConfig, connect_timeout: Duration) -> Client<B> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(connect_timeout));
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
    let connector = connector.https_or_http().enable_http1().wrap_connector(tcp);
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder.pool_timer(TokioTimer::new()).pool_idle_timeout(POOL_IDLE_TIMEOUT).build(connector)
}

/// Formats an error with all its sources. hyper's own message says only which step failed.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
