//! Exports spans to an OpenTelemetry collector in batches, as OTLP over HTTP in JSON.
//!
//! Producers never wait for the collector: they put spans into a bounded [`Queue`]. Each program has one kind of span,
//! which does not justify the SDK and the second HTTP client of the `opentelemetry` crates. The program encodes its
//! spans, and counts and logs those that are lost.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::http::client::{self, Client, error_chain};

/// `SPAN_KIND_SERVER`.
pub const KIND_SERVER: u8 = 2;
/// The timeout for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a program that stops should wait for [`Queue::flush`].
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BATCH_SPANS: usize = 512;
/// How long a span waits for others to share its request.
const BATCH_DELAY: Duration = Duration::from_millis(500);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Where and how a program exports its spans.
#[derive(Debug)]
pub struct Settings {
    /// The collector's URL for traces.
    pub url: Uri,
    /// Further headers of each request.
    pub headers: HeaderMap,
    /// The attributes that describe this process.
    pub resource: BTreeMap<String, String>,
    /// The name of the instrumentation scope.
    pub scope: &'static str,
    /// The timeout for connecting.
    pub connect_timeout: Duration,
    /// The pause before each repetition of a request that has failed temporarily.
    pub retry_pauses: &'static [Duration],
}

/// Why spans of a batch were lost.
#[derive(Debug)]
pub enum Failure {
    /// The connection failed with this error.
    Transport(String),
    /// No response came within [`REQUEST_TIMEOUT`].
    Timeout,
    /// The collector refused the request.
    Status(StatusCode),
    /// The collector rejected this many spans, with this message.
    Rejected(u64, Value),
}

impl Failure {
    /// How many spans of a batch of `sent` were lost.
    pub fn lost(&self, sent: u64) -> u64 {
        if let Self::Rejected(count, _) = self { sent.min(*count) } else { sent }
    }

    fn is_temporary(&self) -> bool {
        match self {
            Self::Transport(_) | Self::Timeout => true,
            Self::Status(status) => matches!(status.as_u16(), 429 | 502..=504),
            Self::Rejected(..) => false,
        }
    }
}

/// A finished span.
pub trait Span: Send {
    /// Its OTLP form. The exporter calls this, so it costs the producer nothing.
    fn to_json(&self) -> Value;
}

enum Message {
    Span(Box<dyn Span>),
    /// Dropped once the spans before it have been sent.
    Flush(oneshot::Sender<()>),
}

/// The producers' end of a queue of spans.
#[derive(Clone)]
pub struct Queue(mpsc::Sender<Message>);

/// The exporter's end of a queue of spans.
pub struct Queued(mpsc::Receiver<Message>);

/// Creates a queue for `capacity` spans.
pub fn queue(capacity: usize) -> (Queue, Queued) {
    let (sender, receiver) = mpsc::channel(capacity);
    (Queue(sender), Queued(receiver))
}

impl Queue {
    /// Queues a span. Returns `false`, without building it, if the queue is full or its exporter has ended.
    #[must_use]
    pub fn push<S: Span + 'static>(&self, span: impl FnOnce() -> S) -> bool {
        let Ok(slot) = self.0.try_reserve() else { return false };
        slot.send(Message::Span(Box::new(span())));
        true
    }

    /// Waits until the queued spans are exported or lost.
    pub async fn flush(&self) {
        let (flushed, done) = oneshot::channel();
        _ = self.0.send(Message::Flush(flushed)).await;
        _ = done.await;
    }
}

/// A client for a collector.
pub struct Collector {
    settings: Settings,
    client: Client,
}

impl Collector {
    /// Creates the client, without connecting.
    ///
    /// # Errors
    /// The root certificates for an `https` URL cannot be loaded.
    pub fn new(mut settings: Settings) -> io::Result<Self> {
        settings.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let client = client::new(settings.url.scheme_str().unwrap_or_default(), settings.connect_timeout)?;
        Ok(Self { settings, client })
    }

    /// Exports spans until every [`Queue`] is dropped. `report` gets the size and the outcome of each batch.
    pub async fn export(self, Queued(mut queued): Queued, report: impl Fn(u64, Result<(), Failure>)) {
        while let Some(first) = queued.recv().await {
            let deadline = Instant::now() + BATCH_DELAY;
            let mut spans = Vec::new();
            let mut next = Some(first);
            while let Some(Message::Span(span)) = &next {
                spans.push(span.to_json());
                let is_full = spans.len() == MAX_BATCH_SPANS;
                next = if is_full { None } else { timeout_at(deadline, queued.recv()).await.ok().flatten() };
            }
            if !spans.is_empty() {
                let outcome = self.send(self.encode(&spans)).await;
                report(spans.len() as u64, outcome);
            }
            if let Some(Message::Flush(flushed)) = next {
                drop(flushed);
            }
        }
    }

