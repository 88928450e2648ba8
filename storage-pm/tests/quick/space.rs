//! Space for appends, and a store's use of its medium. With SSD files it never refuses appends permanently, however
//! small its area. It reuses free segments before it grows, and an opening reads the stored data once.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::{OWNER, STORE, append, open, open_tiered, options, read_all, token};
use crate::each_device::{assign, entry, fence_and_wait, n};
use crate::ssd_common::noise;
use flexlog_protocol::media::{AreaReader, Device, FenceId, LogStore, ReadError, Room, StoreError};
use flexlog_protocol::{Body, Color, Incarnation, Lsn, Position, Record, Time};
use flexlog_storage_pm::device::{SimDevice, SimMedia};
use flexlog_storage_pm::ssd::{SimFolder, locate};
use flexlog_storage_pm::{Closed, OpenError, Options, ReplicaStore};
use uuid::Uuid;

const SEGMENT: u64 = 16 << 10;

/// Drives a store as a member and its engine do. Every append is numbered and committed at once.
struct Member<D> {
    store: ReplicaStore<D>,
    now: Time,
    lsn: u64,
    appends: u32,
    state: Vec<u8>,
    checkpoints: u64,
    /// There were writes since the last fence.
    written: bool,
}

impl<D: Device> Member<D> {
    fn new(store: ReplicaStore<D>) -> Self {
        Self { store, now: Time(0), lsn: 0, appends: 0, state: b"state".to_vec(), checkpoints: 0, written: true }
    }

    /// Runs fences, background work and checkpoints until the store is idle.
    fn run_until_idle(&mut self) {
        for turn in 0.. {
            assert!(turn < 1000, "the store does not become idle: {:?}", self.store.usage());
            if std::mem::take(&mut self.written) {
                fence_and_wait(&mut self.store);
            }
            if let Some(work) = self.store.background(self.now, Lsn(self.lsn)).unwrap() {
                work();
            } else if self.store.checkpoint_wanted() {
                self.store.checkpoint(Lsn(self.lsn), &self.state).unwrap();
                self.checkpoints += 1;
                self.written = true;
            } else {
                return;
            }
        }
    }

    fn append(&mut self, bytes: usize) -> Result<(), StoreError> {
        let seq = u64::from(self.appends) + 1;
        self.store.stage(&append(seq, 1, &[vec![self.appends as u8; bytes]]))?;
        self.lsn += 1;
        self.store.append(&assign(self.lsn, seq, 1, self.appends, 1)).unwrap();
        self.appends += 1;
        self.written = true;
        Ok(())
    }

    /// Appends until the store is full and cannot free space.
    fn fill(&mut self) {
        while self.store.room() != Room::None {
            if self.store.room() == Room::Enough {
                self.append(1000).unwrap();
            }
            self.run_until_idle();
        }
    }

    fn trim_all(&mut self) {
        let upto = n(self.appends - 1);
        self.lsn += 1;
        self.store.append(&entry(self.lsn, Body::Trim { color: Color(1), upto })).unwrap();
        self.store.commit(Lsn(self.lsn)).unwrap();
        self.store.trim(Color(1), upto);
        self.written = true;
        self.run_until_idle();
    }
}

#[test]
fn any_valid_area_accepts_appends_while_its_ssd_has_space() {
    for segments in 3..=9 {
        let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
        let options = options(SEGMENT, segments);
        let mut member = Member::new(open_tiered(&media, &folder, options).unwrap().0);
        let mut waited = 0;
        while u64::from(member.appends) * 1000 < 10 * segments * SEGMENT {
            match member.store.room() {
                Room::Enough => member.append(1000).unwrap(),
                Room::Soon => {
                    waited += 1;
                    member.run_until_idle();
                    assert_eq!(member.store.room(), Room::Enough, "{segments} segments, {:?}", member.store.usage());
                }
                Room::None => {
                    panic!("{segments} segments refuse append {}: {:?}", member.appends, member.store.usage())
                }
            }
        }
        assert!(waited > 0);
        member.run_until_idle();
        assert_eq!(read_all(&member.store, 1).len(), member.appends as usize);
        let all = member.appends as usize;
        drop(member);
        let (store, _) = open_tiered(&media, &folder, options).unwrap();
        assert_eq!(read_all(&store, 1).len(), all, "{segments} segments");
    }
}

