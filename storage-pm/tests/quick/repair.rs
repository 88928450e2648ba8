//! Damage to records in the area or in SSD files, and their repair.

use std::collections::BTreeMap;

use crate::common::{append, open_tiered, options, read_all, token};
use crate::each_device::{assign, entry, fence_and_wait, n};
use flexlog_protocol::holes::NumberSet;
use flexlog_protocol::media::{LogStore, Query, ReadError, StoreError};
use flexlog_protocol::{Append, Assign, Body, Color, Lsn, Record, SeqNum, Tag, Time};
use flexlog_storage_pm::device::{SimDevice, SimMedia, SplitMix};
use flexlog_storage_pm::inspect::{Depth, SegmentState, examine};
use flexlog_storage_pm::ssd::{Folder, SimFolder, locate};
use flexlog_storage_pm::{Options, ReplicaStore};
use proptest::prelude::*;

const COLORS: [u64; 2] = [1, 2];

fn small() -> Options {
    Options { high_mark: 40, ..options(4096, 12) }
}

/// Damages the body of the block that holds a record.
fn damage_block(folder: &SimFolder, color: Color, number: SeqNum) {
    let block = locate(folder, color, number).remove(0);
    let byte = folder.contents(&block.file).unwrap()[block.body.start];
    assert!(folder.damage(&block.file, block.body.start, &[!byte]));
}

/// A store that suffers bit rot, with a model of its records. Every write is made durable at once.
struct World {
    media: SimMedia,
    folder: SimFolder,
    store: ReplicaStore<SimDevice>,
    records: BTreeMap<(Color, SeqNum), Record>,
    next: [u32; COLORS.len()],
    now: Time,
    lsn: u64,
    seq: u64,
    draw: SplitMix,
    /// Counts of damaged records, repaired records, and damaged copies in SSD files.
    corrupted: u64,
    repaired: u64,
    files_hit: u64,
    /// A record header in a file was damaged, so not every fault can be attributed to a record.
    has_header_damage: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
        let (store, _) = open_tiered(&media, &folder, small()).unwrap();
        let records = BTreeMap::new();
        let draw = SplitMix(seed);
        Self {
            media,
            folder,
            store,
            records,
            next: [0; COLORS.len()],
            now: Time(0),
            lsn: 0,
            seq: 0,
            draw,
            corrupted: 0,
            repaired: 0,
            files_hit: 0,
            has_header_damage: false,
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.draw.draw() % bound.max(1)
    }

    fn put(&mut self, body: Body) {
        self.lsn += 1;
        self.store.append(&entry(self.lsn, body)).unwrap();
        fence_and_wait(&mut self.store);
    }

    fn append(&mut self) {
        let color = 1 + self.below(2);
        let count = 1 + self.below(3);
        let payloads: Vec<Vec<u8>> = (0..count)
            .map(|_| {
                let words = 3 + self.below(20);
                (0..words).flat_map(|_| self.draw.draw().to_le_bytes()).collect()
            })
            .collect();
        self.seq += 1;
        let append: Append = append(self.seq, color, &payloads);
        match self.store.stage(&append) {
            Ok(()) => {}
            Err(StoreError::Full { .. }) => return self.work(),
            Err(error) => panic!("{error}"),
        }
        let first = self.next[color as usize - 1];
        self.next[color as usize - 1] += count as u32;
        for (i, record) in (0..).zip(append.records()) {
            self.records.insert((Color(color), n(first + i)), record.clone());
        }
        self.put(Body::Assign(vec![Assign::one(token(self.seq), Color(color), n(first), count as u32)]));
    }

    fn files(&self) -> Vec<String> {
        self.folder.list().unwrap().into_iter().filter(|name| name.ends_with(".ssd")).collect()
    }

    /// Flips a bit in every copy of a random record. With `head`, a file's copy is damaged in its header instead.
    fn corrupt(&mut self, head: bool) {
        let keys: Vec<_> = self.records.keys().copied().collect();
        if keys.is_empty() {
            return;
        }
        let key = keys[self.below(keys.len() as u64) as usize];
        let payload = self.records[&key].payload().clone();
        let find = |bytes: &[u8]| bytes.windows(payload.len()).position(|window| window == &payload[..]);
        let byte = self.below(payload.len() as u64) as usize;
        let bit = 1 << self.below(8);
        let mut hit = false;
        if let Some(at) = find(&self.media.bytes()) {
            self.media.damage((at + byte) as u64, &[payload[byte] ^ bit]);
            hit = true;
        }
        for name in self.files() {
            let bytes = self.folder.contents(&name).unwrap();
            if let Some(at) = find(&bytes) {
                let at = if head { at - 8 - byte % 24 } else { at + byte };
                self.folder.damage(&name, at, &[bytes[at] ^ bit]);
                hit = true;
                self.files_hit += 1;
                self.has_header_damage |= head;
            }
        }
        self.corrupted += u64::from(hit);
    }

