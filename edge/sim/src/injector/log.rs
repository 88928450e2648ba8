//! The bugs that are planted between a primary and the log.

use std::cell::{Cell, RefCell};

use flexlog_edge::Value;
use flexlog_edge::primary::{Appended, Encoded, Last, LogError, Read};
use flexlog_edge::record::{self, Body, Checkpoint, Number, Record};

use super::Injector;

use crate::host::SimHost;
use crate::log::{Operation, Response};
use crate::{Bug, Planted};

/// A part of a checkpoint: the name of its snapshot, its index, and its items.
type Part = (u128, u32, Value);

/// The planted bug, and the state that planting it in one process needs.
#[derive(Default)]
pub(crate) struct LogInjector {
    bug: Option<Bug>,
    /// The last record that the process has tried to append.
    appended: RefCell<Option<Record>>,
    /// The snapshot of the last checkpoint that it has looked up.
    snapshot: Cell<u128>,
}

impl LogInjector {
    pub(crate) fn new(bug: Option<Bug>) -> Self {
        Self { bug, ..Self::default() }
    }

    /// Whether a leader believes without asking the log that no other has appended since its last batch.
    pub(crate) fn skips_proof(&self) -> bool {
        self.bug == Some(Bug::DeposedReader)
    }
}

fn decode(bytes: &Value) -> Option<Record> {
    record::decode(bytes).ok()
}

impl SimHost {
    /// Carries out a primary's operation, with the planted bug if there is one.
    pub(crate) async fn send_with_bug(&self, color: &str, operation: Operation) -> Result<Response, LogError> {
        let injector = &self.injector;
        let Some(bug) = injector.bug else { return self.send(color, operation).await };
        if let Operation::Append(after, records) = operation {
            return self.tamper_with_append(bug, color, after, records).await;
        }
        let mut response = self.send(color, operation).await?;
        match (bug, &mut response) {
            (Bug::SameBytes, Response::Last(Some((_, bytes)))) => {
                if let (Some(found), Some(own)) = (decode(bytes), &*injector.appended.borrow())
                    && matches!(found.body, Body::Commit(_))
                    && found.body == own.body
                {
                    *bytes = record::encode(own).into();
                }
            }
            (Bug::MixedSnapshot, Response::Last(Some((_, bytes)))) => {
                if let Some(Record { body: Body::Checkpoint(checkpoint), .. }) = decode(bytes) {
                    injector.snapshot.set(checkpoint.snapshot);
                }
            }
            (Bug::MixedSnapshot, Response::Read(Read::Records(parts))) if color.ends_with(".state") => {
                for (_, bytes) in parts {
                    if let Ok((_, nth, items)) = record::decode::<Part>(bytes) {
                        *bytes = record::encode(&(injector.snapshot.get(), nth, items)).into();
                    }
                }
            }
            _ => {}
        }
        Ok(response)
    }

    async fn tamper_with_append(
        &self,
        bug: Bug,
        color: &str,
        mut after: Option<Number>,
        records: Vec<Encoded>,
    ) -> Result<Response, LogError> {
        let decoded: Vec<Record> = records.iter().filter_map(|record| decode(&record.bytes)).collect();
        self.injector.appended.replace(decoded.last().cloned());
        for record in &decoded {
            if let (Bug::EarlyTrim, Body::Checkpoint(Checkpoint { upto: Some(upto), .. })) = (bug, &record.body) {
                self.send(color, Operation::Trim(*upto)).await?;
            }
        }
        let is_move = matches!(decoded.last(), Some(Record { body: Body::Moved(_), .. }));
        loop {
            match (bug, after, self.send(color, Operation::Append(after, records.clone())).await) {
                (Bug::TwoHomes, Some(after), Err(_) | Ok(Response::Appended(Appended::Conflict))) if is_move => {
                    return Ok(Response::Appended(Appended::Upto(after)));
                }
                (Bug::SecondIntent, _, Err(_)) => {
                    if let Response::Last(last) = self.send(color, Operation::Last(Last::Record)).await? {
                        after = last.map(|(number, _)| number);
                    }
                }
                (_, _, response) => return response,
            }
        }
    }
}

impl Injector {
    /// [`Planted::UnloggedExpiry`]: expiry marks reach the log with the date 0, at which no key has expired.
    pub(crate) fn tamper_with_operation(&self, mut operation: Operation) -> Operation {
        if self.has(Planted::UnloggedExpiry)
            && let Operation::Append(_, records) = &mut operation
        {
            for encoded in records {
                if let Some(mut record) = decode(&encoded.bytes)
                    && let Body::Commit(commit) = &mut record.body
                    && let Some(date) = commit.writes.get_mut("~date")
                {
                    *date = Some(record::to_bytes(&0_u64).into());
                    encoded.bytes = record::encode(&record).into();
                }
            }
        }
        operation
    }

    /// [`Bug::Gap`]: trimmed records are read as beats, so a standby reads on without their effects.
    pub(crate) fn tamper_with_response(&mut self, color: &str, operation: &Operation, response: Response) -> Response {
        if !self.is(Bug::Gap) {
            return response;
        }
        match (operation, &response) {
            (Operation::Append(_, records), Response::Appended(Appended::Upto(last))) => {
                let heartbeats = records.iter().rev().filter_map(|record| decode(&record.bytes));
                let heartbeats = heartbeats.map(|record| record::encode(&Record { body: Body::Beat, ..record }).into());
                self.heartbeats
                    .entry(color.to_owned())
                    .or_default()
                    .extend((0..=last.0).rev().map(Number).zip(heartbeats));
            }
            (Operation::Read(from), Response::Read(Read::Trimmed(upto))) => {
                if let Some(heartbeats) = self.heartbeats.get(color) {
                    let heartbeats = heartbeats.range(from..=upto).map(|(number, beat)| (*number, beat.clone()));
                    return Response::Read(Read::Records(heartbeats.collect()));
                }
            }
            _ => {}
        }
        response
    }
}
