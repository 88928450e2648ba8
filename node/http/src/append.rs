//! Appends the body as one record, as lines, or as a batch in JSON. A request is one atomic append unless it allows
//! splitting.

pub(crate) mod atomic;
mod split;

use std::time::{Duration, Instant, SystemTime};

use axum::http::HeaderValue;
use axum::response::Response;
use bytes::Bytes;
use flexlog_client::{AppendError, Condition, Log, Record, RecordError, SeqNum, Tag, TraceContext};
use flexlog_protocol::limits::{MAX_CONDITIONS, MAX_RECORDS_PER_TOKEN, MAX_TAGS, MAX_TOKEN_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::call::{self, BYTE_ORDER_MARK, Call, Query};
use crate::caller::Missing;
use crate::idempotency;
use crate::json::{self, Data, Header, NewRecord, Number};
use crate::late;
use crate::precondition::{self, Precondition};
use crate::problem::{Code, Problem};

/// An append that fails within this time did not reach its own deadline.
const IMMEDIATE_FAILURE: Duration = Duration::from_secs(1);
/// The pauses before its retries.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(20)];
/// The query parameters of every append to one color.
const PARAMETERS: &[&str] = &["tag", "header", "if_tail", "if_last", "if_none"];

pub(crate) async fn one(call: Call) -> Result<Response, Problem> {
    #[derive(Serialize)]
    struct Appended {
        number: Number,
    }
    let mut append = Append::new(&call, &call.query(PARAMETERS)?)?;
    append.add(call.body.clone(), Attributes::default())?;
    append.run(call, |appended| Appended { number: appended.first }).await
}

pub(crate) async fn lines(call: Call) -> Result<Response, Problem> {
    let mut append = Append::new(&call, &call.query(&[PARAMETERS, &["split"]].concat())?)?;
    let text = call.body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&call.body);
    if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
        return Err(
            Problem::new(Code::UNSUPPORTED_ENCODING, "the lines are in UTF-16").next_step("Send them in UTF-8.")
        );
    }
    if text.contains(&b'\r') && !text.contains(&b'\n') {
        let problem = Problem::bad_request("the body has CR and no LF");
        return Err(problem.next_step("End each line with LF, or append all of it as one record at …/records."));
    }
    for (position, line) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
        let line = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
        append.add(call.body.slice_ref(line), Attributes::default()).map_err(|problem| problem.at("line", position))?;
    }
    append.run(call, |appended| appended).await
}

pub(crate) async fn batch(call: Call) -> Result<Response, Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Batch<'a> {
        #[serde(borrow)]
        records: Vec<&'a RawValue>,
    }
    let mut append = Append::new(&call, &call.query(&[PARAMETERS, &["split", "keep_time"]].concat())?)?;
    append.add_batch(&call.json::<Batch<'_>>()?.records)?;
    append.run(call, |appended| appended).await
}

#[derive(Serialize)]
struct AppendedMany {
    first: Number,
    last: Number,
    count: u32,
}

impl AppendedMany {
    fn new(first: SeqNum, count: u32) -> Self {
        // The numbers of an append are within one epoch.
        Self { first: Number(first), last: Number(first.plus(count.saturating_sub(1)).unwrap_or(first)), count }
    }
}

/// The records and conditions of a request. They are fully validated first, so that a refused request creates no color.
pub(crate) struct Append {
    pub(crate) records: Vec<Record>,
    /// The idempotency key's condition comes first.
    pub(crate) conditions: Vec<Condition>,
    /// The tags for every record, excluding the key.
    tags: Vec<Tag>,
    /// The headers for every record, which follow its own.
    headers: Vec<Header>,
    key: Option<Tag>,
    trace: Option<TraceContext>,
    bytes: usize,
    /// The size of all headers, and of the tags beyond each record's eighth. The query multiplies them by the records.
    extension_bytes: usize,
    may_split: bool,
    keeps_time: bool,
}

/// What a record of a batch may have besides its payload.
#[derive(Default)]
struct Attributes {
    tags: Vec<Tag>,
    headers: Vec<Header>,
    trace: Option<TraceContext>,
    time: Option<SystemTime>,
}

/// The first number of an append, and whether an earlier request made it.
pub(crate) struct Outcome {
    pub(crate) first: SeqNum,
    pub(crate) is_replay: bool,
}

fn with_replay_header(mut response: Response, is_replay: bool) -> Response {
    if is_replay {
        response.headers_mut().insert("idempotent-replayed", HeaderValue::from_static("true"));
    }
    response
}

