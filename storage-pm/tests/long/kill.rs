//! `kill -9` of a process that works on a store: during an append, a move to SSD files, a checkpoint, and recovery.
//!
//! Each process reports its durable progress through a pipe. The next one opens the same folder, is given that
//! progress, and checks that every record is present and intact, that nothing is invented, and that trims persist. An
//! append's color, numbers and bytes are derived from its seq, so the pipe need not carry them.
//!
//! A kill preserves the page cache, so this tests the order of writes within a process, not their order on the medium.
//! The simulated devices test that (`store.rs`, `ssd_crash.rs`).

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use flexlog_protocol::entry::push_assign;
use flexlog_protocol::media::{Background, LogStore, Query, Recovered, StoreError};
use flexlog_protocol::{
    Append, Assign, Body, ClusterId, Color, Entry, Epoch, Lsn, Record, ReplicaId, SeqNum, SessionId, ShardId, StoreId,
    Time, Token,
};
use flexlog_storage_pm::device::{AnyDevice, DeviceKind, SplitMix};
use flexlog_storage_pm::ssd::{DirFolder, Folder, Reading, Writing};
use flexlog_storage_pm::{Closed, Options, Owner, ReplicaStore};
use uuid::Uuid;

/// The minimum number of kills on each medium.
const KILLS: usize = 100;
/// The minimum number of kills of each class.
const KILLS_PER_CLASS: usize = 20;
/// The number of kills after which the test gives up on reaching those minimums.
const MAX_KILLS: usize = 1000;
const COLORS: u64 = 3;
const SEGMENT: u64 = 64 << 10;
const SEGMENTS: u64 = 16;

/// The store's folder. Set only in the child processes.
const FOLDER: &str = "FLEXLOG_KILL_FOLDER";
/// The durable progress that earlier processes reported.
const PROGRESS: &str = "FLEXLOG_KILL_PROGRESS";
/// The class of work that the process should favor.
const CLASS: &str = "FLEXLOG_KILL_CLASS";
const SEED: &str = "FLEXLOG_KILL_SEED";

/// The activity during which a process is killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    Append,
    Move,
    Checkpoint,
    Recovery,
}

const CLASSES: [Class; 4] = [Class::Append, Class::Move, Class::Checkpoint, Class::Recovery];

impl Class {
    fn name(self) -> &'static str {
        ["append", "move", "checkpoint", "recovery"][self as usize]
    }
}

// The contents of an append are derived from its seq.

fn color_of(seq: u64) -> u64 {
    1 + seq % COLORS
}

fn records_of(seq: u64) -> u32 {
    if seq.is_multiple_of(7) { 4 } else { 1 }
}

fn token(seq: u64) -> Token {
    Token { shard: ShardId(0), session: SessionId { epoch: Epoch(1), lsn: Lsn(1) }, seq }
}

