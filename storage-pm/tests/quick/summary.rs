//! Totals, scans and searches by time: against a model, and by the bytes that they read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::media::{LogStore, Query, Scanned, Scanning};
use flexlog_protocol::summary::{Hidden, Summarizing, Summary, SummaryQuery, Totals, Wanted};
use flexlog_protocol::{Append, Assign, Body, Color, Entry, Epoch, Lsn, Record, SeqNum, Tag, Time, UnixNanos};
use flexlog_storage_pm::device::{SimDevice, SimMedia};
use flexlog_storage_pm::ssd::{DirFolder, Folder, SimFolder};
use flexlog_storage_pm::{Closed, Options, ReplicaStore};
use uuid::Uuid;

use crate::common::{OWNER, STORE, options, token};
use crate::ssd_common::n;

const COLOR: Color = Color(1);

/// A store, and what a replica knows of its color.
struct Log {
    store: ReplicaStore<SimDevice>,
    open: Box<dyn Fn() -> ReplicaStore<SimDevice>>,
    records: BTreeMap<SeqNum, Record>,
    hidden: Hidden,
    start: u32,
    tail: u32,
    lsn: Lsn,
    now: Time,
    random: u64,
    /// The payload bytes of the records that summaries have left to be read.
    fetched: usize,
}

impl Log {
    fn new(folder: Arc<dyn Folder>, segment: u64, seed: u64) -> Self {
        let media = SimMedia::new(64 * segment);
        let open = Box::new(move || {
            let options = Options { high_mark: 30, ..options(segment, 32) };
            let closed = Closed::open(media.device(), "sim".to_owned(), OWNER, STORE, options).unwrap();
            closed.with_ssd(folder.clone()).open_alone(Uuid::from_u128(77)).unwrap().0
        });
        let (records, hidden, start, tail, lsn, now, fetched) = Default::default();
        Self { store: open(), open, records, hidden, start, tail, lsn, now, random: seed, fetched }
    }

