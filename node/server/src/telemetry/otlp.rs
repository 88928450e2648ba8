//! OTLP over HTTP with JSON encoding. There is only one kind of span, which does not justify the SDK and the second
//! HTTP client of the `opentelemetry` crates.

use std::error::Error;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use flexlog_service::http::client::{self, Client, error_chain};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::{Value, json};

use super::Span;
use super::settings::Settings;

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ANSWER_BYTES: usize = 64 << 10;
/// `SPAN_KIND_SERVER` and `STATUS_CODE_ERROR`.
const SERVER: u8 = 2;
const ERROR: u8 = 2;

/// A client for an OTLP collector.
pub(super) struct Collector {
    settings: Settings,
    client: Client,
}

impl Collector {
    pub(super) fn new(settings: Settings) -> Result<Self, String> {
        let scheme = settings.url.scheme_str().unwrap_or_default();
        let client = client::new(scheme, TIMEOUT).map_err(|error| error.to_string())?;
        Ok(Self { settings, client })
    }

    /// Exports spans. The error gives the number that were not accepted, and the reason.
    pub(super) async fn send(&self, spans: &[Span]) -> Result<(), (u64, String)> {
        let all = spans.len() as u64;
        let answer = match tokio::time::timeout(TIMEOUT, self.post(self.encode(spans))).await {
            Ok(answer) => answer.map_err(|error| (all, error_chain(&*error)))?,
            Err(_) => return Err((all, format!("no answer within {} s", TIMEOUT.as_secs()))),
        };
        // A successful response may have an empty body, and the count may be a number or a string.
        let partial = &serde_json::from_slice::<Value>(&answer).unwrap_or_default()["partialSuccess"];
        let rejected = &partial["rejectedSpans"];
        match rejected.as_u64().or_else(|| rejected.as_str()?.parse().ok()) {
            Some(count @ 1..) => Err((count.min(all), format!("some were rejected: {}", partial["errorMessage"]))),
            _ => Ok(()),
        }
    }

    async fn post(&self, body: Value) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
        let mut request = hyper::Request::post(&self.settings.url).body(Full::from(body.to_string()))?;
        *request.headers_mut() = self.settings.headers.clone();
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let response = self.client.request(request).await?;
        if !response.status().is_success() {
            return Err(format!("it answered {}", response.status()).into());
        }
        Ok(Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await?.to_bytes())
    }

    /// An `ExportTraceServiceRequest`.
    fn encode(&self, spans: &[Span]) -> Value {
        let resource: Vec<Value> = self.settings.resource.iter().map(|(key, value)| text(key, value)).collect();
        let scope = json!({"name": "flexlog", "version": env!("CARGO_PKG_VERSION")});
        let spans: Vec<Value> = spans.iter().map(encode_span).collect();
        json!(
            {"resourceSpans": [{"resource": {"attributes": resource}, "scopeSpans": [{"scope": scope, "spans": spans}]}]}
        )
    }
}

fn encode_span(span: &Span) -> Value {
    let start = span.start.duration_since(UNIX_EPOCH).unwrap_or_default();
    let (outcome, status) = match span.outcome {
        Ok(number) => (text("flexlog.number", &number.to_string()), json!({})),
        Err(why) => (text("error.type", why), json!({"code": ERROR, "message": why})),
    };
    json!({
        "traceId": format!("{:032x}", span.trace_id),
        "spanId": format!("{:016x}", span.span_id),
        "parentSpanId": format!("{:016x}", span.parent_id),
        "name": "append",
        "kind": SERVER,
        "startTimeUnixNano": start.as_nanos().to_string(),
        "endTimeUnixNano": (start + span.duration).as_nanos().to_string(),
        "attributes": [
            text("messaging.system", "flexlog"),
            text("flexlog.process", &span.process),
            integer("flexlog.shard", span.shard.0.into()),
            text("flexlog.color.id", &span.color.to_string()),
            integer("messaging.batch.message_count", span.records.into()),
            integer("flexlog.bytes", span.bytes),
            outcome,
        ],
        "status": status,
    })
}

fn text(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

fn integer(key: &str, value: u64) -> Value {
    json!({"key": key, "value": {"intValue": value.to_string()}})
}