    /// Reads everything, and repairs each damaged record as if from another member.
    fn repair_all(&mut self) {
        for color in COLORS.map(Color) {
            let mut from = SeqNum::MIN;
            loop {
                let mut found = Vec::new();
                let read = self.store.read_through(Query::new(color, from..SeqNum::MAX), &mut found);
                for (number, record) in &found {
                    assert_eq!(self.records.get(&(color, *number)), Some(record), "{color}/{number}");
                }
                let (number, end) = match read {
                    Ok(()) => break,
                    Err(ReadError::Damaged { color: c, number, end, .. }) => {
                        assert!(c == color && number < end, "{number} to {end}");
                        (number, end)
                    }
                    Err(error) => panic!("{error}"),
                };
                let hit: Vec<_> =
                    self.records.range((color, number)..(color, end)).map(|(k, r)| (*k, r.clone())).collect();
                for ((color, number), record) in hit {
                    let mut tries = 0;
                    loop {
                        match self.store.repair(color, number, &record) {
                            Ok(written) => break self.repaired += u64::from(written),
                            Err(StoreError::Full { .. }) if tries < 10 => self.work(),
                            Err(error) => panic!("{error}"),
                        }
                        tries += 1;
                    }
                }
                fence_and_wait(&mut self.store);
                from = end;
            }
        }
        self.check();
    }

    fn check(&self) {
        for color in COLORS {
            let wanted: Vec<_> = self.records.iter().filter(|((c, _), _)| c.0 == color).collect();
            let wanted: Vec<_> = wanted.into_iter().map(|((_, number), record)| (*number, record.clone())).collect();
            assert_eq!(read_all(&self.store, color), wanted);
            for (number, record) in wanted.iter().step_by(5) {
                let last = crate::common::prev(&self.store, Color(color), None, *number).unwrap();
                assert_eq!(last, Some((*number, record.clone())));
            }
        }
        let report = examine(&self.media.device(), "sim", Some(&self.folder), Depth::Everything);
        assert!(report.is_sound() || self.has_header_damage, "{:#?}", report.findings);
    }

    fn work(&mut self) {
        for _ in 0..4 {
            self.now = self.now.after(2_000_000);
            while let Some(work) = self.store.background(self.now, Lsn(self.lsn)).unwrap() {
                work();
            }
            if self.store.checkpoint_wanted() && self.store.checkpoint(Lsn(self.lsn), b"state").is_ok() {
                fence_and_wait(&mut self.store);
            }
        }
    }

    fn trim(&mut self) {
        let color = 1 + self.below(2);
        let numbers: Vec<_> = self.records.keys().filter(|(c, _)| c.0 == color).map(|(_, number)| *number).collect();
        if numbers.is_empty() {
            return;
        }
        let upto = numbers[(self.below(numbers.len() as u64) / 2) as usize];
        self.put(Body::Trim { color: Color(color), upto });
        self.store.trim(Color(color), upto);
        self.records.retain(|(c, number), _| c.0 != color || *number > upto);
    }

    fn restart(&mut self) {
        // Only a later fenced entry proves that the earlier ones were durable.
        self.put(Body::Hole { color: Color(9), first: n(self.lsn as u32 * 2), count: 1 });
        self.put(Body::Hole { color: Color(9), first: n(self.lsn as u32 * 2), count: 1 });
        let (store, recovered) = open_tiered(&self.media, &self.folder, small()).unwrap();
        self.store = store;
        for entry in recovered.entries {
            if let Body::Trim { color, upto } = entry.body {
                self.store.trim(color, upto);
            }
        }
    }

