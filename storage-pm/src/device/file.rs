//! The `file` device: an area on any disk.
//!
//! `write` only copies into a queue; `fence` hands the queue to the device's one worker, which writes it out in order,
//! merges adjacent writes, and ends with one fdatasync. The caller never waits for the disk. Reads check the queue and
//! the worker's current batch before the file, which they reach through a mapping as long as that works.
//!
//! Waking the worker and being woken by it adds a quarter to a fast sync. So `wait` writes a batch itself if the worker
//! has not taken it, and `fence` does not wake the worker for a caller that has waited at once the last time. In case
//! that caller does not wait now, the worker polls.
//!
//! An error of the worker is final: after a failed fdatasync the disk's content is unknown. The exception is a full
//! disk: the worker waits for space, and then writes the whole batch again. Even allocated ranges can lack space on
//! copy-on-write file systems (btrfs, also with `nocow` once there is a snapshot) and thin volumes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use flexlog_protocol::disk;
use flexlog_protocol::disk::space::write_zeros;
use flexlog_protocol::media::{AreaReader, Device, FenceId};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{FallocateFlags, fallocate};

use super::bad_blocks::{self, is_bad_block};
use super::mmap::ReadMap;
use super::space::{allocate, fill_holes, leaves_reserve, write_in_place};
use super::spacing::Spacing;
use super::{AreaFile, Failure, FsKind, fs_kind};
use crate::layout::is_zero;
use crate::log::is_full;

/// Queued writes in order. A run is one contiguous range, whose data is in `bytes`.
#[derive(Debug, Default)]
struct Batch {
    runs: Vec<Run>,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    at: u64,
    start: usize,
    len: usize,
}

impl Run {
    fn end(&self) -> u64 {
        self.at + self.len as u64
    }
}

/// The interval between retries on a full disk.
const FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A call that follows another within this time has not waited for anything, such as a client.
const AT_ONCE: Duration = Duration::from_micros(50);
/// How often the worker looks for a batch that was left for `wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum preallocation. The worker allocates as much beyond the device's length as was written since the opening,
/// so that growing does not wait for the disk. This does not extend the file, or the next opening would take it for
/// part of the area.
const MAX_PREALLOCATION: u64 = 32 << 20;
/// How far ahead of small batches the worker writes zeros. The first sync of an allocated block also has to write the
/// file's extents, which makes it a quarter slower. Larger batches share that cost, and are not written twice.
const ZEROED_AHEAD: u64 = 256 << 10;
const SMALL_BATCH_BYTES: usize = 32 << 10;
/// A batch buffer larger than this is not reused.
const MAX_REUSED_BYTES: usize = 16 << 20;
/// Longer reads use a system call, which costs less than the page faults of a mapping.
const MAX_MAPPED_READ: usize = 64 << 10;
/// The most failed reads that are remembered. A later read finds the other bad blocks again.
const MAX_FAILED_READS: usize = 4096;

impl Batch {
    fn push(&mut self, at: u64, parts: &[&[u8]]) {
        // The log pads its writes to whole lines and continues within the padding, so a write may overlap the last run.
        let extends_last = self.runs.last().is_some_and(|run| run.at <= at && at <= run.end());
        if !extends_last {
            self.runs.push(Run { at, start: self.bytes.len(), len: 0 });
        }
        let Some(run) = self.runs.last_mut() else { return };
        let mut offset = run.start + (at - run.at) as usize;
        for part in parts {
            let overlap = part.len().min(self.bytes.len() - offset);
            self.bytes[offset..offset + overlap].copy_from_slice(&part[..overlap]);
            self.bytes.extend_from_slice(&part[overlap..]);
            offset += part.len();
        }
        run.len = self.bytes.len() - run.start;
    }

