//! Appends: of the body as one record, of its lines, or of a batch in JSON. Each request is one append, which counts wholly or not
//! at all.

pub(crate) mod atomic;

use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use axum::response::Response;
use bytes::Bytes;
use flexlog_client::{AppendError, Condition, Log, Record, RecordError, SeqNum, Tag, TraceContext};
use flexlog_protocol::limits::{MAX_CONDITIONS, MAX_RECORDS_PER_TOKEN, MAX_TAGS, MAX_TOKEN_BYTES};
use serde::{Deserialize, Serialize};

use crate::call::{self, BYTE_ORDER_MARK, Call};
use crate::caller::Missing;
use crate::idempotency;
use crate::json::{Given, Number};
use crate::problem::{Code, Problem};

/// An append that fails within this time has not waited for its own deadline.
const AT_ONCE: Duration = Duration::from_secs(1);

pub(crate) async fn one(call: Call) -> Result<Response, Problem> {
    #[derive(Serialize)]
    struct Appended {
        number: Number,
    }
    let mut append = Append::new(&call)?;
    append.add(call.body.clone(), Vec::new(), None)?;
    append.run(call, |first, _| Appended { number: Number(first) }).await
}

pub(crate) async fn lines(call: Call) -> Result<Response, Problem> {
    let mut append = Append::new(&call)?;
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
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
        append.add(call.body.slice_ref(line), Vec::new(), None)?;
    }
    append.run(call, AppendedMany::new).await
}

pub(crate) async fn batch(call: Call) -> Result<Response, Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Batch {
        records: Vec<Given>,
    }
    let mut append = Append::new(&call)?;
    for Given { data, tags, traceparent, .. } in call.json::<Batch>()?.records {
        let tags = tags.into_iter().map(|tag| Tag::new(tag.0)).collect::<Result<_, _>>()?;
        append.add(data.0, tags, traceparent.map(|text| text.parse()).transpose().map_err(Problem::bad_request)?)?;
    }
    append.run(call, AppendedMany::new).await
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
        Self { first: Number(first), last: Number(first.plus(count - 1).unwrap_or(first)), count }
    }
}

/// What a request appends. It is checked in full first, so that one that is refused creates no color.
pub(crate) struct Append {
    pub(crate) records: Vec<Record>,
    /// That on the key first.
    pub(crate) conditions: Vec<Condition>,
    /// Of all records, beside the key.
    tags: Vec<Tag>,
    key: Option<Tag>,
    trace: Option<TraceContext>,
    bytes: usize,
}

/// The first number of an append, and whether an earlier request has made it.
pub(crate) struct Outcome {
    pub(crate) first: SeqNum,
    pub(crate) is_replay: bool,
}

impl Append {
    fn new(call: &Call) -> Result<Self, Problem> {
        let query = call.query(&["tag", "if_tail", "if_last", "if_none"])?;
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
        // The standard has a header that is not valid ignored.
        let trace = call.header("traceparent").and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        Ok(Self { records: Vec::new(), conditions, tags, key, trace, bytes: 0 })
    }

    fn add(&mut self, payload: Bytes, own: Vec<Tag>, trace: Option<TraceContext>) -> Result<(), Problem> {
        if self.records.len() == MAX_RECORDS_PER_TOKEN {
            return Err(Problem::new(Code::TOO_LARGE, format!("there are more than {MAX_RECORDS_PER_TOKEN} records")));
        }
        let (mut tags, most) = (Vec::new(), MAX_TAGS - usize::from(self.key.is_some()));
        for tag in own.into_iter().chain(self.tags.iter().cloned()) {
            if idempotency::is_key(&tag) {
                return Err(Problem::bad_request(format!("tags that begin with {} are reserved", idempotency::PREFIX)));
            }
            if !tags.contains(&tag) {
                tags.push(tag);
            }
            if tags.len() > most {
                let with = if self.key.is_some() { " beside an Idempotency-Key" } else { "" };
                return Err(Problem::bad_request(format!("a record may have {most} tags{with}")));
            }
        }
        tags.extend(self.key.clone());
        let record =
            trace.or(self.trace).into_iter().fold(Record::with_tags(payload, tags)?, Record::with_trace_context);
        self.bytes += record.encoded_len();
        self.records.push(record);
        Ok(())
    }

    /// `answer` is given the first number and the count.
    async fn run<T: Serialize + 'static>(self, call: Call, answer: fn(SeqNum, u32) -> T) -> Result<Response, Problem> {
        if self.records.is_empty() {
            return Err(RecordError::RecordCount { records: 0 }.into());
        }
        if self.bytes > MAX_TOKEN_BYTES {
            return Err(RecordError::AppendTooLarge { bytes: self.bytes }.into());
        }
        call.caller.admits_append(call.color())?;
        // An append goes on when its caller leaves, so the call keeps what it has taken until it is done.
        let task = tokio::spawn(async move {
            let _turn = call.caller.turn_to_append(self.bytes).await?;
            let names_a_record = |condition| matches!(condition, &Condition::Tag { last: Some(_), .. });
            let missing = if self.conditions.iter().any(names_a_record) { Missing::Fail } else { Missing::Create };
            let writer = call.caller.writer().await?;
            let Outcome { first, is_replay } = writer.with(call.color(), missing, |log| self.to(log, &call)).await?;
            let mut response = call.answer(&answer(first, self.records.len() as u32))?;
            if is_replay {
                response.headers_mut().insert("idempotent-replayed", HeaderValue::from_static("true"));
            }
            Ok(response)
        });
        task.await.unwrap_or_else(|error| {
            let mut problem = Problem::new(Code::FAILED, error);
            problem.is_outcome_unknown = true;
            Err(problem)
        })
    }

    async fn to(&self, log: Log, call: &Call) -> Result<Outcome, Problem> {
        match &self.key {
            None => {
                crate::rate::announce(&call.caller, &log, &self.records).await?;
                Ok(Outcome { first: self.submit(&log, &self.records).await?, is_replay: false })
            }
            Some(key) => idempotency::append(&call.caller, self, key, &log).await,
        }
    }

    /// Where an append fails, a client fails those behind it too, to keep its user's order. Requests have no order, and the first may
    /// have failed for its size or its deadline: so one that is turned away at once gets a second try.
    pub(crate) async fn submit(&self, log: &Log, records: &[Record]) -> Result<SeqNum, AppendError> {
        let mut second_try = Some(());
        loop {
            let begun = Instant::now();
            match log.append_batch_if(records.to_vec(), &self.conditions).await {
                Err(error)
                    if (error.is_retryable() || matches!(error, AppendError::Full { .. }))
                        && begun.elapsed() < AT_ONCE
                        && second_try.take().is_some() =>
                {
                    // The color takes appends again once the failure has reached its own request.
                    tokio::task::yield_now().await;
                }
                done => return done.map(|numbers| numbers.start),
            }
        }
    }
}
