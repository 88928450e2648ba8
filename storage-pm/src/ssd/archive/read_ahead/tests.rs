//! What readers download, and how far ahead.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};

use flexlog_protocol::{Epoch, Lsn, Record};
use parking_lot::Mutex;

use super::*;
use crate::codec;
use crate::common::STORE;
use crate::device::SplitMix;
use crate::ssd::{Archive, Archiving, Moved, SimFolder, SsdError, with_archive_gate};

const COLOR: Color = Color(1);
const FILES: u32 = 12;
/// The records of each of the two colors in a file, and their size. Each fills a block.
const RECORDS: u32 = 16;
const LEN: u64 = 33 << 10;

#[derive(Debug, Default)]
struct Bucket {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    downloaded: AtomicU64,
}

impl Archive for Bucket {
    fn put(&self, name: &str, from: &mut dyn Read) -> io::Result<()> {
        from.read_to_end(self.objects.lock().entry(name.to_owned()).or_default()).map(drop)
    }
    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        // Failed prefetches leave their extents empty, so the reader waits for each, as it would for a slow archive.
        if std::thread::current().name() == Some("prefetch") {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.downloaded.fetch_add(range.end - range.start, Ordering::Relaxed);
        Ok(self.objects.lock()[name][range.start as usize..range.end as usize].to_vec())
    }
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        Ok(Vec::new())
    }
    fn delete(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }
}

fn number(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(1), counter)
}

/// Archived files and one local file. Each has two colors, and four tags in turn.
fn archived(is_compressed: bool) -> (Tier, Arc<Bucket>) {
    let bucket = Arc::<Bucket>::default();
    let folder = Arc::new(SimFolder::new());
    let open = || Tier::open_with(folder.clone(), STORE, 1 << 20, Some(Archiving::new(bucket.clone(), 0))).unwrap();
    let mut tier = open();
    let mut draw = SplitMix(1);
    let noise: Vec<u8> = (0..LEN / 8).flat_map(|_| draw.draw().to_le_bytes()).collect();
    for file in 0..=FILES {
        if file == FILES {
            if !is_compressed {
                crate::common::v1::downgrade(&*folder, STORE);
                tier = open();
            }
            assert!(tier.archiver().unwrap().round());
        }
        let mut records = (0..2 * RECORDS).map(|nth| {
            let record = Record::with_tags(noise.clone(), vec![Tag::new((nth % 4).to_string()).unwrap()]).unwrap();
            let mut encoded = Vec::new();
            codec::put_record_head(&mut encoded, &record);
            encoded.extend_from_slice(&noise);
            let color = Color((1 + nth / RECORDS).into());
            let number = number(file * RECORDS + nth % RECORDS);
            Ok(Moved { color, number, crc: record.full_crc(), encoded: encoded.into() })
        });
        tier.add(&mut records, Lsn(file.into()), vec![file]).unwrap();
    }
    bucket.downloaded.store(0, Ordering::Relaxed);
    (tier, bucket)
}

/// The number of records that were downloaded, or are about to be. Empties the cache.
fn take_requested(tier: &Tier) -> u64 {
    let remote = tier.remote().unwrap();
    *remote.streams.lock() = Streams::default();
    let cache = std::mem::take(&mut *remote.cache.lock());
    let files: Vec<_> = tier.catalog().files.values().map(|entry| entry.file.clone()).collect();
    let mut records = 0;
    for file in files {
        let blocks = file.tables().unwrap().blocks.into_iter();
        let cached = blocks.filter(|row| cache.find((file.meta().id, row.offset)).is_some());
        records += cached.map(|row| row.sums.records).sum::<u64>();
    }
    records
}

/// Reads like a subscription that ends after at least `count` records, and returns their number.
fn subscribe(tier: &Tier, tag: Option<&Tag>, count: u32) -> u64 {
    let mut query = Query::new(COLOR, SeqNum::MIN..SeqNum::MAX).with_tag(tag).limit(4096, 256 << 10);
    let mut found = Vec::new();
    while found.len() < count as usize {
        query.from = tier.read(query, &mut found).unwrap();
    }
    found.len() as u64
}

#[test]
fn readers_and_refills_fetch_ahead_and_only_their_own_blocks() {
    for is_compressed in [false, true] {
        let (tier, bucket) = archived(is_compressed);
        let all = FILES * RECORDS;
        subscribe(&tier, None, all);
        assert_eq!(take_requested(&tier), u64::from(all));
        assert_eq!(bucket.downloaded.load(Ordering::Relaxed) / LEN, u64::from(all));

        let read = subscribe(&tier, None, 150);
        let ahead = take_requested(&tier) - read;
        assert!(u64::from(RECORDS) < ahead && ahead <= read / 5, "{ahead} after {read}");

        let tag = Tag::new("0").unwrap();
        let read = subscribe(&tier, Some(&tag), 20);
        assert!(take_requested(&tier) > read + 8);
        subscribe(&tier, Some(&tag), all / 4);
        assert_eq!(take_requested(&tier), u64::from(all / 4));

        for (step, expected) in [(9, 20..=20), (1, 28..=36)] {
            for at in (0..20).map(|nth| number(nth * step)) {
                tier.read(Query::new(COLOR, at..at.above()).limit(1, 1), &mut Vec::new()).unwrap();
            }
            let requested = take_requested(&tier);
            assert!(expected.contains(&requested), "{requested} with a step of {step}");
        }

        tier.chunks(&[(COLOR, number(5), number(105))]).next().unwrap();
        assert_eq!(take_requested(&tier), 100);
        assert_eq!(tier.archive_warning(), None, "a failed prefetch is no outage");
    }
}

#[test]
fn only_reads_of_archived_blocks_reach_the_gate() {
    let (tier, _) = archived(false);
    let read = |from| tier.read(Query::new(COLOR, number(from)..SeqNum::MAX), &mut Vec::new());
    with_archive_gate(|| unreachable!(), || read(FILES * RECORDS)).unwrap();
    assert!(matches!(with_archive_gate(|| false, || read(0)), Err(SsdError::Unavailable { .. })));
    assert_eq!((take_requested(&tier), tier.archive_warning()), (0, None));
    read(0).unwrap();
}
