//! The crash enumeration. At each write, fence and file operation of every short workload, it builds and opens the
//! states that a power cut can leave. Each must match the model (I10).
//!
//! A workload is one operation, or up to three with `FLEXLOG_EXHAUSTIVE=1`, on a small store with closed segments. Its
//! media are snapshotted after every step. If at most ten lines, pages and names are not yet durable, every subset of
//! them is tried; otherwise a sample that includes torn lines. Some images crash again during recovery, and some after
//! another append.

mod journal;

use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use flexlog_protocol::media::{Device, LogStore, Query, ReadError};
use flexlog_protocol::{Assign, Body, Color, Entry, Epoch, Lsn, Record, SeqNum, Time};

use crate::common::{Expected, World, Write, append, check, open_tiered, options, read_all, recover, token};
use crate::device::{Fences, SimDevice, SimMedia, SplitMix};
use crate::planted::Bug;
use crate::ssd::{Folder, SimFolder};
use crate::{Options, ReplicaStore};

/// One operation of a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Op {
    Append,
    Batch,
    Assign,
    Trim,
    Hole,
    Seal,
    NewView,
    Checkpoint,
    Move,
    Copy,
    Truncate,
    /// A record is damaged and then repaired.
    Repair,
    /// A tag is trimmed, and an append is made void.
    TrimTag,
}

const OPS: [Op; 13] = [
    Op::Append,
    Op::Batch,
    Op::Assign,
    Op::Trim,
    Op::Hole,
    Op::Seal,
    Op::NewView,
    Op::Checkpoint,
    Op::Move,
    Op::Copy,
    Op::Truncate,
    Op::Repair,
    Op::TrimTag,
];

/// The operations that are combined with a tag trim in workloads of three.
const TAG_TRIM_OPS: [Op; 4] = [Op::TrimTag, Op::Batch, Op::Checkpoint, Op::Move];

/// Payload length of an append. As a segment's first entry it ends on a cache line boundary, so it needs no padding.
const APPEND_BYTES: usize = 71;
/// The most undurable units for which every subset is tried.
const MAX_EXHAUSTIVE_UNITS: usize = 10;
/// The number of sampled images if there are more units.
const SAMPLES: u64 = 64;

/// A bug planted in the driver, the media or the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Planted {
    /// The medium's fences do nothing.
    MissingFence,
    /// Writes are reported durable when their fence starts, not when it completes.
    ReportBeforeFence,
    /// The manifest lists a file whose data was never made durable.
    ManifestBeforeData,
    /// Recovery trusts cached bytes that the medium may lack.
    CacheTrusted,
    Store(Bug),
}

/// The media at one step, and the number of writes reported durable by then.
struct Snapshot {
    media: SimMedia,
    folder: SimFolder,
    fenced: usize,
}

/// Takes a snapshot at every step of a world.
#[derive(Clone, Default)]
struct Recorder {
    snapshots: Arc<Mutex<Vec<Snapshot>>>,
    fenced: Arc<AtomicUsize>,
}

impl Recorder {
    fn watch(&self, media: &SimMedia, folder: &SimFolder) {
        let take = |recorder: Self, media: SimMedia, folder: SimFolder| move || recorder.take(&media, &folder);
        media.on_step(Box::new(take(self.clone(), media.clone(), folder.clone())));
        folder.on_step(Box::new(take(self.clone(), media.clone(), folder.clone())));
    }

    /// Stops recording, which breaks the reference cycle between the media and the recorder.
    fn unwatch(media: &SimMedia, folder: &SimFolder) {
        media.on_step(Box::new(|| {}));
        folder.on_step(Box::new(|| {}));
    }

    fn take(&self, media: &SimMedia, folder: &SimFolder) {
        let fenced = self.fenced.load(Ordering::Relaxed);
        let step = Snapshot { media: media.snapshot(), folder: folder.snapshot(), fenced };
        self.snapshots.lock().unwrap().push(step);
    }

    fn drain(&self) -> Vec<Snapshot> {
        std::mem::take(&mut self.snapshots.lock().unwrap())
    }
}

/// Counters of the enumeration.
#[derive(Clone, Copy, Default, Debug)]
struct Stats {
    workloads: u64,
    steps: u64,
    /// The steps with too many undurable units to try every subset.
    sampled_steps: u64,
    states: u64,
    crashed_twice: u64,
    failed_fences: u64,
}

