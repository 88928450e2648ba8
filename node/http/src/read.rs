//! The routes that read one record, a page of records, or the tail.

use std::future::poll_fn;
use std::ops::Range;
use std::time::{Duration, Instant};

use axum::http::{HeaderValue, header};
use axum::response::Response;
use flexlog_client::{BlockEvent, Log, NextOutcome, PrevOutcome, ReadEnd, ReadError, ReadOutcome, Record, SeqNum, Tag};
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use crate::call::Call;
use crate::caller::Missing;
use crate::json::{self, Number, StoredRecord};
use crate::problem::{Code, Problem};
use crate::rate;

/// The default and the maximum number of records or colors in a page.
pub(crate) const DEFAULT_LIMIT: usize = 100;
pub(crate) const MAX_LIMIT: usize = 1000;
/// A page ends with the record that brings it to this size.
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of concurrent reads in a scan.
const MAX_STRIDE: usize = 16;
/// A subscription fetches far more than a smaller page needs.
const MIN_STREAMED: usize = 32;
/// How long a page waits for its subscription, before it reads single records. Those try other members sooner.
const STREAM_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) async fn one(call: Call) -> Result<Response, Problem> {
    let is_json = |text: &str| ["raw", "json"].contains(&text).then_some(text == "json");
    let query = call.query(&["format", "uncommitted", "committed"])?;
    let is_json = query.parsed("format", "raw or json", is_json)? == Some(true);
    let isolation = query.isolation()?;
    let color = call.color();
    let number = call.number()?;
    let problem = |code, what| Problem::new(code, format!("{number} of color '{color}' {what}"));
    let read = |log| async move { Ok(isolation.apply(log).read_or_held(number).await?) };
    let (outcome, is_held) = call.caller.reader.with(color, Missing::Fail, read).await?;
    let record = match outcome {
        ReadOutcome::Record(record) => record,
        ReadOutcome::Hole => return Err(problem(Code::HOLE, "names no record, and never will")),
        ReadOutcome::Trimmed { point } => return Err(problem(Code::TRIMMED, "was trimmed").with("trimmed", point)),
        ReadOutcome::NotYet { tail } if is_held => {
            let step = "Wait for it with GET …/follow?from=NUMBER, or pass uncommitted=true.";
            let open = problem(Code::NOT_YET, "is in or after a Kafka transaction that is still open");
            return Err(open.with("tail", tail).next_step(step));
        }
        ReadOutcome::NotYet { tail } if number.epoch() > tail.epoch() => {
            let step = "Check that the number is from this color and cluster. GET …/follow waits for new records.";
            return Err(problem(Code::NOT_YET, "is in an epoch that has not begun").with("tail", tail).next_step(step));
        }
        ReadOutcome::NotYet { tail } => return Err(problem(Code::NOT_YET, "has no record yet").with("tail", tail)),
    };
    if is_json {
        return call.answer(&StoredRecord::new(number, &record));
    }
    let mut response = call.answer_with("application/octet-stream", record.payload().to_vec())?;
    // Any writer controls these bytes, so a browser must not render or run them in the node's origin.
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox"));
    let trace = record.trace_context().map(|context| context.to_string());
    for (name, text) in [("flexlog-time", record.time().and_then(json::time)), ("traceparent", trace)] {
        if let Some(value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
            headers.insert(name, value);
        }
    }
    Ok(response)
}

pub(crate) async fn tail(call: Call) -> Result<Response, Problem> {
    let isolation = call.query(&["uncommitted", "committed"])?.isolation()?;
    let read = |log| async move { Ok(isolation.apply(log).tail().await?) };
    let tail = call.caller.reader.with(call.color(), Missing::Fail, read).await?;
    call.answer(&json!({ "tail": Number(tail) }))
}

/// A page ends early after this time, since a rate limit delays each of its records.
const PAGE_TIME: Duration = Duration::from_secs(5);

#[derive(Serialize)]
struct Page {
    records: Vec<StoredRecord>,
    more: bool,
    next: Number,
    previous: Option<Number>,
    trimmed: Option<Number>,
    /// Records above `to` may have replaced some of this page.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    replaced: bool,
}

