//! [`SimFolder`]: an in-memory file system that can lose unsynced data, for crash tests and the simulator.
//!
//! A crash may leave any state that POSIX allows:
//!
//! - A file keeps its synced bytes. After them, each page (4096 bytes) or word (8 bytes) may be kept or zeroed, and the
//!   length may be anything in between.
//! - Each name has its state at the last [`Folder::sync`], or after any prefix of the later operations on it. Names are
//!   independent, except that a rename never removes the old name without creating the new one.
//! - A punch is kept or lost as a whole.
//!
//! The choices come from a seed, or from a bit mask if they are few enough ([`SimFolder::atoms`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::folder::{Folder, Reading, Writing};
use crate::device::SplitMix;

const PAGE: usize = 4096;

#[derive(Clone, Debug, Default)]
struct Inode {
    /// The contents that a reader sees.
    visible: Vec<u8>,
    /// The contents as of the last sync, without pending punches.
    durable: Vec<u8>,
    /// Punches that are not yet durable.
    punches: Vec<(usize, usize)>,
    /// Pages that take no space.
    holes: BTreeSet<usize>,
    /// A sync failed. Later syncs report success but persist nothing.
    sync_failed: bool,
    /// Cloned by each open handle, so the file is open while the count exceeds 1.
    handle: Arc<()>,
}

/// Zeroes a punched range.
fn punch(bytes: &mut [u8], (from, to): (usize, usize)) {
    let to = to.min(bytes.len());
    bytes[from.min(to)..to].fill(0);
}

impl Inode {
    fn pages(&self) -> u64 {
        (self.visible.len().div_ceil(PAGE) - self.holes.len()) as u64
    }

    /// The pages with unsynced data.
    fn unsynced(&self) -> std::ops::Range<usize> {
        if self.visible.len() == self.durable.len() {
            0..0
        } else {
            self.durable.len() / PAGE..self.visible.len().div_ceil(PAGE)
        }
    }

    /// A fully durable file with these contents.
    fn fully_durable(bytes: Vec<u8>) -> Self {
        let zero = |page: &usize| bytes.chunks(PAGE).nth(*page).is_some_and(|page| page.iter().all(|byte| *byte == 0));
        let whole = bytes.len() / PAGE;
        let holes = (0..whole).filter(zero).collect();
        Self { visible: bytes.clone(), durable: bytes, holes, ..Self::default() }
    }
}

/// An operation that points a name at a file, or removes the name.
#[derive(Clone, Debug)]
struct NameOp {
    name: String,
    file: Option<u64>,
    /// This operation survives a crash only if the previous one does.
    needs_previous: bool,
}

type Step = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone, Default)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    next: u64,
    /// The names that a reader sees.
    visible: BTreeMap<String, u64>,
    /// The names as of the last sync.
    durable: BTreeMap<String, u64>,
    ops: Vec<NameOp>,
    limit: Option<u64>,
    no_holes: bool,
    /// Syncs of files with this suffix do nothing.
    unsynced_suffix: Option<String>,
    /// Countdowns to the operation that fails.
    fail_append: u64,
    fail_sync: u64,
    fail_read: u64,
    /// The inodes and offsets of the bytes that cannot be read.
    bad_bytes: Vec<(u64, u64)>,
    read_bytes: u64,
    step: Option<Step>,
}

/// An in-memory folder that loses unsynced data in a simulated crash. Clones are the same folder.
#[derive(Clone, Default)]
pub struct SimFolder(Arc<Mutex<State>>);

impl std::fmt::Debug for SimFolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.0.lock();
        write!(f, "SimFolder({} files, {} pending name operations)", state.visible.len(), state.ops.len())
    }
}

fn injected_error() -> io::Error {
    io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error())
}

/// Counts down to an injected failure, and returns whether it is due. A `count` of 0 means that none is planned.
fn due(count: &mut u64) -> bool {
    let due = *count == 1;
    *count = count.saturating_sub(1);
    due
}

impl State {
    fn used(&self) -> u64 {
        let linked: BTreeSet<u64> = self.visible.values().copied().collect();
        linked.iter().filter_map(|id| self.inodes.get(id)).map(|inode| inode.pages() * PAGE as u64).sum()
    }

    fn set(&mut self, name: &str, file: Option<u64>, needs_previous: bool) {
        match file {
            Some(file) => self.visible.insert(name.to_owned(), file),
            None => self.visible.remove(name),
        };
        self.ops.push(NameOp { name: name.to_owned(), file, needs_previous });
    }

