//! The spans of one connection's appends, from request to answer.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use flexlog_protocol::api::{AppendRequest, Appended};
use flexlog_protocol::{Append, SeqNum, Token};
use uuid::Uuid;

use super::{OVERFLOWED, Span, emit};

/// The most open spans per connection.
const MAX_OPEN: usize = 256;

struct Open {
    span: Span,
    began: Instant,
    /// Members of this server that have not answered yet.
    awaited: usize,
}

impl Open {
    fn end(self, outcome: Result<SeqNum, &'static str>) {
        emit(Span { duration: self.began.elapsed(), outcome, ..self.span });
    }
}

/// The open append spans of one connection. Those still open on drop end with an error.
pub(crate) struct AppendSpans {
    process: String,
    open: BTreeMap<Token, Open>,
}

impl AppendSpans {
    /// `None` if spans are neither logged nor exported.
    pub(crate) fn wanted(process: &str) -> Option<Self> {
        super::is_on().then(|| Self { process: process.to_owned(), open: BTreeMap::new() })
    }

    /// Starts a span for each append that has a record with a sampled trace context.
    pub(crate) fn begin(&mut self, request: &AppendRequest) {
        for append in &request.appends {
            let Some(span) = self.span_of(append) else { continue };
            if self.open.len() < MAX_OPEN {
                // A retry belongs to the span of the first attempt.
                let open = Open { span, began: Instant::now(), awaited: request.members.len() };
                self.open.entry(append.token()).or_insert(open);
            } else {
                OVERFLOWED.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn span_of(&self, append: &Append) -> Option<Span> {
        let records = append.records();
        let context = records.iter().filter_map(|record| record.trace_context()).find(|it| it.is_sampled())?;
        Some(Span {
            trace_id: u128::from_be_bytes(context.trace_id()),
            parent_id: u64::from_be_bytes(context.parent_id()),
            // This half holds the UUID's variant bits, so it is never 0, which is an invalid span id.
            span_id: Uuid::new_v4().as_u64_pair().1,
            start: SystemTime::now(),
            duration: Duration::ZERO,
            process: self.process.clone(),
            shard: append.token().shard,
            color: append.color(),
            records: append.count(),
            bytes: records.iter().map(|record| record.payload().len() as u64).sum(),
            outcome: Ok(SeqNum::MIN),
        })
    }

    /// Ends the spans of the appends that all members have now answered.
    pub(crate) fn appended(&mut self, appended: &Appended) {
        if self.open.is_empty() {
            return;
        }
        for (token, number) in appended.runs.iter().flat_map(|run| run.each()) {
            let Some(open) = self.open.get_mut(&token) else { continue };
            open.awaited = open.awaited.saturating_sub(appended.members.len());
            if open.awaited == 0 || appended.settled {
                let is_void = appended.voids.binary_search_by_key(&token, |(void, _)| *void).is_ok();
                self.end(token, if is_void { Err("condition") } else { Ok(number) });
            }
        }
    }

    /// Ends the span of an append, if it has one.
    pub(crate) fn end(&mut self, token: Token, outcome: Result<SeqNum, &'static str>) {
        if let Some(open) = self.open.remove(&token) {
            open.end(outcome);
        }
    }
}

impl Drop for AppendSpans {
    fn drop(&mut self) {
        std::mem::take(&mut self.open).into_values().for_each(|open| open.end(Err("disconnected")));
    }
}
