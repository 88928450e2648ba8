//! Tests every truncation and every flipped bit of a small store's area, SSD file and manifest.
//!
//! After any damage to durable bytes, one of these holds: the store opens unchanged; it opens to a prefix that lacks
//! only writes never known to be durable; it refuses to open and names the file; a read reports the damaged record; or
//! `verify` reports the fault. It never panics, returns a wrong record, or silently loses a significant bit.
//!
//! Insignificant bits belong to no log entry: the superblock pages after each copy, the padding of entries to a
//! multiple of 8, the bytes after a segment's last entry, and segments that are not in the log. In an SSD file they
//! are those of a block whose records are all trimmed.

use std::io::Write;
use std::ops::{AddAssign, Range};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::small::{COLORS, FILE, Small, media_of, n, open, small, verify_store};
use flexlog_protocol::Color;
use flexlog_protocol::media::{LogStore, Query, ReadError, Recovered};
use flexlog_protocol::{Attributes, Record, SeqNum, TraceContext};
use flexlog_storage_pm::OpenError;
use flexlog_storage_pm::device::SimMedia;
use flexlog_storage_pm::inspect::list_entries;
use flexlog_storage_pm::ssd::{SimFolder, locate};

/// The number of damaged copies with each outcome.
#[derive(Default, Debug)]
struct Count {
    tried: u64,
    /// The store refused to open.
    refused: u64,
    /// The store opened to a prefix.
    shorter: u64,
    /// A read reported the damage.
    read: u64,
    /// Only `verify` reported the damage.
    verify: u64,
    /// The damage was insignificant and not reported.
    harmless: u64,
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        self.tried += other.tried;
        self.refused += other.refused;
        self.shorter += other.shorter;
        self.read += other.read;
        self.verify += other.verify;
        self.harmless += other.harmless;
    }
}

type Found = Vec<(SeqNum, Record)>;

/// The undamaged store.
struct Baseline {
    small: Small,
    area: Vec<u8>,
    recovered: Recovered,
    found: Vec<Found>,
    /// The significant byte ranges of the area.
    significant: Vec<Range<u64>>,
}

impl Baseline {
    fn new() -> Self {
        let small = small();
        let area = small.media.bytes();
        let report = verify_store(&small.media, &small.folder);
        assert_eq!(report.findings, vec![]);
        let mut significant = vec![0..128, 4096..4096 + 128];
        list_entries(&small.media.device(), &report, &mut |entry| {
            significant.push(entry.offset..entry.offset + entry.bytes);
            true
        })
        .unwrap();
        let (store, recovered) = open(&small.media.copy(), &small.folder.copy()).unwrap();
        let found = COLORS.iter().map(|color| crate::common::read_all(&store, *color)).collect();
        Self { small, area, recovered, found, significant }
    }

    fn last_entry(&self) -> u64 {
        self.significant.last().unwrap().start
    }

    fn is_significant(&self, at: u64) -> bool {
        self.significant.iter().any(|range| range.contains(&at))
    }