/// The first seq of appends that other members lack, and that are therefore never numbered.
const UNNUMBERED: u64 = 1 << 20;

#[test]
fn staged_appends_do_not_pin_segments() {
    for segments in 3..=7 {
        let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
        let options = options(SEGMENT, segments);
        let mut member = Member::new(open_tiered(&media, &folder, options).unwrap().0);
        let waiting: Vec<_> = (0..12).map(|nth| append(UNNUMBERED + nth, 2, &[vec![nth as u8; 100]])).collect();
        for one in &waiting {
            member.store.stage(one).unwrap();
            for _ in 0..15 {
                member.append(1000).unwrap();
                member.run_until_idle();
                assert_eq!(member.store.room(), Room::Enough, "{segments} segments: {:?}", member.store.usage());
            }
        }
        assert!(member.store.usage().area_bytes <= options.limit_bytes);
        drop(member);
        let (store, recovered) = open_tiered(&media, &folder, options).unwrap();
        assert_eq!((recovered.staged.len(), read_all(&store, 1).len()), (12, 180));
        waiting.into_iter().for_each(|one| assert_eq!(store.read_staged(one.token()).unwrap(), Some(one)));
    }
}

/// Lets time pass, and returns by how many segments an area of three has grown.
fn extra_segments_after(seconds: u32, member: &mut Member<SimDevice>) -> u64 {
    for _ in 0..seconds {
        member.now = member.now.after(1_000_000);
        member.written = true;
        member.run_until_idle();
    }
    (member.store.usage().area_bytes - options(SEGMENT, 3).limit_bytes) / SEGMENT
}

#[test]
fn an_unnumbered_append_does_not_block_the_smallest_area_permanently() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
    member.store.stage(&append(UNNUMBERED, 2, &[vec![7; SEGMENT as usize / 2]])).unwrap();
    assert_eq!((extra_segments_after(60, &mut member), member.store.room()), (1, Room::Enough));
}

#[test]
fn an_area_exceeds_its_limit_promptly_only_for_a_refused_write_and_by_four_segments_at_most() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let options = options(SEGMENT, 3);
    let mut member = Member::new(open_tiered(&media, &folder, options).unwrap().0);
    let large = |nth| append(UNNUMBERED + nth, 2, &[vec![7; SEGMENT as usize / 2]]);
    for nth in 0..=4 {
        member.store.stage(&large(nth)).unwrap();
        assert_eq!((extra_segments_after(10, &mut member), member.store.room()), (nth, Room::Soon));
        assert!(matches!(member.store.stage(&large(nth + 1)), Err(StoreError::Full { .. })));
        assert_eq!(extra_segments_after(10, &mut member), (nth + 1).min(4));
    }
    drop(member);
    let (store, _) = open_tiered(&media, &folder, options).unwrap();
    assert_eq!(store.read_staged(token(UNNUMBERED + 4)).unwrap(), Some(large(4)));
}

#[test]
fn an_area_grows_with_checkpoints_that_exceed_its_limit() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
    for segments in [1, 2, 6] {
        member.state = vec![0; (segments * SEGMENT) as usize];
        let checkpoints = member.checkpoints;
        while member.checkpoints < checkpoints + 3 {
            let is_stored = (0..10).any(|_| {
                assert!(extra_segments_after(1, &mut member) <= 4 + 3 * segments);
                member.append(1000).is_ok()
            });
            assert!(is_stored, "{:?}", member.store.usage());
        }
    }
}

#[test]
fn an_area_that_is_full_of_records_grows_only_for_numbered_appends() {
    let mut member = Member::new(open(&SimMedia::new(4 << 20), options(SEGMENT, 3)).unwrap().0);
    member.fill();
    let large = |nth| append(UNNUMBERED + nth, 2, &[vec![7; SEGMENT as usize / 2]]);
    while member.append(1000).is_ok() {}
    assert_eq!(extra_segments_after(60, &mut member), 0);
    for nth in 0..3 {
        member.store.stage_in_reserve(&large(nth)).unwrap();
        extra_segments_after(1, &mut member);
    }
    assert!((1..=4).contains(&extra_segments_after(1, &mut member)));
}