/// Parses the parameter `header`.
fn parse_header(pair: &[u8]) -> Result<Header, Problem> {
    let mut parts = pair.splitn(2, |byte| *byte == b'=');
    match (parts.next().map(str::from_utf8), parts.next()) {
        (Some(Ok(name)), Some(value)) if !name.is_empty() => {
            Ok(Header { name: name.to_owned(), value: Some(Data(Bytes::copy_from_slice(value))) })
        }
        _ => Err(Problem::bad_request("header takes NAME=VALUE, with a name in UTF-8 that is not empty")),
    }
}

impl Append {
    fn new(call: &Call, query: &Query) -> Result<Self, Problem> {
        let key = call.header("idempotency-key").map(idempotency::tag_of).transpose()?;
        let mut conditions = Vec::from_iter(key.clone().map(|tag| Condition::Tag { tag, last: None }));
        conditions.extend(query.number("if_tail")?.map(Condition::Tail));
        for pair in query.all("if_last") {
            let at = pair.iter().rposition(|byte| *byte == b'=');
            let (tag, last) = pair.split_at(at.ok_or_else(|| Problem::bad_request("if_last takes TAG=NUMBER"))?);
            conditions.push(Condition::Tag { tag: call::tag(tag)?, last: Some(call::number("if_last", &last[1..])?) });
        }
        for tag in query.all("if_none") {
            conditions.push(Condition::Tag { tag: call::tag(tag)?, last: None });
        }
        if conditions.len() > MAX_CONDITIONS {
            return Err(Problem::bad_request(format!("an append takes {MAX_CONDITIONS} conditions, and a key is one")));
        }
        conditions.iter().try_for_each(Condition::check)?;
        let tags = query.all("tag").map(call::tag).collect::<Result<_, _>>()?;
        let headers = query.all("header").map(parse_header).collect::<Result<_, _>>()?;
        // W3C Trace Context requires an invalid header to be ignored.
        let trace = call.header("traceparent").and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let may_split = query.flag("split")?;
        if may_split && (key.is_some() || !conditions.is_empty()) {
            let problem = Problem::new(Code::UNSUPPORTED, "split=true excludes conditions and an Idempotency-Key");
            return Err(problem.next_step("Omit split, and send up to 4096 records and 4 MiB in each request."));
        }
        let keeps_time = query.optional_flag("keep_time")? != Some(false);
        Ok(Self {
            records: Vec::new(),
            conditions,
            tags,
            headers,
            key,
            trace,
            bytes: 0,
            extension_bytes: 0,
            may_split,
            keeps_time,
        })
    }

    /// Parses each record separately, so that a refusal can name it.
    fn add_batch(&mut self, records: &[&RawValue]) -> Result<(), Problem> {
        for (position, record) in (1..).zip(records) {
            self.add_json(record).map_err(|problem| problem.at("record", position))?;
        }
        Ok(())
    }

    fn add_json(&mut self, record: &RawValue) -> Result<(), Problem> {
        let NewRecord { data, tags, headers, traceparent, time, .. } = serde_json::from_str(record.get())
            .map_err(|error| Problem::bad_request(format!("{error} of the record")))?;
        let tags = tags.into_iter().map(|tag| Tag::new(tag.0)).collect::<Result<_, _>>()?;
        let trace = traceparent.map(|text| text.parse()).transpose().map_err(Problem::bad_request)?;
        let time = match time {
            Some(time) if self.keeps_time => Some(json::parse_time(&time).ok_or_else(|| {
                Problem::bad_request(
                    "invalid time: give one from 1970 to 2554, such as 2026-01-31T12:00:00Z, or omit it",
                )
            })?),
            _ => None,
        };
        self.add(data.0, Attributes { tags, headers, trace, time })
    }

