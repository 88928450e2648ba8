//! The table that maps a color's sequence numbers to dense offsets.
//!
//! Within an epoch, offsets follow the numbers' counters. Each epoch starts at the offset after the last record of the
//! epoch before. The newest rows are saved in a label of the color, so they survive trims, moves and restores.

use std::fmt::Write as _;

use flexlog_client::{Epoch, Labels, SeqNum};
use flexlog_protocol::labels;

use crate::config::{ORIGIN_LABEL, check_space};

/// The label, with rows such as `1.0=0 4.0=1500`.
pub(crate) const LABEL: &str = labels::KAFKA_OFFSETS;
/// The most rows in the label. Older ones are derived from the records that they describe.
const MAX_SAVED_ROWS: usize = 12;
/// More than the numbers of an epoch.
const EPOCH_SPAN: i64 = 1 << 32;
/// Bounds the offsets in a label, which an operator can edit.
const MAX_OFFSET: i64 = 1 << 62;

/// The first record of an epoch, and its offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Row {
    pub first: SeqNum,
    pub offset: i64,
}

impl Row {
    pub fn parse(first: &str, offset: &str) -> Option<Self> {
        let offset = offset.parse().ok().filter(|offset| (0..MAX_OFFSET).contains(offset))?;
        Some(Self { first: first.parse().ok()?, offset })
    }

    /// The offset of a number, if that is in the row's epoch.
    fn offset_of(self, number: SeqNum) -> Option<i64> {
        let distance = number.counter().checked_sub(self.first.counter())?;
        (number.epoch() == self.first.epoch()).then(|| self.offset + i64::from(distance))
    }

    /// The same mapping from a lower counter on, as far as offsets are not negative.
    pub fn extended_to(self, counter: u32) -> Self {
        let distance = i64::from(self.first.counter().saturating_sub(counter)).min(self.offset);
        let first = SeqNum::new(self.first.epoch(), self.first.counter() - distance as u32);
        Self { first, offset: self.offset - distance }
    }

    /// The row of the epoch before this one, which has the records `first` to `last`. No offset gets negative.
    pub fn before(self, first: SeqNum, last: SeqNum) -> Option<Self> {
        let is_valid = self.offset > 0 && first.epoch() == last.epoch() && last.epoch() < self.first.epoch();
        is_valid.then(|| Self { first: last, offset: self.offset - 1 }.extended_to(first.counter()))
    }
}

/// The rows of consecutive epochs that have records, in ascending order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Table(Vec<Row>);

impl Table {
    /// The table in a color's labels. An invalid one counts as empty.
    pub fn of(labels: &Labels) -> Self {
        let row = |text: &str| {
            let (first, offset) = text.split_once('=')?;
            Row::parse(first, offset)
        };
        let rows = labels.get(LABEL).and_then(|text| text.split(' ').map(row).collect::<Option<Vec<_>>>());
        let ascend = |a: &Row, b: &Row| a.first.epoch() < b.first.epoch() && a.offset <= b.offset;
        Self(rows.filter(|rows| rows.is_sorted_by(ascend)).unwrap_or_default())
    }

    /// These labels with as many of the newest rows as fit, but one at least.
    pub fn saved_in(&self, labels: &Labels) -> Labels {
        let mut saved = labels.clone();
        for count in (1..=self.0.len().min(MAX_SAVED_ROWS)).rev() {
            let mut text = String::new();
            for Row { first, offset } in &self.0[self.0.len() - count..] {
                let _ = write!(text, "{}{first}={offset}", if text.is_empty() { "" } else { " " });
            }
            saved.insert(LABEL.to_owned(), text);
            if check_space(&saved).is_ok() {
                break;
            }
        }
        // A topic can do without a stored id, but not without offsets.
        if labels::check(&saved).is_err() {
            saved.remove(ORIGIN_LABEL);
        }
        saved
    }

    /// Adopts the saved rows, and keeps its own earlier ones if they lead up to those. If it has them all, it
    /// also keeps its later ones, which are unsaved or newer than the label that was read.
    pub fn merge(&mut self, saved: Self) {
        let Some(first) = saved.first() else { return };
        if self.0.windows(saved.0.len()).any(|rows| rows == saved.0) {
            return;
        }
        self.0.truncate(self.0.iter().position(|row| *row == first).unwrap_or(0));
        self.0.extend(saved.0);
    }

    /// Whether one of the saved rows' records has another offset here.
    pub fn contradicts(&self, saved: &Self) -> bool {
        saved.0.iter().any(|row| self.offset_of(row.first).is_some_and(|offset| offset != row.offset))
    }

    pub fn first(&self) -> Option<Row> {
        self.0.first().copied()
    }

    pub fn last(&self) -> Option<Row> {
        self.0.last().copied()
    }

    /// The lowest number that the next row can have.
    pub fn next_from(&self) -> SeqNum {
        self.last().map_or(SeqNum::MIN, |row| after(row.first.epoch()))
    }

    pub fn push(&mut self, row: Row) {
        self.0.push(row);
    }

    /// Adds earlier rows, which are in descending order.
    pub fn prepend(&mut self, rows: Vec<Row>) {
        self.0.splice(..0, rows.into_iter().rev());
    }

