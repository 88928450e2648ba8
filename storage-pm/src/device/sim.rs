//! The `sim` device: an in-memory medium that can lose unfenced writes, for tests and the simulator.
//!
//! [`SimMedia`] is the medium, which outlives the device that a store holds. It controls when fences complete, injects
//! faults, and produces crash images with any subset of the unfenced 8-byte words, chosen by a seed.
//!
//! It models a kernel's page cache: after a failed fence, readers still see the written data, only some of its pages
//! are on the medium, and later fences do not write the others.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::media::{AreaReader, Device, FenceId};
use parking_lot::{Mutex, MutexGuard};

/// The pseudo-random numbers of one seed: SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
#[derive(Clone, Debug)]
pub struct SplitMix(pub u64);

impl SplitMix {
    /// The next number.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// Bytes of a cache line.
const LINE: u64 = 64;
/// Bytes of a page of the cache.
const PAGE: usize = 4096;

/// Determines when fences complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fences {
    /// Immediately, as in memory.
    #[default]
    AtOnce,
    /// When [`SimMedia::finish_fence`] is called, to model a disk.
    WhenTold,
    /// They report success but do nothing. A planted bug.
    Lying,
}

type Wake = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone, Default)]
struct State {
    /// The bytes that a reader sees.
    visible: Vec<u8>,
    /// The bytes as of the last completed fence, with some pages of a failed one. As long as `visible`.
    durable: Vec<u8>,
    /// Later writes, in order, each with the fence that covers it once that has started.
    writes: Vec<(Option<u64>, u64, Vec<u8>)>,
    started: u64,
    done: u64,
    fences: Fences,
    keeps_caches: bool,
    limit: u64,
    broken: bool,
    break_at_fence: Option<u64>,
    break_at_write: Option<u64>,
    write_count: u64,
    /// The pages that can be neither read nor written.
    bad_pages: BTreeSet<usize>,
    /// Whether they cannot be cleared, as on devdax.
    keeps_bad_pages: bool,
    /// The reads that have met one, until the store takes them.
    failed_reads: Vec<Range<u64>>,
    wake: Option<Wake>,
    step: Option<Wake>,
}

/// The medium. Clones are the same medium.
#[derive(Clone, Default)]
pub struct SimMedia(Arc<Mutex<State>>);

impl std::fmt::Debug for SimMedia {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state();
        write!(f, "SimMedia({} bytes, {} unfenced writes)", state.visible.len(), state.writes.len())
    }
}

impl State {
    fn check(&self) -> io::Result<()> {
        if self.broken { Err(io::Error::other("the simulated medium failed")) } else { Ok(()) }
    }

    fn check_pages(&self, at: u64, len: usize) -> io::Result<()> {
        if self.bad_pages.range(pages(at, len)).next().is_some() { Err(rustix::io::Errno::IO.into()) } else { Ok(()) }
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.check()?;
        if len > self.visible.len() as u64 {
            if len > self.limit {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the simulated medium is full"));
            }
            self.visible.resize(len as usize, 0);
            self.durable.resize(len as usize, 0);
        }
        Ok(())
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.write_count += 1;
        self.broken |= self.break_at_write.is_some_and(|n| self.write_count >= n);
        self.check()?;
        let bytes = parts.concat();
        let end = at.checked_add(bytes.len() as u64).filter(|end| *end <= self.visible.len() as u64);
        let Some(end) = end else { return Err(out_of_bounds(at, bytes.len(), self.visible.len())) };
        self.check_pages(at, bytes.len())?;
        self.visible[at as usize..end as usize].copy_from_slice(&bytes);
        self.writes.push((None, at, bytes));
        Ok(())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        let fence = self.started + 1;
        if !self.broken && self.break_at_fence.is_some_and(|n| fence >= n) {
            self.broken = true;
            self.apply_failed_fence();
        }
        self.check()?;
        if self.done < self.started {
            return Err(io::Error::other("a fence was started while another is in flight"));
        }
        self.started = fence;
        if self.fences == Fences::Lying {
            self.done = fence;
            return Ok(FenceId(fence));
        }
        self.writes.iter_mut().for_each(|write| write.0 = write.0.or(Some(fence)));
        if self.fences == Fences::AtOnce {
            self.complete_fence(fence);
        }
        Ok(FenceId(fence))
    }

