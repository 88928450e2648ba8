//! Blocking HTTP requests. They run on a thread of their own, so the caller's may or may not belong to a runtime.

use std::error::Error;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The slowest upload that is waited for, in bytes a second.
const SLOWEST: u64 = 128 << 10;
/// Amazon closes a connection that was idle for some 20 s.
const IDLE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Http {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Handle,
    patience: Duration,
    /// The thread ends with it.
    _alive: oneshot::Sender<()>,
}

impl Http {
    /// With `tls`, servers are checked against the system's certificates, or those that `SSL_CERT_FILE` names.
    pub(crate) fn new(tls: bool, patience: Duration) -> Result<Self, Box<dyn Error>> {
        let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
        let builder = if tls {
            HttpsConnectorBuilder::new().with_provider_and_native_roots(provider)?
        } else {
            // A machine without certificates can still speak plain HTTP.
            let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
            let config = config.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
            HttpsConnectorBuilder::new().with_tls_config(config)
        };
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(patience));
        let connector = builder.https_or_http().enable_http1().wrap_connector(tcp);
        let mut client = Client::builder(TokioExecutor::new());
        let client = client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE).build(connector);
        let (alive, ended) = oneshot::channel();
        let (tell, told) = sync_channel(1);
        // Made on its thread: a runtime must not be dropped within another, as it would be if the thread did not start.
        std::thread::Builder::new().name("objects".to_owned()).spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = tell.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(ended);
                }
                Err(error) => drop(tell.send(Err(error))),
            }
        })?;
        Ok(Self { client, runtime: told.recv()??, patience, _alive: alive })
    }

    /// The whole answer, or why there is none. That never has the URL in it, which is signed.
    pub(crate) fn send(&self, request: Request<Bytes>) -> Result<Response<Vec<u8>>, String> {
        let (client, patience) = (self.client.clone(), self.patience);
        let first = patience + Duration::from_secs(request.body().len() as u64 / SLOWEST);
        let exchange = async move {
            let answer = timeout(first, client.request(request.map(Full::new))).await;
            let answer = answer.map_err(|_| format!("no answer within {first:?}"))?.map_err(|error| cause(&error))?;
            let (head, mut body) = answer.into_parts();
            let mut bytes = Vec::new();
            let stalled = |_| format!("its answer stopped for {patience:?}");
            while let Some(frame) = timeout(patience, body.frame()).await.map_err(stalled)? {
                if let Some(data) = frame.map_err(|error| cause(&error))?.data_ref() {
                    bytes.extend_from_slice(data);
                }
            }
            Ok(Response::from_parts(head, bytes))
        };
        let (tell, told) = sync_channel(1);
        self.runtime.spawn(async move { tell.send(exchange.await).is_ok() });
        told.recv().unwrap_or_else(|_| Err("the thread for requests has ended".to_owned()))
    }
}

/// The innermost error: the outer ones only say which layer it passed.
fn cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}