    /// Copies this batch's writes over the overlapping parts of `into`.
    fn overlay(&self, at: u64, into: &mut [u8]) {
        let end = at + into.len() as u64;
        for run in &self.runs {
            let from = run.at.max(at);
            let to = run.end().min(end);
            if from < to {
                let start = run.start + (from - run.at) as usize;
                let bytes = &self.bytes[start..start + (to - from) as usize];
                into[(from - at) as usize..(to - at) as usize].copy_from_slice(bytes);
            }
        }
    }

    fn recycle(&mut self) {
        if self.bytes.capacity() > MAX_REUSED_BYTES {
            *self = Self::default();
        }
        self.runs.clear();
        self.bytes.clear();
    }
}

type Wake = Arc<dyn Fn() + Send + Sync>;

/// A fenced batch.
struct Job {
    fence: u64,
    batch: Arc<Batch>,
    /// Whether it was written during the previous fence.
    was_waiting: bool,
}

#[derive(Default)]
struct WorkerState {
    job: Option<Job>,
    /// A job was left for `wait` since the worker last looked.
    should_poll: bool,
    /// The worker will look for a job without being woken.
    is_polling: bool,
    stop: bool,
    error: Failure,
    /// The disk has no space for the worker's current batch.
    full: bool,
    wake: Option<Wake>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<WorkerState>,
    /// Signals a job or a stop request to the worker.
    changed: Condvar,
    /// Signals a finished job to `wait`.
    finished: Condvar,
    done: AtomicU64,
    failed: AtomicBool,
    /// The device's length.
    len: AtomicU64,
    /// The allocated length of the file.
    allocated: AtomicU64,
    /// `None` if the file cannot be mapped, or the mapping was abandoned.
    map: Mutex<Option<ReadMap>>,
}

impl Shared {
    /// Reads through the mapping, and returns whether that worked. If not, a system call will report the cause.
    fn read_mapped(&self, at: u64, into: &mut [u8]) -> bool {
        let mut map = self.map.lock();
        map.take_if(|map| !map.copy(at, into));
        map.is_some()
    }

    fn check(&self) -> io::Result<()> {
        if self.failed.load(Ordering::Acquire) { self.state.lock().error.check() } else { Ok(()) }
    }
}

/// A device that keeps its area in a file on any disk, and writes it on a worker thread.
pub struct FileDevice {
    area: AreaFile,
    queue: Batch,
    in_flight: Option<Arc<Batch>>,
    spare: Batch,
    is_dax: bool,
    /// The reads that have met a bad block, until the store takes them.
    failed_reads: Mutex<Vec<Range<u64>>>,
    started: u64,
    /// When the last fence was started, until the caller waits for it.
    started_at: Option<Instant>,
    /// Whether the caller has waited for the last fence at once.
    has_waited: bool,
    /// When the caller learned that the last fence was complete, unless it has waited for that.
    completed_at: Option<Instant>,
    writer: Arc<Mutex<Writer>>,
    shared: Arc<Shared>,
    worker: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for FileDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileDevice").field("area", &self.area).finish_non_exhaustive()
    }
}

impl FileDevice {
    /// Opens or creates the area at `path`, which may grow to `limit` bytes, and starts the worker.
    ///
    /// # Errors
    /// Those of the file system, and of starting a thread.
    pub fn open(path: &Path, limit: u64) -> io::Result<Self> {
        let area = AreaFile::open(path)?;
        let is_dax = fs_kind(&area.file)? == FsKind::Dax;
        let len = area.len;
        if len == 0 {
            write_in_place(&area.file);
        } else {
            fill_holes(&area.file, len)?;
        }
        let map = Mutex::new(ReadMap::new(&area, limit).ok());
        let shared = Arc::new(Shared { len: len.into(), allocated: len.into(), map, ..Shared::default() });
        let writer = Arc::new(Mutex::new(Writer { area: area.clone(), limit, written: 0, zeroed: 0 }));
        let worker = {
            let writer = Arc::clone(&writer);
            let shared = Arc::clone(&shared);
            std::thread::Builder::new().name("flexlog-disk".to_owned()).spawn(move || run_worker(&writer, &shared))?
        };
        Ok(Self {
            area,
            queue: Batch::default(),
            in_flight: None,
            spare: Batch::default(),
            is_dax,
            failed_reads: Mutex::default(),
            started: 0,
            started_at: None,
            has_waited: false,
            completed_at: None,
            writer,
            shared,
            worker: Some(worker),
        })
    }