    fn complete_fence(&mut self, upto: u64) {
        let Self { durable, writes, .. } = self;
        writes.retain(|(fence, at, bytes)| {
            let covered = fence.is_some_and(|fence| fence <= upto);
            if covered {
                durable[*at as usize..*at as usize + bytes.len()].copy_from_slice(bytes);
            }
            !covered
        });
        self.done = upto;
    }

    /// Applies a failed fence: a random subset of its pages is durable, and the rest is never written.
    fn apply_failed_fence(&mut self) {
        let mut draw = SplitMix(self.started ^ self.write_count << 16);
        let odds = draw.draw() % 3;
        let pages: BTreeSet<usize> = self.writes.drain(..).flat_map(|(_, at, bytes)| pages(at, bytes.len())).collect();
        for page in pages.into_iter().filter(|_| draw.draw() % 2 < odds) {
            let range = page * PAGE..((page + 1) * PAGE).min(self.visible.len());
            self.durable[range.clone()].copy_from_slice(&self.visible[range]);
        }
    }
}

/// The pages that a write touches.
fn pages(at: u64, len: usize) -> Range<usize> {
    at as usize / PAGE..(at as usize + len).div_ceil(PAGE)
}

impl SimMedia {
    /// An empty medium with a capacity of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self::of(Vec::new(), limit)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// A device on this medium. At most one is used at a time.
    #[must_use]
    pub fn device(&self) -> SimDevice {
        SimDevice(self.clone())
    }

    /// Sets when fences complete.
    pub fn set_fences(&self, fences: Fences) {
        self.state().fences = fences;
    }

    /// Plants a bug: from now on, dropping the caches only fences, so reads still see what a failed fence did not
    /// persist.
    pub fn keep_caches(&self) {
        self.state().keeps_caches = true;
    }

    /// Completes the pending fence under [`Fences::WhenTold`]. Returns whether there was one.
    pub fn finish_fence(&self) -> bool {
        let mut state = self.state();
        if state.done == state.started {
            return false;
        }
        let upto = state.started;
        state.complete_fence(upto);
        let wake = state.wake.clone();
        drop(state);
        if let Some(wake) = wake {
            wake();
        }
        true
    }

    /// Makes the `n`th fence from now fail, and every operation after it. 1 is the next. Its writes stay readable, even
    /// by the next process, but are not durable.
    pub fn fail_fence(&self, n: u64) {
        let mut state = self.state();
        state.break_at_fence = Some(state.started + n);
    }

    /// Makes the `n`th write from now fail, and every operation after it. 1 is the next.
    pub fn fail_write(&self, n: u64) {
        let mut state = self.state();
        state.break_at_write = Some(state.write_count + n);
    }

    /// Sets the capacity. Existing data is kept.
    pub fn set_limit(&self, limit: u64) {
        self.state().limit = limit;
    }

    /// A new medium with the state after a power cut now: all fenced writes, and a subset of the later words, lines or
    /// pages that `seed` chooses.
    #[must_use]
    pub fn crash(&self, seed: u64) -> Self {
        let mut draw = SplitMix(seed);
        let state = self.state();
        let mut durable = state.durable.clone();
        let grain = [8, 8, 64, 64, 4096][(draw.draw() % 5) as usize];
        // The survival probability, in eighths.
        let odds = draw.draw() % 9;
        for (_, at, bytes) in &state.writes {
            let mut at = *at as usize;
            let mut bytes = bytes.as_slice();
            while !bytes.is_empty() {
                let n = bytes.len().min(grain - at % grain);
                if draw.draw() % 8 < odds {
                    durable[at..at + n].copy_from_slice(&bytes[..n]);
                }
                at += n;
                bytes = &bytes[n..];
            }
        }
        Self::of(durable, state.limit)
    }