impl std::ops::AddAssign for Stats {
    fn add_assign(&mut self, other: Self) {
        self.workloads += other.workloads;
        self.steps += other.steps;
        self.sampled_steps += other.sampled_steps;
        self.states += other.states;
        self.crashed_twice += other.crashed_twice;
        self.failed_fences += other.failed_fences;
    }
}

struct Run {
    world: World,
    folder: SimFolder,
    recorder: Recorder,
    draw: SplitMix,
    planted: Option<Planted>,
    /// The last damaged record, and the number of writes after its repair.
    damaged: Option<(SeqNum, Record, usize)>,
    stats: Stats,
}

impl Run {
    /// A fully durable store with at least two closed segments. The last segment has about `space` bytes left, so that
    /// some operations roll over to a new one.
    fn new(seed: u64, space: usize, planted: Option<Planted>) -> Result<Self, String> {
        let options = Options { high_mark: 1, ..options(4096, 10) };
        let mut world = World::tiered(seed, options);
        for i in 0..5 {
            if i % 2 == 0 {
                world.stage_exactly(1, &[900])?;
            } else {
                world.stage_marked(2, &[860])?;
            }
            world.stage_exactly(1, &[700])?;
            world.assign_all()?;
        }
        let left = world.store.head_bytes_left().saturating_sub(space + 112);
        world.stage_exactly(3, &[left])?;
        Self::watching(world, seed, planted)
    }

    /// Makes all writes of `world` durable, and takes snapshots from then on.
    fn watching(mut world: World, seed: u64, planted: Option<Planted>) -> Result<Self, String> {
        world.fence()?;
        world.finish_fence();
        let folder = world.folder.clone().ok_or("a tiered world has a folder")?;
        if planted == Some(Planted::MissingFence) {
            world.media.set_fences(Fences::Lying);
        }
        let recorder = Recorder::default();
        recorder.watch(&world.media, &folder);
        recorder.fenced.store(world.fenced, Ordering::Relaxed);
        Ok(Self { world, folder, recorder, draw: SplitMix(seed), planted, damaged: None, stats: Stats::default() })
    }

    fn fence(&mut self) -> Result<(), String> {
        if self.planted == Some(Planted::ReportBeforeFence) {
            self.recorder.fenced.store(self.world.writes.len(), Ordering::Relaxed);
            self.recorder.take(&self.world.media, &self.folder);
        }
        self.world.fence()?;
        self.world.finish_fence();
        self.recorder.fenced.store(self.world.fenced, Ordering::Relaxed);
        self.recorder.take(&self.world.media, &self.folder);
        Ok(())
    }

    fn op(&mut self, op: Op) -> Result<(), String> {
        match op {
            Op::Append => self.world.stage_exactly(1, &[APPEND_BYTES]).map(|_| ()),
            Op::Batch => self.world.stage_marked(2, &[0, 40, 7]).map(|_| ()),
            Op::TrimTag => {
                self.world.trim_tag(2, 60)?;
                self.world.void()
            }
            Op::Assign => self.world.assign_all(),
            Op::Trim => self.world.trim(1, 60),
            Op::Hole => self.world.hole(),
            Op::Seal => self.world.seal(),
            Op::NewView => self.world.new_view(),
            Op::Checkpoint => self.world.checkpoint(),
            // Every second copy repeats records that the store already has.
            Op::Copy => self.world.copy(1, 2, !self.world.copied.is_multiple_of(2)).map(|_| ()),
            Op::Truncate => self.world.truncate(50),
            Op::Repair => self.repair(),
            Op::Move => {
                self.world.checkpoint_all()?;
                self.recorder.fenced.store(self.world.fenced, Ordering::Relaxed);
                self.world.work()
            }
        }
    }

    /// Damages the first record of color 1 in the area, and repairs it.
    fn repair(&mut self) -> Result<(), String> {
        let Some((number, record)) = self.world.first(1) else { return Ok(()) };
        let Some(entry) = self.world.store.entry_of(Color(1), number) else { return Ok(()) };
        // A later entry must prove that the record was durable.
        self.fence()?;
        self.world.hole()?;
        self.fence()?;
        // Header, meta, one row, the number of tags; then the payload.
        self.world.media.damage(entry + 24 + 48 + 8 + 1, &[!record.payload()[0]]);
        if self.world.repair(1, number, &record)? {
            self.damaged = Some((number, record, self.world.writes.len()));
        }
        Ok(())
    }