    /// An `ExportTraceServiceRequest`.
    fn encode(&self, spans: &[Value]) -> Bytes {
        let resource: Vec<Value> = self.settings.resource.iter().map(|(key, value)| text(key, value)).collect();
        let scope = json!({ "name": self.settings.scope, "version": env!("CARGO_PKG_VERSION") });
        let body = json!({ "resourceSpans": [{
            "resource": { "attributes": resource },
            "scopeSpans": [{ "scope": scope, "spans": spans }],
        }] });
        body.to_string().into()
    }

    async fn send(&self, body: Bytes) -> Result<(), Failure> {
        let mut pauses = self.settings.retry_pauses.iter();
        loop {
            let outcome = timeout(REQUEST_TIMEOUT, self.post(body.clone())).await.unwrap_or(Err(Failure::Timeout));
            match pauses.next() {
                Some(pause) if outcome.as_ref().is_err_and(Failure::is_temporary) => sleep(*pause).await,
                _ => return outcome,
            }
        }
    }

    async fn post(&self, body: Bytes) -> Result<(), Failure> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.settings.url.clone();
        *request.headers_mut() = self.settings.headers.clone();
        let response = self.client.request(request).await.map_err(|error| Failure::Transport(error_chain(&error)))?;
        if !response.status().is_success() {
            return Err(Failure::Status(response.status()));
        }
        // The status has accepted the spans, unless a readable body says otherwise.
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let reply: Value = body.ok().and_then(|body| serde_json::from_slice(&body.to_bytes()).ok()).unwrap_or_default();
        let partial = &reply["partialSuccess"];
        // OTLP writes a 64-bit integer as a string or as a number.
        let rejected = &partial["rejectedSpans"];
        match rejected.as_u64().or_else(|| rejected.as_str()?.parse().ok()) {
            Some(count @ 1..) => Err(Failure::Rejected(count, partial["errorMessage"].clone())),
            _ => Ok(()),
        }
    }
}

/// An attribute with a string value.
pub fn text(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

/// An attribute with an integer value.
pub fn integer(key: &str, value: impl Into<u64>) -> Value {
    json!({ "key": key, "value": { "intValue": value.into().to_string() } })
}

/// The status of a span that has failed.
pub fn error_status(message: &str) -> Value {
    const STATUS_CODE_ERROR: u8 = 2;
    json!({ "code": STATUS_CODE_ERROR, "message": message })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    impl Span for usize {
        fn to_json(&self) -> Value {
            json!(self)
        }
    }

    /// Answers one request, and returns the number of its spans.
    async fn answer(listener: &TcpListener, status: u16, reply: &str) -> usize {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).await.unwrap();
        stream.write_all(format!("HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{reply}").as_bytes()).await.unwrap();
        let body: Value = serde_json::from_slice(&body).unwrap();
        body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap().len()
    }

    #[tokio::test]
    async fn only_temporary_failures_are_repeated_and_a_flush_waits_for_every_report() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = Settings {
            url: format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap(),
            headers: HeaderMap::new(),
            resource: BTreeMap::new(),
            scope: "test",
            connect_timeout: REQUEST_TIMEOUT,
            retry_pauses: &[Duration::ZERO],
        };
        let capacity = 3 * MAX_BATCH_SPANS + 3;
        let (queue, queued) = queue(capacity);
        for span in 0..=capacity {
            assert_eq!(queue.push(|| span), span < capacity);
        }
        let lost = RefCell::new(Vec::new());
        let export = Collector::new(settings).unwrap().export(queued, |sent, outcome| {
            lost.borrow_mut().push(outcome.err().map(|failure| failure.lost(sent)));
        });
        let collect = async {
            for status in [503, 200, 400, 429, 429] {
                assert_eq!(answer(&listener, status, "").await, MAX_BATCH_SPANS);
            }
            assert_eq!(answer(&listener, 200, r#"{"partialSuccess":{"rejectedSpans":2}}"#).await, 3);
        };
        let flush = async {
            queue.flush().await;
            assert_eq!(*lost.borrow(), [None, Some(512), Some(512), Some(2)]);
            drop(queue);
        };
        tokio::join!(export, collect, flush);
    }
}