fn payload(seq: u64, index: u32) -> Vec<u8> {
    let mut draw = SplitMix(seq << 8 | u64::from(index));
    let len = (draw.draw() % 900) as usize;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        bytes.extend_from_slice(&draw.draw().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

fn append(seq: u64) -> Append {
    let records = (0..records_of(seq)).map(|index| Record::new(payload(seq, index)).unwrap()).collect();
    Append::new(token(seq), Color(color_of(seq)), None, records).unwrap()
}

fn number(counter: u32) -> SeqNum {
    SeqNum::first_of(Epoch(1)).plus(counter).unwrap()
}

/// A process's progress: the last staged seq, the last numbered seq, the last lsn, and each color's count of trimmed
/// numbers.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Progress {
    staged: u64,
    assigned: u64,
    lsn: u64,
    trimmed: [u32; COLORS as usize],
}

impl Progress {
    fn line(&self) -> String {
        let [a, b, c] = self.trimmed;
        format!("{} {} {} {a} {b} {c}", self.staged, self.assigned, self.lsn)
    }

    fn parse(line: &str) -> Self {
        let mut fields = line.split(' ').map(|field| field.parse::<u64>().unwrap());
        let mut next = || fields.next().unwrap();
        let staged = next();
        let assigned = next();
        let lsn = next();
        Self { staged, assigned, lsn, trimmed: [(); 3].map(|()| next() as u32) }
    }
}

/// Sends a line to the parent atomically.
fn report(line: &str) {
    // The test harness would capture `print!`.
    io::stdout().lock().write_all(format!("@{line}\n").as_bytes()).unwrap();
}

/// A folder of SSD files that reports the start of each move.
#[derive(Debug)]
struct ReportingFolder {
    folder: DirFolder,
    moving: Arc<AtomicBool>,
}

impl Folder for ReportingFolder {
    fn describe(&self) -> String {
        self.folder.describe()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.folder.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Writing>> {
        if name.ends_with(".ssd.tmp") {
            self.moving.store(true, Ordering::Release);
            report("begin move");
        }
        self.folder.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>> {
        self.folder.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.folder.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.folder.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.folder.sync()
    }
}

/// The process that is killed.
struct Worker {
    store: ReplicaStore<AnyDevice>,
    draw: SplitMix,
    /// The progress so far, which is reported once it is durable.
    done: Progress,
    /// The next number of each color.
    next: [u32; COLORS as usize],
    now: Time,
    work: SyncSender<Background>,
    ended: Receiver<()>,
    working: bool,
    /// The number of consecutive appends refused for lack of space.
    refused: u32,
}

impl Worker {
    /// Opens the store, and checks it against the reported progress.
    fn open(folder: &Path, reported: Progress, seed: u64) -> Self {
        let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: ReplicaId(2) };
        let options = Options {
            segment_bytes: SEGMENT,
            limit_bytes: 8192 + SEGMENTS * SEGMENT,
            high_mark: 30,
            // Without the cache, every read comes from the medium.
            cache_bytes: 0,
            ..Options::default()
        };
        let moving = Arc::new(AtomicBool::new(false));
        let ssd = ReportingFolder { folder: DirFolder::new(folder.join("ssd")), moving: Arc::clone(&moving) };
        report("begin recovery");
        let store = StoreId(Uuid::from_u128(3));
        let closed = Closed::open_folder(&folder.join("replica"), None, owner, store, options).unwrap();
        let nonce = Uuid::from_u128(u128::from(seed) + 1);
        let (store, recovered) = closed.with_ssd(Arc::new(ssd)).open_alone(nonce).unwrap();
        report("end recovery");

        let (work, jobs) = sync_channel::<Background>(1);
        let (sender, ended) = sync_channel(1);
        std::thread::spawn(move || {
            for job in jobs {
                job();
                if moving.swap(false, Ordering::AcqRel) {
                    report("end move");
                }
                sender.send(()).unwrap();
            }
        });
        let draw = SplitMix(seed);
        let done = Progress::default();
        let mut worker =
            Self { store, draw, done, next: [0; 3], now: Time(0), work, ended, working: false, refused: 0 };
        worker.replay(&recovered);
        worker.compare(&recovered, reported);
        worker
    }

    /// Rebuilds the worker's state from the recovered log.
    fn replay(&mut self, recovered: &Recovered) {
        if let Some((upto, state)) = &recovered.checkpoint {
            let text = std::str::from_utf8(state).unwrap();
            let (reported, padding) = text.split_once('\n').unwrap();
            assert!(padding.bytes().all(|byte| byte == b'.'), "the padding of a checkpoint");
            self.done = Progress::parse(reported);
            assert_eq!(self.done.lsn, upto.0);
        }
        for entry in &recovered.entries {
            assert_eq!(entry.lsn.0, self.done.lsn + 1, "the log has no gaps");
            self.done.lsn = entry.lsn.0;
            match &entry.body {
                Body::Assign(assigns) => {
                    // The assigns of one entry are grouped by color; together they cover the next seqs.
                    let mut seqs: Vec<u64> =
                        assigns.iter().flat_map(|assign| assign.each().map(|(token, _)| token.seq)).collect();
                    seqs.sort_unstable();
                    for seq in seqs {
                        assert_eq!(seq, self.done.assigned + 1, "numbers are assigned in the order of the seqs");
                        self.done.assigned = seq;
                    }
                }
                Body::Trim { color, upto } => {
                    self.done.trimmed[color.0 as usize - 1] = upto.counter() + 1;
                    self.store.trim(*color, *upto);
                }
                other => panic!("{other:?} was never written"),
            }
        }
        self.done.staged = self.done.assigned + recovered.staged.len() as u64;
        for seq in 1..=self.done.assigned {
            self.next[color_of(seq) as usize - 1] += records_of(seq);
        }
    }

    fn compare(&mut self, recovered: &Recovered, reported: Progress) {
        let done = self.done;
        let kept = done.staged >= reported.staged && done.assigned >= reported.assigned && done.lsn >= reported.lsn;
        assert!(kept, "reported: {reported:?}, found: {done:?}");
        let trimmed = done.trimmed.iter().zip(reported.trimmed).all(|(done, reported)| *done >= reported);
        assert!(trimmed, "a trim was lost: reported: {reported:?}, found: {done:?}");

        let mut waiting: Vec<u64> = recovered.staged.iter().map(|staged| staged.token.seq).collect();
        waiting.sort_unstable();
        assert!(waiting.iter().copied().eq(done.assigned + 1..=done.staged), "staged: {waiting:?}, found: {done:?}");
        for seq in waiting {
            let found = self.store.read_staged(token(seq)).unwrap();
            assert_eq!(found.as_ref(), Some(&append(seq)), "the staged append {seq}");
        }

        for color in 1..=COLORS {
            let trimmed = done.trimmed[color as usize - 1];
            let mut found = Vec::new();
            self.store.read_through(Query::new(Color(color), SeqNum::MIN..SeqNum::MAX), &mut found).unwrap();
            let mut found = found.into_iter();
            let mut counter = 0;
            for seq in (1..=done.assigned).filter(|seq| color_of(*seq) == color) {
                for index in 0..records_of(seq) {
                    if counter >= trimmed {
                        let (at, record) = found.next().unwrap_or_else(|| panic!("{color}/{counter} is missing"));
                        assert_eq!(at, number(counter), "of color {color}");
                        assert_eq!(record.payload(), &payload(seq, index)[..], "the bytes of {color}/{counter}");
                    }
                    counter += 1;
                }
            }
            let more: Vec<SeqNum> = found.map(|(number, _)| number).collect();
            assert!(more.is_empty(), "color {color} ends at {counter}, found extra records: {more:?}");
        }
    }

    fn below(&mut self, n: u64) -> u64 {
        self.draw.draw() % n
    }

    /// Makes the progress durable, and reports it.
    fn fence(&mut self) {
        let fence = self.store.fence().unwrap();
        self.store.wait(fence).unwrap();
        report(&format!("durable {}", self.done.line()));
    }

    fn entry(&mut self, body: Body) {
        let lsn = Lsn(self.done.lsn + 1);
        self.store.append(&Entry { lsn, epoch: Epoch(1), body }).unwrap();
        self.done.lsn = lsn.0;
    }

    fn stage(&mut self) {
        match self.store.stage(&append(self.done.staged + 1)) {
            Ok(()) => {
                self.done.staged += 1;
                self.refused = 0;
            }
            Err(StoreError::Full { .. }) => {
                self.refused += 1;
                assert!(self.refused < 10_000, "the store never frees space: {:?}", self.store.usage());
                self.free_space();
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Frees space by numbering appends, checkpointing, and waiting for the running move.
    fn free_space(&mut self) {
        self.assign();
        self.fence();
        if self.store.checkpoint_wanted() {
            self.checkpoint(100);
        }
        self.background();
        if self.working {
            self.ended.recv().unwrap();
            self.working = false;
            self.background();
        }
    }

    fn assign(&mut self) {
        let upto = (self.done.assigned + 1 + self.below(12)).min(self.done.staged);
        let mut assigns = Vec::new();
        for seq in self.done.assigned + 1..=upto {
            let color = color_of(seq);
            let records = records_of(seq);
            let next = &mut self.next[color as usize - 1];
            push_assign(&mut assigns, Assign::one(token(seq), Color(color), number(*next), records));
            *next += records;
        }
        if !assigns.is_empty() {
            self.entry(Body::Assign(assigns));
            self.done.assigned = upto;
        }
    }

    /// Trims a color, to keep the comparison small.
    fn trim(&mut self) {
        let color = self.below(COLORS);
        let upto = self.next[color as usize].saturating_sub(500 + self.below(1000) as u32);
        if upto > self.done.trimmed[color as usize] {
            let color_id = Color(color + 1);
            let last = number(upto - 1);
            self.entry(Body::Trim { color: color_id, upto: last });
            self.fence();
            // Record the trim only now that its entry is durable.
            self.done.trimmed[color as usize] = upto;
            self.store.trim(color_id, last);
            report(&format!("durable {}", self.done.line()));
        }
    }

    fn checkpoint(&mut self, padding: u64) {
        // The checkpoint's state must be committed.
        self.fence();
        let state = format!("{}\n{:.<2$}", self.done.line(), "", padding as usize);
        report("begin checkpoint");
        match self.store.checkpoint(Lsn(self.done.lsn), state.as_bytes()) {
            Ok(()) => {
                let fence = self.store.fence().unwrap();
                self.store.wait(fence).unwrap();
            }
            Err(StoreError::Full { .. }) => {}
            Err(error) => panic!("{error}"),
        }
        report("end checkpoint");
    }

    fn background(&mut self) {
        if self.working && self.ended.try_recv().is_ok() {
            self.working = false;
        }
        if !self.working
            && let Some(work) = self.store.background(self.now, Lsn(self.done.lsn)).unwrap()
        {
            self.working = true;
            self.work.send(work).unwrap();
        }
    }

    fn run(mut self, class: Class) {
        loop {
            for _ in 0..self.below(10) {
                self.stage();
            }
            if self.below(3) > 0 {
                self.assign();
            }
            self.fence();
            if self.below(10) == 0 {
                self.trim();
            }
            let interval = if class == Class::Checkpoint { 1 } else { 60 };
            // A checkpoint that the store did not ask for must not take the space kept for one that it does.
            let usage = self.store.usage();
            let has_space = usage.used_bytes + 6 * SEGMENT <= SEGMENTS * SEGMENT;
            if self.store.checkpoint_wanted() || has_space && self.below(interval) == 0 {
                // The store reserves space for a checkpoint about as large as the last.
                let padding = if has_space { self.below(SEGMENT / 2) } else { 100 };
                self.checkpoint(padding);
            }
            if self.below(20) == 0 {
                // Trimmed space is reclaimed once a second.
                self.now = self.now.after(1_000_001);
            }
            self.background();
        }
    }
}

/// The entry point of the child processes. Does nothing when run as a test.
#[test]
fn child() {
    let Some(folder) = std::env::var_os(FOLDER) else { return };
    let reported = Progress::parse(&std::env::var(PROGRESS).unwrap());
    let class = std::env::var(CLASS).unwrap();
    let class = CLASSES.into_iter().find(|known| known.name() == class).unwrap();
    let worker = Worker::open(Path::new(&folder), reported, std::env::var(SEED).unwrap().parse().unwrap());
    report("compared");
    worker.run(class);
}

/// The parent's side of one process.
struct ChildProcess {
    process: Child,
    lines: io::Lines<BufReader<ChildStdout>>,
    reported: Progress,
    /// The activities that were in progress at its last line.
    within: Vec<String>,
    compared: bool,
}

impl ChildProcess {
    fn start(folder: &Path, reported: Progress, class: Class, seed: u64) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "kill::child", "--nocapture", "--test-threads", "1"]).stdout(Stdio::piped());
        command.env(FOLDER, folder).env(PROGRESS, reported.line()).env(CLASS, class.name()).env(SEED, seed.to_string());
        let mut process = command.spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines, reported, within: Vec::new(), compared: false }
    }

    /// Processes one line. Returns `None` at the end of the output.
    fn next(&mut self) -> Option<String> {
        loop {
            let line = self.lines.next()?.unwrap();
            // Lines of the test harness have no marker.
            let Some((_, line)) = line.split_once('@') else { continue };
            match line.split_once(' ') {
                Some(("durable", reported)) => self.reported = Progress::parse(reported),
                Some(("begin", what)) => self.within.push(what.to_owned()),
                Some(("end", what)) => self.within.retain(|within| within != what),
                _ => self.compared |= line == "compared",
            }
            return Some(line.to_owned());
        }
    }

    fn wait_for(&mut self, wanted: &str) {
        while let Some(line) = self.next() {
            if line == wanted {
                return;
            }
        }
        panic!("the process exited before it reported `{wanted}`: {}", self.process.wait().unwrap());
    }

    /// Kills the process. Returns its reported progress and the activity that was interrupted.
    fn kill(mut self) -> (Progress, Option<Class>) {
        self.process.kill().unwrap();
        let status = self.process.wait().unwrap();
        while self.next().is_some() {}
        assert_eq!(status.code(), None, "the process exited by itself, with {status}");
        let within = |class: Class| self.within.iter().any(|within| within == class.name());
        let found = [Class::Recovery, Class::Move, Class::Checkpoint].into_iter().find(|class| within(*class));
        (self.reported, found.or(self.compared.then_some(Class::Append)))
    }
}

/// Kills processes that work on the store in `folder`, until each class was hit often enough and something was trimmed.
fn kills(medium: &str, folder: &Path, kind: DeviceKind, seed: u64) {
    std::fs::create_dir(folder.join("ssd")).unwrap();
    std::fs::create_dir(folder.join("replica")).unwrap();
    assert_eq!(flexlog_storage_pm::device::device_for(&folder.join("replica")).unwrap(), kind);
    let mut draw = SplitMix(seed);
    let mut reported = Progress::default();
    let mut hits = [0; CLASSES.len()];
    let mut elsewhere = 0;
    for kill in 0.. {
        // On a busy disk the processes append little before they die, and a color is trimmed only once it is long.
        if kill >= KILLS
            && hits.iter().all(|hits| *hits >= KILLS_PER_CLASS)
            && reported.trimmed.iter().any(|trimmed| *trimmed > 0)
        {
            break;
        }
        assert!(kill < MAX_KILLS, "{medium}: {kill} kills, and only {hits:?} of {CLASSES:?}, or no trim: {reported:?}");
        let class = CLASSES.into_iter().min_by_key(|class| hits[*class as usize]).unwrap();
        let mut child_process = ChildProcess::start(folder, reported, class, draw.draw());
        // The longest delay is 2 to this power, in microseconds.
        let longest = match class {
            Class::Recovery => 14,
            Class::Move | Class::Checkpoint => 10,
            Class::Append => 15,
        };
        match class {
            Class::Append => child_process.wait_for("compared"),
            Class::Recovery => child_process.wait_for("begin recovery"),
            Class::Move | Class::Checkpoint => {
                child_process.wait_for("compared");
                for _ in 0..1 + draw.draw() % 3 {
                    child_process.wait_for(&format!("begin {}", class.name()));
                }
            }
        }
        let bits = draw.draw() % (longest + 1);
        std::thread::sleep(Duration::from_micros(draw.draw() % (1 << bits)));
        let found;
        (reported, found) = child_process.kill();
        match found {
            Some(class) => hits[class as usize] += 1,
            None => elsewhere += 1,
        }
    }
    // Run one more process, to check what the last kill left.
    let mut last = ChildProcess::start(folder, reported, Class::Append, draw.draw());
    last.wait_for("compared");
    last.kill();
    let each: Vec<String> = CLASSES.iter().map(|class| format!("{} {}", hits[*class as usize], class.name())).collect();
    let summary = format!("kills on {medium}: {}, {elsewhere} elsewhere; at the end {reported:?}\n", each.join(", "));
    io::stderr().write_all(summary.as_bytes()).unwrap();
}

#[test]
fn killed_on_tmpfs() {
    let folder = tempfile::tempdir_in("/dev/shm").expect("this test needs a tmpfs at /dev/shm");
    kills("tmpfs", folder.path(), DeviceKind::Mmap, 1);
}

#[test]
fn killed_on_disk() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    kills("disk", folder.path(), DeviceKind::File, 2);
}
