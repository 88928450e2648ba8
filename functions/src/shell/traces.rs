//! Exports a span for each ended call to an OpenTelemetry collector, as OTLP/HTTP in JSON.
//!
//! The worker that ends a call exports it. Calls never wait for the collector: spans that do not fit into the queue, or
//! that it does not accept, are counted and logged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, Uri};
use flexlog_service::otlp::{self, Collector, FLUSH_TIMEOUT, Failure, KIND_SERVER, Settings, integer, text};
use parking_lot::Mutex;
use prometheus::IntCounter;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::core::engine::Engine;
use crate::core::record::{Answer, Summary, TimelineItem, preview};
use crate::core::trace::Trace;
use crate::{Error, Id, Worker};

const MAX_QUEUED_SPANS: usize = 8192;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses before a request is repeated.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
const MAX_ERROR_BYTES: usize = 500;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The flag of a W3C trace context that asks for the trace to be recorded.
const SAMPLED: u8 = 1;

/// The settings of a [`Worker`].
#[derive(Default)]
pub(super) struct Options {
    export: Option<(Uri, Exporter, otlp::Queued)>,
}

impl Worker {
    /// Exports a span for each call that ends at this worker to the OpenTelemetry collector at `url`, as OTLP/HTTP in
    /// JSON. A URL without a path, such as `http://127.0.0.1:4318`, gets `/v1/traces`.
    ///
    /// A span has the function, the key and any error, and an event for each operation; not inputs or results. Calls
    /// whose `traceparent` is not sampled are left out.
    pub fn export_traces(mut self, url: &str) -> Self {
        match endpoint(url).and_then(|url| Ok((url, Losses::new()?))) {
            Ok((url, losses)) => {
                let (queue, queued) = otlp::queue(MAX_QUEUED_SPANS);
                let exporter = Exporter { queue, losses: Arc::new(losses) };
                self.traces.export = Some((url, exporter.clone(), queued));
                self.config.on_end = Some(Box::new(move |id, ended, answer, summary| {
                    exporter.push(id, ended, answer, summary);
                }));
            }
            Err(why) => _ = self.refused.get_or_insert(why),
        }
        self
    }
}

fn endpoint(url: &str) -> Result<Uri, String> {
    // The message omits the URL, which may hold a password.
    let invalid = || "invalid URL for traces: expected http[s]://HOST:PORT[/PATH], without a user".to_owned();
    let parsed: Uri = url.parse().map_err(|_| invalid())?;
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (parsed.scheme_str(), parsed.authority()) else {
        return Err(invalid());
    };
    if authority.as_str().contains('@') || authority.host().is_empty() {
        return Err(invalid());
    }
    if parsed.path() != "/" || parsed.query().is_some() {
        return Ok(parsed);
    }
    format!("{scheme}://{authority}/v1/traces").parse().map_err(|_| invalid())
}

pub(super) fn start(engine: &Arc<Engine>, application: &str, options: Options) -> Result<Option<Exporter>, Error> {
    let Some((url, exporter, queued)) = options.export else { return Ok(None) };
    engine.registry().register(Box::new(exporter.losses.spans.clone())).map_err(Error::of)?;
    let settings = Settings {
        url,
        headers: HeaderMap::new(),
        resource: [("service.name".to_owned(), application.to_owned())].into(),
        scope: "flexlog-functions",
        connect_timeout: CONNECT_TIMEOUT,
        retry_pauses: &RETRY_PAUSES,
    };
    let collector = Collector::new(settings).map_err(Error::of)?;
    let losses = Arc::clone(&exporter.losses);
    tokio::spawn(collector.export(queued, move |sent, outcome| {
        if let Err(failure) = outcome {
            losses.add(failure.lost(sent), &describe(failure));
        }
    }));
    Ok(Some(exporter))
}

fn describe(failure: Failure) -> String {
    match failure {
        Failure::Transport(error) => error,
        Failure::Timeout => "the collector does not answer".to_owned(),
        Failure::Status(status) => format!("the collector answered {status}"),
        Failure::Rejected(..) => "the collector rejected them".to_owned(),
    }
}