    /// Drops the files that are unreachable.
    fn collect(&mut self) {
        let mut named: BTreeSet<u64> = self.visible.values().chain(self.durable.values()).copied().collect();
        named.extend(self.ops.iter().filter_map(|op| op.file));
        self.inodes.retain(|id, inode| named.contains(id) || Arc::strong_count(&inode.handle) > 1);
    }

    /// Builds a crash image. `name` decides whether the next name operation survives, and `file` returns a file's
    /// surviving contents.
    fn image(&self, mut name: impl FnMut() -> bool, mut file: impl FnMut(&Inode) -> Vec<u8>) -> SimFolder {
        let mut names = self.durable.clone();
        let mut cut: BTreeSet<&str> = BTreeSet::new();
        let mut last = true;
        for op in &self.ops {
            last = name() && !cut.contains(op.name.as_str()) && (last || !op.needs_previous);
            if !last {
                cut.insert(&op.name);
                continue;
            }
            match op.file {
                Some(file) => names.insert(op.name.clone(), file),
                None => names.remove(&op.name),
            };
        }
        // Visit every file, so that a choice means the same whichever names survive.
        let inodes: BTreeMap<u64, Inode> =
            self.inodes.iter().map(|(id, inode)| (*id, Inode::fully_durable(file(inode)))).collect();
        SimFolder::of(names, inodes, self)
    }
}

