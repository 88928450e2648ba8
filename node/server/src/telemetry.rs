//! Spans of appends, for OpenTelemetry: logged at `debug`, and sent to a collector if the environment names one.
//!
//! The threads that serve only put spans into a bounded queue; a thread of its own sends them. A span that finds the queue full, or
//! that the collector does not take, is dropped and counted.

mod appends;
mod otlp;
mod settings;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use flexlog_protocol::{Color, SeqNum, ShardId};
use tokio::sync::{mpsc, oneshot};
use tracing::Level;

pub(crate) use self::appends::AppendSpans;
use self::otlp::Collector;
use self::settings::Settings;
use crate::logging;

/// Spans that may wait, and that go in one request.
const MAX_QUEUED: usize = 4096;
const MAX_BATCH: usize = 512;
/// How long a span waits for others.
const LINGER: Duration = Duration::from_millis(500);
/// How long the end of the process waits for the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<mpsc::Sender<Span>> = OnceLock::new();
/// Spans that the collector has taken.
pub(crate) static EXPORTED: AtomicU64 = AtomicU64::new(0);
/// Spans that there was no room for.
pub(crate) static OVERFLOWED: AtomicU64 = AtomicU64::new(0);
/// Spans that were sent in vain.
pub(crate) static FAILED: AtomicU64 = AtomicU64::new(0);

/// One append at one server.
#[derive(Clone, Debug)]
struct Span {
    trace_id: u128,
    parent_id: u64,
    span_id: u64,
    start: SystemTime,
    duration: Duration,
    process: String,
    shard: ShardId,
    color: Color,
    records: u32,
    bytes: u64,
    /// Its first number, or why it has none.
    outcome: Result<SeqNum, &'static str>,
}

/// Whether spans go anywhere.
fn is_on() -> bool {
    QUEUE.get().is_some() || tracing::enabled!(target: logging::target!(), Level::DEBUG)
}

/// Logs a span that has ended, and has it sent. Never waits for the collector.
fn emit(span: Span) {
    logging::debug!(
        trace_id = %format_args!("{:032x}", span.trace_id),
        span_id = %format_args!("{:016x}", span.span_id),
        parent_span_id = %format_args!("{:016x}", span.parent_id),
        color = %span.color,
        records = span.records,
        number = span.outcome.ok().map(tracing::field::display),
        error = span.outcome.err(),
        micros = span.duration.as_micros() as u64,
        "append"
    );
    if QUEUE.get().is_some_and(|queue| queue.try_send(span).is_err()) {
        OVERFLOWED.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends spans for as long as it lives, and the last ones when it is dropped.
pub struct Exporter {
    stop: Option<oneshot::Sender<()>>,
    /// Disconnected when the thread has ended.
    ended: std::sync::mpsc::Receiver<()>,
}

impl Exporter {
    /// `None` unless the environment names a collector.
    ///
    /// # Errors
    /// What is wrong with the environment, or the machine.
    pub fn start() -> Result<Option<Self>, String> {
        let Some(settings) = Settings::read(|name| std::env::var(name).ok())? else { return Ok(None) };
        let collector = Collector::new(settings)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let ((queue, spans), (stop, stopped)) = (mpsc::channel(MAX_QUEUED), oneshot::channel());
        let (running, ended) = std::sync::mpsc::channel();
        let body = move || {
            runtime.block_on(export(&collector, spans, stopped));
            drop(running);
        };
        thread::Builder::new().name("otlp".to_owned()).spawn(body).map_err(|error| error.to_string())?;
        QUEUE.set(queue).map_err(|_| "spans are sent already".to_owned())?;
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
            while let room @ 1.. = MAX_BATCH - batch.len() {
                if !matches!(tokio::time::timeout_at(lingered, spans.recv_many(&mut batch, room)).await, Ok(1..)) {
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
        logging::warn!(why, "spans are dropped: see that the collector runs, and takes OTLP over HTTP at that address");
    }
    FAILED.fetch_add(failed, Ordering::Relaxed);
    EXPORTED.fetch_add(all - failed, Ordering::Relaxed);
    batch.clear();
}