/// The trace of a call whose caller has none. Having its own span as the parent marks it as the root.
pub(super) fn root(id: Id) -> Trace {
    Trace { trace_id: id.0.to_be_bytes(), parent_id: Trace::span_of(id), flags: SAMPLED }
}

struct Span {
    id: Id,
    ended: u64,
    error: Option<String>,
    summary: Summary,
}

struct Losses {
    spans: IntCounter,
    last_warning: Mutex<Option<Instant>>,
}

impl Losses {
    fn new() -> Result<Self, String> {
        let spans = IntCounter::new("lost_spans_total", "Spans that did not reach the trace collector.");
        Ok(Self { spans: spans.map_err(|error| error.to_string())?, last_warning: Mutex::default() })
    }

    fn add(&self, spans: u64, why: &str) {
        self.spans.inc_by(spans);
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(total = self.spans.get(), why, "spans were lost: check the trace collector and its URL");
        }
    }
}

/// The queue of spans.
#[derive(Clone)]
pub(super) struct Exporter {
    queue: otlp::Queue,
    losses: Arc<Losses>,
}

impl Exporter {
    fn push(&self, id: Id, ended: u64, answer: &Answer, summary: &Summary) {
        if summary.trace.is_some_and(|trace| trace.flags & SAMPLED == 0) {
            return;
        }
        let span = || {
            let error = answer.as_ref().err().map(|error| preview(&error.to_string(), MAX_ERROR_BYTES));
            Span { id, ended, error, summary: summary.clone() }
        };
        if !self.queue.push(span) {
            self.losses.add(1, "their queue is full");
        }
    }

    /// Waits briefly until the queued spans have been sent.
    pub async fn flush(&self) {
        if timeout(FLUSH_TIMEOUT, self.queue.flush()).await.is_err() {
            tracing::warn!("the last spans may be lost: the trace collector has not accepted them in time");
        }
    }
}

impl otlp::Span for Span {
    fn to_json(&self) -> Value {
        let Self { id, ended, error, summary } = self;
        let trace = summary.trace.unwrap_or_else(|| root(*id));
        let span_id = Trace::span_of(*id);
        let mut attributes =
            vec![text("flexlog.call.id", &id.to_string()), integer("flexlog.version", summary.version)];
        attributes.extend(summary.key.as_deref().map(|key| text("flexlog.key", key)));
        attributes.extend(summary.caller.map(|caller| text("flexlog.caller.id", &caller.to_string())));
        let mut span = json!({
            "traceId": format!("{:032x}", u128::from_be_bytes(trace.trace_id)),
            "spanId": format!("{:016x}", u64::from_be_bytes(span_id)),
            "name": summary.function,
            "kind": KIND_SERVER,
            "startTimeUnixNano": nanos(summary.began),
            // Another worker's clock may have timed its start.
            "endTimeUnixNano": nanos(summary.began.max(*ended)),
            "attributes": attributes,
            "events": summary.timeline.iter().map(event).collect::<Vec<_>>(),
            "droppedEventsCount": (summary.operations as usize).saturating_sub(summary.timeline.len()),
        });
        if trace.parent_id != span_id {
            span["parentSpanId"] = format!("{:016x}", u64::from_be_bytes(trace.parent_id)).into();
        }
        if let Some(error) = error {
            span["status"] = otlp::error_status(error);
        }
        span
    }
}

fn event(item: &TimelineItem) -> Value {
    let outcome = item.answer.as_ref().map_or("open", |answer| if answer.is_ok() { "done" } else { "failed" });
    let attributes = [integer("flexlog.position", item.position), text("flexlog.outcome", outcome)];
    json!({ "name": item.what, "timeUnixNano": nanos(item.at), "attributes": attributes })
}

fn nanos(millis: u64) -> String {
    millis.saturating_mul(1_000_000).to_string()
}
