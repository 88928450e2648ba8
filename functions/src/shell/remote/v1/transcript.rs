//! The requests of version 1. Each has the call's input, and its answers up to some point.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use flexlog_service::http::client::error_chain;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use parking_lot::Mutex;

use crate::Ctx;
use crate::shell::host;
use crate::shell::remote::endpoint::{Endpoint, Fault, TURN_TIMEOUT};
use crate::shell::remote::fields::quoted;
use crate::shell::remote::signature;

const MAX_REPLY_BYTES: usize = 16 << 20;

/// A point in a call's past.
#[derive(Clone, Copy)]
pub(super) struct Point {
    /// The length of the answers' text.
    bytes: usize,
    now: u128,
}

/// An answer as it stands in a request, after a comma.
#[derive(PartialEq)]
pub(super) struct AnswerText {
    text: String,
    now: u128,
}

impl AnswerText {
    pub fn new(op: u32, what: &str, answer: Result<&str, &crate::Error>, now: u128) -> Self {
        let tail = format!(r#","what":{},"now":{now}"#, quoted(what));
        let text = match answer {
            Ok(json) => format!(r#",{{"op":{op},"done":{json}{tail}}}"#),
            Err(error) => format!(r#",{{"op":{op},"fail":{}{tail}}}"#, quoted(&error.to_string())),
        };
        Self { text, now }
    }
}

/// What a request asks, beyond the answers up to its point.
#[derive(Clone, Copy)]
pub(super) enum Question<'a> {
    /// What the function does next, if it also gets these answers.
    Next(&'a [AnswerText]),
    /// What it would do next if these answers, in order, had not come yet.
    Without(&'a [Range<Point>]),
    /// An attempt of an effect.
    Run { op: u32, name: &'a str, once: &'a str },
}

/// The one copy of a call's answers, which its effects share.
pub(super) struct Transcript {
    pub endpoint: Arc<Endpoint>,
    traceparent: Option<String>,
    /// The members that all requests have.
    head: String,
    answers: Mutex<(String, u128)>,
}

impl Transcript {
    pub fn new(endpoint: Arc<Endpoint>, ctx: &Ctx, input: &str) -> Self {
        let key = if ctx.has_key() { quoted(ctx.key()) } else { "null".to_owned() };
        let began = crate::shell::remote::now(ctx);
        let seed = ctx.seed().map(|seed| format!(r#","seed":"{seed:032x}""#)).unwrap_or_default();
        let head = format!(r#""id":"{}","key":{key},"input":{input},"began":{began}{seed}"#, ctx.id());
        Self { endpoint, traceparent: ctx.traceparent(), head, answers: Mutex::new((String::new(), began)) }
    }

    pub fn push(&self, answer: &AnswerText) {
        let (text, now) = &mut *self.answers.lock();
        text.push_str(&answer.text);
        *now = answer.now;
    }

    pub fn end(&self) -> Point {
        let (text, now) = &*self.answers.lock();
        Point { bytes: text.len(), now: *now }
    }

    fn body(&self, point: Point, question: Question<'_>) -> String {
        let more = if let Question::Next(more) = question { more } else { &[] };
        let now = more.last().map_or(point.now, |answer| answer.now);
        let mut body = format!(r#"{{{},"now":{now},"answers":["#, self.head);
        let (text, _) = &*self.answers.lock();
        let mut kept = Vec::new();
        let mut from = 0;
        if let Question::Without(omitted) = question {
            for answer in omitted {
                kept.push(&text[from..answer.start.bytes]);
                from = answer.end.bytes;
            }
        }
        kept.push(&text[from..point.bytes]);
        let parts = kept.into_iter().chain(more.iter().map(|answer| &*answer.text));
        let mut parts = parts.filter(|part| !part.is_empty());
        body.extend(parts.next().map(|first| first.trim_start_matches(',')));
        body.extend(parts);
        body.push(']');
        if let Question::Run { op, name, once } = question {
            _ = write!(body, r#","run":{{"op":{op},"name":{},"once":{}}}"#, quoted(name), quoted(once));
        }
        body + "}"
    }

    /// Sends one request, and returns the body of its response. The core times effects.
    pub async fn post(&self, point: Point, question: Question<'_>) -> Result<String, Fault> {
        let _slot = self.endpoint.slot().await;
        let exchange = self.exchange(self.body(point, question));
        match question {
            Question::Next(_) | Question::Without(_) => {
                tokio::time::timeout(TURN_TIMEOUT, exchange).await.map_err(|_| Fault::timed_out())?
            }
            Question::Run { .. } => exchange.await,
        }
    }

    async fn exchange(&self, body: String) -> Result<String, Fault> {
        let mut request = self.endpoint.post("application/json", self.traceparent.as_deref());
        if let Some(key) = self.endpoint.signing_key() {
            request = request.header(signature::HEADER, key.sign_body(host::now() / 1000, &body));
        }
        let response = self.endpoint.send(request, Body::from(body)).await?;
        let reply = Limited::new(response.into_body(), MAX_REPLY_BYTES).collect().await.map_err(|error| {
            if error.is::<LengthLimitError>() {
                let advice = "store large values elsewhere, and pass their address";
                return Fault::Invalid(format!("its reply has more than {MAX_REPLY_BYTES} bytes: {advice}"));
            }
            Fault::broken_response(format!("its reply is incomplete: {}", error_chain(&*error)))
        })?;
        let reply = reply.to_bytes();
        // .NET and PowerShell may begin with a byte order mark.
        let text = str::from_utf8(&reply).map(|text| text.trim_start_matches('\u{feff}').to_owned());
        text.map_err(|error| Fault::Invalid(format!("its reply is not UTF-8: {error}")))
    }
}
