//! A refill from one store to another: what it completes, and what it costs.

use std::collections::BTreeMap;

use bytes::Bytes;
use flexlog_protocol::media::LogStore;
use flexlog_protocol::refill::{Chunks, CopyRange, RefillStore};
use flexlog_protocol::{Color, Lsn, Record, SeqNum, Tag, Time};
use flexlog_storage_pm::device::{SimDevice, SimMedia};
use flexlog_storage_pm::ssd::{Folder, MANIFEST, SimFolder};
use flexlog_storage_pm::{Options, ReplicaStore};

use crate::common::{STORE, open_tiered, options, read_all, read_all_tagged, v1};
use crate::small::{n, verify_store};

const SEGMENT: u64 = 16 << 10;
const SNAPSHOT: Lsn = Lsn(9);

type Records = BTreeMap<(Color, SeqNum), Record>;

struct Node {
    media: SimMedia,
    folder: SimFolder,
    store: ReplicaStore<SimDevice>,
    now: Time,
}

impl Node {
    fn open(media: SimMedia, folder: SimFolder) -> Self {
        let (store, _) = open_tiered(&media, &folder, Options { high_mark: 10, ..options(SEGMENT, 32) }).unwrap();
        Self { media, folder, store, now: Time(0) }
    }

    fn new() -> Self {
        Self::open(SimMedia::new(1 << 20), SimFolder::new())
    }

    fn crash(self, seed: u64) -> Self {
        Self::open(self.media.crash(seed), self.folder.crash(seed))
    }

    fn work(&mut self) {
        while let Ok(Some(job)) = self.store.background(self.now, Lsn(0)) {
            job();
        }
    }

    fn checkpoint(&mut self, upto: Lsn) {
        self.store.checkpoint(upto, b"state").unwrap();
        let fence = self.store.fence().unwrap();
        self.store.wait(fence).unwrap();
        self.now = self.now.after(2_000_000);
        self.work();
    }

    /// Writes to color 0 and, in turn, to `colors` small ones. Numbers have gaps and arrive out of order, so that the
    /// runs of neighboring files overlap, also with the area.
    fn fill(&mut self, steps: std::ops::Range<u32>, colors: u32) -> Records {
        let mut records = Records::new();
        for step in steps {
            for (color, counter) in [(0, 2 * (step ^ 7)), (1 + step % colors, step / colors)] {
                let noise =
                    (1..40).map(|at: u32| ((step + 1).wrapping_mul(at * at).wrapping_mul(0x9e37_79b9) >> 24) as u8);
                let tags = match step % 20 {
                    0 | 5 | 10 | 15 => vec![Tag::new("tag").unwrap()],
                    1 => vec![Tag::new(step.to_string()).unwrap()],
                    _ => Vec::new(),
                };
                let record = Record::with_tags(noise.collect::<Vec<_>>().repeat(3), tags).unwrap();
                self.store.copy(Color(color.into()), n(counter), std::slice::from_ref(&record)).unwrap();
                records.insert((Color(color.into()), n(counter)), record);
            }
            if step % 100 == 99 {
                self.checkpoint(Lsn(0));
            }
        }
        records
    }

    fn begin(&mut self, donor: &Self, wanted: &[CopyRange]) -> Chunks {
        let missing = self.store.missing(wanted);
        donor.store.chunks(&self.store.begin_pass(SNAPSHOT, &missing))
    }

    /// Returns the bytes that it accepted.
    fn receive(&mut self, chunks: impl Iterator<Item = Bytes>) -> u64 {
        let mut bytes = 0;
        for chunk in chunks {
            assert!(chunk.len() as u64 <= 3 * SEGMENT);
            bytes += chunk.len() as u64;
            if !matches!(self.store.add_chunk(chunk), Ok(true)) {
                break;
            }
            self.work();
        }
        self.store.end_pass();
        self.work();
        bytes
    }

    fn pass(&mut self, donor: &Self, wanted: &[CopyRange]) -> u64 {
        let chunks = self.begin(donor, wanted);
        self.receive(chunks)
    }

    /// Checks that it has each record that is not reported as missing, and no other. Returns the number of missing ones.
    fn check(&self, records: &Records) -> u64 {
        let wanted = ranges_of(records);
        let mut expected = records.clone();
        for (color, from, upto) in self.store.missing(&wanted) {
            expected.extract_if((color, from)..(color, upto), |_, _| true).for_each(drop);
        }
        let missing = records.len() - expected.len();
        for (color, ..) in wanted {
            for (number, record) in read_all(&self.store, color.0) {
                assert_eq!(records.get(&(color, number)), Some(&record));
                expected.remove(&(color, number));
            }
        }
        assert_eq!(expected.keys().next(), None, "a record is silently missing");
        missing as u64
    }

    fn files(&self) -> Vec<String> {
        self.folder.list().unwrap().into_iter().filter(|name| name.ends_with(".ssd")).collect()
    }
}

fn ranges_of(records: &Records) -> Vec<CopyRange> {
    let keys: Vec<_> = records.keys().collect();
    keys.chunk_by(|a, b| a.0 == b.0).map(|keys| (keys[0].0, keys[0].1, keys[keys.len() - 1].1.above())).collect()
}

