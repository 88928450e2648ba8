//! A model of one Kafka partition and one group. It decides whether Kafka could have given a sequence of answers.
//!
//! Offsets may have gaps. Tombstones never expire, and a failed batch is resolved before anything is read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::client::Keyed;

pub type Records = Vec<(i64, Keyed)>;

#[derive(Clone, Debug)]
pub enum Event {
    /// The topic is new, or was deleted and created again.
    Created {
        is_compacted: bool,
    },
    Produced {
        offset: i64,
        batch: Vec<Keyed>,
    },
    /// The answer to a repeat of the idempotent batch that is stored at `first`.
    Repeated {
        first: i64,
        offset: i64,
    },
    /// The records of batches whose outcome is unknown, and what precedes the next acknowledged batch.
    Resolved {
        failed: Vec<Keyed>,
        found: Records,
    },
    /// A consumer at `from` got these records, and continues at `next`.
    Fetched {
        from: i64,
        records: Records,
        next: i64,
        /// Kafka's `read_committed`.
        is_committed: bool,
    },
    /// The batch that was produced at these offsets belongs to the open transaction.
    Held(Range<i64>),
    /// That transaction is finished. An abort has taken an offset below `end`.
    Ended {
        is_committed: bool,
        end: i64,
    },
    /// The last stable offset.
    Stable(i64),
    OutOfRange {
        from: i64,
    },
    Bounds {
        start: i64,
        end: i64,
    },
    Trimmed {
        below: i64,
    },
    /// These records are old enough for retention.
    Aged {
        below: i64,
    },
    Committed(i64),
    /// The group's offset, as it was read.
    Resumed(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    Skipped,
    /// A record at an offset that is not its own, twice, or after its removal.
    Doubled,
    StaleOffset,
    /// A committed consumer gets an open or an aborted record, or may pass an open one.
    Uncommitted,
}

fn require(holds: bool, otherwise: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(otherwise) }
}

#[derive(Clone, Default)]
pub struct Model {
    pub is_compacted: bool,
    /// Without those that compaction is known to have removed.
    pub records: BTreeMap<i64, Keyed>,
    /// The offset after the last record.
    pub end: i64,
    /// The highest end that was reported.
    reported_end: i64,
    /// Records below this must be gone.
    pub trimmed: i64,
    /// Trimmed records that compaction may have removed before their trim. They are then gaps like any other.
    superseded_at_trim: BTreeSet<i64>,
    /// Records below this may be gone.
    aged: i64,
    committed: Option<i64>,
    /// The offsets of the open transaction's records.
    pub open: BTreeSet<i64>,
    /// Other consumers than committed ones may have read these ahead.
    aborted: BTreeMap<i64, Keyed>,
}

impl Model {
    /// The offsets of the records that compaction may remove. It ends at an open transaction.
    pub fn superseded(&self) -> BTreeSet<i64> {
        let mut keys = BTreeSet::new();
        let newest_first = self.records.range(self.trimmed..self.stable().max(self.trimmed)).rev();
        newest_first.filter(|(_, (key, _))| self.is_compacted && !keys.insert(key.clone())).map(|(at, _)| *at).collect()
    }

    /// The lowest value of the last stable offset.
    fn stable(&self) -> i64 {
        self.open.first().copied().unwrap_or(self.end)
    }

    fn append(&mut self, offset: i64, record: &Keyed) -> Result<(), Violation> {
        require(offset >= self.end.max(self.reported_end), Violation::StaleOffset)?;
        self.records.insert(offset, record.clone());
        self.end = offset + 1;
        Ok(())
    }

    fn fetched(&mut self, from: i64, records: &Records, next: i64) -> Result<(), Violation> {
        require(records.is_sorted_by(|a, b| a.0 < b.0), Violation::Doubled)?;
        for (offset, record) in records {
            let stored = self.records.get(offset).or_else(|| self.aborted.get(offset));
            require(*offset >= self.trimmed && stored == Some(record), Violation::Doubled)?;
        }
        // Only compaction removes records without telling the consumer.
        let superseded = &self.superseded() | &self.superseded_at_trim;
        for offset in from..next.min(self.end) {
            if records.binary_search_by_key(&offset, |record| record.0).is_err() {
                require(self.records.remove(&offset).is_none() || superseded.contains(&offset), Violation::Skipped)?;
            }
        }
        self.reported_end = self.reported_end.max(next);
        Ok(())
    }

