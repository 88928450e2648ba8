//! Counts one client's requests and answers, and times a sample of its appends and reads.
//!
//! A request that is not timed costs a few additions: no clock read, allocation or lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Appended, Failure, FailureCode, Request, RequestId};
use flexlog_protocol::{Assign, Token};

use super::report::{Count, Report};
use crate::logging;
use crate::telemetry::AppendSpans;

/// One in this many requests of a server is timed, and so are this many first requests of each connection.
const SAMPLE: u64 = 16;
/// The most requests of one connection that are timed concurrently.
const MAX_TIMED: usize = 64;

/// The label values for refused appends.
pub(super) const REFUSALS: [&str; 16] = [
    "full",
    "busy",
    "session_expired",
    "too_old",
    "window_full",
    "conflict",
    "unsupported",
    "storage_failed",
    "not_ready",
    "no_such_color",
    "tags_full",
    "holes_full",
    "condition",
    "unauthenticated",
    "denied",
    "over_limit",
];

/// The label values for other failed requests.
pub(super) const FAILURES: [&str; 12] = [
    "no_such_color",
    "invalid",
    "too_many",
    "no_such_shard",
    "unsupported",
    "unreadable",
    "storage_failed",
    "metadata",
    "not_ready",
    "unauthenticated",
    "denied",
    "over_limit",
];

fn refusal_label(why: AppendRefusal) -> &'static str {
    match why {
        AppendRefusal::Full => "full",
        AppendRefusal::Busy => "busy",
        AppendRefusal::SessionExpired => "session_expired",
        AppendRefusal::TooOld => "too_old",
        AppendRefusal::WindowFull => "window_full",
        AppendRefusal::Conflict => "conflict",
        AppendRefusal::Unsupported => "unsupported",
        AppendRefusal::StorageFailed => "storage_failed",
        AppendRefusal::NotReady => "not_ready",
        AppendRefusal::NoSuchColor => "no_such_color",
        AppendRefusal::TagsFull => "tags_full",
        AppendRefusal::HolesFull => "holes_full",
    }
}

fn failure_label(code: FailureCode, why: &Failure) -> &'static str {
    match why {
        Failure::NoSuchColor(_) => "no_such_color",
        Failure::BadName { .. } | Failure::Placement(_) | Failure::TrimBeyondTail { .. } => "invalid",
        Failure::TooManyColors(_) | Failure::TooManySessions | Failure::TooMany(_) => "too_many",
        Failure::NoSuchShard(_) => "no_such_shard",
        Failure::Unsupported(_) => "unsupported",
        Failure::Unreadable(_) => "unreadable",
        Failure::StorageFailed(_) => "storage_failed",
        Failure::Metadata(_) => code.access_refusal().map_or("metadata", access_label),
        Failure::NotReady(_) => "not_ready",
    }
}

fn access_label(why: AccessRefusal) -> &'static str {
    match why {
        AccessRefusal::Unauthenticated => "unauthenticated",
        AccessRefusal::OverLimit => "over_limit",
        _ => "denied",
    }
}

fn add_to(labels: &[&str], counts: &[Count], label: &str, more: u64) {
    let found = labels.iter().zip(counts).find(|(known, _)| **known == label);
    debug_assert!(found.is_some(), "{label} is not listed");
    found.iter().for_each(|(_, count)| count.add(more));
}

/// An append that is being timed.
struct TimedAppend {
    token: Token,
    /// Members of this server that have not answered yet.
    awaited: usize,
    began: Instant,
}

/// The request counters and timers of one connection.
pub(crate) struct Meter {
    report: Arc<Report>,
    /// The number of appends and reads on this connection.
    requests: u64,
    appends: VecDeque<TimedAppend>,
    reads: VecDeque<(RequestId, Instant)>,
    spans: Option<AppendSpans>,
    /// The cause of the append refusals that follow, if it is access control.
    notice: Option<AccessRefusal>,
}

impl Meter {
    /// A meter for a new connection.
    pub(crate) fn new(report: &Arc<Report>) -> Self {
        report.counts.connections.add(1);
        Self {
            report: Arc::clone(report),
            requests: 0,
            appends: VecDeque::new(),
            reads: VecDeque::new(),
            spans: AppendSpans::wanted(&report.process),
            notice: None,
        }
    }

    /// Counts a request that the server is about to handle.
    pub(crate) fn on_request(&mut self, request: &Request) {
        let counts = &self.report.counts;
        match request {
            Request::Append(request) => {
                if is_sampled(&counts.append_requests, &mut self.requests) {
                    self.time_append(request);
                }
                self.spans.iter_mut().for_each(|spans| spans.begin(request));
            }
            Request::Read { id, .. } | Request::ReadNext { id, .. } | Request::ReadPrev { id, .. } => {
                let is_timed = is_sampled(&counts.reads, &mut self.requests);
                if is_timed && self.reads.len() < MAX_TIMED {
                    self.reads.push_back((*id, Instant::now()));
                }
            }
            Request::Trim { color, upto, .. } => logging::info!(%color, %upto, "a client asks for a trim"),
            Request::Subscribe { color, from, .. } => logging::debug!(%color, %from, "a client subscribes"),
            _ => {}
        }
    }

