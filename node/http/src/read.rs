//! The routes that read one record, a page of records, or the tail.

use std::ops::Range;
use std::time::{Duration, Instant};

use axum::http::{HeaderValue, header};
use axum::response::Response;
use flexlog_client::{Log, NextOutcome, PrevOutcome, ReadError, ReadOutcome, Record, SeqNum, Tag};
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;

use crate::call::Call;
use crate::caller::Missing;
use crate::json::{self, Number, StoredRecord};
use crate::problem::{Code, Problem};

/// The default and the maximum number of records or colors in a page.
pub(crate) const DEFAULT_LIMIT: usize = 100;
pub(crate) const MAX_LIMIT: usize = 1000;
/// A page ends with the record that brings it to this size.
const PAGE_BYTES: usize = 1 << 20;
/// The maximum number of concurrent reads in a scan.
const MAX_STRIDE: usize = 16;

pub(crate) async fn one(call: Call) -> Result<Response, Problem> {
    let is_json = |text: &str| ["raw", "json"].contains(&text).then_some(text == "json");
    let is_json = call.query(&["format"])?.parsed("format", "raw or json", is_json)? == Some(true);
    let color = call.color();
    let number = call.number()?;
    let read = |log: Log| async move { Ok(log.read(number).await?) };
    let problem = |code, what| Problem::new(code, format!("{number} of color '{color}' {what}"));
    let record = match call.caller.reader.with(color, Missing::Fail, read).await? {
        ReadOutcome::Record(record) => record,
        ReadOutcome::Hole => return Err(problem(Code::HOLE, "names no record, and never will")),
        ReadOutcome::Trimmed { point } => return Err(problem(Code::TRIMMED, "was trimmed").with("trimmed", point)),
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
    call.query(&[])?;
    let tail = call.caller.reader.with(call.color(), Missing::Fail, |log| async move { Ok(log.tail().await?) }).await?;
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
}

pub(crate) async fn page(call: Call) -> Result<Response, Problem> {
    let query = call.query(&["from", "since", "to", "limit", "last", "tag"])?.without_default("limit", DEFAULT_LIMIT);
    query.either(&["from", "since"])?;
    query.either(&["limit", "last"])?;
    let from = query.number("from")?;
    let since = query.time("since")?;
    let to = query.number("to")?;
    let tag = &query.tag()?;
    let (direction, limit) = match query.count("last", 1..=MAX_LIMIT)? {
        Some(last) => (Direction::Backwards, last),
        None => (Direction::Forwards, query.count("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT)),
    };
    let read = |log: Log| async move {
        let start = match since {
            Some(time) => log.since(time).await?,
            None => from.unwrap_or(SeqNum::MIN),
        };
        let end = log.tail().await?.min(to.map_or(SeqNum::MAX, SeqNum::above));
        if start > end {
            log.check_start(start).await?;
        }
        let scan = Scan { tag: tag.clone(), range: start..end, direction, limit, bytes: PAGE_BYTES };
        let Found { records, rest, trimmed } = scan.run_until(&log, Some(Instant::now() + PAGE_TIME)).await?;
        let is_backwards = direction == Direction::Backwards;
        let without_records = if is_backwards { end.max(start) } else { trimmed.map_or(start, SeqNum::above) };
        Ok(Page {
            more: !rest.is_empty(),
            next: Number(records.last().map_or(without_records, |(number, _)| number.above())),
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
/// It reads neighbouring records, several at once while their numbers are consecutive. A subscription would fetch far
/// more than a small page needs, and cannot go backwards.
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
        self.run_until(log, None).await
    }

    /// After the deadline, the scan ends as soon as it has one record.
    async fn run_until(&self, log: &Log, deadline: Option<Instant>) -> Result<Found, ReadError> {
        let mut records = Vec::new();
        let mut trimmed = None;
        let mut rest = self.range.clone();
        let mut stride = 1;
        let mut bytes = 0;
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
