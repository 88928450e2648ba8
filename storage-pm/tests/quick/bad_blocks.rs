//! Blocks of an area that can be neither read nor written, also after a restart.

use flexlog_protocol::media::{LogStore, Query};
use flexlog_protocol::{Color, Lsn, Record, Time};
use flexlog_storage_pm::device::{SimDevice, SimMedia};
use flexlog_storage_pm::ssd::SimFolder;
use flexlog_storage_pm::{Options, ReplicaStore};

use crate::common::{append, open_tiered, options, read_all};
use crate::each_device::{assign, fence_and_wait, n};

/// The second page of the first segment.
const SECOND_PAGE: u64 = 8192 + 4096;

fn small() -> Options {
    options(16_384, 8)
}

struct World {
    media: SimMedia,
    folder: SimFolder,
    store: ReplicaStore<SimDevice>,
    records: Vec<Record>,
    now: Time,
}

impl World {
    fn new() -> Self {
        let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
        let (store, _) = open_tiered(&media, &folder, small()).unwrap();
        Self { media, folder, store, records: Vec::new(), now: Time(0) }
    }

    fn append(&mut self, count: usize, bytes: usize) {
        for _ in 0..count {
            let seq = self.records.len() as u64 + 1;
            let append = append(seq, 1, &[vec![seq as u8 | 1; bytes]]);
            self.store.stage(&append).unwrap();
            self.store.append(&assign(seq, seq, 1, seq as u32 - 1, 1)).unwrap();
            fence_and_wait(&mut self.store);
            self.records.push(append.records()[0].clone());
        }
    }

    fn work(&mut self) {
        let commit = Lsn(self.records.len() as u64);
        for _ in 0..4 {
            self.now = self.now.after(2_000_000);
            while let Some(work) = self.store.background(self.now, commit).unwrap() {
                work();
            }
            if self.store.checkpoint_wanted() {
                self.store.checkpoint(commit, b"state").unwrap();
            }
            fence_and_wait(&mut self.store);
        }
    }

    /// Repairs the unreadable records, as if from another member. Returns their number.
    fn repair(&mut self) -> usize {
        let mut repaired = 0;
        for (counter, record) in (0..).zip(&self.records) {
            if self.store.read_through(Query::new(Color(1), n(counter)..n(counter + 1)), &mut Vec::new()).is_err() {
                repaired += usize::from(self.store.repair(Color(1), n(counter), record).unwrap());
            }
        }
        fence_and_wait(&mut self.store);
        repaired
    }

    fn restart(&mut self) {
        self.store = open_tiered(&self.media, &self.folder, small()).unwrap().0;
    }

    /// Writes more than the area holds, and reads everything.
    fn lap(&mut self) {
        for _ in 0..20 {
            self.append(3, 3000);
            self.work();
        }
        let read = read_all(&self.store, 1);
        assert!(read.iter().map(|(_, record)| record).eq(&self.records));
    }
}

#[test]
fn a_repaired_bad_block_is_not_used_by_later_moves_laps_or_starts() {
    for can_be_cleared in [true, false] {
        let mut world = World::new();
        world.append(13, 700);
        // The block has the heads of several entries, and is in the head segment.
        world.media.poison(SECOND_PAGE, can_be_cleared);
        assert!(world.repair() >= 4);
        world.work();
        assert_eq!(world.media.bad_blocks(), usize::from(!can_be_cleared));
        for _ in 0..2 {
            world.restart();
            world.lap();
        }
    }
}

#[test]
fn a_store_opens_with_a_bad_block_in_a_record() {
    for can_be_cleared in [true, false] {
        let mut world = World::new();
        world.append(1, 9500);
        world.append(2, 700);
        world.media.poison(SECOND_PAGE, can_be_cleared);
        world.restart();
        assert_eq!((world.store.damaged().len(), world.repair()), (1, 1));
        world.lap();
        world.lap();
    }
}

#[test]
fn a_read_error_never_shortens_the_log() {
    let mut world = World::new();
    world.append(7, 700);
    world.media.poison(SECOND_PAGE, true);
    let error = open_tiered(&world.media, &world.folder, small()).map(drop).unwrap_err().to_string();
    assert!(error.contains("bad block"), "{error}");
}
