//! Runs cleaners against a model of a log that checks each removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flexlog_protocol::compaction::millis;
use flexlog_protocol::{Epoch, TombstoneHorizon};

use super::*;
use crate::planted::Bug;

type Verdict = Result<(), &'static str>;
/// The number of each key's value.
type Table = BTreeMap<Vec<u8>, SeqNum>;

fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

#[derive(Default)]
struct Log {
    policy: Compaction,
    segment: Segment,
    max_bytes: Option<u64>,
    /// The time and size of every append.
    appends: BTreeMap<SeqNum, (u64, u64)>,
    ages: Ages,
    now: u64,
    tail: SeqNum,
    /// Each with the time of its append.
    records: BTreeMap<SeqNum, (Record, u64)>,
    pinned: BTreeSet<SeqNum>,
    /// Each key's remaining records, and the time of its latest removal.
    keys: BTreeMap<Vec<u8>, (BTreeSet<SeqNum>, Option<u64>)>,
    table: Table,
    horizon: TombstoneHorizon,
    reads: u64,
}

fn apply(table: &mut Table, policy: &Compaction, number: SeqNum, record: &Record) {
    match policy.key(record) {
        Some(key) if policy.is_tombstone(record) => table.remove(key),
        Some(key) => table.insert(key.to_vec(), number),
        None => None,
    };
}

impl Log {
    fn append(&mut self, record: Record) -> SeqNum {
        let number = self.tail;
        self.tail = number.above();
        self.ages.stamp(self.now.cast_signed(), self.tail);
        apply(&mut self.table, &self.policy, number, &record);
        if let Some(key) = self.policy.key(&record) {
            self.keys.entry(key.to_vec()).or_default().0.insert(number);
        }
        self.appends.insert(number, (self.now, record.read_len() as u64));
        self.records.insert(number, (record, self.now));
        number
    }

    fn put(&mut self, key: u64, bytes: Option<usize>) -> SeqNum {
        let record = self.policy.record(key.to_le_bytes(), bytes.map(|bytes| Bytes::from(vec![0; bytes])));
        self.append(record.unwrap())
    }

    fn end(&self) -> SeqNum {
        self.records.last_key_value().map_or(SeqNum::MIN, |(last, _)| last.above())
    }

    fn is_spared(&self, number: SeqNum) -> bool {
        let mut age = self.segment.age.min(self.policy.max_lag.unwrap_or(Duration::MAX));
        if self.max_bytes.is_some() {
            age = age.min(Duration::from_secs(10));
        }
        let later = self.appends.range(number.above()..).map(|(_, (_, bytes))| bytes);
        self.now < self.appends[&number].0 + millis(age) && later.sum::<u64>() < self.segment.bytes
    }

    fn remove(&mut self, range: Range<SeqNum>) -> Verdict {
        let numbers: Vec<SeqNum> = self.records.range(range).map(|(number, _)| *number).collect();
        for number in numbers {
            require(number.above() < self.end() && !self.pinned.contains(&number), "C3: a pinned record is lost")?;
            let (record, at) = self.records.remove(&number).unwrap();
            require(at + millis(self.policy.min_lag) <= self.now, "C3: a young record is lost")?;
            let key = self.policy.key(&record).ok_or("C3: a record without a key is lost")?;
            require(!self.is_spared(number), "C4: a spared record is lost")?;
            let (left, removed_at) = self.keys.get_mut(key).unwrap();
            if left.last() == Some(&number) {
                require(self.policy.is_tombstone(&record), "C1: a value is lost")?;
                require(left.len() == 1, "C2: a key is revived")?;
                let alone_since = removed_at.unwrap_or(0).max(at);
                require(alone_since + millis(self.policy.delete_retention) <= self.now, "C2: a tombstone went early")?;
            }
            left.remove(&number);
            *removed_at = Some(self.now);
        }
        Ok(())
    }
}

#[derive(Default)]
struct Cleaner {
    max_keys: usize,
    progress: Progress,
    turn: Option<(Turn, Step)>,
}

