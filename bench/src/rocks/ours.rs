//! Our store as it is measured: one for each thread, or one that all threads share with a fence for all that waits.
//!
//! A store keeps all records, as RocksDB does. Another thread moves the older ones to SSD files on the same medium, and
//! appends wait for it when the area is full.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_protocol::media::{FenceId, LogStore, Query, Room};
use flexlog_protocol::{Color, Record, SeqNum};
use flexlog_storage_pm::Options;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::cell::{Cell, Client};
use crate::Outcome;
use crate::stores::{Log, number, open_tiered, payload, pool, prefaulted};

/// The memory for records that were read from files, of all stores of a row together.
pub(super) const CACHE_BYTES: u64 = 256 << 20;
/// The segments of an area. Moves begin at half of them, which is twice the size of RocksDB's memtable.
const SEGMENTS: u64 = 16;
/// Records that share a fence before the first slice.
const BEFORE_GROUP: u64 = 1024;
/// Bytes of records between two checks for background work.
const CHECK_BYTES: usize = 256 << 10;

/// A store, and the thread of its background job.
struct Tiered {
    log: Log,
    job: Option<JoinHandle<()>>,
    unchecked_bytes: usize,
}

impl Tiered {
    fn open(folder: &Path, cache_bytes: u64) -> Outcome<Self> {
        let options = Options { cache_bytes, ..prefaulted(SEGMENTS) };
        let ssd = folder.join("ssd");
        std::fs::create_dir_all(&ssd)?;
        let store = open_tiered(&folder.join("area"), &ssd, options)?;
        Ok(Self { log: Log::new(store), job: None, unchecked_bytes: 0 })
    }

    /// Starts the next job if the last has ended, and waits for jobs while the area lacks space.
    fn make_space(&mut self) -> Outcome<()> {
        self.unchecked_bytes = 0;
        loop {
            self.log.checkpoint_if_wanted()?;
            if self.job.as_ref().is_none_or(JoinHandle::is_finished) {
                self.job = self.log.next_job()?.map(std::thread::spawn);
            }
            match self.log.store.room() {
                Room::Enough => return Ok(()),
                Room::Soon => self.log.fence()?,
                Room::None => return Err("the store's medium is full: use fewer or shorter slices".into()),
            }
            if let Some(job) = self.job.take() {
                job.join().map_err(|_| "a job of the store panicked")?;
            }
        }
    }
}

impl Drop for Tiered {
    fn drop(&mut self) {
        if let Some(job) = self.job.take() {
            let _ = job.join();
        }
    }
}

/// One thread's records in a store.
struct Stream {
    color: Color,
    pool: &'static [u8],
    size: usize,
    next: u64,
    found: Vec<(SeqNum, Record)>,
}

impl Stream {
    fn new(nth: usize, cell: Cell) -> Self {
        Self { color: Color(nth as u64 + 1), pool: pool(), size: cell.size, next: 0, found: Vec::with_capacity(1) }
    }

    /// Stages the next record and gives it its number.
    #[inline]
    fn put(&mut self, tiered: &mut Tiered) -> Outcome<()> {
        tiered.unchecked_bytes += self.size;
        if tiered.unchecked_bytes >= CHECK_BYTES {
            tiered.make_space()?;
        }
        let log = &mut tiered.log;
        log.stage(self.color, self.next, Bytes::from_static(payload(self.pool, self.next, self.size)))?;
        log.assign(self.color, self.next, 1)?;
        self.next += 1;
        Ok(())
    }

    fn put_before(&mut self, tiered: &mut Tiered, cell: Cell) -> Outcome<()> {
        for record in 1..=cell.before() {
            self.put(tiered)?;
            if record % BEFORE_GROUP == 0 {
                tiered.log.fence()?;
            }
        }
        tiered.log.fence()
    }

    #[inline]
    fn read(&mut self, log: &Log, drawn: u64, compare: bool) -> Outcome<()> {
        let record = drawn % self.next;
        self.found.clear();
        log.store.read_through(
            Query::new(self.color, number(record)..number(record + 1)).limit(1, usize::MAX),
            &mut self.found,
        )?;
        let [(_, found)] = &self.found[..] else {
            return Err(format!("the store lost the record {}/{}", self.color, number(record)).into());
        };
        let found = found.payload();
        if found.len() != self.size || compare && found != payload(self.pool, record, self.size) {
            return Err(format!("the store changed the record {}/{}", self.color, number(record)).into());
        }
        black_box(found);
        Ok(())
    }
}

/// A store that one thread has for itself.
pub(super) struct OwnStore {
    tiered: Tiered,
    stream: Stream,
}

