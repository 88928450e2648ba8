//! What a store can tell about a range of records from its stored sums.

use std::ops::Range;

use crate::api::Tally;
use crate::{Color, Record, SeqNum, Tag, UnixNanos};

/// Sums over the visible records in a range of numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    pub tally: Tally,
    pub max_time: Option<UnixNanos>,
    /// Some records have tags, so a tag's trim may remove them.
    pub is_tagged: bool,
    /// The cost of computing these sums again, in bytes read.
    pub cost: u64,
}

impl Totals {
    /// The cost of reading a record in addition to its payload and headers.
    const RECORD_COST: u64 = 256;

    /// The totals of one record that was read.
    #[must_use]
    pub fn of(number: SeqNum, record: &Record) -> Self {
        let tally = Tally::of(number, record);
        let is_tagged = !record.tags().is_empty();
        Self { tally, max_time: record.attributes().time, is_tagged, cost: tally.bytes + Self::RECORD_COST }
    }

    /// Adds the totals of other records.
    pub fn add(&mut self, other: &Self) {
        self.tally = self.tally.plus(other.tally);
        self.max_time = self.max_time.max(other.max_time);
        self.is_tagged |= other.is_tagged;
        self.cost += other.cost;
    }
}

/// The records that readers do not see, though files may still have them. The replica names them, since a store learns
/// of them late.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hidden {
    /// Ascending and disjoint.
    pub holes: Vec<Range<SeqNum>>,
    /// Tags with their inclusive trim points.
    pub tags: Vec<(Tag, SeqNum)>,
    /// The highest trim point of the tags that are too many to be listed.
    pub unlisted_upto: Option<SeqNum>,
}

/// What a [`SummaryQuery`] asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// The totals of the records that are not hidden.
    Totals(Hidden),
    /// To skip the records whose time is below this one, or that have none.
    SkipBefore(UnixNanos),
}

/// A question about a range of settled numbers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SummaryQuery {
    pub color: Color,
    pub numbers: Range<SeqNum>,
    pub wanted: Wanted,
}

/// The answer to a [`SummaryQuery`], for a prefix of its numbers. It is void if a trim has cut them meanwhile.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    /// The totals of the prefix, if they were wanted.
    pub totals: Totals,
    /// The numbers directly after the prefix whose records the caller must read. If the prefix is empty, this is not.
    pub to_read: Range<SeqNum>,
}

/// The outcome of starting a summary.
pub enum Summarizing {
    Done(Summary),
    /// It may wait for a disk. Run the closure on another thread.
    Later(Box<dyn FnOnce() -> Summary + Send>),
}
