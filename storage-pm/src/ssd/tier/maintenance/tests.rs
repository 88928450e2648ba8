//! A tier with small sizes and its model, for the tests of maintenance.

mod growth;
mod rewrites;
mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flexlog_protocol::media::Query;
use flexlog_protocol::{Epoch, Lsn, Record, Tag};

use super::*;
use crate::codec;
use crate::common::{STORE, v1};
use crate::device::SplitMix;
use crate::ssd::rows::Key;
use crate::ssd::{Folder, Moved, Reading, SimFolder, Writing};

type Records = BTreeMap<Key, Record>;

fn key(color: u64, counter: u32) -> Key {
    (Color(color), SeqNum::new(Epoch(1), counter))
}

fn tag(name: impl std::fmt::Display) -> Tag {
    Tag::new(name.to_string()).unwrap()
}

#[derive(Debug, Default)]
struct Counts {
    read: AtomicU64,
    written: AtomicU64,
    open: AtomicU64,
    has_no_descriptor: AtomicBool,
}

/// Counts the use of a folder and its files.
#[derive(Debug)]
struct Counting(SimFolder, Arc<Counts>);

impl Folder for Counting {
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn Writing>> {
        self.0.create(name)
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>> {
        if self.1.has_no_descriptor.load(Ordering::Relaxed) {
            return Err(rustix::io::Errno::MFILE.into());
        }
        let file = self.0.open(name)?;
        self.1.open.fetch_add(1, Ordering::Relaxed);
        Ok(Arc::new(CountedFile(file, self.1.clone())))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        if to.ends_with(".ssd") {
            self.1.written.fetch_add(self.0.open(from)?.len()?, Ordering::Relaxed);
        }
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
    fn room(&self) -> Option<(u64, u64)> {
        self.0.room()
    }
}

#[derive(Debug)]
struct CountedFile(Arc<dyn Reading>, Arc<Counts>);

impl Reading for CountedFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.1.read.fetch_add(into.len() as u64, Ordering::Relaxed);
        self.0.read_at(at, into)
    }
    fn punch(&self, at: u64, len: u64) -> io::Result<()> {
        self.0.punch(at, len)
    }
}

