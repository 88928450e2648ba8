//! What a request yields, before it is laid out for C.

use std::ffi::CString;
use std::pin::Pin;

use flexlog_client::{Bytes, Labels, NextOutcome, PrevOutcome, ReadOutcome, Record, SeqNum};

use crate::client::Client;
use crate::error::Error;
use crate::log::Log;
use crate::result::Status;

/// The work up to a call's next result.
pub(crate) type Step = Pin<Box<dyn Future<Output = Result<Outcome, Error>> + Send>>;

/// A result that is not an error.
pub(crate) struct Outcome {
    pub status: Status,
    pub number: SeqNum,
    pub content: Content,
    /// `None` after the call's last result.
    pub next: Option<Step>,
}

/// What a result has besides its number.
pub(crate) enum Content {
    Nothing,
    Record(Record),
    Value(Bytes),
    Numbers(Vec<u64>),
    /// Names and values in turn.
    Labels(Vec<CString>),
    Client(Box<Client>),
    Log(Box<Log>),
}

impl Content {
    /// No label has a NUL character.
    pub(crate) fn labels(labels: &Labels) -> Self {
        let texts = labels.iter().flat_map(|(name, value)| [name, value]);
        Self::Labels(texts.map(|text| CString::new(text.as_str()).unwrap_or_default()).collect())
    }
}

impl Outcome {
    pub(crate) fn new(status: Status, number: SeqNum) -> Self {
        Self { status, number, content: Content::Nothing, next: None }
    }

    pub(crate) fn bare(status: Status) -> Self {
        Self::new(status, SeqNum::MIN)
    }

    pub(crate) fn number(number: SeqNum) -> Self {
        Self::new(Status::Ok, number)
    }

    pub(crate) fn content(content: Content) -> Self {
        Self { content, ..Self::bare(Status::Ok) }
    }

    pub(crate) fn record(number: SeqNum, record: Record) -> Self {
        Self { content: Content::Record(record), ..Self::number(number) }
    }

    pub(crate) fn followed_by(self, next: Step) -> Self {
        Self { next: Some(next), ..self }
    }

    pub(crate) fn of_read(number: SeqNum, outcome: ReadOutcome) -> Self {
        match outcome {
            ReadOutcome::Record(record) => Self::record(number, record),
            ReadOutcome::Hole => Self::new(Status::Hole, number),
            ReadOutcome::Trimmed { point } => Self::new(Status::Trimmed, point),
            ReadOutcome::NotYet { tail } => Self::new(Status::NotFound, tail),
        }
    }
}

impl From<NextOutcome> for Outcome {
    fn from(outcome: NextOutcome) -> Self {
        match outcome {
            NextOutcome::Record { number, record } => Self::record(number, record),
            NextOutcome::Trimmed { point } => Self::new(Status::Trimmed, point),
            NextOutcome::NotYet { tail } => Self::new(Status::NotFound, tail),
        }
    }
}

impl From<PrevOutcome> for Outcome {
    fn from(outcome: PrevOutcome) -> Self {
        match outcome {
            PrevOutcome::Record { number, record } => Self::record(number, record),
            PrevOutcome::Trimmed { point } => Self::new(Status::Trimmed, point),
            PrevOutcome::Nothing => Self::bare(Status::NotFound),
        }
    }
}
