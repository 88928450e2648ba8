//! The log, as a model in which each operation takes effect at one moment.

use std::collections::BTreeMap;

use flexlog_edge::Value;
use flexlog_edge::primary::{Appended, Encoded, Last, Read};
use flexlog_edge::record::Number;

#[derive(Debug, Clone)]
pub(crate) enum Operation {
    Append(Option<Number>, Vec<Encoded>),
    Put(Value),
    Last(Last),
    Read(Number),
    Trim(Number),
}

#[derive(Debug)]
pub(crate) enum Response {
    Appended(Appended),
    Last(Option<(Number, Value)>),
    Read(Read),
    /// Whether any record was removed.
    Trimmed(bool),
}

#[derive(Debug, Default)]
struct Color {
    records: BTreeMap<Number, Encoded>,
    last: Option<Number>,
    trimmed: Option<Number>,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    colors: BTreeMap<String, Color>,
}

impl Log {
    /// A read returns at most `limit` records.
    pub(crate) fn apply(&mut self, color: &str, operation: &Operation, limit: usize) -> Response {
        let color = self.colors.entry(color.to_owned()).or_default();
        let shown = |(number, record): (&Number, &Encoded)| (*number, record.bytes.clone());
        match operation {
            Operation::Append(after, _) if *after != color.last => Response::Appended(Appended::Conflict),
            Operation::Append(_, records) => color.append(records),
            Operation::Put(part) => color.append(&[Encoded { bytes: part.clone(), is_checkpoint: false }]),
            Operation::Last(which) => {
                let last = color.records.iter().rfind(|(_, record)| *which == Last::Record || record.is_checkpoint);
                Response::Last(last.map(shown))
            }
            Operation::Read(from) => Response::Read(match color.trimmed {
                Some(upto) if upto >= *from => Read::Trimmed(upto),
                _ => Read::Records(color.records.range(from..).take(limit).map(shown).collect()),
            }),
            Operation::Trim(upto) => {
                let before = color.records.len();
                color.records.retain(|number, _| number > upto);
                color.trimmed = color.trimmed.max(Some(*upto));
                Response::Trimmed(color.records.len() < before)
            }
        }
    }
}

impl Color {
    fn append(&mut self, records: &[Encoded]) -> Response {
        let next = self.last.map_or(0, |last| last.0 + 1);
        // Numbers have gaps.
        let first = if next % 7 == 6 { next + 3 } else { next };
        self.records.extend((first..).map(Number).zip(records.iter().cloned()));
        let last = Number(first + records.len() as u64 - 1);
        self.last = Some(last);
        Response::Appended(Appended::Upto(last))
    }
}