impl Drop for CountedFile {
    fn drop(&mut self) {
        self.1.open.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Harness {
    folder: SimFolder,
    counts: Arc<Counts>,
    tier: Tier,
    segment: u64,
    draw: SplitMix,
    moves: u32,
    /// All records that were added, the durable trims and removals, and those that the tier does not know yet.
    records: Records,
    trims: FxHashMap<Color, SeqNum>,
    removals: Vec<Removal>,
    changes: Changes,
}

impl Harness {
    fn new(seed: u64, segment: u64) -> Self {
        let (folder, counts, records, trims, removals, changes) = Default::default();
        let tier = Tier::open(Arc::new(SimFolder::new()), STORE, 0).unwrap();
        let draw = SplitMix(seed);
        let mut harness = Self { folder, counts, tier, segment, draw, moves: 0, records, trims, removals, changes };
        harness.reopen();
        harness
    }

    /// Cuts the power, and opens the tier with empty caches.
    fn reopen(&mut self) {
        self.folder = self.folder.crash(self.draw.draw());
        self.tier = Tier::open(Arc::new(Counting(self.folder.clone(), self.counts.clone())), STORE, 1 << 20).unwrap();
        self.tier.set_segment_bytes(self.segment);
        self.changes = Changes { trims: self.trims.clone(), removals: self.removals.clone() };
    }

    /// Opens the tier with all files in format 1.
    fn downgrade(&mut self) {
        v1::downgrade(&self.folder, STORE);
        self.reopen();
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.draw.draw() % bound
    }

    /// A record that does not compress.
    fn noise(&mut self, len: u64, tags: Vec<Tag>) -> Record {
        let payload: Vec<u8> = (0..len / 8).flat_map(|_| self.draw.draw().to_le_bytes()).collect();
        Record::with_tags(payload, tags).unwrap()
    }

    fn add(&mut self, records: Records) {
        let mut moved = records.iter().map(|(&(color, number), record)| {
            let mut encoded = Vec::new();
            codec::put_record_head(&mut encoded, record);
            encoded.extend_from_slice(record.payload());
            Ok(Moved { color, number, crc: record.full_crc(), encoded: encoded.into() })
        });
        self.moves += 1;
        self.tier.add(&mut moved, Lsn(self.moves.into()), vec![self.moves]).unwrap();
        self.records.extend(records);
    }

    fn trim(&mut self, (color, upto): Key) {
        let point = self.trims.entry(color).or_insert(upto);
        *point = upto.max(*point);
        self.changes.trims.insert(color, *point);
    }

    fn remove(&mut self, removal: Removal) {
        self.removals.push(removal.clone());
        self.changes.removals.push(removal);
    }

    fn step(&mut self) -> NextStep {
        self.tier.maintain(std::mem::take(&mut self.changes), vec![self.moves + 1], false).unwrap().1
    }

    fn settle(&mut self) {
        assert!((0..10_000).any(|_| self.step() == NextStep::Never), "maintenance does not end");
    }

    /// The bytes that `action` reads.
    fn cost(&mut self, action: impl FnOnce(&mut Self)) -> u64 {
        let before = self.counts.read.load(Ordering::Relaxed);
        action(self);
        self.counts.read.load(Ordering::Relaxed) - before
    }

    fn read(&self, query: Query<'_>) -> Result<Vec<(SeqNum, Record)>, SsdError> {
        let mut found = Vec::new();
        self.tier.read(query, &mut found).map(|_| found)
    }

    fn is_live(&self, (color, number): Key, record: &Record) -> bool {
        let applies = |removal: &&Removal| removal.numbers().0 == color && removal.numbers().1.contains(&number);
        let removals = || self.removals.iter().filter(applies);
        let is_trimmed = |own: &Tag| removals().any(|it| matches!(it, Removal::Tag { tag, .. } if tag == own));
        self.trims.get(&color) < Some(&number)
            && !removals().any(|removal| matches!(removal, Removal::Void { .. }))
            && !removals().any(|it| matches!(it, Removal::Numbers { numbers, .. } if numbers.contains(number)))
            && (record.tags().is_empty() || !record.tags().iter().all(is_trimmed))
    }

    /// Checks that reads in small batches, forward and backward, find exactly the live records.
    fn check(&self, tags: &[Tag]) -> Result<(), String> {
        let colors: BTreeSet<Color> = self.records.keys().map(|key| key.0).collect();
        for color in colors {
            for tag in tags.iter().map(Some).chain([None]) {
                let from = self.trims.get(&color).map_or(SeqNum::MIN, |point| point.above());
                let mut query = Query::new(color, from..SeqNum::MAX).with_tag(tag).limit(7, 2000);
                let mut found = Vec::new();
                while query.from < query.upto {
                    query.from = self.tier.read(query, &mut found).map_err(|error| error.to_string())?;
                }
                for at in (0..found.len()).step_by(9) {
                    let last = self.tier.last(color, tag, from, found[at].0).map_err(|error| error.to_string())?;
                    if last.as_ref() != found[..at].last() {
                        return Err(format!("before {color}/{} with {tag:?} is {last:?}", found[at].0));
                    }
                }
                found.retain(|(number, record)| self.is_live((color, *number), record));
                let expected = self.records.range((color, from)..(color, SeqNum::MAX));
                let expected =
                    expected.filter(|(key, it)| tag.is_none_or(|tag| it.has_tag(tag)) && self.is_live(**key, it));
                if !expected.map(|(key, record)| (key.1, record.clone())).eq(found) {
                    return Err(format!("color {color} with {tag:?} differs"));
                }
            }
        }
        Ok(())
    }
}