    /// The indexes of the 64-byte lines with unfenced writes, in order.
    #[must_use]
    pub fn lines(&self) -> Vec<u64> {
        let state = self.state();
        let lines = |(_, at, bytes): &(_, u64, Vec<u8>)| at / LINE..(at + bytes.len() as u64).div_ceil(LINE);
        let lines: BTreeSet<u64> = state.writes.iter().flat_map(lines).collect();
        lines.into_iter().collect()
    }

    /// A new medium with the state after a power cut that keeps exactly the lines whose bit is set in `choice`, among
    /// the first 64 of [`SimMedia::lines`]. The others revert to the last completed fence.
    #[must_use]
    pub fn crash_with(&self, choice: u64) -> Self {
        let lines = self.lines();
        let state = self.state();
        let mut durable = state.durable.clone();
        for (_, line) in lines.iter().enumerate().filter(|(bit, _)| *bit < 64 && choice >> bit & 1 == 1) {
            let from = (line * LINE) as usize;
            let to = (((line + 1) * LINE) as usize).min(durable.len());
            durable[from..to].copy_from_slice(&state.visible[from..to]);
        }
        Self::of(durable, state.limit)
    }

    /// An independent copy of the medium, including its unfenced writes.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self::with(State { step: None, wake: None, ..self.state().clone() })
    }

    /// Registers `step`, which is called after each write, fence and growth.
    pub fn on_step(&self, step: Box<dyn Fn() + Send + Sync>) {
        self.state().step = Some(step.into());
    }

    /// Runs `change`, and then the observer if it succeeded.
    fn step<T>(&self, change: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let done = change(&mut self.state())?;
        let step = self.state().step.clone();
        if let Some(step) = step {
            step();
        }
        Ok(done)
    }

    /// A new medium as the next process sees this one, after a process crash without a power cut.
    #[must_use]
    pub fn copy(&self) -> Self {
        let state = self.state();
        let writes = state.writes.iter().map(|(_, at, bytes)| (None, *at, bytes.clone())).collect();
        let visible = state.visible.clone();
        let durable = state.durable.clone();
        Self::with(State { visible, durable, writes, limit: state.limit, ..State::default() })
    }

    fn of(bytes: Vec<u8>, limit: u64) -> Self {
        Self::with(State { visible: bytes.clone(), durable: bytes, limit, ..State::default() })
    }

    fn with(state: State) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    /// The bytes that a reader sees.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        self.state().visible.clone()
    }

    /// Makes the page at `at` a bad block, which fails every read and write until it is cleared.
    ///
    /// # Panics
    /// Beyond the end of the medium.
    pub fn poison(&self, at: u64, can_be_cleared: bool) {
        let page = at as usize / PAGE;
        self.damage((page * PAGE) as u64, &[0; PAGE]);
        let mut state = self.state();
        state.bad_pages.insert(page);
        state.keeps_bad_pages = !can_be_cleared;
    }

    /// The number of bad blocks.
    #[must_use]
    pub fn bad_blocks(&self) -> usize {
        self.state().bad_pages.len()
    }

    /// Overwrites bytes, as media damage would.
    ///
    /// # Panics
    /// Beyond the end of the medium.
    pub fn damage(&self, at: u64, bytes: &[u8]) {
        let mut state = self.state();
        let range = at as usize..at as usize + bytes.len();
        state.visible[range.clone()].copy_from_slice(bytes);
        state.durable[range].copy_from_slice(bytes);
        // Update the pending writes, so that they do not undo the damage.
        let State { visible, writes, .. } = &mut *state;
        for (_, from, written) in writes {
            let from = *from as usize;
            let to = from + written.len();
            written.copy_from_slice(&visible[from..to]);
        }
    }
}

/// A device on a [`SimMedia`].
#[derive(Debug)]
pub struct SimDevice(SimMedia);

fn out_of_bounds(at: u64, len: usize, end: usize) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, format!("{len} bytes at {at} are beyond the {end} of the medium"))
}