    /// Checks that the damaged record is intact. If its repair was not yet durable, repeats the repair instead.
    fn check_repair(&self, store: &mut ReplicaStore<SimDevice>, fenced: usize) -> Result<(), String> {
        let Some((number, record, written)) = &self.damaged else { return Ok(()) };
        let mut found = Vec::new();
        match store.read_through(Query::new(Color(1), *number..SeqNum::MAX).limit(1, 1), &mut found) {
            Ok(()) => Ok(()),
            Err(ReadError::Damaged { .. }) if fenced < *written => {
                store.repair(Color(1), *number, record).map(|_| ()).map_err(|error| error.to_string())
            }
            Err(error) => Err(format!("after a durable repair: {error}")),
        }
    }

    /// Runs a workload and checks all of its crashes. It fences after each operation, or only after the last.
    fn workload(&mut self, ops: &[Op], fence_each: bool) -> Result<(), String> {
        self.stats.workloads += 1;
        for (at, op) in ops.iter().enumerate() {
            self.op(*op)?;
            if fence_each || at + 1 == ops.len() {
                self.fence()?;
            }
            let writes = self.world.writes.clone();
            for step in self.recorder.drain() {
                self.stats.steps += 1;
                self.check_crashes(&step, &writes).map_err(|error| format!("{ops:?}, operation {at}: {error}"))?;
            }
        }
        Ok(())
    }

    fn check_crashes(&mut self, step: &Snapshot, writes: &[Write]) -> Result<(), String> {
        let lines = step.media.lines().len();
        let choices = lines + step.folder.atoms();
        if choices <= MAX_EXHAUSTIVE_UNITS {
            for choice in 0..1_u64 << choices {
                let media = step.media.crash_with(choice & ((1 << lines) - 1));
                self.check_image(media, step.folder.crash_with(choice >> lines), writes, step.fenced)?;
            }
        }
        self.stats.sampled_steps += u64::from(choices > MAX_EXHAUSTIVE_UNITS);
        let sampled = if choices > MAX_EXHAUSTIVE_UNITS { SAMPLES } else { choices.min(6) as u64 };
        for _ in 0..sampled {
            let seed = self.draw.draw();
            self.check_image(step.media.crash(seed), step.folder.crash(seed >> 7), writes, step.fenced)?;
        }
        if lines > 0 && self.damaged.is_none() && self.draw.draw().is_multiple_of(4) {
            self.check_failed_fence(step, writes)?;
        }
        Ok(())
    }

    /// Makes the next fence fail, so that the process exits. A new process continues on the same machine until the
    /// power is cut.
    fn check_failed_fence(&mut self, step: &Snapshot, writes: &[Write]) -> Result<(), String> {
        self.stats.states += 1;
        self.stats.failed_fences += 1;
        let media = step.media.snapshot();
        media.fail_fence(1);
        if media.device().fence().is_ok() {
            return Err("the injected fence failure did not occur".to_owned());
        }
        let seed = self.draw.draw();
        let media = media.copy();
        let folder = step.folder.copy();
        if self.planted == Some(Planted::CacheTrusted) {
            media.keep_caches();
        }
        let world = World::resume(seed, media, folder, self.world.options, writes, step.fenced);
        let mut world = world.map_err(|error| format!("restart after a failed fence: {error}"))?;
        write_and_crash(&mut world, seed).map_err(|error| format!("writes after a failed fence: {error}"))
    }