    fn add(&mut self, payload: Bytes, own: Attributes) -> Result<(), Problem> {
        let max_records = if self.may_split { split::MAX_RECORDS } else { MAX_RECORDS_PER_TOKEN };
        if self.records.len() == max_records {
            return Err(self.too_large(&format!("there are more than {max_records} records")));
        }
        let mut tags = Vec::new();
        let max_tags = MAX_TAGS - usize::from(self.key.is_some());
        for tag in own.tags.into_iter().chain(self.tags.iter().cloned()) {
            if idempotency::is_key(&tag) {
                return Err(Problem::bad_request(format!("tags that begin with {} are reserved", idempotency::PREFIX)));
            }
            if !tags.contains(&tag) {
                tags.push(tag);
            }
            if tags.len() > max_tags {
                let with = if self.key.is_some() { " besides an Idempotency-Key" } else { "" };
                return Err(Problem::bad_request(format!("a record may have {max_tags} tags{with}")));
            }
        }
        tags.extend(self.key.clone());
        let mut record = Record::with_tags(payload, tags)?;
        if !(own.headers.is_empty() && self.headers.is_empty()) {
            let headers = own.headers.iter().chain(&self.headers);
            record = record.with_headers(headers.map(|it| (&it.name, it.value.as_ref().map(|value| &value.0))))?;
        }
        if let Some(trace) = own.trace.or(self.trace) {
            record = record.with_trace_context(trace);
        }
        if let Some(time) = own.time {
            record = record.with_time(time);
        }
        self.bytes += record.encoded_len();
        if self.bytes > MAX_TOKEN_BYTES && !self.may_split {
            return Err(self.too_large(&format!(
                "the append exceeds {MAX_TOKEN_BYTES} bytes, counting payloads, headers, tags and their overhead"
            )));
        }
        self.extension_bytes += record.read_len() - record.payload().len();
        if self.extension_bytes > split::MAX_EXTENSION_BYTES {
            let limit = split::MAX_EXTENSION_BYTES;
            return Err(self.too_large(&format!("the headers and tags of all records exceed {limit} bytes")));
        }
        self.records.push(record);
        Ok(())
    }

    fn too_large(&self, detail: &str) -> Problem {
        Problem::new(Code::TOO_LARGE, detail).next_step(if self.may_split {
            "Send smaller requests."
        } else {
            "Send smaller requests, or let …/lines or …/batch make several appends with split=true."
        })
    }

    /// Appends the records. `answer` builds the body of the response.
    async fn run<T: Serialize + 'static>(self, call: Call, answer: fn(AppendedMany) -> T) -> Result<Response, Problem> {
        if self.records.is_empty() {
            return Err(RecordError::RecordCount { records: 0 }.into());
        }
        precondition::claim_name(&call).await?;
        let extra_records = self.records.len().saturating_sub(MAX_RECORDS_PER_TOKEN);
        let memory =
            call.caller.shares.bodies.take(extra_records * split::RECORD_OVERHEAD_BYTES + self.extension_bytes)?;
        // An append continues if its client disconnects, so a task holds its reservations until it completes.
        let task = tokio::spawn(async move {
            let _memory = memory;
            let (appended, is_replay) = if self.may_split {
                (split::append(self, &call).await?, false)
            } else {
                let Outcome { first, is_replay } = self.send(&call).await?;
                (AppendedMany::new(first, self.records.len() as u32), is_replay)
            };
            Ok(with_replay_header(call.answer(&answer(appended))?, is_replay))
        });
        task.await.unwrap_or_else(|error| {
            let mut problem = Problem::new(Code::FAILED, error);
            problem.is_outcome_unknown = true;
            Err(problem)
        })
    }

    /// Sends the records to the log as one append.
    async fn send(&self, call: &Call) -> Result<Outcome, Problem> {
        call.caller.admits_append(call.color())?;
        let _turn = call.caller.turn_to_append(self.bytes).await?;
        let names_a_record = |condition: &Condition| matches!(condition, Condition::Tag { last: Some(_), .. });
        let must_exist = self.conditions.iter().any(names_a_record) || call.precondition() != Precondition::Nothing;
        let missing = if must_exist { Missing::Fail } else { Missing::Create };
        let writer = call.caller.writer().await?;
        late::check(call)?;
        writer.with(call.color(), missing, |log| self.to(log, call)).await
    }

    async fn to(&self, log: Log, call: &Call) -> Result<Outcome, Problem> {
        match &self.key {
            None => {
                crate::rate::announce(&call.caller, &log, &self.records).await?;
                late::check(call)?;
                Ok(Outcome { first: self.submit(&log, &self.records).await?, is_replay: false })
            }
            Some(key) => idempotency::append(call, self, key, &log).await,
        }
    }

    /// Submits the records, and retries after an immediate failure. To preserve order, the client fails all
    /// appends queued after a failed one. But requests are independent, and the cause may have been another request's
    /// size or deadline.
    pub(crate) async fn submit(&self, log: &Log, records: &[Record]) -> Result<SeqNum, AppendError> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let started = Instant::now();
            match (log.append_batch_if(records.to_vec(), &self.conditions).await, pauses.next()) {
                (Err(error), Some(pause))
                    if (error.is_retryable() || matches!(error, AppendError::Full { .. }))
                        && started.elapsed() < IMMEDIATE_FAILURE =>
                {
                    // The color accepts appends again once the request that caused the failure has observed it.
                    tokio::time::sleep(pause).await;
                }
                (done, _) => return done.map(|numbers| numbers.start),
            }
        }
    }
}