impl Device for SimDevice {
    fn describe(&self) -> String {
        "simulated (memory of this process)".to_owned()
    }

    fn len(&self) -> u64 {
        self.0.state().visible.len() as u64
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.0.step(|state| state.grow(len))
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.0.step(|state| state.write(at, parts))
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        self.0.step(State::fence)
    }

    fn fenced(&mut self) -> io::Result<FenceId> {
        let state = self.0.state();
        state.check().map(|()| FenceId(state.done))
    }

    fn wait(&mut self, fence: FenceId) -> io::Result<()> {
        let mut state = self.0.state();
        state.check()?;
        if state.done < fence.0 {
            let upto = state.started;
            state.complete_fence(upto);
        }
        Ok(())
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        let fence = self.fence()?;
        self.wait(fence)?;
        let mut state = self.0.state();
        if state.keeps_bad_pages {
            // A devdax device finds its bad blocks now.
            let range = |page: &usize| (page * PAGE) as u64..((page + 1) * PAGE) as u64;
            state.failed_reads = state.bad_pages.iter().map(range).collect();
        }
        if state.fences != Fences::Lying && !state.keeps_caches {
            let State { visible, durable, .. } = &mut *state;
            visible.clone_from(durable);
        }
        Ok(())
    }

    fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        self.0.state().wake = Some(wake.into());
    }

    fn take_bad_blocks(&mut self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.0.state().failed_reads)
    }

    fn clear_bad_blocks(&mut self, range: Range<u64>) -> bool {
        let len = (range.end - range.start) as usize;
        let mut state = self.0.state();
        if !state.keeps_bad_pages {
            state.bad_pages.retain(|page| !pages(range.start, len).contains(page));
        }
        state.check_pages(range.start, len).is_ok()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.0.state();
        let bytes = state.visible.get(at as usize..).and_then(|bytes| bytes.get(..into.len()));
        let Some(bytes) = bytes else { return Err(out_of_bounds(at, into.len(), state.visible.len())) };
        into.copy_from_slice(bytes);
        let result = state.check_pages(at, into.len());
        if result.is_err() {
            state.failed_reads.push(at..at + into.len() as u64);
        }
        result
    }

    fn reader(&self) -> io::Result<Arc<dyn AreaReader>> {
        Ok(Arc::new(self.0.clone()))
    }
}

impl AreaReader for SimMedia {
    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.device().read(at, into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_keeps_fenced_writes_and_any_subset_of_the_rest() {
        let media = SimMedia::new(1 << 20);
        let mut device = media.device();
        device.grow(8192).unwrap();
        device.write(0, &[&[1; 64]]).unwrap();
        device.fence().unwrap();
        device.write(64, &[&[2; 64]]).unwrap();
        let (mut none, mut some, mut all) = (0, 0, 0);
        for seed in 0..200 {
            let bytes = media.crash(seed).bytes();
            assert_eq!(bytes[..64], [1; 64]);
            assert!(bytes[64..128].chunks(8).all(|word| word == [0; 8] || word == [2; 8]));
            match bytes[64..128].iter().filter(|byte| **byte == 2).count() {
                0 => none += 1,
                64 => all += 1,
                _ => some += 1,
            }
            assert_eq!(bytes, media.crash(seed).bytes(), "the same seed gives the same image");
        }
        assert!(none > 0 && some > 0 && all > 0, "{none} {some} {all}");
    }

    #[test]
    fn a_deferred_fence_covers_only_earlier_writes() {
        let media = SimMedia::new(1 << 20);
        media.set_fences(Fences::WhenTold);
        let mut device = media.device();
        device.grow(8192).unwrap();
        device.write(0, &[&[1; 8]]).unwrap();
        let fence = device.fence().unwrap();
        device.write(8, &[&[2; 8]]).unwrap();
        assert!(device.fenced().unwrap() < fence);
        assert!(media.finish_fence() && !media.finish_fence());
        assert_eq!(device.fenced().unwrap(), fence);
        assert_eq!(media.state().durable[..16], [1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
