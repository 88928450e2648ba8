//! Requests about a whole color: statistics and deletion.

use super::{Failure, FailureCode};
use crate::ids::{Color, SeqNum};
use crate::record::{Record, UnixNanos};
use crate::wire::text::UNKNOWN_POSITION;

/// The answer to a [`Request::Stats`](super::Request::Stats).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StatsReport {
    /// The totals of the shard's readable records, at least up to the query's bound.
    Counted(Tally),
    /// Counting is incomplete. Repeat the query with this bound, which new appends do not move.
    Counting(SeqNum),
}

/// A sum over records of one color.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    /// The number of records.
    pub records: u64,
    /// Bytes of their payloads and headers.
    pub bytes: u64,
    /// The lowest number, and the time of its record.
    pub first: Option<(SeqNum, Option<UnixNanos>)>,
    /// The highest number, and the time of its record.
    pub last: Option<(SeqNum, Option<UnixNanos>)>,
}

impl Tally {
    /// The tally of one record.
    #[must_use]
    pub fn of(number: SeqNum, record: &Record) -> Self {
        let end = Some((number, record.attributes().time));
        let bytes = (record.payload().len() + record.encoded_headers().len()) as u64;
        Self { records: 1, bytes, first: end, last: end }
    }

    /// Adds the tallies of two disjoint sets of records.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            records: self.records.saturating_add(other.records),
            bytes: self.bytes.saturating_add(other.bytes),
            first: self.first.into_iter().chain(other.first).min(),
            last: self.last.max(other.last),
        }
    }
}

impl Failure {
    /// The failure of a reader that resumes at `next`, which a color with this tail cannot have issued.
    #[must_use]
    pub fn unknown_position(next: SeqNum, tail: SeqNum) -> Self {
        Self::Unreadable(format!(
            "{} {next}: the color's next number is only {tail}, so the position belongs to another color or cluster. \
             Read again from 0.0",
            UNKNOWN_POSITION
        ))
    }

    /// Whether this is a [`Failure::unknown_position`].
    #[must_use]
    pub fn is_unknown_position(&self) -> bool {
        self.code() == FailureCode::UnknownPosition
    }

    /// The failure of a request for a deleted color.
    #[must_use]
    pub fn deleted(color: Color) -> Self {
        Self::NoSuchColor(format!(
            "with id {color} any more: it was deleted, or moved. Look its name up again, or create it again"
        ))
    }
}

/// The name of the color that holds the cursors of the color `name`.
#[must_use]
pub fn cursors_of(name: &str) -> String {
    format!("{name}.cursors")
}

/// The name of the color that holds the state of the functions whose calls are in the color `name`.
#[must_use]
pub fn functions_state_of(name: &str) -> String {
    format!("{name}.functions-state")
}
