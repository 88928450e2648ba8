//! A site's port: WebSockets at `/cache`, and `/health`.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::connection::{Door, GREETING};

pub(super) const PATH: &str = "/cache";
const HEAD_BYTES: usize = 32 << 10;
/// After a failure to accept, which is mostly for lack of files.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves until it is dropped, and its connections end with it.
pub(super) async fn serve(listener: TcpListener, door: Door, tls: Option<Arc<rustls::ServerConfig>>, limit: usize) {
    let (door, mut connections, mut was_full) = (Arc::new(door), JoinSet::new(), false);
    // Those that may not have shown a token yet, the oldest first.
    let mut strangers: VecDeque<(AbortHandle, Arc<AtomicBool>)> = VecDeque::new();
    let is_settled = |(task, has_entered): &mut (AbortHandle, Arc<AtomicBool>)| {
        task.is_finished() || has_entered.load(Ordering::Relaxed)
    };
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}; raise the limit of open files");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        while strangers.pop_front_if(is_settled).is_some() {}
        // Sockets without a token must not keep users out.
        if (connections.len() >= limit || strangers.len() >= limit)
            && let Some((oldest, _)) = strangers.pop_front()
        {
            oldest.abort();
            if connections.len() >= limit {
                connections.join_next().await;
            }
        }
        let is_full = connections.len() >= limit;
        if is_full && !was_full {
            tracing::warn!("the site has {limit} connections, and closes new ones: raise its limit, or add a site");
        }
        was_full = is_full;
        if !is_full {
            let has_entered = Arc::new(AtomicBool::new(false));
            strangers.push_back((
                connections.spawn(secure(stream, door.clone(), tls.clone(), has_entered.clone())),
                has_entered,
            ));
        }
    }
}

async fn secure(
    stream: TcpStream,
    door: Arc<Door>,
    tls: Option<Arc<rustls::ServerConfig>>,
    has_entered: Arc<AtomicBool>,
) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    match tls {
        None => connection(stream, &door, &has_entered).await,
        Some(tls) => {
            connection(
                tokio::time::timeout(GREETING, TlsAcceptor::from(tls).accept(stream)).await.ok()?.ok()?,
                &door,
                &has_entered,
            )
            .await
        }
    }
}

async fn connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    door: &Door,
    has_entered: &AtomicBool,
) -> Option<()> {
    let upgrade = Mutex::new(None);
    let service = service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(request, door, &upgrade))));
    let http =
        http1::Builder::new().max_buf_size(HEAD_BYTES).serve_connection(TokioIo::new(stream), service).with_upgrades();
    tokio::time::timeout(GREETING, http).await.ok()?.ok()?;
    let upgraded = TokioIo::new(upgrade.into_inner()?.await.ok()?);
    door.converse(
        WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(crate::client::socket::config())).await,
        has_entered,
    )
    .await;
    Some(())
}

fn respond(mut request: Request<Incoming>, door: &Door, upgrade: &Mutex<Option<OnUpgrade>>) -> Response<Full<Bytes>> {
    let (status, body) = match request.uri().path() {
        PATH => match create_response_with_body(&request, Full::default) {
            Ok(response) => {
                *upgrade.lock() = Some(hyper::upgrade::on(&mut request));
                return response;
            }
            Err(_) => {
                (StatusCode::BAD_REQUEST, json!({ "error": "this is a WebSocket for caches: give its address to one" }))
            }
        },
        "/health" => match door.unavailable() {
            None => (StatusCode::OK, json!({ "serving": true })),
            Some(why) => (StatusCode::SERVICE_UNAVAILABLE, json!({ "serving": false, "why": why })),
        },
        _ => (StatusCode::NOT_FOUND, json!({ "error": "a site has only /cache and /health" })),
    };
    let mut response = Response::new(Full::from(format!("{body}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