    fn time_append(&mut self, request: &AppendRequest) {
        let Some(token) = request.appends.last().map(|append| append.token()) else { return };
        // A retry is timed from the first attempt.
        if self.appends.iter().any(|timed| timed.token == token) {
            return;
        }
        // The oldest may have been answered on the client's next connection, or never.
        if self.appends.len() == MAX_TIMED {
            self.appends.pop_front_if(|oldest| oldest.began.elapsed().as_secs() >= 60);
        }
        if self.appends.len() < MAX_TIMED {
            self.appends.push_back(TimedAppend { token, awaited: request.members.len(), began: Instant::now() });
        }
    }

    /// Counts an answer to the client.
    pub(crate) fn on_answer(&mut self, answer: &Answer) {
        let counts = &self.report.counts;
        let notice = self.notice.take();
        match answer {
            Answer::Appended(appended) => self.appended(appended),
            &Answer::NotStored { token, member } => {
                self.on_answer(&Answer::AppendRefused { token, member, why: AppendRefusal::SessionExpired });
            }
            Answer::AppendRefused { token, member, why } | Answer::SessionShared { token, member, why } => {
                self.notice = notice.filter(|_| *why == AppendRefusal::NoSuchColor);
                let reason = self.notice.map_or(refusal_label(*why), access_label);
                logging::debug!(%token, replica = %member, reason, "an append is refused");
                add_to(&REFUSALS, &counts.refusals, reason, 1);
                self.appends.retain(|timed| timed.token != *token);
                self.spans.iter_mut().for_each(|spans| spans.end(*token, Err(reason)));
            }
            Answer::AppendNotice(notice) => match notice.refusal() {
                // Such appends are delayed, so no refusal follows.
                Some(why @ AccessRefusal::OverLimit) => add_to(&REFUSALS, &counts.refusals, access_label(why), 1),
                notice => self.notice = notice,
            },
            Answer::Delivered { records, .. } => {
                counts.delivered.add(records.len() as u64);
                counts.delivered_bytes.add(records.payload_len());
            }
            Answer::Record { id, record, .. } => {
                counts.read_bytes.add(record.payload().len() as u64);
                self.read_ended(*id);
            }
            Answer::Hole { id }
            | Answer::Trimmed { id, .. }
            | Answer::NotYet { id, .. }
            | Answer::NothingBefore { id }
            | Answer::Elsewhere { id }
            | Answer::Pending { id, .. } => self.read_ended(*id),
            Answer::Failed { id, code, why } => {
                let reason = failure_label(*code, why);
                logging::debug!(reason, why = why.to_string(), "a request fails");
                add_to(&FAILURES, &counts.failures, reason, 1);
                self.reads.retain(|(timed, _)| timed != id);
            }
            _ => {}
        }
    }

    fn appended(&mut self, appended: &Appended) {
        let Appended { members, settled, voids, .. } = appended;
        if !voids.is_empty() {
            add_to(&REFUSALS, &self.report.counts.refusals, "condition", (voids.len() * members.len()) as u64);
        }
        self.spans.iter_mut().for_each(|spans| spans.appended(appended));
        self.appends.retain_mut(|timed| {
            if !appended.runs.iter().any(|run| run_contains(run, timed.token)) {
                return true;
            }
            timed.awaited = if *settled { 0 } else { timed.awaited.saturating_sub(members.len()) };
            if timed.awaited == 0 {
                self.report.append_seconds.observe(timed.began.elapsed().as_secs_f64());
            }
            timed.awaited > 0
        });
    }

    fn read_ended(&mut self, id: RequestId) {
        let index = self.reads.iter().position(|(timed, _)| *timed == id);
        if let Some((_, began)) = index.and_then(|index| self.reads.remove(index)) {
            self.report.read_seconds.observe(began.elapsed().as_secs_f64());
        }
    }
}

/// Counts a request for the server and the connection, and returns whether to time it.
fn is_sampled(of_server: &Count, of_connection: &mut u64) -> bool {
    of_server.add(1);
    *of_connection += 1;
    *of_connection <= SAMPLE || of_server.get().is_multiple_of(SAMPLE)
}

/// Whether a run assigns numbers to this append.
fn run_contains(run: &Assign, token: Token) -> bool {
    run.token.session == token.session
        && token.seq.checked_sub(run.token.seq).is_some_and(|nth| nth < u64::from(run.tokens))
}
