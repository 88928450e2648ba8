//! Appending to a domain's color. Each batch is conditional on the last record that its leader knows still being the
//! last, so records are in the order of decisions, and a deposed leader appends nothing.

use std::time::Duration;

use super::host::{Appended, Encoded, Host, Last, LogError, Notice, Output};
use crate::record::{self, Body, Number, Record, Term};
use crate::state::State;

/// The delay before a failed operation is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Records that commit together or not at all.
#[derive(Debug)]
pub(super) struct Batch {
    color: String,
    after: Option<Number>,
    term: Term,
    records: Vec<Record>,
    encoded: Vec<Encoded>,
    place: crate::Place,
    bytes: usize,
}

impl Batch {
    /// An empty batch that follows a state.
    pub(super) fn new(state: &State, term: Term) -> Self {
        let color = state.head.home.color.clone();
        let after = state.head.last;
        Self { color, after, term, records: Vec::new(), encoded: Vec::new(), place: state.place(), bytes: 0 }
    }

    pub(super) fn push(&mut self, body: Body) {
        self.place = self.place.next();
        let is_checkpoint = matches!(body, Body::Checkpoint(_));
        let record = Record { term: self.term, place: self.place, body };
        let bytes = record::encode_as(record.body.format(), &record);
        self.bytes += bytes.len();
        self.encoded.push(Encoded { bytes: bytes.into(), is_checkpoint });
        self.records.push(record);
    }

    /// Whether any record still fits: the log accepts 4096 records in a batch, of 4 MiB in total.
    pub(super) fn has_space(&self) -> bool {
        self.records.len() < 4096 && self.bytes <= 2 << 20
    }

    /// The records with their numbers and encoded lengths, given the number of the last record.
    pub(super) fn numbered(self, last: Number) -> impl Iterator<Item = (Number, Record, usize)> {
        let first = (last.0 + 1).saturating_sub(self.records.len() as u64);
        let records = self.records.into_iter().zip(self.encoded);
        (first..).zip(records).map(|(number, (record, encoded))| (Number(number), record, encoded.bytes.len()))
    }

    /// Appends the batch, and returns the number of its last record; `None` if another primary has appended since.
    pub(super) async fn append(&self, host: &impl Host) -> Option<Number> {
        // However often it is sent, the condition lets it commit once.
        if let Appended::Upto(last) = retry(host, || host.append(&self.color, self.after, &self.encoded)).await {
            return Some(last);
        }
        // An earlier attempt may have made the condition false. Only the term decides: a successor can append equal
        // bodies.
        let (last, bytes) = retry(host, || host.last(&self.color, Last::Record)).await?;
        let found: Record = record::decode(&bytes).ok()?;
        (found.term == self.term && found.place == self.place).then_some(last)
    }
}

/// Retries an operation until the log answers.
pub(super) async fn retry<T, F: Future<Output = Result<T, LogError>>>(
    host: &impl Host,
    operation: impl Fn() -> F,
) -> T {
    loop {
        match operation().await {
            Ok(answer) => return answer,
            Err(error) => report_and_wait(host, error).await,
        }
    }
}

/// Reports a failure, and waits for the retry delay.
pub(super) async fn report_and_wait(host: &impl Host, error: impl std::fmt::Display) {
    host.emit(Output::Notice(Notice::Trouble(error.to_string())));
    host.sleep_until(host.now() + RETRY_DELAY).await;
}