    #[cold]
    fn note_failed_read(&self, range: Range<u64>, error: &io::Error) {
        let mut failed = self.failed_reads.lock();
        if is_bad_block(error) && failed.len() < MAX_FAILED_READS {
            failed.push(range);
        }
    }

    fn recycle_batch(&mut self) {
        if let Some(mut batch) = self.in_flight.take().and_then(Arc::into_inner) {
            batch.recycle();
            self.spare = batch;
        }
    }
}

impl Device for FileDevice {
    fn describe(&self) -> String {
        let full = if self.shared.state.lock().full { ", which is full: writes wait for room" } else { "" };
        let medium = if self.is_dax { "a DAX file system" } else { "a disk" };
        format!("file on {medium} (fdatasync){full}")
    }

    fn len(&self) -> u64 {
        self.area.len
    }

    fn leaves_reserve(&self, len: u64) -> bool {
        leaves_reserve(&self.area.file, self.shared.allocated.load(Ordering::Acquire), len)
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        if len > self.area.len {
            let allocated = self.shared.allocated.load(Ordering::Acquire);
            if len > allocated {
                // Otherwise growing a truncated file would refill it with zeros unnoticed.
                self.check_medium()?;
                allocate(&self.area.file, allocated, len)?;
                self.shared.allocated.fetch_max(len, Ordering::AcqRel);
            } else {
                self.area.file.set_len(len)?;
            }
            self.area.len = len;
            self.shared.len.store(len, Ordering::Release);
        }
        Ok(())
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.area.check(at, parts.iter().map(|part| part.len()).sum())?;
        self.queue.push(at, parts);
        Ok(())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        self.shared.check()?;
        if self.shared.done.load(Ordering::Acquire) < self.started {
            // Unreachable for a caller that follows the contract, which allows one fence in flight.
            self.wait(FenceId(self.started))?;
        }
        self.recycle_batch();
        let batch = Arc::new(std::mem::replace(&mut self.queue, std::mem::take(&mut self.spare)));
        self.started += 1;
        self.in_flight = Some(Arc::clone(&batch));
        // The log buffers small writes until a fence, so only the fence's time shows when they were made.
        let was_waiting = self.completed_at.take().is_some_and(|at| at.elapsed() < AT_ONCE);
        let mut state = self.shared.state.lock();
        state.job = Some(Job { fence: self.started, batch, was_waiting });
        state.should_poll = std::mem::take(&mut self.has_waited) && state.wake.is_none();
        let is_left_for_wait = state.should_poll && state.is_polling;
        drop(state);
        if !is_left_for_wait {
            self.shared.changed.notify_all();
        }
        self.started_at = Some(Instant::now());
        Ok(FenceId(self.started))
    }

    fn fenced(&mut self) -> io::Result<FenceId> {
        self.shared.check()?;
        let done = self.shared.done.load(Ordering::Acquire);
        if done == self.started && self.in_flight.is_some() {
            self.completed_at = self.started_at.map(|_| Instant::now());
            self.recycle_batch();
        }
        Ok(FenceId(done))
    }

    fn wait(&mut self, fence: FenceId) -> io::Result<()> {
        if let Some(at) = self.started_at.take_if(|_| fence.0 >= self.started) {
            self.has_waited = at.elapsed() < AT_ONCE;
        }
        let job = self.shared.state.lock().job.take_if(|job| job.fence <= fence.0);
        if let Some(job) = job {
            self.writer.lock().execute(job, &self.shared);
        }
        let mut state = self.shared.state.lock();
        while self.shared.done.load(Ordering::Acquire) < fence.0.min(self.started)
            && !self.shared.failed.load(Ordering::Acquire)
        {
            self.shared.finished.wait(&mut state);
        }
        drop(state);
        self.shared.check()
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        // The worker is idle, because this precedes the first write.
        disk::drop_caches(&self.area.file)
    }