    fn below(&mut self, bound: u32) -> u32 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 32) as u32 % bound
    }

    /// A record that does not compress.
    fn record(&mut self, len: u32, time: u32, tags: &[u8]) -> Record {
        let payload: Vec<u8> = (0..len).map(|_| self.below(256) as u8).collect();
        let mut record = Record::with_tags(payload, tags.iter().copied().map(tag).collect()).unwrap();
        record.change_attributes(|attributes| attributes.time = UnixNanos::from_raw(time.into()));
        record
    }

    /// Numbers the appends in the reverse order of their arrival, so that the runs of files overlap.
    fn append(&mut self, color: Color, appends: Vec<Vec<Record>>) {
        let mut staged = Vec::new();
        for (nth, records) in (1..).zip(appends) {
            staged.push(Append::new(token(self.lsn.0 + nth), color, None, records).unwrap());
            self.store.stage(staged.last().unwrap()).unwrap();
        }
        for append in staged.iter().rev() {
            self.lsn = self.lsn.next();
            let body = Body::Assign(vec![Assign::one(append.token(), color, n(self.tail), append.count())]);
            self.store.append(&Entry { lsn: self.lsn, epoch: Epoch(1), body }).unwrap();
            if color == COLOR {
                self.records.extend((self.tail..).map(n).zip(append.records().iter().cloned()));
            }
            self.tail += append.count();
        }
        self.work();
    }

    fn work(&mut self) {
        loop {
            if self.store.checkpoint_wanted() {
                self.store.checkpoint(self.lsn, b"").unwrap();
            }
            let fence = self.store.fence().unwrap();
            self.store.wait(fence).unwrap();
            self.store.fenced().unwrap();
            self.now = self.now.after(2_000_000);
            let Some(job) = self.store.background(self.now, self.lsn).unwrap() else { return };
            job();
        }
    }

    fn trim(&mut self, upto: u32) {
        self.start = upto + 1;
        self.store.trim(COLOR, n(upto));
        self.store.checkpoint(self.lsn, b"").unwrap();
    }

    fn restart(&mut self) {
        self.work();
        self.store = (self.open)();
    }

    fn is_visible(&self, number: SeqNum, record: &Record) -> bool {
        let is_trimmed = |tag: &Tag| self.hidden.tags.iter().any(|(other, point)| other == tag && number <= *point);
        !self.hidden.holes.iter().any(|hole| hole.contains(&number))
            && (record.tags().is_empty() || !record.tags().iter().all(is_trimmed))
    }

    /// One step of a replica: a summary, and the visible records that it leaves to be read.
    fn step(&mut self, numbers: &mut Range<SeqNum>, wanted: Wanted) -> (Totals, Vec<(SeqNum, Record)>) {
        let query = SummaryQuery { color: COLOR, numbers: numbers.clone(), wanted };
        let Summary { totals, to_read } = match self.store.summarize(&query) {
            Some(Summarizing::Done(summary)) => summary,
            Some(Summarizing::Later(summarize)) => summarize(),
            None => Summary { totals: Totals::default(), to_read: numbers.clone() },
        };
        assert!([numbers.start, to_read.start, to_read.end, numbers.end].is_sorted() && numbers.start < to_read.end);
        numbers.start = to_read.end;
        let mut records = Vec::new();
        self.store.read_through(Query::new(COLOR, to_read), &mut records).unwrap();
        self.fetched += records.iter().map(|(_, record)| record.payload().len()).sum::<usize>();
        records.retain(|(number, record)| self.is_visible(*number, record));
        (totals, records)
    }

    /// Lists only the last `listed` trims of tags.
    fn check_totals(&mut self, mut numbers: Range<SeqNum>, listed: usize) {
        let [mut expected, mut found] = [Totals::default(); 2];
        for (number, record) in self.records.range(numbers.clone()).filter(|it| self.is_visible(*it.0, it.1)) {
            expected.add(&Totals::of(*number, record));
        }
        let mut hidden = self.hidden.clone();
        let unlisted = hidden.tags.len().saturating_sub(listed);
        hidden.unlisted_upto = hidden.tags.drain(..unlisted).map(|(_, point)| point).max();
        while !numbers.is_empty() {
            let (totals, records) = self.step(&mut numbers, Wanted::Totals(hidden.clone()));
            found.add(&totals);
            for (number, record) in records {
                found.add(&Totals::of(number, &record));
            }
        }
        assert_eq!(Totals { cost: expected.cost, ..found }, expected);
    }

    /// Reads like a subscription. Returns the number of steps, and of the records that came in blocks.
    fn check_scan(&self, numbers: Range<SeqNum>, max_records: usize, max_bytes: usize) -> (usize, usize) {
        let mut query = Query::new(COLOR, numbers.clone()).limit(max_records, max_bytes);
        let mut found = Vec::new();
        let (mut steps, mut in_blocks) = (0, 0);
        while query.from < query.upto {
            let scanned = self.store.scan(query).map(|started| match started {
                Scanning::Done(block) => Scanned::Block(block),
                Scanning::Later(scan) => scan(),
            });
            query.from = match scanned {
                Some(Scanned::Block(block)) => {
                    assert!(block.len() == 1 || block.len() <= max_records && block.read_len() <= max_bytes);
                    in_blocks += block.len();
                    found.extend(block.to_records());
                    block.last().unwrap().above()
                }
                Some(Scanned::Records(late)) => {
                    assert!(late.error.is_none(), "{late:?}");
                    found.extend(late.records);
                    late.covered
                }
                None => self.store.read(query, &mut found).unwrap().wait(&mut found).unwrap(),
            };
            steps += 1;
        }
        let found = found.iter().map(|(number, record)| (number, record)).filter(|it| self.is_visible(*it.0, it.1));
        assert!(found.eq(self.records.range(numbers).filter(|it| self.is_visible(*it.0, it.1))));
        (steps, in_blocks)
    }

    fn check_seek(&mut self, mut numbers: Range<SeqNum>, time: u32) {
        let time = UnixNanos::from_raw(time.into()).unwrap();
        let matches = |record: &Record| record.attributes().time >= Some(time);
        let expected = self.records.range(numbers.clone()).find(|it| matches(it.1) && self.is_visible(*it.0, it.1));
        let expected = expected.map(|(number, _)| *number);
        let mut found = None;
        while found.is_none() && !numbers.is_empty() {
            let (_, records) = self.step(&mut numbers, Wanted::SkipBefore(time));
            found = records.iter().find(|(_, record)| matches(record)).map(|(number, _)| *number);
        }
        assert_eq!(found, expected);
    }
}

fn tag(name: u8) -> Tag {
    Tag::new(vec![name]).unwrap()
}

#[test]
fn a_scan_of_both_tiers_returns_blocks_of_many_records() {
    for appends in [20, 200] {
        let mut log = Log::new(Arc::new(SimFolder::new()), 8192, 1);
        for _ in 0..appends {
            let records = (0..20).map(|_| log.record(50, 1, &[])).collect();
            log.append(COLOR, vec![records]);
        }
        assert!(appends == 20 || log.store.usage().ssd_records > 0);
        let (steps, in_blocks) = log.check_scan(n(0)..n(log.tail), 90, usize::MAX);
        assert_eq!(in_blocks, 20 * appends);
        assert!(steps <= appends / 2, "{steps}");
    }
}