    /// Recovers and checks an image. One in eight crashes again during recovery.
    fn check_image(
        &mut self,
        media: SimMedia,
        folder: SimFolder,
        writes: &[Write],
        fenced: usize,
    ) -> Result<(), String> {
        self.stats.states += 1;
        let crashed_twice = self.draw.draw().is_multiple_of(8);
        if !crashed_twice || self.damaged.is_some() {
            let (mut store, _, prefix) = recover(&media, Some(&folder), self.world.options, writes, fenced)?;
            self.check_repair(&mut store, fenced)?;
            return check(&store, &Expected::after(&writes[..prefix]), true, true);
        }
        let recorder = Recorder::default();
        recorder.watch(&media, &folder);
        let (store, _, prefix) = recover(&media, Some(&folder), self.world.options, writes, fenced)?;
        drop(store);
        let mut snapshots = recorder.drain();
        Recorder::unwatch(&media, &folder);
        // State that recovery has reported must survive later crashes.
        recorder.fenced.store(prefix, Ordering::Relaxed);
        recorder.take(&media, &folder);
        snapshots.extend(recorder.drain());
        for _ in 0..3 {
            self.stats.states += 1;
            self.stats.crashed_twice += 1;
            let step = &snapshots[(self.draw.draw() % snapshots.len() as u64) as usize];
            let seed = self.draw.draw();
            let writes = &writes[..if step.fenced == prefix { prefix } else { writes.len() }];
            let fenced = if step.fenced == prefix { prefix } else { fenced };
            let media = step.media.crash(seed);
            let folder = step.folder.crash(seed >> 7);
            let mut world = World::resume(seed, media, folder, self.world.options, writes, fenced)
                .map_err(|error| format!("crash during recovery: {error}"))?;
            write_and_crash(&mut world, seed).map_err(|error| format!("writes after two crashes: {error}"))?;
        }
        Ok(())
    }
}

/// Writes to a reopened store, and cuts the power twice.
fn write_and_crash(world: &mut World, seed: u64) -> Result<(), String> {
    // In half of the cases the append is as long as the workload's, so that the next entry lines up with a stale one.
    world.stage_exactly(1, &[if seed.is_multiple_of(2) { APPEND_BYTES } else { (seed % 300) as usize }])?;
    if seed.is_multiple_of(3) {
        world.assign_all()?;
    }
    world.fence()?;
    world.finish_fence();
    world.stage_exactly(2, &[(seed % 50) as usize])?;
    world.crash(Fences::AtOnce)?;
    world.stage_exactly(3, &[(seed % 70) as usize])?;
    world.assign_all()?;
    world.fence()?;
    world.finish_fence();
    world.crash(Fences::AtOnce)
}

/// All workloads of up to `max_len` operations. To bound their number, workloads of three omit repairs, and do not mix
/// copies or truncations with a batch, hole or seal, which resemble other operations. They combine a tag trim only with
/// operations that write tags or free space.
fn workloads(max_len: u32) -> Vec<Vec<Op>> {
    let of = |len: u32| {
        (0..OPS.len().pow(len)).map(move |nth| (0..len).map(|at| OPS[nth / OPS.len().pow(at) % OPS.len()]).collect())
    };
    let is_selected = |ops: &Vec<Op>| {
        let has = |some: &[Op]| ops.iter().any(|op| some.contains(op));
        ops.len() < 3
            || has(&[Op::TrimTag]) && ops.iter().all(|op| TAG_TRIM_OPS.contains(op))
            || !has(&[Op::Repair, Op::TrimTag])
                && (!has(&[Op::Copy, Op::Truncate]) || !has(&[Op::Batch, Op::Hole, Op::Seal]))
    };
    (1..=max_len).flat_map(of).filter(is_selected).collect()
}

fn try_one(nth: usize, ops: &[Op], fence_each: bool, planted: Option<Planted>) -> Result<Stats, String> {
    let mut run = Run::new(nth as u64, [0, 60, 150, 500][nth % 4], planted)?;
    if let Some(Planted::Store(bug)) = planted {
        flexlog_planted::plant(Some(bug));
    }
    if planted == Some(Planted::ManifestBeforeData) {
        run.folder.ignore_syncs_of(".ssd.tmp");
    }
    let done = run.workload(ops, fence_each);
    Recorder::unwatch(&run.world.media, &run.folder);
    flexlog_planted::plant(None::<Bug>);
    done.map(|()| run.stats)
}

/// Runs a workload twice: with a fence after each operation, and with a single fence at the end.
fn try_both(nth: usize, ops: &[Op], planted: Option<Planted>) -> Result<Stats, String> {
    let mut stats = try_one(nth, ops, true, planted)?;
    stats += try_one(nth + 1, ops, false, planted)?;
    Ok(stats)
}