    #[inline]
    pub fn offset_of(&self, number: SeqNum) -> Option<i64> {
        self.0.iter().rfind(|row| row.first.epoch() <= number.epoch())?.offset_of(number)
    }

    /// The lowest number that can have this offset or a later one.
    pub fn number_of(&self, offset: i64) -> SeqNum {
        let Some(row) = self.0.iter().rfind(|row| row.offset <= offset) else { return SeqNum::MIN };
        let within = u32::try_from(offset - row.offset).ok().and_then(|distance| row.first.plus(distance));
        within.unwrap_or_else(|| after(row.first.epoch()))
    }

    /// The lowest offset that this number or a later one can have; `None` after the last row's epoch.
    pub fn offset_from(&self, number: SeqNum) -> Option<i64> {
        // Void numbers at the end of an epoch have no offsets.
        let next_row = self.0.iter().find(|row| row.first >= number).map(|row| row.offset);
        self.offset_of(number).into_iter().chain(next_row).min()
    }

    /// The offset after all rows, given the last number that may have had a record: a record's, or the trim point.
    pub fn end(&self, last_number: Option<SeqNum>) -> i64 {
        let Some(row) = self.last() else { return 0 };
        match last_number {
            // The end of the row's epoch is trimmed, so nobody knows it any more.
            Some(number) if number.epoch() > row.first.epoch() => row.offset + EPOCH_SPAN,
            number => number.and_then(|number| row.offset_of(number)).map_or(row.offset, |offset| offset + 1),
        }
    }
}

/// The first number after an epoch.
pub(crate) fn after(epoch: Epoch) -> SeqNum {
    epoch.next().map_or(SeqNum::MAX, SeqNum::first_of)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn table(text: &str) -> Table {
        Table::of(&Labels::from([(LABEL.to_owned(), text.to_owned())]))
    }

    #[test]
    fn offsets_are_dense_across_epochs() {
        let table = table("1.5=0 4.0=10 7.2=10");
        let offsets = [n(1, 4), n(1, 5), n(1, 14), n(3, 0), n(7, 2), n(7, 3), n(8, 0)].map(|it| table.offset_of(it));
        assert_eq!(offsets, [None, Some(0), Some(9), None, Some(10), Some(11), None]);
        assert_eq!([0, 9, 10, 1 << 40].map(|offset| table.number_of(offset)), [n(1, 5), n(1, 14), n(7, 2), n(8, 0)]);
        let ends = [None, Some(n(4, 3)), Some(n(7, 6)), Some(n(9, 0))].map(|last| table.end(last));
        assert_eq!(ends, [10, 10, 15, 10 + EPOCH_SPAN]);
    }

    #[test]
    fn a_partition_starts_after_its_trim_point() {
        let table = table("1.5=0 4.2=10");
        let untrimmed = [SeqNum::MIN, n(1, 8), n(1, 99), n(3, 0), n(4, 1), n(4, 7), n(5, 0)];
        let expected = [Some(0), Some(3), Some(10), Some(10), Some(10), Some(15), None];
        assert_eq!(untrimmed.map(|number| table.offset_from(number)), expected);
    }

    #[test]
    fn a_derived_row_covers_void_numbers_after_the_trim_point() {
        let derived = Row { first: n(2, 0), offset: 10 }.before(n(1, 12), n(1, 14)).unwrap();
        assert_eq!(derived.extended_to(0), Row { first: n(1, 5), offset: 0 });
        assert_eq!(derived.extended_to(8), Row { first: n(1, 8), offset: 3 });
    }

    #[test]
    fn dropped_rows_are_derived_again() {
        let full = Table((0..30).map(|i| Row { first: n(i + 1, 2), offset: i64::from(i) * 7 }).collect());
        let mut read = Table::of(&full.saved_in(&Labels::new()));
        assert_eq!(read.0.len(), MAX_SAVED_ROWS);
        while let Some(next) = read.first().filter(|row| row.offset > 0) {
            let epoch = next.first.epoch().0 - 1;
            read.prepend(vec![next.before(n(epoch, 2), n(epoch, 8)).unwrap()]);
        }
        assert_eq!(read, full);
    }

    #[test]
    fn rows_give_way_to_other_labels() {
        let others = Labels::from([("note".to_owned(), "x".repeat(995))]);
        assert_eq!(table("1.0=0 2.0=10 3.0=20").saved_in(&others)[LABEL], "3.0=20");
    }

    #[test]
    fn merging_never_leaves_a_gap() {
        let mut own = table("1.0=0 2.0=5");
        own.merge(table("2.0=5 3.0=9"));
        assert_eq!(own, table("1.0=0 2.0=5 3.0=9"));
        own.merge(table("1.0=0 2.0=5"));
        assert_eq!(own, table("1.0=0 2.0=5 3.0=9"), "an unsaved row stays");
        own.merge(table("5.0=20"));
        assert_eq!(own, table("5.0=20"));
        assert!(own.contradicts(&table("5.3=20")) && !own.contradicts(&table("5.3=23 6.0=30")));
        for invalid in ["", "1.0", "2.0=5 1.0=9", "1.0=-1", "1.0=9223372036854775807"] {
            assert_eq!(table(invalid), Table::default(), "{invalid}");
        }
    }
}