#[test]
fn a_segment_of_entries_fits_whenever_the_medium_fills() {
    for before in (0..1000).step_by(50) {
        let media = SimMedia::new(4 << 20);
        let (mut store, _) = open(&media, options(SEGMENT, 64)).unwrap();
        for lsn in 1..=before + SEGMENT / 100 {
            store.append(&entry(lsn, Body::Trim { color: Color(1), upto: n(lsn as u32) })).unwrap();
            if lsn > before {
                media.set_limit(0);
            }
        }
    }
}

#[test]
fn a_full_area_grows_for_a_checkpoint_only_if_that_ends_a_copy() {
    let mut member = Member::new(open(&SimMedia::new(4 << 20), options(SEGMENT, 3)).unwrap().0);
    member.fill();
    while member.append(1000).is_ok() {}
    let state = vec![7; 2 * SEGMENT as usize];
    assert!(matches!(member.store.checkpoint(Lsn(member.lsn), &state), Err(StoreError::Full { .. })));
    member.store.checkpoint_after_copy(Lsn(member.lsn), &state).unwrap();
}

#[test]
fn the_smallest_area_accepts_appends_with_a_large_checkpoint() {
    for tenths in 1..=9 {
        let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
        let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
        member.state = vec![1; SEGMENT as usize * tenths / 10];
        for _ in 0..100 {
            member.append(1000).unwrap();
            for _ in 0..3 {
                member.now = member.now.after(2_000_000);
                member.run_until_idle();
            }
            assert_eq!(member.store.room(), Room::Enough, "{tenths} tenths: {:?}", member.store.usage());
        }
    }
}

/// The smallest area, filled until a move has failed because of its first record, which is returned too.
fn blocked_by_damage() -> (Member<SimDevice>, Record) {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
    member.append(1000).unwrap();
    member.run_until_idle();
    let (_, record) = read_all(&member.store, 1).remove(0);
    media.damage(8192 + 600, b"?");
    while member.store.room() == Room::Enough {
        assert!(member.appends < 20, "the damaged segment has moved");
        member.append(1000).unwrap();
        member.run_until_idle();
    }
    assert_eq!(member.store.room(), Room::Soon);
    (member, record)
}

#[test]
fn a_segment_moves_once_its_damaged_record_is_trimmed() {
    let (mut member, _) = blocked_by_damage();
    member.store.trim(Color(1), n(0));
    member.written = true;
    member.run_until_idle();
    assert_eq!((member.store.room(), member.store.take_damage().len()), (Room::Enough, 0));
}

#[test]
fn a_damaged_record_is_reported_and_does_not_block_the_smallest_area() {
    let (mut member, record) = blocked_by_damage();
    assert!(matches!(member.store.take_damage()[..], [ReadError::Damaged { number, .. }] if number == n(0)));
    assert!(matches!(member.store.repair(Color(1), n(0), &record), Err(StoreError::Full { .. })));
    assert!(member.store.take_damage().is_empty());
    member.now = member.store.background_at().unwrap();
    member.run_until_idle();
    assert_eq!([member.store.take_damage().len(), member.store.take_damage().len()], [1, 0], "the repair fits now");
    assert!(member.store.repair(Color(1), n(0), &record).unwrap());
    assert_eq!((member.store.room(), read_all(&member.store, 1).len()), (Room::Enough, member.appends as usize));
}