#[test]
fn every_crash_of_every_short_workload_keeps_the_fenced_writes() {
    let (length, min_states) = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { (3, 200_000) } else { (1, 2000) };
    let workloads = workloads(length);
    let next = AtomicUsize::new(0);
    let work = || {
        let mut stats = Stats::default();
        loop {
            let nth = next.fetch_add(1, Ordering::Relaxed);
            let Some(ops) = workloads.get(nth) else { return Ok(stats) };
            stats += try_both(nth, ops, None).map_err(|error| format!("workload {nth}: {error}"))?;
        }
    };
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let results: Vec<Result<Stats, String>> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut stats = Stats::default();
    for result in results {
        match result {
            Ok(more) => stats += more,
            Err(error) => panic!("{error}"),
        }
    }
    let Stats { workloads, steps, states, crashed_twice, failed_fences, .. } = stats;
    // Write to stderr directly, because the test harness captures `eprintln!`.
    let summary = format!(
        "crash enumeration: {workloads} workloads, {steps} steps, {states} states, {crashed_twice} of them twice, {failed_fences} after a failed fence\n"
    );
    std::io::stderr().write_all(summary.as_bytes()).unwrap();
    assert!(states > min_states, "{states} states are too few");
}

#[test]
fn every_crash_while_staged_appends_are_relocated_keeps_them() -> Result<(), String> {
    for (seed, next) in (0..).zip([Op::Assign, Op::Append, Op::Truncate]) {
        let mut world = World::tiered(seed, options(4096, 3));
        world.stage_exactly(1, &[2000])?;
        world.assign_all()?;
        world.stage_marked(2, &[0, 40, 7])?;
        world.stage_exactly(3, &[APPEND_BYTES])?;
        let mut run = Run::watching(world, seed, None)?;
        let pinned = run.world.store.staged_entries();
        run.workload(&[Op::Move, Op::Move, Op::Move], true)?;
        assert!(run.world.store.staged_entries().iter().all(|entry| !pinned.contains(entry)), "seed {seed}");
        run.workload(&[next, Op::Move], true)?;
        Recorder::unwatch(&run.world.media, &run.folder);
    }
    Ok(())
}

/// Enumerates the crashes while files are merged, and rewritten after a trim. Even seeds begin with files of format 1.
fn try_rewrites(seed: u64, planted: Option<Bug>) -> Result<(), String> {
    flexlog_planted::plant(planted);
    let mut world = World::tiered(seed, Options { high_mark: 1, ..options(4096, 12) });
    let fill = |world: &mut World| {
        world.stage_exactly(1, &[1500, 1400])?;
        world.stage_marked(2, &[300])?;
        world.assign_all()
    };
    while world.store.usage().ssd_files < 3 {
        fill(&mut world)?;
        world.checkpoint_all()?;
        world.work()?;
    }
    if seed.is_multiple_of(2) {
        world.downgrade(Fences::WhenTold)?;
    }
    fill(&mut world)?;
    fill(&mut world)?;
    let mut run = Run::watching(world, seed, None)?;
    let files = |run: &Run| -> Vec<String> {
        run.folder.list().unwrap().into_iter().filter(|name| name.ends_with(".ssd")).collect()
    };
    let result = (0..2).try_for_each(|round| {
        let before = files(&run);
        if round == 1 {
            run.workload(&[Op::TrimTag, Op::Trim], true)?;
        }
        run.workload(&[Op::Move; 3], true)?;
        let is_rewritten = |run: &Run| before.iter().any(|name| !files(run).contains(name));
        // Some seeds need more files before any merge.
        for _ in 0..6 {
            if !is_rewritten(&run) {
                fill(&mut run.world)?;
                run.workload(&[Op::Move], true)?;
            }
        }
        assert!(is_rewritten(&run), "seed {seed}, round {round}: {before:?} stay");
        Ok(())
    });
    Recorder::unwatch(&run.world.media, &run.folder);
    flexlog_planted::plant(None::<Bug>);
    result
}

