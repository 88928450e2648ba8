//! A cache's WebSocket to a site. The core says when one has been silent for too long.

use std::sync::Arc;

use flexlog_cache_core::client::{Connection, Input};
use flexlog_cache_core::frame::MAX_FRAME_BYTES;
use futures::future::BoxFuture;
use futures::{SinkExt, StreamExt};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{Connector, connect_async_tls_with_config};

use super::shared::Shared;

/// What connections are made with.
pub(super) struct Dialer {
    pub(super) sites: Vec<String>,
    pub(super) token: Box<dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync>,
    pub(super) tls: Option<Arc<rustls::ClientConfig>>,
}

impl Dialer {
    pub(super) fn site(&self, place: usize) -> &str {
        self.sites.get(place).map_or("", String::as_str)
    }
}

/// For both ends.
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
    let why = match (shared.dialer.token)().await {
        Err(why) => format!("there is no token for it: {why}"),
        Ok(token) => match converse(&shared, connection, site, token, frames).await {
            Ok(()) => "it has closed the connection".to_owned(),
            Err(error) => error.to_string(),
        },
    };
    shared.handle(Input::Closed(connection, why));
}

async fn converse(
    shared: &Arc<Shared>,
    connection: Connection,
    site: usize,
    token: String,
    mut frames: mpsc::UnboundedReceiver<Vec<u8>>,
) -> Result<(), Error> {
    let tls = shared.dialer.tls.clone().map(Connector::Rustls);
    let (socket, _) = connect_async_tls_with_config(shared.dialer.site(site), Some(config()), true, tls).await?;
    let (mut sink, mut stream) = socket.split();
    shared.handle(Input::Opened(connection, token));
    let write = async {
        while let Some(frame) = frames.recv().await {
            sink.feed(Message::binary(frame)).await?;
            if frames.is_empty() {
                sink.flush().await?;
            }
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
    // After a write has failed, the site's last words may still be there to read.
    tokio::select! {
        outcome = read => outcome,
        Ok(()) = write => Ok(()),
    }
}