fn donor(compresses: bool, steps: u32, colors: u32) -> (Node, Records, Vec<CopyRange>) {
    let mut donor = Node::new();
    let records = donor.fill(0..steps, colors);
    if !compresses {
        v1::downgrade(&donor.folder, STORE);
        donor = Node::open(donor.media.copy(), donor.folder.copy());
    }
    let wanted = ranges_of(&records);
    (donor, records, wanted)
}

#[test]
fn the_donor_reads_its_files_about_once_at_any_size() {
    for (scale, compresses) in [(1, true), (10, true), (1, false), (10, false)] {
        let (donor, records, wanted) = donor(compresses, 1600 * scale, 200 * scale);
        let mut learner = Node::new();
        let before = donor.folder.read_bytes();
        learner.pass(&donor, &wanted);
        let (read, usage) = (donor.folder.read_bytes() - before, donor.store.usage());
        assert!(4 * read < 5 * usage.ssd_bytes, "{read} bytes read of {}", usage.ssd_bytes);
        let missing = learner.check(&records);
        assert!(missing <= usage.records + 8, "{missing} are left, and the area has {}", usage.records);
        assert_eq!(learner.store.usage().ssd_records + missing, records.len() as u64);
        let tag = Tag::new("tag").unwrap();
        let tagged: Vec<_> = read_all(&learner.store, 0).into_iter().filter(|(_, it)| it.has_tag(&tag)).collect();
        assert_eq!(read_all_tagged(&learner.store, 0, &tag).unwrap(), tagged);
        let report = verify_store(&learner.media, &learner.folder);
        assert!(report.is_sound(), "{report:?}");

        // A member that missed little gets only that.
        let mut learner = Node::new();
        assert!(learner.pass(&donor, &[(Color(0), n(1000), n(1020))]) < 2000);
        assert_eq!(learner.store.usage().ssd_records, 10);
    }
}

#[test]
fn an_interrupted_refill_continues_and_stores_nothing_twice() {
    let (donor, records, wanted) = donor(true, 1600, 20);
    let mut whole = Node::new();
    let all = whole.pass(&donor, &wanted);
    let mut least = all;
    for nth in 1..30 {
        let mut learner = Node::new();
        learner.folder.fail_sync(nth);
        learner.pass(&donor, &wanted);
        let mut learner = learner.crash(nth);
        learner.check(&records);
        least = least.min(learner.pass(&donor, &wanted));
        assert_eq!(learner.store.missing(&wanted), whole.store.missing(&wanted));
        assert_eq!(learner.store.usage().ssd_records + learner.check(&records), records.len() as u64);
    }
    assert!(least < all / 2, "{least} of {all} bytes were sent again");
    assert!(whole.folder.contents("refill").is_some());
    whole.checkpoint(SNAPSHOT);
    assert!(whole.folder.contents("refill").is_none());
}

#[test]
fn progress_that_is_damaged_or_ahead_of_the_manifest_is_dropped() {
    let (donor, _, wanted) = donor(true, 800, 20);
    for is_damaged in [true, false] {
        let mut learner = Node::new();
        let older = learner.folder.contents(MANIFEST).unwrap();
        learner.pass(&donor, &wanted);
        assert_ne!(learner.store.missing(&wanted), wanted);
        if is_damaged {
            assert!(learner.folder.damage("refill", 5, b"xx"));
        } else {
            learner.folder.put(MANIFEST, &older);
        }
        assert_eq!(Node::open(learner.media.copy(), learner.folder.copy()).store.missing(&wanted), wanted);
    }
}

#[test]
fn the_donor_may_move_and_merge_files_meanwhile() {
    let (mut donor, records, wanted) = donor(true, 800, 20);
    let mut learner = Node::new();
    let mut chunks = learner.begin(&donor, &wanted);
    learner.receive(chunks.by_ref().take(3));
    let before = donor.files();
    donor.fill(800..4000, 20);
    assert!(before.iter().all(|name| !donor.files().contains(name)));
    learner.receive(chunks);
    assert!(learner.check(&records) > 0);
    learner.pass(&donor, &wanted);
    assert_eq!(learner.check(&records), 0);
}

#[test]
fn damage_lost_chunks_and_a_full_disk_leave_their_ranges_missing() {
    for compresses in [true, false] {
        let (donor, records, wanted) = donor(compresses, 1600, 20);
        let mut learner = Node::new();
        let mut chunks: Vec<Bytes> = learner.begin(&donor, &wanted).collect();
        chunks.remove(1);
        chunks[3] = chunks[3].slice(..100);
        chunks.push(chunks[0].clone());
        learner.receive(chunks.into_iter());
        let after_losses = learner.check(&records);
        learner.pass(&donor, &wanted);
        let in_area = learner.check(&records);
        assert!(in_area < after_losses);
        let needed = learner.folder.used();

        let mut learner = Node::new();
        learner.folder.set_limit(needed / 4 * 3);
        learner.pass(&donor, &wanted);
        assert!(learner.check(&records) > in_area);
        learner.folder.set_limit(1 << 30);
        learner.pass(&donor, &wanted);
        assert_eq!(learner.check(&records), in_area);

        assert!(donor.folder.damage(&donor.files()[0], 1000, b"damage"));
        let mut learner = Node::new();
        learner.pass(&donor, &wanted);
        assert!((1..150).contains(&(learner.check(&records) - in_area)));
    }
}