#[test]
fn every_crash_of_a_rewrite_keeps_the_records() {
    let count = if std::env::var_os("FLEXLOG_EXHAUSTIVE").is_some() { 7 } else { 1 };
    for seed in 0..count {
        assert_eq!(try_rewrites(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn inputs_that_are_removed_before_the_manifest_are_caught() {
    assert!(try_rewrites(0, Some(Bug::InputsRemovedBeforeManifest)).is_err());
}

/// A segment moves while it has a staged append, which is numbered later. A merge must not make that look moved.
#[test]
fn a_merge_that_forgets_what_moved_from_a_live_segment_is_caught() {
    let run = |planted: Option<Bug>| -> Result<(), String> {
        flexlog_planted::plant(planted);
        let (media, folder) = (SimMedia::new(1 << 20), SimFolder::new());
        let options = Options { high_mark: 1, ..options(4096, 15) };
        let (mut store, _) = open_tiered(&media, &folder, options).unwrap();
        let number = |counter| SeqNum::new(Epoch(1), counter);
        let work = |store: &mut ReplicaStore<SimDevice>, second: u64, commit| {
            let fence = store.fence().unwrap();
            store.wait(fence).unwrap();
            while let Some(job) = store.background(Time(second * 1_000_000), Lsn(commit)).unwrap() {
                job();
            }
        };
        store.stage(&append(1, 1, &[vec![1; 10]])).unwrap();
        store.stage(&append(2, 1, &[vec![1; 10]])).unwrap();
        for counter in 0..5 {
            store.copy(Color(2), number(counter), &[Record::new(vec![2; 3000]).unwrap()]).unwrap();
            if counter < 4 {
                work(&mut store, counter.into(), 0);
            }
        }
        // The second entry is not committed, so the first segment cannot move again yet.
        for seq in 1..=2 {
            let body = Body::Assign(vec![Assign::one(token(seq), Color(1), number(seq as u32), 1)]);
            store.append(&Entry { lsn: Lsn(seq), epoch: Epoch(1), body }).unwrap();
        }
        work(&mut store, 9, 1);
        let (store, _) = open_tiered(&media, &folder, options).unwrap();
        match read_all(&store, 1).len() {
            2 => Ok(()),
            found => Err(format!("{found} of 2 records are left")),
        }
    };
    assert_eq!(run(None), Ok(()));
    assert!(run(Some(Bug::MergeForgetsSources)).is_err());
}

/// Writes an append and the entry that numbers it under one fence, as the fast path does, and tries every subset of
/// their cache lines. Returns whether the entry is in the next segment.
fn try_append_with_its_entry(space: usize, planted: Option<Bug>) -> Result<bool, String> {
    let mut run = Run::new(space as u64, space, None)?;
    run.workload(&[Op::Assign], true)?;
    run.op(Op::Append)?;
    let left = run.world.store.head_bytes_left();
    flexlog_planted::plant(planted);
    let checked = run.workload(&[Op::Assign], false);
    flexlog_planted::plant(None::<Bug>);
    Recorder::unwatch(&run.world.media, &run.folder);
    checked?;
    assert_eq!(run.stats.sampled_steps, 0, "some subsets were not tried with {space} bytes of space");
    Ok(run.world.store.head_bytes_left() > left)
}

#[test]
fn an_entry_that_reaches_the_disk_before_its_record_is_not_recovered() -> Result<(), String> {
    let mut crossing = Vec::new();
    for space in (200..520).step_by(40) {
        crossing.extend(try_append_with_its_entry(space, None)?.then_some(space));
    }
    assert!((1..8).contains(&crossing.len()), "entries in the same segment and in the next: {crossing:?}");
    for space in crossing {
        assert!(try_append_with_its_entry(space, Some(Bug::OnlyHeadChecked)).is_err(), "{space}");
    }
    Ok(())
}

/// Asserts that some workload of up to two operations detects the planted bug.
fn assert_caught(planted: Planted) {
    let workloads = workloads(2);
    let failed = |(nth, ops): (usize, &Vec<Op>)| try_both(nth, ops, Some(planted)).err();
    let first = workloads.iter().enumerate().find_map(failed);
    assert!(first.is_some(), "{planted:?} was not detected in {} workloads", workloads.len());
}

#[test]
fn a_missing_fence_is_caught() {
    assert_caught(Planted::MissingFence);
}

#[test]
fn a_report_before_the_fence_is_caught() {
    assert_caught(Planted::ReportBeforeFence);
}

#[test]
fn a_checksum_that_does_not_cover_the_length_is_caught() {
    assert_caught(Planted::Store(Bug::ChecksumWithoutLength));
}

#[test]
#[ignore = "long: a long search"]
fn a_reused_generation_is_caught() {
    assert_caught(Planted::Store(Bug::GenerationReuse));
}

#[test]
fn trusting_the_cache_is_caught() {
    assert_caught(Planted::CacheTrusted);
}

#[test]
fn replaying_truncated_entries_is_caught() {
    assert_caught(Planted::Store(Bug::TruncationIgnored));
}

#[test]
fn a_manifest_before_its_data_is_caught() {
    assert_caught(Planted::ManifestBeforeData);
}