    /// Opens and checks a damaged copy of the store. A refusal must mention one of `names`.
    fn check(
        &self,
        media: &SimMedia,
        folder: &SimFolder,
        names: &[&str],
        must_detect: bool,
        what: &str,
        count: &mut Count,
    ) -> Outcome {
        count.tried += 1;
        let (store, recovered) = match open(&media.copy(), &folder.copy()) {
            Ok(opened) => opened,
            Err(error) => {
                assert!(!matches!(error, OpenError::Store(_)), "{what}: {error}");
                let text = error.to_string();
                assert!(names.iter().any(|name| text.contains(name)), "{what}: {text}");
                count.refused += 1;
                return Outcome::Refused;
            }
        };
        let written = &self.small.written;
        let upto = recovered.checkpoint.as_ref().map_or(0, |(upto, _)| upto.0 as usize);
        let end = upto + recovered.entries.len();
        assert_eq!(Some(&recovered.entries[..]), written.entries.get(upto..end), "{what}: not a prefix of the log");
        let mut same = true;
        let mut reported = false;
        for (color, baseline) in COLORS.iter().zip(&self.found) {
            let mut found = Vec::new();
            match store.read_through(Query::new(Color(*color), SeqNum::MIN..SeqNum::MAX), &mut found) {
                Ok(()) => {}
                Err(ReadError::Damaged { .. }) => reported = true,
                Err(other) => panic!("{what}: {other}"),
            }
            for (number, record) in &found {
                assert_eq!(written.records.get(&(Color(*color), *number)), Some(record), "{what}: {color}/{number}");
            }
            same &= found == *baseline;
        }
        if reported {
            count.read += 1;
            return Outcome::ReadFailed;
        }
        let staged = |recovered: &Recovered| recovered.staged.iter().map(|staged| staged.token).collect::<Vec<_>>();
        same &= recovered.fence == self.recovered.fence && recovered.checkpoint == self.recovered.checkpoint;
        same &= recovered.entries == self.recovered.entries && staged(&recovered) == staged(&self.recovered);
        if !same {
            count.shorter += 1;
            return Outcome::Shorter;
        }
        // Neither the opening nor the reads detected the damage.
        if verify_store(media, folder).findings.is_empty() {
            assert!(!must_detect, "{what} is not detected");
            count.harmless += 1;
        } else {
            count.verify += 1;
        }
        Outcome::Same
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Refused,
    ReadFailed,
    Shorter,
    Same,
}

/// Calls `each` for every index in `0..upto`, on all processors.
fn in_parallel(upto: usize, each: impl Fn(usize, &mut Count) + Sync) -> Count {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let mut sum = Count::default();
    std::thread::scope(|scope| {
        let each = &each;
        let threads: Vec<_> = (0..threads)
            .map(|nth| {
                scope.spawn(move || {
                    let mut count = Count::default();
                    (nth..upto).step_by(threads).for_each(|at| each(at, &mut count));
                    count
                })
            })
            .collect();
        threads.into_iter().for_each(|thread| sum += thread.join().unwrap());
    });
    sum
}

/// Prints past the test harness's capture, so that the counts appear in CI logs.
fn print_counts(what: &str, count: &Count) {
    let _ = writeln!(std::io::stderr(), "{what}: {count:?}");
}

/// The distance between flipped bits: 1 with `FLEXLOG_EXHAUSTIVE=1`.
fn stride() -> usize {
    if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 1 } else { 23 }
}

#[test]
fn every_flipped_bit_of_the_area() {
    let baseline = Baseline::new();
    let stride = stride();
    let count = in_parallel(baseline.area.len() * 8 / stride, |nth, count| {
        let bit = nth * stride;
        let at = bit as u64 / 8;
        let media = baseline.small.media.copy();
        media.damage(at, &[baseline.area[bit / 8] ^ 1 << (bit % 8)]);
        let what = format!("bit {} of byte {at} of the area", bit % 8);
        let outcome =
            baseline.check(&media, &baseline.small.folder, &["sim"], baseline.is_significant(at), &what, count);
        // For every entry but the last, a later entry proves that it was durable.
        assert!(outcome != Outcome::Shorter || at >= baseline.last_entry(), "{what} loses durable entries");
    });
    print_counts("bits of the area", &count);
    assert_eq!(count.tried as usize, baseline.area.len() * 8 / stride);
    let [refused, read, verify, shorter] =
        [count.refused, count.read, count.verify, count.shorter].map(|count| count as usize * stride);
    assert!(refused > 30_000 && read > 20_000 && verify >= 128 * 8 / 2 && shorter > 100, "{count:?}");
}