#[test]
fn summaries_agree_with_a_model() {
    for seed in 0..6 {
        let mut log = Log::new(Arc::new(SimFolder::new()), 8192, seed);
        for step in 0..300 {
            let mut appends = vec![Vec::new(); 3];
            for nth in 0..3 + log.below(9) as usize {
                let tags = [log.below(40) as u8, 40 + log.below(2) as u8];
                let time = log.below(20).min(1) * (log.tail + log.below(200));
                let (len, count) = (log.below(300), log.below(3) as usize);
                appends[nth % 3].push(log.record(len, time, &tags[..count]));
            }
            let color = Color([0, 1, 1, 1, 1, 2][log.below(6) as usize]);
            log.append(color, appends);
            let at = log.start + log.below(log.tail - log.start);
            match log.below(40) {
                0 => log.restart(),
                1 => log.trim(log.start + (at - log.start) / 4),
                2 | 3 => {
                    let tag = tag(log.below(42) as u8);
                    log.store.trim_tag(COLOR, &tag, n(at));
                    log.hidden.tags.push((tag, n(at)));
                }
                4..=6 if log.hidden.holes.last().is_none_or(|hole| hole.end <= n(at)) => {
                    let count = 1 + log.below(40.min(log.tail - at));
                    log.store.void(COLOR, n(at), count);
                    log.hidden.holes.push(n(at)..n(at + count));
                }
                _ if step % 8 != 0 => continue,
                _ => {}
            }
            let at = n(at.max(log.start));
            for numbers in [n(log.start)..at, at..n(log.tail), n(log.start)..SeqNum::MAX] {
                log.check_scan(numbers.clone(), 1 + step as usize, 1 + 40 * step as usize);
                let (listed, time) = (log.below(20) as usize, 1 + log.below(log.tail + 200));
                log.check_totals(numbers.clone(), listed);
                log.check_seek(numbers, time);
            }
        }
        assert!(log.store.usage().ssd_files > 0);
    }
}

#[test]
fn summaries_of_files_of_format_1_agree_with_the_model() {
    let folder = SimFolder::new();
    let mut log = Log::new(Arc::new(folder.clone()), 8192, 1);
    for time in 0..1000 {
        let record = log.record(300, time, &[time as u8 % 3]);
        log.append(COLOR, vec![vec![record]]);
    }
    crate::common::v1::downgrade(&folder, STORE);
    log.store = (log.open)();
    assert!(log.store.usage().ssd_records > 500);
    for numbers in [n(0)..n(1000), n(123)..n(456)] {
        log.check_scan(numbers.clone(), 90, usize::MAX);
        log.check_totals(numbers.clone(), 0);
        log.check_seek(numbers, 400);
    }
}

#[test]
fn a_damaged_block_is_left_to_the_caller_only_if_its_records_are_needed() {
    let folder = SimFolder::new();
    let mut log = Log::new(Arc::new(folder.clone()), 8192, 1);
    for time in 0..1000 {
        let record = log.record(300, time, &[]);
        log.append(COLOR, vec![vec![record]]);
    }
    let payload = log.records[&n(30)].payload();
    for name in folder.list().unwrap() {
        if let Some(at) = folder.contents(&name).unwrap().windows(16).position(|bytes| bytes == &payload[..16]) {
            folder.damage(&name, at, &[!payload[0]]);
        }
    }
    log.check_totals(n(0)..n(1000), 0);
    let query = SummaryQuery { color: COLOR, numbers: n(0)..n(31), wanted: Wanted::Totals(Hidden::default()) };
    let Some(Summarizing::Later(summarize)) = log.store.summarize(&query) else { panic!("the records have not moved") };
    let Summary { totals, to_read } = summarize();
    assert!(to_read.contains(&n(30)) && to_read.start > n(20), "{to_read:?}");
    assert_eq!(totals.tally.records, u64::from(to_read.start.counter()));
}

/// The bytes that this thread has read from files.
fn bytes_read() -> usize {
    std::fs::read_to_string("/proc/thread-self/io").unwrap().split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn summaries_read_as_little_at_ten_times_the_size() {
    for count in [3_000, 30_000] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::new(Arc::new(DirFolder::new(dir.path())), 128 << 10, 1);
        while log.tail < count {
            let tags = [u8::from(log.tail == count / 5)];
            let records = (0..10).map(|nth| log.record(1000, log.tail + 10 - nth, &tags)).collect();
            log.append(COLOR, vec![records]);
        }
        log.trim(count / 7);
        log.hidden.holes = [count / 4, count / 3, count - 300].map(|at| n(at)..n(at + 2)).into();
        log.hidden.tags.push((tag(1), n(count - 1)));
        for time in [None, Some(count / 3), Some(count - 100), Some(count + 1)] {
            log.restart();
            let before = bytes_read() + log.fetched;
            match time {
                None => log.check_totals(n(log.start)..n(count), 1),
                Some(time) => log.check_seek(n(log.start)..n(count), time),
            }
            let read = bytes_read() + log.fetched - before;
            eprintln!("{count} records, time {time:?}: {read} bytes");
            assert!(read < if time.is_none() { 400_000 } else { 150_000 });
        }
        // With a hole in every block, one summary ends early.
        log.hidden.holes = (0..count / 5).step_by(25).map(|at| n(at)..n(at + 1)).collect();
        let before = bytes_read();
        log.step(&mut (n(log.start)..n(count)), Wanted::Totals(log.hidden.clone()));
        assert!(bytes_read() - before < 1_300_000);
        log.check_totals(n(log.start)..n(count / 4), 1);
    }
}
