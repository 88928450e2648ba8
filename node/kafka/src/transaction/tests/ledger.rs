//! The checker: what producers have sent and were told, against what committed readers see.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::ops::Range;

use super::PARTITIONS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Anomaly {
    Lost,
    /// A record has two offsets, or an offset two records.
    Doubled,
    AbortedRead,
    OpenRead,
    /// A producer continues a transaction that was aborted without it.
    Torn,
    WrongGroupOffset,
    StableFalls,
    StableSticks,
    /// A producer that nothing has fenced gets a final error.
    Refused,
    /// A request takes effect after its client has repeated it elsewhere.
    LateEffect,
}

pub(super) struct Violation {
    pub anomaly: Anomaly,
    details: String,
}

impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.anomaly, self.details)
    }
}

pub(super) type Checked<T = ()> = Result<T, Violation>;

impl Anomaly {
    pub fn unless(self, holds: bool, details: impl Display) -> Checked {
        if holds { Ok(()) } else { Err(Violation { anomaly: self, details: details.to_string() }) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// Its end has not been requested.
    Open,
    Committed,
    Aborted,
    /// The first observation decides, and all others must agree.
    InDoubt,
}

pub(super) struct Transaction {
    pub producer: usize,
    pub fate: Fate,
    /// Whether the coordinator has said that its outcome is applied everywhere.
    pub is_finished: bool,
    /// The last acknowledged offset for the group.
    pub group_offset: Option<i64>,
}

/// Its value is its index in the ledger.
struct Record {
    transaction: Option<usize>,
    partition: usize,
    offset: Option<i64>,
}

#[derive(Default)]
pub(super) struct Partition {
    /// The values at the offsets that were acknowledged or read.
    values: BTreeMap<i64, usize>,
    pub start: i64,
    pub stable: i64,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub transactions: Vec<Transaction>,
    pub partitions: [Partition; PARTITIONS],
    records: Vec<Record>,
}

impl Ledger {
    pub fn begin(&mut self, producer: usize, fate: Fate) -> usize {
        self.transactions.push(Transaction { producer, fate, is_finished: false, group_offset: None });
        self.transactions.len() - 1
    }

    /// The values for a new batch.
    pub fn add(&mut self, transaction: Option<usize>, partition: usize, count: usize) -> Range<usize> {
        self.records.extend((0..count).map(|_| Record { transaction, partition, offset: None }));
        self.records.len() - count..self.records.len()
    }

    pub fn acknowledge(&mut self, partition: usize, values: Range<usize>, first: i64) -> Checked {
        (first..).zip(values).try_for_each(|(offset, value)| self.place(partition, offset, value))
    }

    fn place(&mut self, partition: usize, offset: i64, value: usize) -> Checked {
        let record = &mut self.records[value];
        let known = (record.partition, *record.offset.get_or_insert(offset));
        let other = *self.partitions[partition].values.entry(offset).or_insert(value);
        Anomaly::Doubled.unless(
            known == (partition, offset) && other == value,
            format_args!("record {value} of {known:?} is at ({partition}, {offset}), which has record {other}"),
        )
    }

    /// Checks that a part of a transaction, or a plain record, may be visible or must not be.
    pub fn observe(&mut self, transaction: Option<usize>, is_visible: bool, what: impl Display) -> Checked {
        let mut plain = Fate::Committed;
        let fate = transaction.map_or(&mut plain, |index| &mut self.transactions[index].fate);
        if *fate == Fate::InDoubt {
            *fate = if is_visible { Fate::Committed } else { Fate::Aborted };
        }
        let anomaly = match (*fate, is_visible) {
            (Fate::Committed, true) | (Fate::Aborted, false) => return Ok(()),
            (Fate::Aborted, true) => Anomaly::AbortedRead,
            (_, true) => Anomaly::OpenRead,
            (_, false) => Anomaly::Lost,
        };
        anomaly.unless(false, format_args!("{what} of transaction {transaction:?}, which is {fate:?}"))
    }

    /// Checks the values, by their offsets, with which a reader has passed these offsets.
    pub fn read(&mut self, partition: usize, passed: Range<i64>, read: &BTreeMap<i64, usize>) -> Checked {
        for (&offset, &value) in read {
            self.place(partition, offset, value)?;
        }
        for (offset, value) in Vec::from_iter(self.partitions[partition].values.range(passed).map(|(a, b)| (*a, *b))) {
            let what = format_args!("record {value} at ({partition}, {offset})");
            self.observe(self.records[value].transaction, read.contains_key(&offset), what)?;
        }
        Ok(())
    }

    /// The offsets of a partition's records in the `wanted` transactions. `None` is less than any known one.
    fn offsets(&self, partition: usize, wanted: impl Fn(&Transaction) -> bool) -> impl Iterator<Item = Option<i64>> {
        let is_wanted = move |record: &&Record| {
            record.partition == partition && record.transaction.is_some_and(|index| wanted(&self.transactions[index]))
        };
        self.records.iter().filter(is_wanted).map(|record| record.offset)
    }

    /// Checks that a stable offset, which may be old, has passed no open record. A trim may have.
    pub fn check_not_ahead(&self, partition: usize, stable: i64) -> Checked {
        let open = self.offsets(partition, |it| it.fate == Fate::Open).flatten().min();
        Anomaly::OpenRead.unless(
            open.is_none_or(|open| stable <= open.max(self.partitions[partition].start)),
            format_args!("partition {partition} is stable up to {stable}, but open from {open:?}"),
        )
    }

    /// Checks a current stable offset. `end` was read before it.
    pub fn check_stable(&mut self, partition: usize, stable: i64, end: i64) -> Checked {
        self.check_not_ahead(partition, stable)?;
        let least = self.offsets(partition, |it| !it.is_finished).chain([Some(end)]).min().flatten();
        let what = format_args!("partition {partition} is stable up to {stable}");
        Anomaly::StableSticks.unless(least <= Some(stable), format_args!("{what}, and finished up to {least:?}"))?;
        let before = std::mem::replace(&mut self.partitions[partition].stable, stable);
        Anomaly::StableFalls.unless(before <= stable, format_args!("{what}, after {before}"))
    }

    /// Checks the group's offset that a producer commits; `None` if it is said to be unstable.
    pub fn check_group_offset(&mut self, producer: usize, found: Option<i64>) -> Checked {
        let what = format_args!("the offset {found:?} of producer {producer}");
        let Some(found) = found else {
            let is_pending = self.transactions.iter().any(|it| it.producer == producer && !it.is_finished);
            return Anomaly::StableSticks.unless(is_pending, what);
        };
        for index in (0..self.transactions.len()).rev() {
            let Transaction { producer: own, fate, group_offset, .. } = self.transactions[index];
            let Some(offset) = group_offset.filter(|_| own == producer) else { continue };
            if matches!(fate, Fate::Open | Fate::InDoubt) {
                self.observe(Some(index), offset == found, what)?;
            }
            if self.transactions[index].fate == Fate::Committed {
                return Anomaly::WrongGroupOffset.unless(offset == found, format_args!("{what} is not {offset}"));
            }
        }
        Anomaly::WrongGroupOffset.unless(found == -1, format_args!("{what} was never committed"))
    }

    /// After everything was read: a committed record has an offset, unless a trim may have come first.
    pub fn check_complete(&self) -> Checked {
        for (value, record) in self.records.iter().enumerate() {
            let is_committed = record.transaction.is_none_or(|index| self.transactions[index].fate == Fate::Committed);
            let is_found = record.offset.is_some() || self.partitions[record.partition].start > 0;
            Anomaly::Lost.unless(is_found || !is_committed, format_args!("record {value} is nowhere"))?;
        }
        Ok(())
    }
}

/// These are the anomalies that no planted bug is sure to cause.
#[test]
fn lost_records_falling_offsets_and_torn_commits_are_found() {
    let anomaly = |checked: Checked| checked.err().map(|violation| violation.anomaly);
    let mut ledger = Ledger::default();
    let transaction = ledger.begin(0, Fate::InDoubt);
    ledger.transactions[transaction].group_offset = Some(9);
    for partition in 0..2 {
        let values = ledger.add(Some(transaction), partition, 1);
        ledger.acknowledge(partition, values, 0).unwrap();
    }
    assert_eq!(anomaly(ledger.read(0, 0..1, &[(0, 0)].into())), None);
    assert_eq!(anomaly(ledger.read(1, 0..1, &BTreeMap::new())), Some(Anomaly::Lost));
    assert_eq!(anomaly(ledger.check_group_offset(0, Some(9))), None);
    assert_eq!(anomaly(ledger.check_group_offset(0, Some(-1))), Some(Anomaly::WrongGroupOffset));
    assert_eq!(anomaly(ledger.check_stable(0, 1, 1)), None);
    assert_eq!(anomaly(ledger.check_stable(0, 0, 1)), Some(Anomaly::StableFalls));
    ledger.add(None, 2, 1);
    assert_eq!(anomaly(ledger.check_complete()), Some(Anomaly::Lost));
}