#[test]
fn every_truncation_of_the_area() {
    let baseline = Baseline::new();
    let end = baseline.significant.last().unwrap().end as usize;
    let undetected = AtomicU64::new(0);
    let count = in_parallel(baseline.area.len(), |len, count| {
        let what = format!("the area cut to {len} bytes");
        let media = media_of(&baseline.area[..len]);
        // If the area is formatted anew, its store id does not match the SSD files.
        let outcome = baseline.check(&media, &baseline.small.folder, &["sim", "manifest"], false, &what, count);
        assert!(outcome != Outcome::Same || len >= end, "{what}, and nothing is missing");
        // Losing whole segments from the end of the area leaves a valid, shorter log. The SSD files reveal most such
        // losses.
        if outcome == Outcome::Shorter && verify_store(&media, &baseline.small.folder).is_sound() {
            undetected.fetch_add(1, Ordering::Relaxed);
        }
    });
    let _ = writeln!(
        std::io::stderr(),
        "{} of these cannot be distinguished from a log that was never longer",
        undetected.load(Ordering::Relaxed)
    );
    print_counts("truncations of the area", &count);
    assert_eq!(count.tried as usize, baseline.area.len());
    assert!(count.refused > 4096, "{count:?}");
}

#[test]
fn every_flipped_bit_and_truncation_of_the_files() {
    let baseline = Baseline::new();
    let block = locate(&baseline.small.folder, Color(2), n(0)).remove(0);
    assert!(block.records.iter().all(|record| (record.0, record.1 <= n(2)) == (Color(2), true)), "{block:?}");
    let trimmed = block.head.unwrap().start..block.body.end;
    for name in [FILE, "manifest"] {
        let bytes = baseline.small.folder.contents(name).unwrap();
        let mut sum = in_parallel(bytes.len() * 8 / stride(), |nth, count| {
            let bit = nth * stride();
            let folder = baseline.small.folder.copy();
            assert!(folder.damage(name, bit / 8, &[bytes[bit / 8] ^ 1 << (bit % 8)]));
            let what = format!("bit {} of byte {} of {name}", bit % 8, bit / 8);
            let is_significant = name != FILE || !trimmed.contains(&(bit / 8));
            let outcome = baseline.check(&baseline.small.media, &folder, &[name], is_significant, &what, count);
            assert!(outcome != Outcome::Shorter, "{what} loses records");
        });
        sum += in_parallel(bytes.len(), |len, count| {
            let folder = baseline.small.folder.copy();
            assert!(folder.truncate(name, len));
            let outcome =
                baseline.check(&baseline.small.media, &folder, &[name], true, &format!("{name} cut to {len}"), count);
            assert_eq!(outcome, Outcome::Refused);
        });
        print_counts(name, &sum);
        assert_eq!(sum.tried as usize, bytes.len() * 8 / stride() + bytes.len());
    }
}

#[test]
fn attributes_are_covered_by_the_checksum() {
    let Small { media, folder, .. } = small();
    let color = Color(9);
    let number = n(0);
    let trace = TraceContext::new([0xab; 16], [0xcd; 8], 1).unwrap();
    let plain = Record::new("payload").unwrap();
    let record = plain.clone().with_time(std::time::SystemTime::UNIX_EPOCH).with_trace_context(trace);
    let (mut store, _) = open(&media, &folder).unwrap();
    // The second copy is from a replica that keeps no attributes. The third proves that both were durable.
    for (number, record) in [(number, &record), (number, &plain), (n(1), &plain)] {
        store.copy(color, number, std::slice::from_ref(record)).unwrap();
        let fence = store.fence().unwrap();
        store.wait(fence).unwrap();
    }
    assert_eq!(verify_store(&media, &folder).faults().count(), 0);
    assert_eq!(crate::common::read_all(&store, color.0)[0].1.attributes(), record.attributes());

    let area = media.bytes();
    let first = area.windows(16).position(|bytes| bytes == trace.trace_id()).unwrap() - 9;
    for bit in 0..8 * Attributes::MAX_BYTES {
        let at = first + bit / 8;
        media.damage(at as u64, &[area[at] ^ 1 << (bit % 8)]);
        let read = store.read_through(Query::new(color, number..number.above()), &mut Vec::new());
        assert!(matches!(read, Err(ReadError::Damaged { .. })), "bit {bit}: {read:?}");
        media.damage(at as u64, &area[at..=at]);
    }
}