    fn check_medium(&self) -> io::Result<()> {
        self.area.check_medium()
    }

    #[inline]
    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        std::mem::take(self.failed_reads.get_mut())
    }

    fn clear_bad_blocks(&mut self, range: Range<u64>) -> bool {
        // Otherwise a truncated file would be refilled with zeros unnoticed. The next fence syncs the new blocks.
        self.check_medium().and_then(|()| bad_blocks::clear(&self.area.file, range, |_| false)).is_ok()
    }

    fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        self.shared.state.lock().wake = Some(wake.into());
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.area.check(at, into.len())?;
        if into.len() > MAX_MAPPED_READ || !self.shared.read_mapped(at, into) {
            let range = at..at + into.len() as u64;
            self.area.file.read_exact_at(into, at).inspect_err(|error| self.note_failed_read(range, error))?;
        }
        if let Some(batch) = &self.in_flight {
            batch.overlay(at, into);
        }
        self.queue.overlay(at, into);
        Ok(())
    }

    fn is_blank(&self, at: u64, len: u64) -> bool {
        let is_written_out = self.queue.runs.is_empty() && self.shared.done.load(Ordering::Acquire) == self.started;
        is_written_out && self.area.has_hole(at, len)
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        Ok(Arc::new(self.area.clone()))
    }
}

impl Drop for FileDevice {
    fn drop(&mut self) {
        self.shared.state.lock().stop = true;
        self.shared.changed.notify_all();
        if let Some(worker) = self.worker.take() {
            // The worker exits after its current job, and does not panic.
            let _ = worker.join();
        }
    }
}

fn run_worker(writer: &Mutex<Writer>, shared: &Shared) {
    let origin = Instant::now();
    let mut spacing = Spacing::default();
    while let Some(job) = next_job(shared) {
        let bytes = job.batch.bytes.len();
        let delay = spacing.delay(origin.elapsed(), bytes, job.was_waiting);
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        let start = origin.elapsed();
        writer.lock().execute(job, shared);
        let end = origin.elapsed();
        spacing.synced(end, end - start, bytes);
    }
}

/// Waits for a job; `None` once the device is dropped.
fn next_job(shared: &Shared) -> Option<Job> {
    let mut state = shared.state.lock();
    while state.job.is_none() && !state.stop {
        state.is_polling = std::mem::take(&mut state.should_poll);
        if state.is_polling {
            shared.changed.wait_for(&mut state, POLL_INTERVAL);
        } else {
            shared.changed.wait(&mut state);
        }
    }
    state.job.take()
}

/// Makes all writes to the file, for one thread at a time.
struct Writer {
    area: AreaFile,
    limit: u64,
    /// The bytes written since the opening.
    written: u64,
    /// The last result of [`zero_ahead`].
    zeroed: u64,
}

impl Writer {
    /// Writes and syncs a batch, reports the result, and prepares the file for the next.
    fn execute(&mut self, Job { fence, batch, .. }: Job, shared: &Shared) {
        let area = &mut self.area;
        self.written += batch.bytes.len() as u64;
        let result = write_when_possible(&area.file, &batch, shared, &area.path);
        let small_end = batch.runs.last().filter(|_| batch.bytes.len() <= SMALL_BATCH_BYTES).map(Run::end);
        // Release the batch before reporting the fence, so that its memory can be reused.
        drop(batch);
        let wake = {
            let mut state = shared.state.lock();
            match &result {
                Ok(()) => shared.done.store(fence, Ordering::Release),
                Err(error) => {
                    state.error.note(error.kind(), format!("{}: {error}", area.path.display()));
                    shared.failed.store(true, Ordering::Release);
                }
            }
            state.wake.clone()
        };
        shared.finished.notify_all();
        if let Some(wake) = wake {
            wake();
        }
        if result.is_err() {
            return;
        }
        area.len = shared.len.load(Ordering::Acquire);
        allocate_ahead(area, shared, self.limit, self.written.min(MAX_PREALLOCATION));
        if let Some(end) = small_end {
            self.zeroed = zero_ahead(area, end, self.zeroed);
        }
    }
}