impl SimFolder {
    /// An empty folder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn of(names: BTreeMap<String, u64>, inodes: BTreeMap<u64, Inode>, from: &State) -> Self {
        let mut state = State {
            inodes,
            next: from.next,
            visible: names.clone(),
            durable: names,
            limit: from.limit,
            no_holes: from.no_holes,
            ..State::default()
        };
        state.collect();
        Self(Arc::new(Mutex::new(state)))
    }

    /// The state after a power cut now, chosen by `seed`.
    #[must_use]
    pub fn crash(&self, seed: u64) -> Self {
        let draw = std::cell::RefCell::new(SplitMix(seed));
        let next = |below: u64| draw.borrow_mut().draw() % below;
        // Survival probabilities, in eighths.
        let names = next(9);
        let data = next(9);
        let grain = [8, PAGE, PAGE][next(3) as usize];
        let whole_length = next(2) == 0;
        let file = |inode: &Inode| {
            let from = inode.durable.len();
            let to = inode.visible.len();
            let len = if whole_length { to } else { from + next((to - from) as u64 + 1) as usize };
            let mut bytes = inode.durable.clone();
            bytes.resize(len, 0);
            let mut at = from;
            while at < len {
                let n = (grain - at % grain).min(len - at);
                if next(8) < data {
                    bytes[at..at + n].copy_from_slice(&inode.visible[at..at + n]);
                }
                at += n;
            }
            inode.punches.iter().filter(|_| next(2) == 0).for_each(|range| punch(&mut bytes, *range));
            bytes
        };
        self.0.lock().image(|| next(8) < names, file)
    }

    /// The number of units that a power cut may keep or lose independently: pages, punches and name operations.
    #[must_use]
    pub fn atoms(&self) -> usize {
        let state = self.0.lock();
        let data: usize = state.inodes.values().map(|inode| inode.unsynced().len() + inode.punches.len()).sum();
        data + state.ops.len()
    }

    /// The state after a power cut that keeps exactly the units whose bit is set in `choice`, among the first 64 of
    /// [`SimFolder::atoms`]. A file ends with its last surviving page.
    #[must_use]
    pub fn crash_with(&self, choice: u64) -> Self {
        let bits = std::cell::Cell::new(choice);
        let next = || {
            let bit = bits.get() & 1 == 1;
            bits.set(bits.get() >> 1);
            bit
        };
        let file = |inode: &Inode| {
            let mut bytes = inode.durable.clone();
            let synced = bytes.len();
            for page in inode.unsynced() {
                if next() {
                    let from = (page * PAGE).max(synced);
                    let to = ((page + 1) * PAGE).min(inode.visible.len());
                    bytes.resize(to, 0);
                    bytes[from..to].copy_from_slice(&inode.visible[from..to]);
                }
            }
            inode.punches.iter().filter(|_| next()).for_each(|range| punch(&mut bytes, *range));
            bytes
        };
        self.0.lock().image(next, file)
    }

    /// An independent copy of the folder, including its unsynced state.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let mut state = State { step: None, ..self.0.lock().clone() };
        // An open handle of the original keeps no file of the snapshot alive.
        state.inodes.values_mut().for_each(|inode| inode.handle = Arc::new(()));
        Self(Arc::new(Mutex::new(state)))
    }

    /// The folder as the next process sees it after a process crash without a power cut. Data whose sync failed stays
    /// undurable.
    #[must_use]
    pub fn copy(&self) -> Self {
        let state = self.0.lock();
        let settled = |(id, inode): (&u64, &Inode)| {
            let durable = if inode.sync_failed { inode.durable.clone() } else { inode.visible.clone() };
            (*id, Inode { durable, sync_failed: inode.sync_failed, ..Inode::fully_durable(inode.visible.clone()) })
        };
        Self::of(state.visible.clone(), state.inodes.iter().map(settled).collect(), &state)
    }

    /// Makes the `n`th append from now fail without writing. 1 is the next.
    pub fn fail_append(&self, n: u64) {
        self.0.lock().fail_append = n;
    }

    /// Makes the `n`th sync from now fail, whether of a file or of the folder. 1 is the next. Its data never becomes
    /// durable, although later syncs succeed.
    pub fn fail_sync(&self, n: u64) {
        self.0.lock().fail_sync = n;
    }

    /// Plants a bug: from now on, syncs of files whose names end with `suffix` succeed but do nothing.
    pub fn ignore_syncs_of(&self, suffix: &str) {
        self.0.lock().unsynced_suffix = Some(suffix.to_owned());
    }

    /// The bytes that were read from its files.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.0.lock().read_bytes
    }

    /// Makes the `n`th read from now fail. 1 is the next.
    pub fn fail_read(&self, n: u64) {
        self.0.lock().fail_read = n;
    }

    /// Limits the total size of the files, in whole pages. Existing data is kept.
    pub fn set_limit(&self, bytes: u64) {
        self.0.lock().limit = Some(bytes);
    }

    /// From now on punching is not supported.
    pub fn without_holes(&self) {
        self.0.lock().no_holes = true;
    }

    /// The total size of the files, in whole pages.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.0.lock().used()
    }

    /// Registers `step`, which is called after each mutating operation.
    pub fn on_step(&self, step: Box<dyn Fn() + Send + Sync>) {
        self.0.lock().step = Some(step.into());
    }

    /// Makes every read of one byte of a file fail, as a bad block would.
    pub fn poison(&self, name: &str, at: usize) {
        let mut state = self.0.lock();
        let byte = state.visible.get(name).map(|id| (*id, at as u64));
        state.bad_bytes.extend(byte);
    }

    /// Overwrites bytes of a file, as media damage would. Returns whether the range exists.
    pub fn damage(&self, name: &str, at: usize, bytes: &[u8]) -> bool {
        self.edit(name, |content| {
            let range = content.get_mut(at..at + bytes.len());
            range.map(|range| range.copy_from_slice(bytes)).is_some()
        })
    }

    /// Truncates a file to `len` bytes, as media damage would. Returns whether the file exists.
    pub fn truncate(&self, name: &str, len: usize) -> bool {
        self.edit(name, |content| {
            content.truncate(len);
            true
        })
    }

    fn edit(&self, name: &str, mut change: impl FnMut(&mut Vec<u8>) -> bool) -> bool {
        let mut state = self.0.lock();
        let id = state.visible.get(name).copied();
        let Some(inode) = id.and_then(|id| state.inodes.get_mut(&id)) else { return false };
        let changed = change(&mut inode.visible);
        change(&mut inode.durable);
        let pages = inode.visible.len().div_ceil(PAGE);
        inode.holes.retain(|page| *page < pages);
        changed
    }

    /// A file's contents as a reader sees them.
    #[must_use]
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.0.lock();
        Some(state.inodes.get(state.visible.get(name)?)?.visible.clone())
    }

    /// Installs a durable file directly, replacing any file of this name.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut state = self.0.lock();
        state.next += 1;
        let id = state.next;
        state.inodes.insert(id, Inode::fully_durable(bytes.to_vec()));
        state.visible.insert(name.to_owned(), id);
        state.durable.insert(name.to_owned(), id);
        state.ops.retain(|op| op.name != name);
    }

    /// Runs `change`, and then the observer.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let (done, step) = {
            let mut state = self.0.lock();
            (change(&mut state), state.step.clone())
        };
        if let Some(step) = step {
            step();
        }
        done
    }

    fn handle(&self, state: &State, id: u64) -> Handle {
        let held = state.inodes.get(&id).map(|inode| inode.handle.clone()).unwrap_or_default();
        Handle { folder: self.clone(), id, _held: held }
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("there is no file '{name}' in the simulated folder"))
}

impl Folder for SimFolder {
    fn room(&self) -> Option<(u64, u64)> {
        let state = self.0.lock();
        state.limit.map(|limit| (limit.saturating_sub(state.used()), limit))
    }

