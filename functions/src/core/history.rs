//! Ended calls: the cells that the state store keeps of them for a day, and their lookup by id.
//!
//! Each call has one cell in [`ENDED`], whose key begins with its end time, inverted. So cells are added at one end of
//! the table, and a scan lists the newest first. A lookup by id needs that time. It follows from the expiry of the
//! call's result, or, for a callee, which may have none, of an empty cell in [`CALLEES`].

mod search;

use std::fmt;
use std::str::FromStr;

use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

pub use self::search::{EndedCalls, Search, SearchCursor};
use super::admin::{OperationInfo, as_text};
use super::calling::CallError;
use super::collect::RESULT_MILLIS;
use super::diagnosis::Diagnosis;
use super::engine::Engine;
use super::outside::Cell;
use super::record::{Answer, Event, Id, Init, Pin, Summary, TimelineItem, preview, tags};
use super::state::RESULTS;
use crate::Error;

const ENDED: &str = "flexlog.ended";
const CALLEES: &str = "flexlog.callees";
/// How much of a result is kept.
const RESULT_BYTES: usize = 256;
/// The latest time that a key can hold, in the year 10889.
const MAX_MILLIS: u64 = (1 << 48) - 1;

/// How a call ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    /// It returned a value.
    Done,
    /// It returned an error, or was killed.
    Failed,
    /// It returned [`Error::Cancelled`].
    Cancelled,
}

impl Outcome {
    fn of(answer: &Answer) -> Self {
        match answer {
            Ok(_) => Self::Done,
            Err(Error::Cancelled) => Self::Cancelled,
            Err(_) => Self::Failed,
        }
    }

    /// Its name in lower case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Outcome {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let outcome = [Self::Done, Self::Failed, Self::Cancelled].into_iter().find(|outcome| outcome.as_str() == text);
        outcome.ok_or_else(|| format!("invalid outcome '{text}': expected done, failed or cancelled"))
    }
}

/// A call that has ended. Times are in milliseconds since 1970. Texts are cut after 256 bytes, and then end with `…`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedCall {
    /// Its id.
    #[serde(with = "as_text")]
    pub id: Id,
    /// Its function.
    pub function: String,
    /// The key that it ran for.
    pub key: Option<String>,
    /// The version that it ended on.
    pub version: u32,
    /// When it began.
    pub began: u64,
    /// When it ended.
    pub ended: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// Its input.
    pub input: String,
    /// Its result.
    pub result: Result<String, Error>,
    /// The call that started it.
    #[serde(with = "as_text::optional")]
    pub caller: Option<Id>,
    /// The id of its W3C trace, in hexadecimal.
    pub trace_id: Option<String>,
    /// The number of its operations.
    pub operations: u32,
}

/// The value of a cell in [`ENDED`]. Its field names are short, since every call stores them.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    #[serde(rename = "f")]
    function: String,
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(rename = "v")]
    version: u32,
    #[serde(rename = "b")]
    began: u64,
    #[serde(rename = "i")]
    input: String,
    #[serde(rename = "r")]
    result: Answer,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none", with = "as_text::optional")]
    caller: Option<Id>,
    #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
    trace_id: Option<String>,
    #[serde(rename = "n")]
    operations: u32,
    /// The position, description, time after `began`, and answer of the first and the last operations.
    #[serde(rename = "o")]
    timeline: Vec<(u32, String, u64, Option<Answer>)>,
    #[serde(rename = "d", default, skip_serializing_if = "Diagnosis::is_empty")]
    diagnosis: Diagnosis,
}

impl Stored {
    fn new(answer: &Answer, summary: &Summary) -> Self {
        let result = match answer {
            Ok(json) => Ok(preview(json, RESULT_BYTES)),
            Err(Error::Failed(why)) => Err(Error::Failed(preview(why, RESULT_BYTES))),
            Err(other) => Err(other.clone()),
        };
        let item = |item: &TimelineItem| {
            (item.position, item.what.clone(), item.at.saturating_sub(summary.began), item.answer.clone())
        };
        Self {
            function: summary.function.clone(),
            key: summary.key.clone(),
            version: summary.version,
            began: summary.began,
            input: summary.input.clone(),
            result,
            caller: summary.caller,
            trace_id: summary.trace.map(|trace| format!("{:032x}", u128::from_be_bytes(trace.trace_id))),
            operations: summary.operations,
            timeline: summary.timeline.iter().map(item).collect(),
            diagnosis: summary.diagnosis.clone(),
        }
    }

    fn into_ended(self, id: Id, ended: u64) -> Ended {
        let Self { function, key, version, began, input, result, caller, trace_id, operations, timeline, diagnosis } =
            self;
        let outcome = Outcome::of(&result);
        let operation = |(position, what, after, answer): (_, _, u64, _)| {
            OperationInfo::new(TimelineItem { position, what, at: began.saturating_add(after), answer })
        };
        Ended {
            call: EndedCall {
                id,
                function,
                key,
                version,
                began,
                ended,
                outcome,
                input,
                result,
                caller,
                trace_id,
                operations,
            },
            timeline: timeline.into_iter().map(operation).collect(),
            diagnosis,
        }
    }
}