/// Writes zeros over the unwritten blocks after `end`, where the log continues, unless enough of them are written.
/// `zeroed` is the result of the last call: the end of the range that it examined.
fn zero_ahead(area: &AreaFile, end: u64, zeroed: u64) -> u64 {
    let is_near = (end..=end + 2 * ZEROED_AHEAD).contains(&zeroed);
    if is_near && zeroed - end >= SMALL_BATCH_BYTES as u64 {
        return zeroed;
    }
    let from = if is_near { zeroed } else { end.next_multiple_of(4096) };
    let to = from + ZEROED_AHEAD;
    // Unwritten blocks are no hole once read-ahead has cached them.
    let reads_zeros = |len: u64| {
        let mut bytes = vec![0; len as usize];
        area.file.read_exact_at(&mut bytes, from).is_ok() && is_zero(&bytes)
    };
    let is_blank = || area.has_hole(from, ZEROED_AHEAD) || reads_zeros(4096) && reads_zeros(ZEROED_AHEAD);
    // Only the `Writer` writes, so it stays blank. If the zeros fail, the next sync or the log's own write reports it.
    if to <= area.len && is_blank() && area.check_medium().is_ok() {
        let _ = write_zeros(&area.file, from, to);
    }
    to
}

fn allocate_ahead(area: &AreaFile, shared: &Shared, limit: u64, ahead: u64) {
    let allocated = shared.allocated.load(Ordering::Acquire);
    let wanted = (area.len + ahead).min(limit);
    if allocated < wanted && allocated < area.len + ahead / 2 && leaves_reserve(&area.file, allocated, wanted) {
        // If this fails, `grow` reports the error.
        let exists = area.check_medium().is_ok();
        if exists && fallocate(&area.file, FallocateFlags::KEEP_SIZE, allocated, wanted - allocated).is_ok() {
            shared.allocated.fetch_max(wanted, Ordering::AcqRel);
        }
    }
}

/// Writes a batch, waiting for space on a full disk as long as fences have a listener. They have none while the store
/// is opening, so a start never waits.
fn write_when_possible(file: &File, batch: &Batch, shared: &Shared, path: &Path) -> io::Result<()> {
    let mut result = write_out(file, batch);
    loop {
        let mut state = shared.state.lock();
        let waits = result.as_ref().is_err_and(is_full) && state.wake.is_some() && !state.stop;
        if waits != std::mem::replace(&mut state.full, waits) {
            let area = path.display().to_string();
            match &result {
                Err(error) => tracing::warn!(area, %error, "no room for what is written: it waits until there is some"),
                Ok(()) => tracing::info!(area, "there is room again"),
            }
        }
        if !waits {
            return result;
        }
        shared.changed.wait_for(&mut state, FULL_RETRY_INTERVAL);
        drop(state);
        // Mapped pages would stay in the cache.
        *shared.map.lock() = None;
        // Rewrite the whole batch, since the kernel may consider pages clean that were not written.
        result = disk::drop_caches(file).and_then(|()| write_out(file, batch));
    }
}