    pub fn apply(&mut self, event: &Event) -> Result<(), Violation> {
        match *event {
            Event::Created { is_compacted } => *self = Self { is_compacted, ..Self::default() },
            Event::Produced { offset, ref batch } => {
                for (offset, record) in (offset..).zip(batch) {
                    self.append(offset, record)?;
                }
            }
            Event::Repeated { first, offset } => require(offset == first, Violation::Doubled)?,
            Event::Resolved { ref failed, ref found } => {
                let mut candidates = failed.iter();
                for (offset, record) in found {
                    require(candidates.any(|candidate| candidate == record), Violation::Doubled)?;
                    self.append(*offset, record)?;
                }
            }
            Event::Fetched { from, ref records, next, is_committed } => {
                let is_held = |offset: &i64| self.open.first().is_some_and(|first| offset >= first);
                let has_hidden = records.iter().any(|(offset, _)| is_held(offset) || self.aborted.contains_key(offset));
                require(!(is_committed && has_hidden), Violation::Uncommitted)?;
                self.fetched(from, records, next)?;
            }
            Event::Held(ref offsets) => self.open.extend(offsets.clone()),
            Event::Ended { is_committed, end } => {
                for offset in std::mem::take(&mut self.open) {
                    if !is_committed {
                        self.aborted.extend(self.records.remove_entry(&offset));
                    }
                }
                self.end = self.end.max(end);
            }
            Event::Stable(offset) => {
                // Trims and retention may pass an open transaction.
                let kept = self.records.range(self.stable().max(self.trimmed).max(self.aged)..).next();
                require(kept.is_none_or(|(kept, _)| offset <= *kept), Violation::Uncommitted)?;
                require(offset >= self.stable(), Violation::StaleOffset)?;
            }
            Event::OutOfRange { from } => require(from < self.trimmed.max(self.aged), Violation::Skipped)?,
            Event::Bounds { start, end } => {
                let kept = self.records.range(self.trimmed.max(self.aged)..).next();
                require(start <= kept.map_or(end, |(offset, _)| *offset), Violation::Skipped)?;
                require(start >= self.trimmed && end >= self.end, Violation::StaleOffset)?;
                self.reported_end = self.reported_end.max(end);
            }
            Event::Trimmed { below } => {
                let superseded = self.superseded();
                self.superseded_at_trim.extend(superseded.range(..below));
                self.trimmed = self.trimmed.max(below);
            }
            Event::Aged { below } => self.aged = below,
            Event::Committed(offset) => self.committed = Some(offset),
            Event::Resumed(offset) => require(offset == self.committed.unwrap_or(-1), Violation::StaleOffset)?,
        }
        Ok(())
    }

    /// Wrong answers in the place of a right one, each with a name and the violation that it must cause.
    fn planted(&self, event: &Event) -> Vec<(&'static str, Event, Violation)> {
        match *event {
            Event::Fetched { from, ref records, next, is_committed }
                if next == self.end && from >= self.trimmed.max(self.aged) =>
            {
                let Some(((last, record), rest)) = records.split_last() else { return Vec::new() };
                if self.aborted.contains_key(last) {
                    return Vec::new();
                }
                let with = |records| Event::Fetched { from, records, next, is_committed };
                let again = |offset: i64| with([records.clone(), vec![(offset, record.clone())]].concat());
                vec![
                    ("skipped record", with(rest.to_vec()), Violation::Skipped),
                    ("delivered twice", again(*last), Violation::Doubled),
                    ("stored twice", again(next), Violation::Doubled),
                    ("needless reset", Event::OutOfRange { from }, Violation::Skipped),
                ]
            }
            Event::Produced { ref batch, .. } => {
                let reused = Event::Produced { offset: self.end - 1, batch: batch.clone() };
                vec![("reused offset", reused, Violation::StaleOffset)]
            }
            Event::Stable(_) => {
                let delivered = |from: i64, record: &Keyed| Event::Fetched {
                    from,
                    records: vec![(from, record.clone())],
                    next: from + 1,
                    is_committed: true,
                };
                let mut wrong = vec![("stuck stable offset", Event::Stable(self.stable() - 1), Violation::StaleOffset)];
                if let Some((&offset, record)) = self.aborted.last_key_value() {
                    wrong.push(("aborted record", delivered(offset, record), Violation::Uncommitted));
                }
                if let Some(&offset) = self.open.range(self.trimmed.max(self.aged)..).next() {
                    wrong.push(("open record", delivered(offset, &self.records[&offset]), Violation::Uncommitted));
                    wrong.push(("early stable offset", Event::Stable(offset + 1), Violation::Uncommitted));
                }
                wrong
            }
            Event::Resumed(-1) => vec![("offset of a deleted topic", Event::Resumed(1), Violation::StaleOffset)],
            Event::Resumed(offset) => vec![("older commit", Event::Resumed(offset - 1), Violation::StaleOffset)],
            _ => Vec::new(),
        }
    }
}

/// Plants wrong answers throughout a right history, and asserts that the model rejects each.
pub fn assert_planted_answers_are_caught(history: &[Event]) {
    let (mut model, mut caught) = (Model::default(), BTreeSet::new());
    for event in history {
        for (name, wrong, violation) in model.planted(event) {
            assert_eq!(model.clone().apply(&wrong), Err(violation), "{name}: {wrong:?}");
            caught.insert(name);
        }
        model.apply(event).unwrap();
    }
    assert_eq!(caught.len(), 11, "{caught:?}");
}

#[test]
fn a_fetch_may_pass_a_trimmed_record_only_if_it_was_superseded_before_the_trim() {
    let produced = |offset, key: &str| Event::Produced { offset, batch: vec![(key.into(), None)] };
    let trimmed = || Event::Trimmed { below: 1 };
    for (is_compacted, events, expected) in [
        (true, [produced(1, "a"), trimmed()], Ok(())),
        (true, [trimmed(), produced(1, "a")], Err(Violation::Skipped)),
        (true, [produced(1, "b"), trimmed()], Err(Violation::Skipped)),
        (false, [produced(1, "a"), trimmed()], Err(Violation::Skipped)),
    ] {
        let mut model = Model { is_compacted, ..Model::default() };
        for event in [produced(0, "a")].iter().chain(&events) {
            model.apply(event).unwrap();
        }
        assert_eq!(model.fetched(0, &Vec::new(), 1), expected, "{events:?}");
    }
}