/// Appends to an area of four segments, and repairs the newest record of the SSD files whenever `age` others follow it.
/// The area must never lack space. Returns the number of repairs.
fn append_and_repair(age: u32) -> u32 {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 4)).unwrap().0);
    let staged = |nth: u32| append(u64::from(nth) + 1, 1, &[noise(nth.into(), 1000)]);
    let mut repairs = 0;
    member.store.stage(&staged(0)).unwrap();
    for nth in 0..100 {
        // A segment's last record gets its number in the next one.
        member.store.stage(&staged(nth + 1)).unwrap();
        member.lsn += 1;
        member.store.append(&assign(member.lsn, u64::from(nth) + 1, 1, nth, 1)).unwrap();
        let in_file = |nth| Some((nth, locate(&folder, Color(1), n(nth)).pop()?));
        if let Some((moved, block)) = (0..nth).rev().find_map(in_file)
            && nth - moved == age
        {
            assert!(folder.damage(&block.file, block.body.end - 100, b"?"));
            repairs += u32::from(member.store.repair(Color(1), n(moved), &staged(moved).records()[0]).unwrap());
        }
        member.written = true;
        member.run_until_idle();
        assert_eq!(member.store.room(), Room::Enough, "after record {nth}: {:?}", member.store.usage());
    }
    repairs
}

#[test]
fn a_repair_in_the_head_does_not_pin_the_segment_that_numbered_its_record() {
    assert!((10..20).map(append_and_repair).sum::<u32>() > 10);
}

#[test]
fn fewer_segments_are_refused_with_the_size_that_works() {
    let refused = |segments| match open(&SimMedia::new(64 << 20), options(8 << 20, segments)) {
        Err(OpenError::BadOptions { why, .. }) => why,
        other => panic!("{other:?}"),
    };
    for segments in [0, 1, 2] {
        assert!(refused(segments).ends_with("the smallest that works has 25MiB"), "{}", refused(segments));
    }
    open(&SimMedia::new(64 << 20), Options { limit_bytes: 25 << 20, ..options(8 << 20, 3) }).unwrap();
}

#[test]
fn without_ssd_files_a_full_area_needs_a_trim() {
    for segments in 3..=9 {
        let media = SimMedia::new(4 << 20);
        let mut member = Member::new(open(&media, options(SEGMENT, segments)).unwrap().0);
        for _ in 0..5 {
            let before = member.appends;
            member.fill();
            assert!(member.appends > before, "{segments} segments");
            member.trim_all();
            assert_eq!(member.store.room(), Room::Enough, "{segments} segments: {:?}", member.store.usage());
        }
    }
}

#[test]
fn each_documented_remedy_works_where_a_small_color_pins_the_segments_of_a_trimmed_one() {
    for remedy in ["trim", "larger area", "SSD files"] {
        let media = SimMedia::new(4 << 20);
        let mut member = Member::new(open(&media, options(SEGMENT, 7)).unwrap().0);
        let small = [Record::new("small").unwrap()];
        while member.store.room() == Room::Enough {
            member.store.copy(Color(2), n(member.appends), &small).unwrap();
            member.append(1000).unwrap();
            member.run_until_idle();
        }
        member.trim_all();
        assert_eq!(member.store.room(), Room::None);
        let Member { mut store, lsn, appends, .. } = member;
        match remedy {
            "trim" => store.trim(Color(2), n(appends - 2)),
            "larger area" => store = open(&media, options(SEGMENT, 9)).unwrap().0,
            _ => store = open_tiered(&media, &SimFolder::new(), options(SEGMENT, 7)).unwrap().0,
        }
        let mut member = Member { lsn, appends, ..Member::new(store) };
        member.run_until_idle();
        assert_eq!(member.store.room(), Room::Enough, "{remedy}");
        member.append(1000).unwrap();
        assert_eq!(read_all(&member.store, 2).len(), if remedy == "trim" { 1 } else { appends as usize });
    }
}

#[test]
fn appends_are_refused_while_the_ssd_is_full() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 7)).unwrap().0);
    folder.set_limit(folder.used() + 100_000);
    member.fill();
    let usage = member.store.usage();
    assert!(usage.ssd_records > 0 && usage.ssd_refusal.as_ref().is_some_and(|why| why.contains("no space left")));
    // The move is retried, but appends do not wait for it.
    member.now = member.store.background_at().unwrap();
    let work = member.store.background(member.now, Lsn(member.lsn)).unwrap().unwrap();
    assert_eq!(member.store.room(), Room::None);
    work();
    member.run_until_idle();
    assert_eq!(member.store.room(), Room::None);
    folder.set_limit(u64::MAX);
    member.now = member.store.background_at().unwrap();
    member.run_until_idle();
    assert_eq!((member.store.room(), member.store.usage().ssd_refusal), (Room::Enough, None));
    assert_eq!(read_all(&member.store, 1).len(), member.appends as usize);
}

