//! The thread that sends spans to the collector in batches.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::otlp::Collector;
use super::settings::Settings;
use super::{EXPORTED, FAILED, QUEUE, Span};
use crate::logging;

/// The most spans in the queue, and in one request.
const MAX_QUEUED: usize = 4096;
const MAX_BATCH: usize = 512;
/// How long a span waits for its batch to fill.
const LINGER: Duration = Duration::from_millis(500);
/// How long shutdown waits for the last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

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
        let Some(settings) = Settings::read(|name| std::env::var(name).ok())? else { return Ok(None) };
        let collector = Collector::new(settings)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let (queue, spans) = mpsc::channel(MAX_QUEUED);
        let (stop, stopped) = oneshot::channel();
        let (running, ended) = std::sync::mpsc::channel();
        let body = move || {
            runtime.block_on(export(&collector, spans, stopped));
            drop(running);
        };
        thread::Builder::new().name("otlp".to_owned()).spawn(body).map_err(|error| error.to_string())?;
        QUEUE.set(queue).map_err(|_| "the span exporter is already running".to_owned())?;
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

async fn export(collector: &Collector, mut spans: mpsc::Receiver<Span>, mut stopped: oneshot::Receiver<()>) {
    let mut batch = Vec::new();
    loop {
        let filled = async {
            spans.recv_many(&mut batch, MAX_BATCH).await;
            let lingered = tokio::time::Instant::now() + LINGER;
            while let remaining @ 1.. = MAX_BATCH - batch.len() {
                if !matches!(tokio::time::timeout_at(lingered, spans.recv_many(&mut batch, remaining)).await, Ok(1..)) {
                    break;
                }
            }
        };
        tokio::select! {
            () = filled => send(collector, &mut batch).await,
            _ = &mut stopped => break,
        }
    }
    spans.close();
    while !batch.is_empty() || spans.recv_many(&mut batch, MAX_BATCH).await > 0 {
        send(collector, &mut batch).await;
    }
}

async fn send(collector: &Collector, batch: &mut Vec<Span>) {
    let all = batch.len() as u64;
    let (failed, why) = collector.send(batch).await.err().unwrap_or_default();
    if failed > 0 {
        logging::warn!(why, "spans are dropped: check that the collector accepts OTLP over HTTP at that address");
    }
    FAILED.fetch_add(failed, Ordering::Relaxed);
    EXPORTED.fetch_add(all - failed, Ordering::Relaxed);
    batch.clear();
}
