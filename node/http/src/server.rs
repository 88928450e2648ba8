//! Runs the API on the shared HTTP server.

use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use flexlog_service::http::origin::is_on_loopback;
use flexlog_service::http::server::{self, Handler, SHUTDOWN_TIMEOUT};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::Config;
use crate::front::Front;

/// Serves on `listener` until `stopped` completes, then gives open requests a moment to finish. Needs a tokio runtime,
/// preferably its own.
pub async fn serve(listener: TcpListener, config: Config, stopped: impl Future<Output = ()>) {
    let (stop, stopping) = oneshot::channel();
    let mut serving = serve_boxed(listener, config, stopping);
    tokio::select! {
        () = &mut serving => return,
        () = stopped => drop(stop),
    }
    serving.await;
}

/// Neither generic nor `async`, so that the API is compiled once, in this crate, and not again in each caller.
fn serve_boxed(listener: TcpListener, config: Config, stopping: oneshot::Receiver<()>) -> BoxFuture<'static, ()> {
    Box::pin(serve_until(listener, config, async { _ = stopping.await }))
}

async fn serve_until(listener: TcpListener, config: Config, stopped: impl Future<Output = ()>) {
    let limits = config.limits;
    // The origin policy stays open here: `Front` checks it, so that a refusal has the API's error format.
    let settings = server::Config {
        connections: limits.connections,
        idle_timeout: limits.idle,
        tls: config.tls.clone(),
        ..server::Config::default()
    };
    let is_loopback = listener.local_addr().is_ok_and(is_on_loopback);
    let front = Arc::new(Front::new(config, is_loopback));
    let shared = Arc::clone(&front);
    let handler = Handler::with_connection(move |request, connection| {
        let front = Arc::clone(&shared);
        async move { front.answer(request.map(Body::new), &connection).await }
    });
    let mut serving = pin!(server::serve_port(listener, settings, handler, stopped));
    let mut sweep = interval(limits.pace() / 2);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = &mut serving => break,
            _ = sweep.tick() => front.callers.close_unused(),
        }
    }
    // Sessions that are not closed in time expire at the node.
    let _ = timeout(SHUTDOWN_TIMEOUT, front.callers.close()).await;
}