impl Cleaner {
    /// Does the smallest unit of work: one record, or one range.
    fn advance(&mut self, log: &mut Log) -> Verdict {
        let Some((turn, step)) = &mut self.turn else {
            let seen = Observation {
                end: log.end(),
                tag_slots: log.pinned.len() as u64,
                segment: log.segment,
                max_bytes: log.max_bytes,
                now: log.now,
            };
            let mut turn =
                Turn::new(log.policy.clone(), self.progress.clone(), seen, log.ages.clone(), 7, self.max_keys);
            let step = turn.step(log.now);
            self.turn = Some((turn, step));
            return Ok(());
        };
        let continues = match step {
            Step::Read(range) => match log.records.range(range.clone()).next() {
                Some((number, (record, _))) => {
                    log.reads += 1;
                    range.start = number.above();
                    turn.record(*number, record, || log.pinned.contains(number))
                }
                None => false,
            },
            Step::Announce(below) => {
                log.horizon = log.horizon.advanced(*below, 0);
                false
            }
            Step::Remove(removal) => {
                assert!(removal.ranges.len() <= MAX_RANGES);
                // Backwards, because nothing may depend on the order.
                log.remove(removal.ranges.pop().unwrap())?;
                !removal.ranges.is_empty()
            }
            Step::ReadClock => {
                turn.on_clock(log.now);
                false
            }
            Step::Done(progress) => {
                self.progress = mem::take(&mut **progress);
                self.turn = None;
                return Ok(());
            }
        };
        if !continues {
            *step = turn.step(log.now);
        }
        Ok(())
    }

    /// Takes a turn now, and at each deadline within `period`.
    fn run_for(&mut self, log: &mut Log, period: u64) -> Verdict {
        let until = log.now + period;
        self.turn = None;
        for _ in 0..1000 {
            self.advance(log)?;
            while self.turn.is_some() {
                self.advance(log)?;
            }
            match self.progress.deadline(&log.policy, &log.ages) {
                Some(at) if at <= until => log.now = log.now.max(at),
                _ => return Ok(()),
            }
        }
        Err("the cleaner never rests")
    }
}

/// Builds the table, and starts again when the horizon says so.
#[derive(Default)]
struct Reader {
    table: Table,
    next: SeqNum,
    horizon: TombstoneHorizon,
}

impl Reader {
    fn read(&mut self, log: &Log, count: usize) -> Verdict {
        if log.horizon.has_overtaken(self.horizon, self.next) {
            *self = Self::default();
        }
        self.horizon = log.horizon;
        for (number, (record, _)) in log.records.range(self.next..).take(count) {
            apply(&mut self.table, &log.policy, *number, record);
            self.next = number.above();
        }
        require(self.next < log.end() || self.table == log.table, "a reader has a wrong table")
    }
}

fn simulate(seed: u64) -> Verdict {
    let mut state = seed;
    let mut below = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    let mut log = Log::default();
    log.policy.delete_retention = Duration::from_secs(below(3) * 10);
    log.policy.min_lag = Duration::from_secs(below(2) * 5);
    log.segment = Segment { age: Duration::from_secs(below(2) * 40), bytes: below(300) };
    let mut cleaners = [3, 100].map(|max_keys| Cleaner { max_keys, ..Cleaner::default() });
    let mut saved = [Progress::default(), Progress::default()];
    let mut late = Vec::new();
    let mut readers = [Reader::default(), Reader::default()];
    for _ in 0..400 {
        let which = below(2) as usize;
        let cleaner = &mut cleaners[which];
        match below(100) {
            0..12 => {
                let number = log.put(below(8), [None, Some(0), Some(1)][below(3) as usize]);
                if below(6) == 0 {
                    log.pinned.insert(number);
                }
            }
            12 => _ = log.append(Record::new("").unwrap()),
            13 => log.tail = SeqNum::first_of(Epoch(log.tail.epoch().0 + 1)),
            14 => _ = log.pinned.pop_first(),
            15 => saved[which] = cleaner.progress.clone(),
            // A crash. The removal in flight may arrive at any later time.
            16..19 => {
                if let Some((_, Step::Remove(removal))) = cleaner.turn.take() {
                    late.extend(removal.ranges);
                }
                cleaner.progress = saved[which].clone();
            }
            19 => late.pop().map_or(Ok(()), |range| log.remove(range))?,
            20..24 => readers[which].read(&log, below(20) as usize)?,
            24..45 => log.now += below(6000),
            _ => (0..below(30)).try_for_each(|_| cleaner.advance(&mut log))?,
        }
    }

    // Once writes stop, only the live records remain; and the release of tags is enough to free what they pinned.
    log.put(0, Some(1));
    cleaners[0].run_for(&mut log, 1 << 30)?;
    log.pinned.clear();
    cleaners[0].run_for(&mut log, 1 << 30)?;
    readers.iter_mut().try_for_each(|reader| reader.read(&log, usize::MAX))?;
    require(log.keys.values().map(|(left, _)| left.len()).sum::<usize>() == log.table.len(), "obsolete records stay")?;
    require(cleaners[0].progress.deadline(&log.policy, &log.ages).is_none(), "a clean color has a deadline")
}