impl OwnStore {
    pub(super) fn new(folder: &Path, nth: usize, cell: Cell) -> Outcome<Self> {
        let mut tiered = Tiered::open(folder, CACHE_BYTES / cell.threads as u64)?;
        let mut stream = Stream::new(nth, cell);
        stream.put_before(&mut tiered, cell)?;
        Ok(Self { tiered, stream })
    }
}

impl Client for OwnStore {
    #[inline]
    fn append(&mut self) -> Outcome<()> {
        self.stream.put(&mut self.tiered)?;
        self.tiered.log.fence()
    }

    #[inline]
    fn read(&mut self, drawn: u64, compare: bool) -> Outcome<()> {
        self.stream.read(&self.tiered.log, drawn, compare)
    }
}

/// Told each time a fence is done.
#[derive(Default)]
struct Bell {
    rung: Mutex<u64>,
    changed: Condvar,
}

impl Bell {
    fn ring(&self) {
        *self.rung.lock() += 1;
        self.changed.notify_all();
    }

    /// Waits until it was rung once more than `seen`.
    fn wait(&self, seen: u64) {
        self.changed.wait_while(&mut self.rung.lock(), |rung| *rung == seen);
    }
}

struct Shared {
    tiered: Tiered,
    /// Records put so far, how many of them the fence under way covers, and how many are durable.
    put: u64,
    covered: u64,
    durable: u64,
    fence: FenceId,
    /// A thread is about to start the next fence.
    gathering: bool,
}

/// A store on a disk that all threads share. A waiting thread that finds no fence under way starts one for all that was
/// put. It can first wait briefly for the threads that the last fence released: otherwise some of the threads wait for
/// the fence of the others.
pub(super) struct SharedStore {
    shared: Mutex<Shared>,
    bell: Arc<Bell>,
    threads: u64,
    gather: Duration,
}

impl SharedStore {
    /// One that waits this long for all threads before a fence.
    pub(super) fn new(folder: &Path, cell: Cell, gather: Duration) -> Outcome<Self> {
        let mut tiered = Tiered::open(folder, CACHE_BYTES)?;
        let bell = Arc::new(Bell::default());
        let ringing = Arc::clone(&bell);
        tiered.log.store.on_fenced(Box::new(move || ringing.ring()));
        let shared = Shared { tiered, put: 0, covered: 0, durable: 0, fence: FenceId(0), gathering: false };
        Ok(Self { shared: Mutex::new(shared), bell, threads: cell.threads as u64, gather })
    }

    /// Lets others put their records, until all threads did or it was long enough.
    fn gather<'a>(&'a self, mut shared: MutexGuard<'a, Shared>) -> MutexGuard<'a, Shared> {
        shared.gathering = true;
        let began = Instant::now();
        while shared.put - shared.durable < self.threads && began.elapsed() < self.gather {
            drop(shared);
            std::thread::yield_now();
            shared = self.shared.lock();
        }
        shared.gathering = false;
        shared
    }
}

/// One thread's records in a store that it shares.
pub(super) struct SharedClient<'a> {
    store: &'a SharedStore,
    stream: Stream,
}

impl<'a> SharedClient<'a> {
    pub(super) fn new(store: &'a SharedStore, nth: usize, cell: Cell) -> Outcome<Self> {
        let mut stream = Stream::new(nth, cell);
        stream.put_before(&mut store.shared.lock().tiered, cell)?;
        Ok(Self { store, stream })
    }
}

impl Client for SharedClient<'_> {
    fn append(&mut self) -> Outcome<()> {
        let mut mine = None;
        loop {
            let seen = *self.store.bell.rung.lock();
            let mut shared = self.store.shared.lock();
            let mine = match mine {
                Some(mine) => mine,
                None => {
                    self.stream.put(&mut shared.tiered)?;
                    shared.put += 1;
                    *mine.insert(shared.put)
                }
            };
            if shared.tiered.log.store.fenced()? >= shared.fence {
                shared.durable = shared.covered;
            }
            if shared.durable >= mine {
                return Ok(());
            }
            // A thread whose record the last fence did not cover is here or about to be: the bell woke it.
            if shared.durable == shared.covered && !shared.gathering {
                shared = self.store.gather(shared);
                shared.covered = shared.put;
                shared.fence = shared.tiered.log.store.fence()?;
            }
            drop(shared);
            self.store.bell.wait(seen);
        }
    }

    fn read(&mut self, drawn: u64, compare: bool) -> Outcome<()> {
        self.stream.read(&self.store.shared.lock().tiered.log, drawn, compare)
    }
}