/// An ended call, with its abridged timeline.
pub(super) struct Ended {
    pub call: EndedCall,
    pub timeline: Vec<OperationInfo>,
    pub diagnosis: Diagnosis,
}

impl Ended {
    /// Reads an [`Event::End`].
    fn of_event(id: Id, at: u64, event: &Event) -> Option<Self> {
        let Event::End { answer, summary: Some(summary), .. } = event else { return None };
        Some(Stored::new(answer, summary).into_ended(id, at))
    }

    fn of_cell(key: &str, json: &str) -> Option<Self> {
        let (_, id) = key.split_at_checked(12)?;
        Some(serde_json::from_str::<Stored>(json).ok()?.into_ended(id.parse().ok()?, time_of_key(key)?))
    }
}

/// The beginning of the keys of the calls that ended at this time.
fn key_prefix(ended: u64) -> String {
    format!("{:012x}", MAX_MILLIS.saturating_sub(ended))
}

fn time_of_key(key: &str) -> Option<u64> {
    MAX_MILLIS.checked_sub(u64::from_str_radix(key.get(..12)?, 16).ok()?)
}

/// Writes the cells of an ended call, with `put(table, key, value, expires)`.
pub(super) fn write_cells(
    id: Id,
    ended: u64,
    answer: &Answer,
    summary: &Summary,
    mut put: impl FnMut(&str, String, Option<String>, u64),
) {
    let expires = ended + RESULT_MILLIS;
    let json = serde_json::to_string(&Stored::new(answer, summary)).ok();
    put(ENDED, format!("{}{id}", key_prefix(ended)), json, expires);
    if summary.caller.is_some() {
        put(CALLEES, id.to_string(), Some("null".to_owned()), expires);
    }
}

impl Engine {
    /// An ended call, from the log or else from the store. `None` also if it ended without a stored summary.
    pub(super) async fn ended_call(&self, id: Id) -> Result<Option<Ended>, CallError> {
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        let mut own = entries.iter().map(|(_, entry)| entry).filter(|entry| entry.id == id);
        match own.find_map(|entry| Ended::of_event(id, entry.at, &entry.event)) {
            Some(ended) => Ok(Some(ended)),
            None => Ok(self.stored_call(id).await),
        }
    }

    async fn stored_call(&self, id: Id) -> Option<Ended> {
        let pointer = self.cell_of_end(id).await?;
        let key = format!("{}{id}", key_prefix(pointer.expires.checked_sub(RESULT_MILLIS)?));
        Ended::of_cell(&key, &self.tables.get(ENDED, &key, SeqNum::MIN).await.0?.value?)
    }

    async fn cell_of_end(&self, id: Id) -> Option<Cell> {
        let id = id.to_string();
        match self.tables.get(RESULTS, &id, SeqNum::MIN).await.0 {
            Some(result) => Some(result),
            None => self.tables.get(CALLEES, &id, SeqNum::MIN).await.0,
        }
    }

    /// The number of the record that has ended a call, for a day.
    pub(super) async fn end_number(&self, id: Id) -> Result<Option<SeqNum>, CallError> {
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        let end = entries.iter().find(|(_, entry)| entry.id == id && matches!(entry.event, Event::End { .. }));
        match end {
            Some((number, _)) => Ok(Some(*number)),
            None => Ok(self.cell_of_end(id).await.map(|cell| cell.version.0)),
        }
    }

    /// The function that a call's caller asked for. `None` if the call ended without a stored summary.
    pub async fn function_of(&self, id: Id) -> Result<Option<String>, CallError> {
        let function = |init: &Init| super::admin::target(init).0.to_owned();
        if let Some(function) = self.with_index(|index| index.call(id).map(|call| function(&call.init))) {
            return Ok(Some(function));
        }
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        let mut own = entries.iter().map(|(_, entry)| entry).filter(|entry| entry.id == id);
        let logged = own.find_map(|entry| match &entry.event {
            Event::Init(init) | Event::Pin(Pin { init, .. }) => Some(function(init)),
            Event::End { summary, .. } => Some(summary.as_ref()?.function.clone()),
            _ => None,
        });
        if logged.is_some() {
            return Ok(logged);
        }
        match self.stored_call(id).await {
            Some(ended) => Ok(Some(ended.call.function)),
            None => self.ended_with(id).await.map(|_| None),
        }
    }
}

/// Formats milliseconds since 1970 as UTC, for the pages and the command.
#[must_use]
pub fn format_time(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    time.map_or_else(|| millis.to_string(), |time| format!("{time:.3}"))
}

/// Formats the time between two moments in one unit, for the pages and the command.
#[must_use]
pub fn format_span(from: u64, to: u64) -> String {
    let millis = to.saturating_sub(from);
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    match units.into_iter().find(|(unit, _)| millis >= 2 * unit) {
        Some((unit, name)) => format!("{:.1} {name}", millis as f64 / unit as f64),
        None => format!("{millis} ms"),
    }
}