#[test]
fn two_cleaners_that_crash_keep_every_invariant() {
    for seed in 0..100 {
        assert_eq!(simulate(seed), Ok(()), "seed {seed}");
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "long: bugs are planted only with debug assertions")]
fn planted_bugs_of_the_cleaner_are_found() {
    for (bug, violation) in [
        (Bug::SweepsOnlyItsRound, "C2: a key is revived"),
        (Bug::RunsSpanKeptRecords, "C1: a value is lost"),
        (Bug::PinnedValuesAreForgotten, "C2: a key is revived"),
        (Bug::TombstonesDoNotWait, "C2: a tombstone went early"),
        (Bug::SegmentIsNotSpared, "C4: a spared record is lost"),
        (Bug::HorizonIsNotAnnounced, "a reader has a wrong table"),
    ] {
        flexlog_planted::plant(Some(bug));
        assert!((0..1000).any(|seed| simulate(seed) == Err(violation)), "{bug:?}");
    }
    flexlog_planted::plant(None::<Bug>);
}

/// A cleaned log with one value for each key.
fn filled(keys: u64, bytes: usize) -> (Log, Cleaner) {
    let mut log = Log::default();
    let mut cleaner = Cleaner { max_keys: MAX_KEYS, ..Cleaner::default() };
    for key in 0..keys {
        log.put(key, Some(bytes));
    }
    cleaner.run_for(&mut log, 10_000).unwrap();
    log.reads = 0;
    (log, cleaner)
}

#[test]
fn reads_grow_with_the_writes_and_not_with_the_color() {
    for keys in [1000, 10_000] {
        let (mut log, mut cleaner) = filled(keys, 1100);
        log.put(0, Some(1100));
        cleaner.run_for(&mut log, 10_000).unwrap();
        assert_eq!(log.reads, 1);
        for key in (0..keys).step_by(2) {
            log.put(key, Some(1100));
        }
        cleaner.run_for(&mut log, 10_000).unwrap();
        assert_eq!(log.records.len() as u64, keys);
        assert!(log.reads <= 4 * keys, "{}", log.reads);
    }
}

#[test]
fn a_busy_table_stays_within_its_bound() {
    for (keys, bound) in [(200, 1000), (4500, 8000)] {
        let (mut log, mut cleaner) = filled(keys, 1000);
        log.max_bytes = Some(bound * 1000);
        for _ in 0..40 {
            for _ in 0..bound / 20 {
                log.put(0, Some(1000));
            }
            assert!((log.records.len() as u64) < bound, "{keys} keys");
            log.now += 1000;
            cleaner.run_for(&mut log, 0).unwrap();
        }
    }
}

impl Log {
    fn bytes(&self, numbers: Range<SeqNum>) -> u64 {
        self.records.range(numbers).map(|(number, (record, _))| Tally::of(*number, record).bytes).sum()
    }

    /// Trims what the bound on size allows, as retention does.
    fn trim_to_bound(&mut self, progress: &Progress) {
        let Some(Compacted { max_bytes, end, deferred_bytes }) = progress.compacted() else { return };
        while let Some(first) = self.records.keys().next().copied().filter(|first| *first < end)
            && self.bytes(first.above()..end) >= max_bytes + deferred_bytes
        {
            let (record, _) = self.records.remove(&first).unwrap();
            self.keys.get_mut(self.policy.key(&record).unwrap()).unwrap().0.remove(&first);
        }
    }
}

/// Appends 20 quiet keys and a burst of five times the bound. Returns the quiet keys that stay, and the final size.
fn after_a_burst(segment: Segment, min_lag: Duration, key_of: impl Fn(u64) -> u64) -> (usize, u64) {
    let mut log = Log { segment, max_bytes: Some(60_000), ..Log::default() };
    log.policy.min_lag = min_lag;
    let mut cleaner = Cleaner { max_keys: MAX_KEYS, ..Cleaner::default() };
    let quiet = Vec::from_iter((0..20).map(|key| log.put(key, Some(2500))));
    for nth in 0..330 {
        if nth < 300 {
            log.put(key_of(nth), Some(1000));
        }
        log.now += if nth < 300 { 10 } else { 5000 };
        if nth % 25 == 0 || nth >= 300 {
            cleaner.run_for(&mut log, 0).unwrap();
        }
        log.trim_to_bound(&cleaner.progress);
    }
    (quiet.iter().filter(|number| log.records.contains_key(number)).count(), log.bytes(SeqNum::MIN..SeqNum::MAX))
}

