//! The thread that sends spans to the collector in batches.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::UNIX_EPOCH;

use flexlog_service::otlp::{self, Collector, FLUSH_TIMEOUT, Failure, KIND_SERVER, REQUEST_TIMEOUT, integer, text};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{ENQUEUE, EXPORTED, FAILED, Span, settings};
use crate::logging;

/// The most spans in the queue.
const MAX_QUEUED: usize = 4096;

/// The export thread. Dropping it flushes the remaining spans.
pub struct Exporter {
    stop: Option<oneshot::Sender<()>>,
    /// Disconnected when the thread has ended.
    ended: std::sync::mpsc::Receiver<()>,
}

impl Exporter {
    /// Starts the exporter; `None` unless the environment names a collector.
    ///
    /// # Errors
    /// An `OTEL_` variable is invalid, or the HTTP client or the thread cannot be set up.
    pub fn start() -> Result<Option<Self>, String> {
        let Some(settings) = settings::read(|name| std::env::var(name).ok())? else { return Ok(None) };
        let collector = Collector::new(settings).map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let (queue, spans) = otlp::queue(MAX_QUEUED);
        let producer = queue.clone();
        let enqueue = Box::new(move |span: Span| producer.push(|| span));
        let (stop, stopped) = oneshot::channel();
        let (running, ended) = std::sync::mpsc::channel();
        let body = move || {
            runtime.spawn(collector.export(spans, report));
            runtime.block_on(async {
                _ = stopped.await;
                queue.flush().await;
            });
            drop(running);
        };
        thread::Builder::new().name("otlp".to_owned()).spawn(body).map_err(|error| error.to_string())?;
        ENQUEUE.set(enqueue).map_err(|_| "the span exporter is already running".to_owned())?;
        Ok(Some(Self { stop: Some(stop), ended }))
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        self.stop.take();
        if self.ended.recv_timeout(FLUSH_TIMEOUT) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            logging::warn!("the collector does not answer: the last spans are dropped");
        }
    }
}

/// Counts the spans of a batch, and logs a failure.
fn report(sent: u64, outcome: Result<(), Failure>) {
    let mut lost = 0;
    if let Err(failure) = outcome {
        lost = failure.lost(sent);
        let why = match failure {
            Failure::Transport(error) => error,
            Failure::Timeout => format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()),
            Failure::Status(status) => format!("it answered {status}"),
            Failure::Rejected(_, message) => format!("some were rejected: {message}"),
        };
        logging::warn!(why, "spans are dropped: check that the collector accepts OTLP over HTTP at that address");
    }
    FAILED.fetch_add(lost, Ordering::Relaxed);
    EXPORTED.fetch_add(sent - lost, Ordering::Relaxed);
}

impl otlp::Span for Span {
    fn to_json(&self) -> Value {
        let start = self.start.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (outcome, status) = match self.outcome {
            Ok(number) => (text("flexlog.number", &number.to_string()), json!({})),
            Err(why) => (text("error.type", why), otlp::error_status(why)),
        };
        json!({
            "traceId": format!("{:032x}", self.trace_id),
            "spanId": format!("{:016x}", self.span_id),
            "parentSpanId": format!("{:016x}", self.parent_id),
            "name": "append",
            "kind": KIND_SERVER,
            "startTimeUnixNano": start.as_nanos().to_string(),
            "endTimeUnixNano": (start + self.duration).as_nanos().to_string(),
            "attributes": [
                text("messaging.system", "flexlog"),
                text("flexlog.process", &self.process),
                integer("flexlog.shard", self.shard.0),
                text("flexlog.color.id", &self.color.to_string()),
                integer("messaging.batch.message_count", self.records),
                integer("flexlog.bytes", self.bytes),
                outcome,
            ],
            "status": status,
        })
    }
}