pub(crate) async fn page(call: Call) -> Result<Response, Problem> {
    let query = call.query(&["from", "since", "to", "limit", "last", "tag", "uncommitted", "committed"])?;
    let query = query.without_default("limit", DEFAULT_LIMIT);
    query.either(&["from", "since"])?;
    query.either(&["limit", "last"])?;
    let from = query.number("from")?;
    let since = query.time("since")?;
    let to = query.number("to")?;
    let tag = &query.tag()?;
    let isolation = query.isolation()?;
    let (direction, limit) = match query.count("last", 1..=MAX_LIMIT)? {
        Some(last) => (Direction::Backwards, last),
        None => (Direction::Forwards, query.count("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT)),
    };
    let caller = &call.caller;
    let read = |log: Log| async move {
        let log = isolation.apply(log);
        let start = match since {
            Some(time) => log.since(time).await?,
            None => from.unwrap_or(SeqNum::MIN),
        };
        let bound = to.map_or(SeqNum::MAX, SeqNum::above);
        let end = log.tail().await?.min(bound);
        if start > end {
            log.check_start(start).await?;
        }
        let scan = Scan { tag: tag.clone(), range: start..end, direction, limit, bytes: PAGE_BYTES };
        let deadline = Instant::now() + PAGE_TIME;
        // A rate limit counts each record of a page.
        let first = if scan.suits_subscription()
            && !rate::is_limited(caller, &log)
            && let Ok(_turn) = caller.streamed_scans.try_acquire()
        {
            scan.stream(&log, deadline).await
        } else {
            Vec::new()
        };
        let mut found = scan.run_after(first, &log, Some(deadline)).await?;
        let is_backwards = direction == Direction::Backwards;

        // Compaction may have replaced records by ones above `end`. Without `to`, only the last page has to know.
        let is_last = found.rest.is_empty() && !(is_backwards && found.records.len() == limit);
        let mut later = if is_last || to.is_some() { scan.next_round(&found, &log).await? } else { None };
        let replaced = later.take_if(|later| later.end > bound).is_some();
        if is_backwards && let Some(later) = later.take() {
            found = scan.add_later(found, later, &log).await?;
        }
        let Found { records, rest, trimmed } = found;
        let without_records = if is_backwards { end.max(start) } else { trimmed.map_or(start, SeqNum::above) };
        let next = match &later {
            Some(later) if is_last => later.start,
            _ => records.last().map_or(without_records, |(number, _)| number.above()),
        };
        Ok(Page {
            more: !rest.is_empty() || later.is_some(),
            next: Number(next),
            replaced,
            previous: rest.end.below().filter(|_| is_backwards && !rest.is_empty()).map(Number),
            trimmed: trimmed.map(Number),
            records: records.iter().map(|(number, record)| StoredRecord::new(*number, record)).collect(),
        })
    };
    let _turn = call.caller.turn_to_scan().await?;
    call.answer(&call.caller.reader.with(call.color(), Missing::Fail, read).await?)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Forwards,
    Backwards,
}

/// A search for the first or the last records of a range.
///
/// It reads neighbouring records, several at once while their numbers are consecutive. A large page starts with a
/// subscription instead, unless it goes backwards.
pub(crate) struct Scan {
    pub(crate) tag: Option<Tag>,
    /// Must not extend beyond the tail.
    pub(crate) range: Range<SeqNum>,
    pub(crate) direction: Direction,
    pub(crate) limit: usize,
    /// The scan ends with the record that brings it to this size.
    pub(crate) bytes: usize,
}

pub(crate) struct Found {
    /// In ascending order.
    pub(crate) records: Vec<(SeqNum, Record)>,
    /// The part of the range that was not searched.
    pub(crate) rest: Range<SeqNum>,
    /// The trim point, if the scan reached it.
    pub(crate) trimmed: Option<SeqNum>,
}

enum Nearest {
    Record(SeqNum, Record),
    Trimmed(SeqNum),
    None,
}

impl Scan {
    pub(crate) async fn run(&self, log: &Log) -> Result<Found, ReadError> {
        self.run_after(Vec::new(), log, None).await
    }

    /// The numbers above the range, if they may have keys that the searched part has lost to compaction.
    async fn next_round(&self, found: &Found, log: &Log) -> Result<Option<Range<SeqNum>>, ReadError> {
        let mut round = ReadEnd::new(match self.direction {
            _ if found.rest.is_empty() => self.range.clone(),
            Direction::Forwards => self.range.start..found.rest.start,
            Direction::Backwards => found.rest.end..self.range.end,
        });
        for (number, _) in &found.records {
            round.on_record(*number);
        }
        Ok(round.next_round(log).await?.map(|later| self.range.end..later.end).filter(|later| !later.is_empty()))
    }

    /// Moves the end of a backward scan's result past the `later` numbers.
    async fn add_later(&self, mut found: Found, mut later: Range<SeqNum>, log: &Log) -> Result<Found, Problem> {
        for _ in 0..ReadEnd::MAX_ROUNDS {
            let scan = Self { tag: self.tag.clone(), range: later, ..*self };
            let newer = scan.run(log).await?;
            if newer.trimmed.is_some() {
                return Ok(newer);
            }
            if !newer.rest.is_empty() {
                return Ok(Found { rest: self.range.start..newer.rest.end, ..newer });
            }
            let next = scan.next_round(&newer, log).await?;
            found.records.extend(newer.records);
            self.drop_excess(&mut found);
            let Some(next) = next else { return Ok(found) };
            later = next;
        }
        let detail = format!("color '{}' is compacted faster than it is read, so keys may be missing", log.name());
        Err(Problem::new(Code::UNAVAILABLE, detail).next_step("Read forwards, or give the color a min_lag_ms."))
    }

    /// Leaves the oldest records to the previous page, if they exceed the limits.
    fn drop_excess(&self, found: &mut Found) {
        let mut excess = found.records.len();
        let mut bytes = 0;
        while excess > 0 && found.records.len() - excess < self.limit && bytes < self.bytes {
            excess -= 1;
            bytes += found.records[excess].1.read_len();
        }
        if let Some((number, _)) = found.records.drain(..excess).next_back() {
            found.rest = self.range.start..number.above();
            found.trimmed = None;
        }
    }

    /// A subscription to a tag would not report that it has passed the end of the range.
    fn suits_subscription(&self) -> bool {
        let numbers = self.range.end.to_raw().saturating_sub(self.range.start.to_raw());
        self.direction == Direction::Forwards
            && self.tag.is_none()
            && self.limit >= MIN_STREAMED
            && numbers >= MIN_STREAMED as u64
    }

    /// The first records, as far as a subscription delivers them. Single reads report its trims and failures.
    async fn stream(&self, log: &Log, deadline: Instant) -> Vec<(SeqNum, Record)> {
        let mut subscription = log.subscribe_unchecked(self.range.start);
        let mut records = Vec::new();
        let mut bytes = 0;
        while Instant::now() < deadline {
            let mut block = match timeout(STREAM_TIMEOUT, poll_fn(|context| subscription.poll_block(context))).await {
                Ok(Some(Ok(BlockEvent::Records(block)))) => block,
                Ok(Some(Ok(BlockEvent::Progress { upto }))) if upto < self.range.end => continue,
                _ => break,
            };
            while let Some((number, record)) = block.pop_front() {
                if number < self.range.end {
                    bytes += record.read_len();
                    records.push((number, record));
                }
                if number.above() >= self.range.end || records.len() == self.limit || bytes >= self.bytes {
                    return records;
                }
            }
        }
        records
    }

    /// Continues after the first `records`. After the deadline, the scan ends as soon as it has one record.
    async fn run_after(
        &self,
        mut records: Vec<(SeqNum, Record)>,
        log: &Log,
        deadline: Option<Instant>,
    ) -> Result<Found, ReadError> {
        let mut trimmed = None;
        let mut rest = records.last().map_or(self.range.start, |(last, _)| last.above())..self.range.end;
        let mut stride = 1;
        let mut bytes: usize = records.iter().map(|(_, record)| record.read_len()).sum();
        let is_forwards = self.direction == Direction::Forwards;
        while !rest.is_empty() && records.len() < self.limit && bytes < self.bytes {
            let step = |number: &SeqNum| if is_forwards { Some(number.above()) } else { number.below() };
            let first = if is_forwards { Some(rest.start) } else { rest.end.below() };
            let numbers = std::iter::successors(first, step).take_while(|number| rest.contains(number));
            let asked = numbers.take(stride.min(self.limit - records.len())).map(|number| self.nearest(log, number));
            let answers = join_all(asked.collect::<Vec<_>>()).await;
            let before = records.len();
            for answer in answers {
                match answer? {
                    _ if rest.is_empty() || bytes >= self.bytes => break,
                    Nearest::Record(number, record) if rest.contains(&number) => {
                        rest = if is_forwards { number.above()..rest.end } else { rest.start..number };
                        bytes += record.read_len();
                        records.push((number, record));
                    }
                    // A duplicate: the same record is nearest to several numbers.
                    Nearest::Record(number, _) if self.range.contains(&number) => {}
                    Nearest::Trimmed(point) if is_forwards => {
                        rest.start = rest.start.max(point.above());
                        // The page must have no gap after its first record.
                        records.retain(|(number, _)| *number > point);
                        trimmed = Some(point);
                        break;
                    }
                    Nearest::Trimmed(point) => {
                        trimmed = Some(point).filter(|point| *point >= rest.start);
                        rest.end = rest.start;
                    }
                    Nearest::Record(..) | Nearest::None => rest.end = rest.start,
                }
            }
            let fitting = (self.bytes.saturating_sub(bytes)).saturating_mul(records.len()) / bytes.max(1);
            stride = (2 * records.len().saturating_sub(before)).min(fitting).clamp(1, MAX_STRIDE);
            if !records.is_empty() && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                break;
            }
        }
        if !is_forwards {
            records.reverse();
        }
        Ok(Found { records, rest, trimmed })
    }

    async fn nearest(&self, log: &Log, number: SeqNum) -> Result<Nearest, ReadError> {
        let tagged = self.tag.clone().map(|tag| log.tag(tag));
        if self.direction == Direction::Forwards {
            let next =
                if let Some(tagged) = tagged { tagged.read_next(number).await } else { log.read_next(number).await };
            return Ok(match next? {
                NextOutcome::Record { number, record } => Nearest::Record(number, record),
                NextOutcome::Trimmed { point } => Nearest::Trimmed(point),
                NextOutcome::NotYet { .. } => Nearest::None,
            });
        }
        let previous =
            if let Some(tagged) = tagged { tagged.read_prev(number).await } else { log.read_prev(number).await };
        Ok(match previous? {
            PrevOutcome::Record { number, record } => Nearest::Record(number, record),
            PrevOutcome::Trimmed { point } => Nearest::Trimmed(point),
            PrevOutcome::Nothing => Nearest::None,
        })
    }
}