#[test]
fn a_bound_removes_live_keys_only_for_other_live_keys() {
    let kafka = Segment { bytes: 15_000, ..Segment::KAFKA };
    let (no_segment, no_lag) = (Segment::default(), Duration::ZERO);
    for (segment, min_lag) in [(no_segment, no_lag), (kafka, no_lag), (no_segment, Duration::from_secs(60))] {
        for (is_one_key, expected) in [(true, 20), (false, 0)] {
            let (quiet, bytes) = after_a_burst(segment, min_lag, |nth| if is_one_key { 99 } else { 99 + nth });
            assert_eq!(quiet, expected, "{segment:?}, {min_lag:?}");
            assert!(bytes < 62_000, "{segment:?}, {min_lag:?}: {bytes} bytes");
        }
    }
    if flexlog_planted::check_build().is_ok() {
        flexlog_planted::plant(Some(Bug::BoundDoesNotWait));
        assert!(after_a_burst(no_segment, no_lag, |_| 99).0 < 20);
    }
}

#[test]
fn a_new_bound_waits_for_the_tombstones_before_it() {
    let (mut log, mut cleaner) = filled(1000, 1100);
    log.put(999, None);
    log.max_bytes = Some(1_000_000);
    cleaner.run_for(&mut log, 0).unwrap();
    assert_eq!(cleaner.progress.compacted(), None);
    cleaner.run_for(&mut log, 3000).unwrap();
    assert_eq!(cleaner.progress.compacted().map(|compacted| compacted.end), Some(log.end()));
}

#[test]
fn a_table_at_its_bound_gets_no_pass_for_each_record() {
    let (mut log, mut cleaner) = filled(1000, 1100);
    log.max_bytes = Some(1_100_000);
    cleaner.run_for(&mut log, 0).unwrap();
    log.put(0, Some(1100));
    cleaner.run_for(&mut log, 10_000).unwrap();
    assert_eq!(log.reads, 1);
}

#[test]
fn small_tombstones_free_large_values_once_writes_stop() {
    let (mut log, mut cleaner) = filled(20, 100_000);
    for key in 0..10 {
        log.put(key, None);
    }
    cleaner.run_for(&mut log, 3000).unwrap();
    assert_eq!(log.records.len(), 20);
}

#[test]
fn the_maximum_lag_starts_a_pass_for_one_record() {
    let (mut log, mut cleaner) = filled(100, 20_000);
    log.policy.max_lag = Some(Duration::from_millis(100));
    cleaner.run_for(&mut log, 100).unwrap();
    log.put(0, Some(1));
    cleaner.run_for(&mut log, 100).unwrap();
    assert_eq!(log.records.len(), 100);
}

#[test]
fn a_segment_is_spared_until_its_age_its_size_or_the_maximum_lag() {
    let minute = Duration::from_secs(60);
    for (segment, max_lag, expected) in [
        (Segment::KAFKA, None, [10, 10, 1]),
        (Segment { age: minute, ..Segment::KAFKA }, None, [10, 1, 1]),
        (Segment::KAFKA, Some(minute), [10, 1, 1]),
        // Three records are spared, and do not replace the one before them.
        (Segment { bytes: 3000, ..Segment::KAFKA }, None, [4, 4, 1]),
    ] {
        let mut log = Log { segment: Segment::KAFKA, ..Log::default() };
        log.policy.max_lag = max_lag;
        for _ in 0..10 {
            log.put(0, Some(1000));
        }
        let mut cleaner = Cleaner { max_keys: MAX_KEYS, ..Cleaner::default() };
        cleaner.run_for(&mut log, 0).unwrap();
        log.segment = segment;
        let left = [59_000, 63_000, 1 << 30].map(|period| {
            cleaner.run_for(&mut log, period).unwrap();
            log.records.len()
        });
        assert_eq!(left, expected, "{segment:?}");
    }
}

#[test]
fn progress_from_before_a_rollback_revives_no_key() {
    let mut cleaner = Cleaner { max_keys: 1, ..Cleaner::default() };
    for (period, left) in [(10_000, 2), (1 << 30, 1)] {
        let mut log = Log::default();
        for (key, value) in [(0, Some(1)), (0, None), (1, Some(1))] {
            log.put(key, value);
        }
        cleaner.run_for(&mut log, period).unwrap();
        assert_eq!(log.records.len(), left);
    }
}
