//! Spans of appends, for OpenTelemetry: logged at `debug`, and sent to a collector if the environment names one.
//!
//! The threads that serve only put spans into a bounded queue; a thread of its own sends them. A span that finds the queue full, or
//! that the collector does not take, is dropped and counted.

mod appends;
#[cfg(feature = "http")]
mod exporter;
#[cfg(feature = "http")]
mod otlp;
#[cfg(feature = "http")]
mod settings;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use flexlog_protocol::{Color, SeqNum, ShardId};
use tokio::sync::mpsc;
use tracing::Level;

pub(crate) use self::appends::AppendSpans;
#[cfg(feature = "http")]
pub use self::exporter::Exporter;
use crate::logging;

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
