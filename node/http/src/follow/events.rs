//! The format of server-sent events, and the response that carries them.

use std::io::{self, Write as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flexlog_client::{Record, SeqNum};
use flexlog_service::http::server::Connection;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::call::{Admitted, Call};
use crate::json::StoredRecord;
use crate::problem::Problem;
use crate::share::Reservation;

const MEDIA_TYPE: &str = "text/event-stream";
const COMMENT: &[u8] = b":\n\n";

/// Encoded events that have not been sent. Writing to memory cannot fail.
#[derive(Default)]
pub(super) struct Events(Vec<u8>);

impl Events {
    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.0)
    }

    pub(super) fn comment(&mut self) {
        self.0.extend_from_slice(COMMENT);
    }

    /// Adds an id without data. It dispatches no event, but makes a reconnection resume at `next`.
    pub(super) fn position(&mut self, next: SeqNum) {
        match next.below() {
            Some(id) => _ = write!(self.0, "id: {id}\n\n"),
            None => self.comment(),
        }
    }

    pub(super) fn record(&mut self, number: SeqNum, record: &Record) {
        // A large record would otherwise fill the buffer exactly, and its last fields would double it.
        self.0.reserve(record.read_len() + 256);
        let _ = write!(self.0, "id: {number}\ndata: ");
        let _ = StoredRecord::new(number, record).write(&mut self.0);
        self.0.extend_from_slice(b"\n\n");
    }

    pub(super) fn problem(&mut self, problem: &Problem) {
        self.push(Some("problem"), None, &problem.to_json());
    }

    /// JSON has no line breaks, so a record cannot inject events.
    pub(super) fn push(&mut self, name: Option<&str>, id: Option<SeqNum>, data: &impl Serialize) {
        let _ = name.map(|name| writeln!(self.0, "event: {name}"));
        let _ = id.map(|id| writeln!(self.0, "id: {id}"));
        self.0.extend_from_slice(b"data: ");
        let _ = serde_json::to_writer(&mut self.0, data);
        self.0.extend_from_slice(b"\n\n");
    }
}

/// The sending end of a response body. It buffers one chunk.
pub(super) struct Output {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    connection: Arc<Connection>,
    pub(super) heartbeat: Duration,
}

impl Output {
    /// The response holds the follower's `slot` until its body ends.
    pub(super) fn new(call: &Call, slot: Reservation) -> (Self, Response) {
        let (chunks, mut receiver) = mpsc::channel(1);
        let connection = Arc::clone(&call.connection);
        let held = (slot, Admitted::clone(call));
        let body = futures::stream::poll_fn(move |context| {
            let _held = &held;
            // The body is polled only while the client keeps reading.
            connection.mark_streaming();
            receiver.poll_recv(context)
        });
        let output = Self { chunks, connection: Arc::clone(&call.connection), heartbeat: call.heartbeat };
        (output, response(Body::from_stream(body)))
    }

    pub(super) fn is_full(&self) -> bool {
        self.chunks.capacity() == 0
    }

    /// Waits until a chunk can be sent, or the client has left.
    pub(super) async fn ready(&self) {
        let _ = self.chunks.reserve().await;
    }

    /// Sends nothing if it is cancelled.
    pub(super) async fn send(&self, chunk: &[u8]) {
        if let Ok(slot) = self.chunks.reserve().await {
            slot.send(Ok(Bytes::copy_from_slice(chunk)));
        }
    }

    /// Breaks the connection within an event. Clients discard an incomplete event, and reconnect.
    pub(super) async fn abort(&self) {
        let _ = self.chunks.send(Err(io::Error::other("the rest of a record cannot be read"))).await;
    }

    pub(super) async fn closed(&self) {
        self.chunks.closed().await;
    }

    /// Sends heartbeats until `work` completes, so it must be called between two events. Returns `None` if the server
    /// begins to shut down first.
    pub(super) async fn keep_alive<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                () = self.connection.stopped() => return None,
                done = &mut work => return Some(done),
                () = sleep(self.heartbeat) => drop(self.chunks.try_send(Ok(Bytes::from_static(COMMENT)))),
            }
        }
    }
}

fn response(body: Body) -> Response {
    // The second header stops nginx from buffering events.
    ([(header::CONTENT_TYPE.as_str(), MEDIA_TYPE), ("x-accel-buffering", "no")], body).into_response()
}

/// Whether this is a follower that, like `EventSource`, accepts nothing but an event stream.
pub(crate) fn is_event_source(head: &Parts) -> bool {
    head.method == Method::GET
        && head.uri.path().ends_with("/follow")
        && head.headers.get(header::ACCEPT).is_some_and(|accept| accept == MEDIA_TYPE)
}

/// Turns a retryable problem into a stream with one `problem` event, and returns other responses unchanged.
/// `EventSource` reconnects when a stream ends, but gives up after any status other than 200.
pub(crate) async fn retry_as_stream(original: Response) -> Response {
    let seconds = original.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let Some(delay) = seconds.map(Duration::from_secs) else { return original };
    let problem = axum::body::to_bytes(original.into_body(), usize::MAX).await.unwrap_or_default();
    let problem = String::from_utf8_lossy(problem.trim_ascii_end());
    response(format!("retry: {}\nevent: problem\ndata: {problem}\n\n", delay.as_millis()).into())
}