#[test]
fn free_segments_are_reused_before_the_area_grows() {
    let media = SimMedia::new(8 << 20);
    let options = options(SEGMENT, 400);
    for round in 0..60 {
        let (store, recovered) = open(&media, options).unwrap();
        let mut member = Member::new(store);
        member.lsn = recovered
            .entries
            .last()
            .map(|entry| entry.lsn.0)
            .max(recovered.checkpoint.map(|(at, _)| at.0))
            .unwrap_or(0);
        member.appends = round * 40;
        let by = Incarnation { position: Position(0), epoch: flexlog_protocol::Epoch(round + 1), uuid: Uuid::nil() };
        member.store.seal(by).unwrap();
        for _ in 0..40 {
            member.append(500).unwrap();
            member.run_until_idle();
        }
        member.trim_all();
        assert!(member.store.usage().area_bytes <= 8192 + 10 * SEGMENT, "round {round}: {:?}", member.store.usage());
    }
}

/// Counts the bytes that are read.
struct Counting(SimDevice, Arc<AtomicU64>);

impl Device for Counting {
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn len(&self) -> u64 {
        self.0.len()
    }
    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.0.grow(len)
    }
    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.0.write(at, parts)
    }
    fn fence(&mut self) -> io::Result<FenceId> {
        self.0.fence()
    }
    fn fenced(&mut self) -> io::Result<FenceId> {
        self.0.fenced()
    }
    fn wait(&mut self, fence: FenceId) -> io::Result<()> {
        self.0.wait(fence)
    }
    fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        self.0.on_fenced(wake);
    }
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.1.fetch_add(into.len() as u64, Ordering::Relaxed);
        self.0.read(at, into)
    }
    fn slice(&self, _at: u64, _len: usize) -> Option<&[u8]> {
        None
    }
    fn is_blank(&self, at: u64, len: u64) -> bool {
        // Like a file that was allocated but never written.
        let mut bytes = vec![0; len as usize];
        self.0.read(at, &mut bytes).is_ok() && bytes.iter().all(|byte| *byte == 0)
    }
    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        self.0.reader()
    }
}

#[test]
fn an_opening_reads_the_stored_data_once() {
    let media = SimMedia::new(16 << 20);
    let options = options(SEGMENT, 400);
    let read = Arc::new(AtomicU64::new(0));
    let opened = || {
        let device = Counting(media.device(), Arc::clone(&read));
        let closed = Closed::open(device, "sim".to_owned(), OWNER, STORE, options).unwrap();
        let before = read.load(Ordering::Relaxed);
        let (store, _) = closed.open_alone(Uuid::from_u128(77)).unwrap();
        (store, read.load(Ordering::Relaxed) - before)
    };
    let mut member = Member::new(opened().0);
    for _ in 0..3 {
        while u64::from(member.appends) * 1000 < 100 * SEGMENT {
            member.append(1000).unwrap();
            member.run_until_idle();
        }
        let used = member.store.usage().segments * SEGMENT;
        drop(member.store);
        let (store, read) = opened();
        member.store = store;
        // The slack covers the first entry of each segment, and the checkpoint.
        assert!(used > 90 * SEGMENT && read < used + 2 * SEGMENT, "{read} bytes for {used}");
    }
    member.trim_all();
    drop(member.store);
    let (store, read) = opened();
    assert!(read < 8 * SEGMENT, "{read} bytes after all was trimmed: {:?}", store.usage());
}