    fn step(&mut self, what: u64) {
        match what % 32 {
            0..=15 => self.append(),
            16..=19 => self.corrupt(false),
            20 => self.corrupt(true),
            21..=23 => self.repair_all(),
            24..=26 => self.work(),
            27..=28 => self.trim(),
            29 => {
                // A restart that leaves any damage unrepaired.
                self.restart();
            }
            30 => {
                self.repair_all();
                self.restart();
                self.check();
            }
            _ => {
                self.repair_all();
                self.work();
                self.check();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn repaired_records_are_readable_wherever_the_damage_was(
        seed: u64, steps in proptest::collection::vec(0u64..32, 1..300),
    ) {
        let mut world = World::new(seed);
        steps.into_iter().for_each(|step| world.step(step));
        world.repair_all();
        world.restart();
        world.check();
    }
}

#[test]
fn the_walks_damage_the_area_and_files() {
    let (mut corrupted, mut repaired, mut files_hit) = (0, 0, 0);
    for seed in 0..10 {
        let mut world = World::new(seed);
        let mut draw = SplitMix(seed + 100);
        for _ in 0..300 {
            world.step(draw.draw());
        }
        corrupted += world.corrupted;
        repaired += world.repaired;
        files_hit += world.files_hit;
    }
    assert!(
        corrupted > 200 && repaired > 100 && files_hit > 30,
        "{corrupted} damaged, {repaired} repaired, {files_hit} in files"
    );
}

/// A store with durable records of 700 bytes.
fn filled() -> World {
    let mut world = World::new(1);
    fill(&mut world, 30);
    world
}

fn fill(world: &mut World, count: u64) {
    for _ in 0..count {
        let i = world.seq;
        let append = append(i + 1, 1, &[vec![i as u8 + 1; 700]]);
        world.store.stage(&append).unwrap();
        world.store.append(&assign(i + 1, i + 1, 1, i as u32, 1)).unwrap();
        fence_and_wait(&mut world.store);
        world.records.insert((Color(1), n(i as u32)), append.records()[0].clone());
        world.lsn = i + 1;
        world.seq = i + 1;
    }
}

fn damage_record(world: &World, counter: u32) -> u64 {
    let payload = vec![counter as u8 + 1; 700];
    let at = world.media.bytes().windows(700).position(|window| window == payload).unwrap() as u64;
    world.media.damage(at, &[0]);
    at
}

#[test]
fn only_damaged_untrimmed_records_are_repaired() {
    let mut world = filled();
    let record = world.records[&(Color(1), n(3))].clone();
    assert!(!world.store.repair(Color(1), n(3), &record).unwrap(), "the record is intact");
    let at = damage_record(&world, 3);
    let error = world.store.read_through(Query::new(Color(1), n(3)..n(4)).limit(1, 1), &mut vec![]).unwrap_err();
    assert!(
        matches!(error, ReadError::Damaged { number, end, at: entry, .. }
        if (number, end) == (n(3), n(4)) && entry < at && at - entry < 200),
        "{error}"
    );
    let report = examine(&world.media.device(), "sim", Some(&world.folder), Depth::Everything);
    let faults: Vec<_> = report.faults().map(|fault| fault.what.clone()).collect();
    assert_eq!(faults, ["the record 1/1.3 is damaged"]);
    assert!(world.store.repair(Color(1), n(3), &record).unwrap());
    assert!(!world.store.repair(Color(1), n(3), &record).unwrap(), "the record is already repaired");
    fence_and_wait(&mut world.store);
    world.check();
    damage_record(&world, 0);
    world.put(Body::Trim { color: Color(1), upto: n(0) });
    world.store.trim(Color(1), n(0));
    assert!(!world.store.repair(Color(1), n(0), &record).unwrap(), "it is trimmed");
}

#[test]
fn a_segment_blocked_by_damage_moves_after_the_repair() {
    let mut world = filled();
    let is_in_use = |world: &World| {
        let report = examine(&world.media.device(), "sim", Some(&world.folder), Depth::Everything);
        report.segments.iter().any(|segment| segment.state == SegmentState::Live && segment.generation == Some(1))
    };
    damage_record(&world, 0);
    world.work();
    fill(&mut world, 10);
    world.work();
    assert!(is_in_use(&world) && world.store.usage().ssd_files > 0);
    world.repair_all();
    for _ in 0..4 {
        fill(&mut world, 10);
        world.work();
    }
    assert!(!is_in_use(&world), "{:?}", world.store.usage());
    world.check();
    world.restart();
    world.check();
}

/// A power cut loses an unfenced repair, which leaves the record damaged.
#[test]
fn a_repair_survives_a_crash_only_after_its_fence() {
    for fenced in [false, true] {
        let mut world = filled();
        damage_record(&world, 2);
        let record = world.records[&(Color(1), n(2))].clone();
        assert!(world.store.repair(Color(1), n(2), &record).unwrap());
        if fenced {
            fence_and_wait(&mut world.store);
        }
        let image = world.media.crash_with(0);
        let (store, _) = open_tiered(&image, &world.folder.copy(), small()).unwrap();
        let mut found = Vec::new();
        let read = store.read_through(Query::new(Color(1), n(2)..n(3)).limit(1, 1), &mut found);
        match fenced {
            true => assert_eq!(found, [(n(2), record)]),
            false => assert!(matches!(read, Err(ReadError::Damaged { .. })), "{found:?}"),
        }
    }
}

#[test]
fn a_scrub_continues_after_damage_and_bypasses_the_cache() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let (mut store, _) = open_tiered(&media, &folder, Options { cache_bytes: 1 << 20, ..small() }).unwrap();
    store.stage(&append(1, 1, &[vec![1; 50], vec![2; 50], vec![3; 50]])).unwrap();
    store.append(&assign(1, 1, 1, 0, 3)).unwrap();
    fence_and_wait(&mut store);
    assert_eq!(read_all(&store, 1).len(), 3);
    let at = media.bytes().windows(50).position(|window| window == [2; 50]).unwrap() as u64;
    media.damage(at, &[9]);
    let mut found = Vec::new();
    let error = store.scrub(Query::new(Color(1), SeqNum::MIN..SeqNum::MAX).limit(10, 1000), &mut found).err().unwrap();
    assert!(matches!(error, ReadError::Damaged { number, .. } if number == n(1)), "{error}");
    assert_eq!(found.len(), 1);
    assert!(store.scrub(Query::new(Color(1), n(2)..SeqNum::MAX).limit(10, 1000), &mut found).is_ok());
    assert_eq!(found.len(), 2);
}

#[test]
fn a_scrub_finds_damage_in_a_file_whose_record_is_cached() {
    let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
    let (mut store, _) =
        open_tiered(&media, &folder, Options { cache_bytes: 1 << 20, high_mark: 1, ..small() }).unwrap();
    for nth in 0..2 {
        store.copy(Color(1), n(nth), &[Record::new(vec![7; 3000]).unwrap()]).unwrap();
    }
    fence_and_wait(&mut store);
    while let Some(work) = store.background(Time(0), Lsn(0)).unwrap() {
        work();
    }
    let first = Query::new(Color(1), n(0)..n(1));
    let mut found = Vec::new();
    store.read_through(first, &mut found).unwrap();
    damage_block(&folder, Color(1), n(0));
    store.read_through(first, &mut found).expect("the cache has it");
    let error = store.scrub(first, &mut found).and_then(|reading| reading.wait(&mut found)).unwrap_err();
    assert!(matches!(error, ReadError::Damaged { number, .. } if number == n(0)), "{error}");
}

/// A replica that does not know the commit lsn also truncates settled entries, and then receives them again.
#[test]
fn a_repair_survives_the_truncation_and_rewrite_of_its_entry() {
    let mut world = filled();
    let record = world.records[&(Color(1), n(3))].clone();
    damage_record(&world, 3);
    assert!(world.store.repair(Color(1), n(3), &record).unwrap());
    fence_and_wait(&mut world.store);
    let entries: Vec<_> = (1..=30).map(|i| std::sync::Arc::new(assign(i, i, 1, i as u32 - 1, 1))).collect();
    world.store.truncate(Lsn(2), &entries[2..]).unwrap();
    fence_and_wait(&mut world.store);
    let mut found = vec![];
    world.store.read_through(Query::new(Color(1), n(4)..n(5)).limit(1, 1), &mut found).unwrap();
    assert_eq!(found, [], "the others are staged again");
    for entry in &entries[2..] {
        world.store.append(entry).unwrap();
    }
    fence_and_wait(&mut world.store);
    world.check();
    // After a restart it may be damaged again, and is then repaired again.
    world.restart();
    world.repair_all();
    world.check();
}

#[test]
fn a_record_whose_repair_is_lost_after_its_neighbours_moved_is_damaged_again() {
    let (color, first) = (Color(1), n(3));
    for uncommitted in [None, Some(Body::Hole { color, first, count: 1 }), Some(Body::Trim { color, upto: first })] {
        let mut world = filled();
        damage_record(&world, 3);
        if let Some(body) = uncommitted {
            world.put(body);
        }
        let short = world.media.copy();
        world.repair_all();
        world.work();
        let is_moved = |counter| !locate(&world.folder, color, n(counter)).is_empty();
        assert!(is_moved(2) && !is_moved(3));

        world.media = short;
        world.store = open_tiered(&world.media, &world.folder, small()).unwrap().0;
        let damaged = world.store.damaged();
        assert!(matches!(damaged[..], [ReadError::Damaged { number, .. }] if number == first), "{damaged:?}");
        world.repair_all();
        world.work();
        world.restart();
        world.check();
    }
}

#[test]
fn a_lost_repair_is_found_beside_a_record_that_is_damaged_in_its_file() {
    let mut world = World::new(1);
    let color = Color(7);
    let records = ["damaged in its file", "damaged in the area"].map(|text| Record::new(text).unwrap());
    let find = |bytes: &[u8], nth: usize| bytes.windows(19).position(|window| window == records[nth].payload());
    world.store.copy(color, n(0), &records).unwrap();
    fill(&mut world, 30);
    let at = find(&world.media.bytes(), 1).unwrap();
    world.media.damage(at as u64, b"X");
    let short = world.media.copy();
    assert!(world.store.repair(color, n(1), &records[1]).unwrap());
    world.work();
    let in_file = |name: String| Some((find(&world.folder.contents(&name).unwrap(), 0)?, name));
    let (at, name) = world.files().into_iter().find_map(in_file).unwrap();
    world.folder.damage(&name, at, b"X");

    let (store, _) = open_tiered(&short, &world.folder, small()).unwrap();
    let read = store.read_through(Query::new(color, n(1)..n(2)), &mut Vec::new());
    assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}");
}

fn move_everything(world: &mut World) {
    for _ in 0..300 {
        world.append();
        world.work();
    }
}

fn offset_of(record: &Record, bytes: &[u8]) -> Option<usize> {
    bytes.windows(record.payload().len()).position(|window| window == &record.payload()[..])
}

/// A store whose area has the repair of a record that is damaged in its file.
fn with_repair(color: Color, record: &Record) -> World {
    let mut world = World::new(1);
    world.store.copy(color, n(0), std::slice::from_ref(record)).unwrap();
    move_everything(&mut world);
    for name in world.files() {
        if let Some(at) = offset_of(record, &world.folder.contents(&name).unwrap()) {
            world.folder.damage(&name, at, b"X");
        }
    }
    assert!(world.store.repair(color, n(0), record).unwrap());
    world
}

#[test]
fn a_damaged_repair_of_a_removed_record_does_not_block_its_segment() {
    let (color, record) = (Color(7), Record::new("a record that is damaged twice").unwrap());
    let mut world = with_repair(color, &record);
    let mut removed = NumberSet::default();
    removed.insert(n(0)..n(1));
    world.store.remove_records(color, removed);
    fence_and_wait(&mut world.store);
    while let Some(at) = offset_of(&record, &world.media.bytes()) {
        world.media.damage(at as u64, b"X");
    }
    move_everything(&mut world);
    assert!(world.store.take_damage().is_empty(), "no member would repair it");
}

#[test]
fn a_tag_trim_does_not_bring_back_the_damage_that_a_repair_hides() {
    let (color, tag) = (Color(7), Tag::new("tag").unwrap());
    let record = Record::with_tags("a record that is damaged in its file", vec![tag.clone()]).unwrap();
    let mut world = with_repair(color, &record);
    world.store.trim_tag(color, &tag, n(0));
    move_everything(&mut world);
    let read = world.store.read_through(Query::new(color, n(0)..n(1)), &mut Vec::new());
    assert!(read.is_ok(), "{read:?}");
}

/// Clones may send different records under one token. The replica then drops its copy, and stages the numbered one.
#[test]
fn a_dropped_append_never_gets_the_numbers_of_its_replacement() {
    for restart_after in [None, Some("drop"), Some("assign")] {
        let mut world = World::new(1);
        let checkpoint_and_restart = |world: &mut World| {
            world.store.checkpoint(Lsn(world.lsn), b"state").unwrap();
            fence_and_wait(&mut world.store);
            world.store = open_tiered(&world.media, &world.folder, small()).unwrap().0;
        };
        // Staged appends keep the segments of the dropped append and of the `Assign`, but not the one between them.
        let pin = |seq| append(seq, 3, &[vec![0; 2500]]);
        world.store.stage(&append(100, 2, &[b"dropped".to_vec()])).unwrap();
        world.store.stage(&pin(101)).unwrap();
        world.store.drop_staged(&[token(100)]);
        if restart_after == Some("drop") {
            checkpoint_and_restart(&mut world);
        }
        let numbered = append(100, 2, &[vec![200; 2500]]);
        world.store.stage(&numbered).unwrap();
        world.store.stage(&pin(102)).unwrap();
        world.put(Body::Assign(vec![Assign::one(token(100), Color(2), n(0), 1)]));
        if restart_after == Some("assign") {
            checkpoint_and_restart(&mut world);
        }
        world.seq = world.lsn;
        fill(&mut world, 15);
        world.work();
        checkpoint_and_restart(&mut world);
        let read = read_all(&world.store, 2);
        assert!(read == [(n(0), numbered.records()[0].clone())], "restart after {restart_after:?}: {read:?}");

        let pinned = world.store.usage().segments;
        world.store.drop_staged(&[token(101), token(102)]);
        for _ in 0..2 {
            world.work();
            checkpoint_and_restart(&mut world);
        }
        assert!(world.store.usage().segments + 2 <= pinned, "{pinned} segments, and then {:?}", world.store.usage());
    }
}

/// Why the file that a segment moved to is deleted.
#[derive(Clone, Copy, PartialEq, Debug)]
enum FileEnd {
    /// Its only record is damaged and repaired.
    Replaced,
    /// It also has another record, which is trimmed afterwards.
    ReplacedAndTrimmed,
    /// It has only that other record, since the damaged one was repaired before the move.
    Trimmed,
}

/// Whether a repaired record is readable after a restart, if its first segment outlives its file and its repair's.
fn repair_outlasts(end: FileEnd) -> bool {
    let mut world = World::new(1);
    let restart = |world: &mut World| {
        world.store.checkpoint(Lsn(world.lsn), b"state").unwrap();
        fence_and_wait(&mut world.store);
        world.store = open_tiered(&world.media, &world.folder, small()).unwrap().0;
    };
    let move_everything = |world: &mut World| {
        for _ in 0..12 {
            world.seq += 1;
            world.store.copy(Color(1), n(world.seq as u32), &[Record::new(vec![1; 2500]).unwrap()]).unwrap();
            fence_and_wait(&mut world.store);
            world.work();
        }
    };
    let (color, neighbour) = (Color(7), Color(8));
    let record = Record::new(vec![200; 700]).unwrap();
    world.store.copy(color, n(0), std::slice::from_ref(&record)).unwrap();
    if end != FileEnd::Replaced {
        world.store.copy(neighbour, n(0), &[Record::new("a neighbour").unwrap()]).unwrap();
    }
    // A staged append keeps the segment.
    world.store.stage(&append(100, 3, &[vec![0; 2700]])).unwrap();
    fence_and_wait(&mut world.store);
    let first_file = "0000000001.ssd".to_owned();
    if end != FileEnd::Trimmed {
        move_everything(&mut world);
        damage_block(&world.folder, color, n(0));
    }
    damage_record(&world, 199);
    assert!(world.store.repair(color, n(0), &record).unwrap());
    move_everything(&mut world);
    restart(&mut world);
    while !world.store.scrub_files(1 << 20).unwrap()().is_done {}
    move_everything(&mut world);
    world.put(Body::Trim { color: neighbour, upto: n(0) });
    world.store.trim(neighbour, n(0));
    move_everything(&mut world);
    assert!(!world.files().contains(&first_file), "{end:?}");

    restart(&mut world);
    if !world.store.damaged().is_empty() {
        return false;
    }
    move_everything(&mut world);
    restart(&mut world);
    let report = examine(&world.media.device(), "sim", Some(&world.folder), Depth::Everything);
    assert!(report.is_sound(), "{end:?}: {:#?}", report.findings);
    read_all(&world.store, color.0) == [(n(0), record)]
}

#[test]
fn a_repair_lasts_when_the_damaged_segment_outlives_its_file() {
    let ends = [FileEnd::Replaced, FileEnd::ReplacedAndTrimmed, FileEnd::Trimmed];
    assert_eq!(ends.map(repair_outlasts), [true; 3]);
}
