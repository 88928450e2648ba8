//! Serving HTTP/1.1, with bounds on connections, heads and silence.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

const CONNECTIONS: usize = 4096;
const HEAD_BYTES: usize = 64 << 10;
/// For a request's head, and so for an idle connection; and for its body.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Response = hyper::Response<Full<Bytes>>;

/// A response that a browser shows as the text that it is.
pub(crate) fn text(status: u16, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// After a failure to accept, which is mostly for lack of files.
pub(crate) async fn cannot_accept(error: std::io::Error) {
    tracing::warn!("cannot accept a connection: {error}; raise the limit of open files");
    tokio::time::sleep(Duration::from_millis(100)).await;
}

pub(crate) async fn serve<F: Future<Output = Response> + Send>(
    listener: TcpListener,
    respond: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) {
    let (room, mut was_full) = (Arc::new(Semaphore::new(CONNECTIONS)), false);
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                cannot_accept(error).await;
                continue;
            }
        };
        let place = room.clone().try_acquire_owned();
        if !std::mem::replace(&mut was_full, place.is_err()) && was_full {
            tracing::warn!("there are {CONNECTIONS} connections, and new ones are closed: add an edge");
        }
        let (Ok(place), Ok(())) = (place, stream.set_nodelay(true)) else { continue };
        let respond = respond.clone();
        tokio::spawn(async move {
            let service = hyper::service::service_fn(move |request| {
                let response = respond(request);
                async { Ok::<_, Infallible>(response.await) }
            });
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(HEAD_BYTES);
            // What is wrong with a connection is its client's matter, and hyper has told it.
            _ = http.serve_connection(TokioIo::new(stream), service).await;
            drop(place);
        });
    }
}
