//! A cache's WebSocket to a site. The core detects timeouts.

use std::sync::Arc;
use std::time::Duration;

use flexlog_cache_core::client::{Connection, Input};
use flexlog_cache_core::frame::MAX_FRAME_BYTES;
use futures::future::BoxFuture;
use futures::{SinkExt, StreamExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{Connector, MaybeTlsStream, WebSocketStream, connect_async_tls_with_config};

use super::shared::Shared;

/// A site closes a socket without a token after 10 s, so after a token that took longer than this, another is opened.
const MAX_TOKEN_WAIT_ON_SOCKET: Duration = Duration::from_secs(3);
/// How long the socket of a closed cache may take to close.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// The settings for connections.
pub(super) struct Dialer {
    pub(super) sites: Vec<String>,
    pub(super) token: Box<dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync>,
    pub(super) tls: Option<Arc<rustls::ClientConfig>>,
}

impl Dialer {
    pub(super) fn site(&self, index: usize) -> &str {
        self.sites.get(index).map_or("", String::as_str)
    }
}

/// The WebSocket settings of both caches and sites.
pub(crate) fn config() -> WebSocketConfig {
    let limit = Some(MAX_FRAME_BYTES);
    WebSocketConfig::default().max_message_size(limit).max_frame_size(limit).read_buffer_size(MAX_FRAME_BYTES)
}

pub(super) async fn run(
    shared: Arc<Shared>,
    connection: Connection,
    site: usize,
    frames: mpsc::UnboundedReceiver<Vec<u8>>,
) {
    let why = match open(&shared, connection, site).await {
        Err(why) => why,
        Ok((socket, token)) => match exchange_frames(&shared, connection, socket, token, frames).await {
            Ok(()) => "it has closed the connection".to_owned(),
            Err(error) => error.to_string(),
        },
    };
    shared.handle(Input::Closed(connection, why));
}

async fn connect(dialer: &Dialer, site: usize) -> Result<Socket, String> {
    let tls = dialer.tls.clone().map(Connector::Rustls);
    let connected = connect_async_tls_with_config(dialer.site(site), Some(config()), true, tls).await;
    connected.map(|(socket, _)| socket).map_err(|error| error.to_string())
}

/// Asks for the token only once the site has answered, so that an outage does not load the token's issuer.
async fn open(shared: &Arc<Shared>, connection: Connection, site: usize) -> Result<(Socket, String), String> {
    let mut socket = connect(&shared.dialer, site).await?;
    let awaiting = shared.with_core(|inner, now| {
        inner.core.await_token(now, connection);
        Ok(())
    });
    awaiting.map_err(|closed| closed.to_string())?;
    let requested_at = Instant::now();
    let token = (shared.dialer.token)().await.map_err(|why| format!("there is no token for it: {why}"))?;
    if requested_at.elapsed() > MAX_TOKEN_WAIT_ON_SOCKET {
        socket = connect(&shared.dialer, site).await?;
    }
    Ok((socket, token))
}

async fn exchange_frames(
    shared: &Arc<Shared>,
    connection: Connection,
    socket: Socket,
    token: String,
    mut frames: mpsc::UnboundedReceiver<Vec<u8>>,
) -> Result<(), Error> {
    let (mut sink, mut stream) = socket.split();
    shared.handle(Input::Opened(connection, token));
    let write = async {
        while let Some(frame) = frames.recv().await {
            sink.feed(Message::binary(frame)).await?;
            if frames.is_empty() {
                sink.flush().await?;
            }
        }
        // Without a close frame, the site keeps the cache's presences for its next connection.
        if shared.inspect(|inner| inner.is_closed) {
            sink.close().await?;
        }
        Ok::<(), Error>(())
    };
    let read = async {
        while let Some(message) = stream.next().await {
            if let Message::Binary(frame) = message? {
                shared.handle(Input::Frame(connection, &frame));
            }
            tokio::task::consume_budget().await;
        }
        Ok(())
    };
    // After a write has failed, the site's last message may still be readable.
    tokio::select! {
        outcome = read => outcome,
        Ok(()) = write => Ok(()),
    }
}