/// A replica that copies another one's state learns of trims that no entry of its own log has.
#[test]
fn a_trim_recorded_only_in_a_checkpoint_is_reclaimed_once_that_is_durable() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let options = options(SEGMENT, 7);
    let mut member = Member::new(open_tiered(&media, &folder, options).unwrap().0);
    for _ in 0..200 {
        member.append(1000).unwrap();
        member.run_until_idle();
    }
    // Merges free space too, so they must have ended.
    for pause in 1..100 {
        member.now = Time(pause << 30);
        member.run_until_idle();
    }
    let used = folder.used();
    member.store.trim(Color(1), n(member.appends - 1));
    member.store.checkpoint(Lsn(member.lsn), b"state").unwrap();
    member.now = Time(1 << 40);
    if let Some(work) = member.store.background(member.now, Lsn(member.lsn)).unwrap() {
        work();
    }
    assert_eq!(folder.used(), used, "a crash may still undo the trim");
    member.written = true;
    member.now = Time(1 << 41);
    member.run_until_idle();
    assert!(folder.used() < used);
    drop(member);
    assert_eq!(read_all(&open_tiered(&media, &folder, options).unwrap().0, 1), []);
}

#[test]
fn a_full_medium_takes_half_a_segment_of_numbered_appends_and_can_still_be_trimmed() {
    let media = SimMedia::new(options(SEGMENT, 8).limit_bytes);
    let mut member = Member::new(open(&media, options(SEGMENT, 8)).unwrap().0);
    while member.append(1000).is_ok() {
        member.run_until_idle();
    }
    let numbered = |nth| append(UNNUMBERED + nth, 2, &[vec![0; 1000]]);
    let taken = (0..100).take_while(|nth| member.store.stage_in_reserve(&numbered(*nth)).is_ok()).count() as u64;
    assert!((1..=SEGMENT / 2 / 1000).contains(&taken), "{taken}");
    member.trim_all();
    assert_eq!(member.store.room(), Room::Enough);
}

#[test]
fn large_checkpoints_are_a_small_share_of_the_writes_and_grow_the_area_in_steps() {
    for state_bytes in [SEGMENT / 2, 5 * SEGMENT] {
        let (media, folder) = (SimMedia::new(8 << 20), SimFolder::new());
        let options = options(SEGMENT, 256);
        let mut member = Member::new(open_tiered(&media, &folder, options).unwrap().0);
        member.store.move_above(16 * SEGMENT);
        member.state = (0..state_bytes).map(|at| (at % 251) as u8).collect();
        for appended in 0..1000 {
            let before = member.store.usage();
            member.append(3900).unwrap();
            assert!(member.store.usage().area_bytes <= before.area_bytes + 3 * SEGMENT, "append {appended}");
            assert!(before.used_bytes <= 20 * SEGMENT + 10 * state_bytes, "{before:?}");
            assert!(before.records >= appended.min(32), "recent records stay in the area: {before:?}");
            member.run_until_idle();
        }
        assert!(6 * member.checkpoints * state_bytes <= 1000 * 3900, "{} checkpoints", member.checkpoints);
        drop(member.store);
        let (store, recovered) = open_tiered(&media, &folder, options).unwrap();
        assert_eq!(recovered.checkpoint.unwrap().1, member.state);
        assert_eq!(read_all(&store, 1).len(), 1000);
    }
}

#[test]
fn records_leave_the_reserve_of_their_disk_free() {
    for total in [256 << 10, 2560 << 10] {
        let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
        folder.set_limit(total);
        let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
        member.fill();
        // The last file may have begun just before the reserve.
        assert!((total - folder.used()).abs_diff(total / 32) <= SEGMENT, "{} of {total}", folder.used());
    }
}

#[test]
fn a_trim_frees_a_segment_that_keeps_a_record_on_a_full_disk() {
    let (media, folder) = (SimMedia::new(4 << 20), SimFolder::new());
    let mut member = Member::new(open_tiered(&media, &folder, options(SEGMENT, 3)).unwrap().0);
    member.store.keep_spare_space();
    folder.set_limit(folder.used());
    member.store.stage(&append(1000, 2, &[b"kept".to_vec()])).unwrap();
    member.lsn += 1;
    member.store.append(&assign(member.lsn, 1000, 2, 0, 1)).unwrap();
    // In the later rounds nothing is left to move, and the failure of the last move must not stay.
    for _ in 0..3 {
        member.fill();
        member.trim_all();
        member.now = member.now.after(2_000_000);
        member.run_until_idle();
        assert_eq!((member.store.room(), member.store.usage().ssd_refusal), (Room::Enough, None));
    }
    assert_eq!(read_all(&member.store, 2).len(), 1);
}