fn write_out(file: &File, batch: &Batch) -> io::Result<()> {
    for run in &batch.runs {
        let write = || file.write_all_at(&batch.bytes[run.start..run.start + run.len], run.at);
        match write() {
            // The kernel has to read a block of which only a part is written.
            Err(error) if is_bad_block(&error) && bad_blocks::clear(file, run.at..run.end(), |_| false)? > 0 => {
                write()?
            }
            result => result?,
        }
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A device that is durably filled with sevens.
    fn filled(folder: &Path) -> FileDevice {
        let mut device = FileDevice::open(&folder.join("area"), 1 << 20).unwrap();
        device.grow(1 << 17).unwrap();
        device.write(0, &[&[7; 1 << 17]]).unwrap();
        let fence = device.fence().unwrap();
        device.wait(fence).unwrap();
        device.fenced().unwrap();
        device
    }

    #[test]
    fn waiting_needs_no_worker() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut device = filled(folder.path());
        device.shared.state.lock().stop = true;
        device.shared.changed.notify_all();
        device.worker.take().unwrap().join().unwrap();
        device.write(0, &[b"new"]).unwrap();
        let fence = device.fence().unwrap();
        device.wait(fence).unwrap();
        assert_eq!(device.fenced().unwrap(), fence);
        assert!(std::fs::read(&device.area.path).unwrap().starts_with(b"new"));
    }

    #[test]
    fn a_fence_completes_if_the_expected_wait_does_not_come() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut device = filled(folder.path());
        for _ in 0..20 {
            device.has_waited = true;
            let fence = device.fence().unwrap();
            let Shared { state, finished, done, .. } = &*device.shared;
            let is_pending = |_: &mut WorkerState| done.load(Ordering::Acquire) < fence.0;
            assert!(!finished.wait_while_for(&mut state.lock(), is_pending, Duration::from_secs(60)).timed_out());
        }
    }

    #[test]
    fn zeros_are_written_only_over_unwritten_blocks() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut device = filled(folder.path());
        device.grow(1 << 20).unwrap();
        // The range after the first offset is partly written, and that after the second is not.
        for end in [100, 1 << 17] {
            zero_ahead(&device.area, end, 0);
        }
        let mut read = vec![1; 1 << 20];
        device.read(0, &mut read).unwrap();
        let (written, rest) = read.split_at(1 << 17);
        assert!(written.iter().all(|byte| *byte == 7) && rest.iter().all(|byte| *byte == 0));
    }

    #[test]
    fn data_after_a_page_of_zeros_is_not_zeroed() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let mut device = filled(folder.path());
        device.grow(1 << 20).unwrap();
        let last = (1 << 17) + ZEROED_AHEAD - 1;
        device.area.file.write_all_at(&[9], last).unwrap();
        zero_ahead(&device.area, 1 << 17, 0);
        let mut read = [0];
        device.read(last, &mut read).unwrap();
        assert_eq!(read, [9]);
    }

    #[test]
    fn a_missing_page_is_an_error_until_it_is_restored() {
        let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let device = filled(folder.path());
        let mut read = [0; 8];
        device.read(1 << 16, &mut read).unwrap();
        assert_eq!((read, device.shared.map.lock().is_some()), ([7; 8], true));
        device.area.file.set_len(4096).unwrap();
        assert_eq!(device.read(1 << 16, &mut read).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        device.area.file.write_all_at(&[8; 8], 1 << 16).unwrap();
        device.read(1 << 16, &mut read).unwrap();
        assert_eq!(read, [8; 8]);
    }

    #[test]
    fn adjacent_writes_merge_and_overwrite_padding() {
        let mut batch = Batch::default();
        batch.push(64, &[b"abc", b"de\0\0\0"]);
        batch.push(69, &[b"f", b"ghij"]);
        batch.push(66, &[b"C"]);
        batch.push(0, &[b"xy"]);
        batch.push(64, &[b"A"]);
        let runs: Vec<_> =
            batch.runs.iter().map(|run| (run.at, &batch.bytes[run.start..run.start + run.len])).collect();
        assert_eq!(runs, [(64, &b"abCdefghij"[..]), (0, b"xy"), (64, b"A")]);
        let mut seen = *b"................";
        batch.overlay(60, &mut seen);
        assert_eq!(&seen, b"....AbCdefghij..");
    }
}
