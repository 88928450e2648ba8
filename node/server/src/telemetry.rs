//! OpenTelemetry spans for appends: logged at `debug`, and exported to a collector if the environment names one.
//!
//! The serving threads only put spans into a bounded queue, and a separate thread exports them. A span that finds the
//! queue full, or that the collector does not accept, is dropped and counted.

mod appends;
#[cfg(feature = "http")]
mod exporter;
#[cfg(feature = "http")]
mod settings;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use flexlog_protocol::{Color, SeqNum, ShardId};
use tracing::Level;

pub(crate) use self::appends::AppendSpans;
#[cfg(feature = "http")]
pub use self::exporter::Exporter;
use crate::logging;

/// Queues a span for the exporter, and returns whether it had space.
static ENQUEUE: OnceLock<Box<dyn Fn(Span) -> bool + Send + Sync>> = OnceLock::new();
/// The number of spans that the collector accepted.
pub(crate) static EXPORTED: AtomicU64 = AtomicU64::new(0);
/// The number of spans dropped because a queue or table was full.
pub(crate) static OVERFLOWED: AtomicU64 = AtomicU64::new(0);
/// The number of spans whose export failed.
pub(crate) static FAILED: AtomicU64 = AtomicU64::new(0);

/// The span of one append at one server.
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
    /// The append's first number, or the reason why it has none.
    outcome: Result<SeqNum, &'static str>,
}

/// Whether spans are logged or exported.
fn is_on() -> bool {
    ENQUEUE.get().is_some() || tracing::enabled!(target: logging::target!(), Level::DEBUG)
}

/// Logs a finished span and queues it for export. Never waits for the collector.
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
    if ENQUEUE.get().is_some_and(|enqueue| !enqueue(span)) {
        OVERFLOWED.fetch_add(1, Ordering::Relaxed);
    }
}