    fn describe(&self) -> String {
        "simulated folder".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().visible.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn Writing>> {
        self.change(|state| {
            // A real file system truncates an existing file; here it is replaced. A crash may leave either.
            state.next += 1;
            let id = state.next;
            state.inodes.insert(id, Inode::default());
            state.set(name, Some(id), false);
            Ok(Box::new(self.handle(state, id)) as Box<dyn Writing>)
        })
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Reading>> {
        let state = self.0.lock();
        let id = *state.visible.get(name).ok_or_else(|| not_found(name))?;
        Ok(Arc::new(self.handle(&state, id)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|state| {
            let id = *state.visible.get(from).ok_or_else(|| not_found(from))?;
            if from != to {
                state.set(to, Some(id), false);
                state.set(from, None, true);
            }
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|state| {
            state.visible.get(name).ok_or_else(|| not_found(name))?;
            state.set(name, None, false);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.change(|state| {
            if due(&mut state.fail_sync) {
                return Err(injected_error());
            }
            state.durable = state.visible.clone();
            state.ops.clear();
            // A file system's journal is ordered, so earlier punches become durable too.
            for inode in state.inodes.values_mut() {
                inode.punches.drain(..).for_each(|range| punch(&mut inode.durable, range));
            }
            state.collect();
            Ok(())
        })
    }

    fn drop_caches(&self) -> io::Result<()> {
        self.sync()?;
        for inode in self.0.lock().inodes.values_mut() {
            if std::mem::take(&mut inode.sync_failed) {
                inode.visible.clone_from(&inode.durable);
                let pages = inode.visible.len().div_ceil(PAGE);
                inode.holes.retain(|page| *page < pages);
            } else {
                inode.durable.clone_from(&inode.visible);
            }
        }
        Ok(())
    }
}

/// An open file.
struct Handle {
    folder: SimFolder,
    id: u64,
    _held: Arc<()>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle(file {} of {:?})", self.id, self.folder)
    }
}

fn missing_file() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the simulated file no longer exists")
}

impl Writing for Handle {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.folder.change(|state| {
            if due(&mut state.fail_append) {
                return Err(injected_error());
            }
            let space = state.limit.map_or(u64::MAX, |limit| limit.saturating_sub(state.used()));
            let inode = state.inodes.get_mut(&self.id).ok_or_else(missing_file)?;
            let tail = inode.visible.len().next_multiple_of(PAGE) - inode.visible.len();
            let fits = usize::try_from(space).unwrap_or(usize::MAX) / PAGE * PAGE;
            let n = bytes.len().min(fits.saturating_add(tail));
            inode.visible.extend_from_slice(&bytes[..n]);
            if n < bytes.len() {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the simulated file system is full"));
            }
            Ok(())
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.folder.change(|state| {
            if let Some(suffix) = &state.unsynced_suffix
                && state.visible.iter().any(|(name, id)| *id == self.id && name.ends_with(suffix))
            {
                return Ok(());
            }
            let failed = due(&mut state.fail_sync);
            let inode = state.inodes.get_mut(&self.id).ok_or_else(missing_file)?;
            if failed {
                inode.sync_failed = true;
                return Err(injected_error());
            }
            if !inode.sync_failed {
                inode.durable.clone_from(&inode.visible);
            }
            Ok(())
        })
    }
}

impl Reading for Handle {
    fn len(&self) -> io::Result<u64> {
        let state = self.folder.0.lock();
        Ok(state.inodes.get(&self.id).ok_or_else(missing_file)?.visible.len() as u64)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.folder.0.lock();
        state.read_bytes += into.len() as u64;
        let is_bad = |(id, bad): &(u64, u64)| *id == self.id && (at..at + into.len() as u64).contains(bad);
        if state.bad_bytes.iter().any(is_bad) || due(&mut state.fail_read) {
            return Err(injected_error());
        }
        let visible = &state.inodes.get(&self.id).ok_or_else(missing_file)?.visible;
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        let bytes = visible.get(at..).and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn punch(&self, at: u64, len: u64) -> io::Result<()> {
        self.folder.change(|state| {
            if state.no_holes {
                return Err(io::ErrorKind::Unsupported.into());
            }
            let inode = state.inodes.get_mut(&self.id).ok_or_else(missing_file)?;
            let to = (at.saturating_add(len) as usize).min(inode.visible.len());
            let from = (at as usize).min(to);
            inode.visible[from..to].fill(0);
            inode.punches.push((from, to));
            inode.holes.extend(from.div_ceil(PAGE)..to / PAGE);
            Ok(())
        })
    }
}
