//! Acts on the verdicts of queries: sends requests to the leader, or reads from the store.
//!
//! For a narrow color, a member knows which numbers have records. Only a search of the store can tell which settled
//! numbers have a tag, or belong to this shard in a wide color. Its result is valid only if no trim intervened, because
//! the store may or may not have discarded records that are trimmed or about to be.

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::holes::Presence;
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Note, Record, SeqNum, ShardId, Tag, limits};

use super::backpressure::QueuedRead;
use super::query::{Query, QueryKind, Requested, Verdict};
use super::{ClientFetch, ReadHandler};
use crate::STEP_PAUSE_MICROS;
use crate::color::predecessor;
use crate::io::Caller;
use crate::message::Records;

/// The timeout of requests for which the client gave none, in microseconds: 10 s.
const DEFAULT_TIMEOUT_MICROS: u64 = 10_000_000;
/// The bytes that a search reads at once after it has found only invisible records.
const SKIP_BYTES: usize = 64 << 10;

impl ReadHandler<'_> {
    pub(crate) fn query(&mut self, caller: Caller, color: Color, kind: QueryKind, tag: Option<Tag>, wait_micros: u64) {
        if self.readers.queries.count_of(caller.0) >= limits::MAX_WAITING_READS_PER_CONNECTION {
            return self.io.fail(caller, Failure::TooMany("requests that wait".into()));
        }
        let queued = self.readers.backpressure.queued(caller.0);
        if queued >= limits::MAX_WAITING_READS_PER_CONNECTION {
            let why = format!("replica {} has {queued} reads of this client to do first", self.io.id);
            return self.io.fail(caller, Failure::NotReady(why));
        }
        let client_deadline = self.io.now.after(wait_micros);
        let deadline = client_deadline.max(self.io.now.after(DEFAULT_TIMEOUT_MICROS));
        self.serve(Query {
            caller,
            color,
            kind,
            tag,
            client_deadline,
            deadline,
            tail: None,
            requested: None,
            searched_upto: SeqNum::MIN,
            skips: 0,
        });
    }

    pub(crate) fn note(&mut self, caller: Caller, shard: ShardId, note: Note) {
        if shard != self.io.shard || matches!(&note, Note::Decide { decision, .. } if decision.shard != shard) {
            return self.io.fail(caller, Failure::NoSuchShard(shard));
        }
        match note {
            Note::Resolve { color, .. } | Note::TrimTag { color, .. } if color.is_wide() => {
                let what = "tags and decisions in a color that is on several shards: create it with width 1";
                self.io.fail(caller, Failure::Unsupported(what.into()));
            }
            // The trim must end below the tail, and an acknowledged append may not be settled here yet.
            Note::TrimTag { color, tag, upto, forget } => {
                self.query(caller, color, QueryKind::TrimTag { upto, forget }, Some(tag), 0);
            }
            Note::Decide { decision, commit }
                if self.state.decisions.lacks_slot(decision, commit, self.state.is_session_open(decision)) =>
            {
                let what = format!(
                    "unfinished atomic appends ahead of it at shard {shard}: try again in some seconds, and if this \
                     lasts, follow the advice of `flexlog status`"
                );
                self.io.fail(caller, Failure::TooMany(what));
            }
            note => self.readers.notes.request(caller, note, self.io.now.after(DEFAULT_TIMEOUT_MICROS), self.io),
        }
    }

    pub(super) fn is_dropped(&self, color: Color) -> bool {
        self.state.phases.committed(color) == Phase::Dropped
    }

    /// Whether the query asks for a tag's next record, and no trim can have removed that record.
    fn is_unaffected_by_trim(&self, query: &Query) -> bool {
        let QueryKind::Next(from) = query.kind else { return false };
        self.state.tag_ends_below(query.color, query.tag.as_ref(), from).is_ok_and(|ends_below| ends_below)
    }

    /// Answers a query, or keeps it until more is known.
    pub(super) fn serve(&mut self, query: Query) {
        let conn = query.caller.0;
        if self.is_dropped(query.color) {
            return self.io.fail(query.caller, Failure::deleted(query.color));
        }
        match query.verdict(self.state) {
            Verdict::Answer(Answer::Trimmed { point, .. })
                if self.is_unaffected_by_trim(&query) && point < SeqNum::MAX =>
            {
                self.serve(Query { kind: QueryKind::Next(point.above()), ..query });
            }
            Verdict::Answer(answer) => self.io.answer(conn, answer),
            Verdict::Fetch(_) | Verdict::Search { .. } if !self.readers.backpressure.may_read(conn) => {
                self.readers.backpressure.enqueue(conn, QueuedRead::Query(Box::new(query)));
            }
            Verdict::Fetch(number) => self.fetch_record(query, number),
            Verdict::Search { upto, .. } if matches!(query.kind, QueryKind::Stats(_)) => self.count(query, upto),
            Verdict::Search { from, upto } => self.search(query, from, upto),
            verdict => {
                let id = self.readers.queries.insert(query);
                self.ask_leader(id, verdict);
            }
        }
    }

    /// Re-evaluates a waiting query.
    pub(crate) fn recheck(&mut self, id: u64) {
        let Some(verdict) = self.readers.queries.get_mut(id).map(|query| query.verdict(self.state)) else { return };
        if !verdict.is_final() {
            self.ask_leader(id, verdict);
        } else if let Some(query) = self.readers.queries.remove(id) {
            // The leader's answer would not reach it under another id.
            self.serve(Query { requested: None, ..query });
        }
    }

    /// Resends all requests that an earlier leader left unanswered.
    pub(crate) fn resend(&mut self) {
        self.readers.notes.resend(self.io);
        for id in self.readers.queries.ids() {
            if let Some(query) = self.readers.queries.get_mut(id) {
                query.requested = None;
            }
            self.recheck(id);
        }
    }

    /// Answers the queries whose deadline has passed, and sends the postponed reports of progress.
    pub(crate) fn expire(&mut self) {
        self.report_progress();
        while let Some(query) = self.readers.queries.expired(self.io.now).and_then(|id| self.readers.queries.remove(id))
        {
            // The client's deadline is for waiting for records, and not for a disk.
            let lacks_page = query.verdict(self.state) == Verdict::NeedPage;
            if lacks_page && self.io.now < query.client_deadline.after(DEFAULT_TIMEOUT_MICROS) && query.tail.is_some() {
                self.readers.queries.insert(Query { deadline: self.io.now.after(STEP_PAUSE_MICROS), ..query });
            } else {
                let query = Query { tail: query.tail.filter(|_| !lacks_page), ..query };
                self.io.answer(query.caller.0, query.timeout_answer(self.state.colors.stable(query.color)));
            }
        }
    }

    /// Sends the leader the request that a waiting query needs, once.
    fn ask_leader(&mut self, id: u64, verdict: Verdict) {
        let Some(query) = self.readers.queries.get_mut(id) else { return };
        // The color may continue on another shard before this member knows. Its next phase change wakes the query.
        if !self.state.phases.is_open(query.color) {
            return;
        }
        let (request, message) = match verdict {
            Verdict::NeedTail => (Requested::Tail, ToLeader::TailAsk { ask: id, color: query.color }),
            Verdict::Trim(upto) => (Requested::Trim, ToLeader::Trim { color: query.color, upto }),
            Verdict::TrimTag(note) => {
                self.readers.notes.request(query.caller, note, query.deadline, self.io);
                self.readers.queries.remove(id);
                return;
            }
            Verdict::NeedPage | Verdict::Wait | Verdict::Answer(_) | Verdict::Fetch(_) | Verdict::Search { .. } => {
                return;
            }
        };
        if query.requested != Some(request) && self.io.send_leader(message) {
            query.requested = Some(request);
        }
    }

    /// Keeps a query until the commit of a trim wakes it.
    pub(super) fn park(&mut self, query: Query) {
        self.readers.queries.insert(query);
    }

    fn fetch_record(&mut self, query: Query, number: SeqNum) {
        let fetch = self.io.fetch(query.color, None, number..number.above(), (1, 1));
        self.readers.start_fetch(fetch, ClientFetch::Record { query, number });
    }

    /// The answer with a visible record.
    fn record(&self, query: &Query, number: SeqNum, record: Record) -> Answer {
        let is_committed = self.state.is_committed_below(query.color, number.above());
        Answer::Record { id: query.caller.1, number, record, is_committed }
    }

    /// Handles the result of [`Self::fetch_record`].
    pub(super) fn on_record(&mut self, query: Query, number: SeqNum, records: Records) {
        let state = self.state;
        let color = query.color;
        let (conn, _) = query.caller;
        match records.into_iter().find(|(found, _)| *found == number) {
            // It was removed during the read.
            _ if state.colors.is_hole(color, number) => self.serve(query),
            Some((_, record)) if state.tags.is_removed(color, number, &record) => {
                self.skip_removed_record(query, number)
            }
            Some((_, record)) => self.io.answer(conn, self.record(&query, number, record)),
            None => match state.presence(color, number) {
                Presence::Required => self.io.fail(query.caller, self.not_found(color, number)),
                Presence::Optional if self.doubts_absence() => self.io.fail(query.caller, self.unconfirmed()),
                Presence::Optional => self.skip_removed_record(query, number),
                Presence::Unsettled if state.colors.get(color).is_some() => self.park(query),
                Presence::Unsettled | Presence::Hole | Presence::Trimmed => self.serve(query),
            },
        }
    }

    /// Skips a candidate record that is trimmed under all of its tags, whether or not the store still has it. Many of
    /// its neighbours may be too, and a search skips those that the store has discarded.
    fn skip_removed_record(&mut self, query: Query, number: SeqNum) {
        match query.kind {
            QueryKind::Next(_) => {
                let from = number.above();
                let upto = self.state.readable_end(query.color);
                let query = Query { kind: QueryKind::Next(from), ..query };
                if from < upto { self.search(query, from, upto) } else { self.serve(query) }
            }
            QueryKind::Prev(_) if number > SeqNum::MIN => {
                self.search(Query { kind: QueryKind::Prev(predecessor(number)), ..query }, SeqNum::MIN, number);
            }
            _ => self.io.answer(query.caller.0, Answer::Hole { id: query.caller.1 }),
        }
    }

    /// Searches the store for the answer in `from..upto`, all of which is settled.
    fn search(&mut self, query: Query, from: SeqNum, upto: SeqNum) {
        let color = query.color;
        let tag = query.tag.clone();
        let trim = tag.as_ref().and_then(|tag| self.state.tags.trim_point(color, tag));
        let from = trim.map_or(from, |trim| from.max(trim.above())).min(upto);
        let end = tag.as_ref().and_then(|tag| self.state.tag_end(color, tag)).map_or(upto, |end| end.min(upto));
        if tag.is_some() && end <= from {
            return self.on_searched(query, upto, Vec::new());
        }
        let limit = if query.skips == 0 { (1, 1) } else { (1 << query.skips.min(8), SKIP_BYTES) };
        let fetch = match query.kind {
            QueryKind::Prev(_) => self.io.fetch_prev(color, tag, end),
            _ => self.io.fetch(color, tag, from..end, limit),
        };
        self.readers.start_fetch(fetch, ClientFetch::Search { query, upto });
    }

    /// Handles the result of [`Self::search`].
    pub(super) fn on_searched(&mut self, mut query: Query, upto: SeqNum, records: Records) {
        let state = self.state;
        let color = query.color;
        let (conn, id) = query.caller;
        let ends = records.first().zip(records.last()).map(|((first, _), (last, _))| (*first, *last));
        let mut records = state.visible(color, query.tag.as_ref(), records).into_iter();
        // Another member may have sent more records than were requested.
        let found = if let QueryKind::Prev(_) = query.kind { records.next_back() } else { records.next() };
        if let Some((first, last)) = ends.filter(|_| found.is_none()) {
            // None of them is visible: the answer may lie beyond.
            query.skips += 1;
            let known = state.colors.get_or_new(color);
            let holes = &known.settled().holes;
            let first = holes.run_at(first).map_or(first, |hole| hole.start);
            let next = holes.skip(last.above()).min(upto).max(last.above());
            let tag_trim = query.tag.as_ref().and_then(|tag| state.tags.trim_point(color, tag));
            match query.kind {
                QueryKind::Prev(_) if Some(first) > tag_trim => return self.search(query, SeqNum::MIN, first),
                QueryKind::Next(_) => return self.search(query, next, upto.max(next)),
                _ => {}
            }
        }
        let trim = state.trim_point_of(color, query.tag.as_ref());
        let horizon = state.trim_horizon_of(color, query.tag.as_ref());
        let answer = match (query.kind, found) {
            (QueryKind::Read(n), Some((number, record))) if number == n => self.record(&query, number, record),
            _ if query.starts_at_or_below(trim) => return self.serve(query),
            _ if query.starts_at_or_below(horizon) => return self.park(query),
            (QueryKind::Read(n), None) if state.colors.is_hole(color, n) => Answer::Hole { id },
            (QueryKind::Next(_), None) => return self.serve(Query { searched_upto: upto, ..query }),
            (QueryKind::Next(_), Some((number, record))) => self.record(&query, number, record),
            (QueryKind::Prev(_), Some((number, record))) if Some(number) > horizon => {
                self.record(&query, number, record)
            }
            // A later record may have been discarded by an uncommitted trim.
            (QueryKind::Prev(_), _) if horizon > trim => return self.park(query),
            (QueryKind::Prev(_), _) => trim.map_or(Answer::NothingBefore { id }, |point| Answer::Trimmed { id, point }),
            (
                QueryKind::Read(_)
                | QueryKind::Tail
                | QueryKind::RemovedExtents
                | QueryKind::ProducerState
                | QueryKind::TagSlot
                | QueryKind::SpentTags
                | QueryKind::Stable { .. }
                | QueryKind::Stats(_)
                | QueryKind::Trim(_)
                | QueryKind::TrimTag { .. },
                _,
            ) => Answer::Elsewhere { id },
        };
        self.io.answer(conn, answer);
    }
}
