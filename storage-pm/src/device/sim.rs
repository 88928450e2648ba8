//! The `sim` device: a medium in memory that can lose what was not fenced, for tests and the simulator.
//!
//! [`SimMedia`] is the medium: it outlives the device that a store holds, says when fences are done, injects faults, and
//! gives out images of what a crash would leave, any subset of the unfenced 8-byte words, drawn from a seed.
//!
//! It has a cache like that of a kernel before a disk: after a fence that failed, readers see what was written, some pages of
//! it are on the medium, and later fences do nothing about the others.

use std::collections::BTreeSet;
use std::io;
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

/// Bytes of a line.
const LINE: u64 = 64;
/// Bytes of a page of the cache.
const PAGE: usize = 4096;

/// When fences are done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Fences {
    /// When they are asked for, as on memory.
    #[default]
    AtOnce,
    /// When [`SimMedia::finish_fence`] says so, as on a disk.
    WhenTold,
    /// They claim to be done at once and do nothing: a broken medium, for checking the checkers.
    Lying,
}

type Wake = Arc<dyn Fn() + Send + Sync>;

#[derive(Clone, Default)]
struct State {
    /// What a reader sees.
    seen: Vec<u8>,
    /// What the last fence that is done left; of the one that failed, some pages. As long as `seen`.
    kept: Vec<u8>,
    /// Writes since then, in order, each with the fence that covers it once that was asked for.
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
    wake: Option<Wake>,
    step: Option<Wake>,
}

/// The medium. Clones are the same medium.
#[derive(Clone, Default)]
pub struct SimMedia(Arc<Mutex<State>>);

impl std::fmt::Debug for SimMedia {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state();
        write!(f, "SimMedia({} bytes, {} unfenced writes)", state.seen.len(), state.writes.len())
    }
}

impl State {
    fn check(&self) -> io::Result<()> {
        if self.broken { Err(io::Error::other("the simulated medium failed")) } else { Ok(()) }
    }

    fn grow(&mut self, len: u64) -> io::Result<()> {
        self.check()?;
        if len > self.seen.len() as u64 {
            if len > self.limit {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the simulated medium is full"));
            }
            self.seen.resize(len as usize, 0);
            self.kept.resize(len as usize, 0);
        }
        Ok(())
    }

    fn write(&mut self, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.write_count += 1;
        self.broken |= self.break_at_write.is_some_and(|n| self.write_count >= n);
        self.check()?;
        let bytes = parts.concat();
        let end = at.checked_add(bytes.len() as u64).filter(|end| *end <= self.seen.len() as u64);
        let Some(end) = end else { return Err(beyond(at, bytes.len(), self.seen.len())) };
        self.seen[at as usize..end as usize].copy_from_slice(&bytes);
        self.writes.push((None, at, bytes));
        Ok(())
    }

    fn fence(&mut self) -> io::Result<FenceId> {
        let fence = self.started + 1;
        if !self.broken && self.break_at_fence.is_some_and(|n| fence >= n) {
            self.broken = true;
            self.lose();
        }
        self.check()?;
        if self.done < self.started {
            return Err(io::Error::other("a fence was started while another is under way"));
        }
        self.started = fence;
        if self.fences == Fences::Lying {
            self.done = fence;
            return Ok(FenceId(fence));
        }
        self.writes.iter_mut().for_each(|write| write.0 = write.0.or(Some(fence)));
        if self.fences == Fences::AtOnce {
            self.settle(fence);
        }
        Ok(FenceId(fence))
    }

    fn settle(&mut self, upto: u64) {
        let Self { kept, writes, .. } = self;
        writes.retain(|(fence, at, bytes)| {
            let covered = fence.is_some_and(|fence| fence <= upto);
            if covered {
                kept[*at as usize..*at as usize + bytes.len()].copy_from_slice(bytes);
            }
            !covered
        });
        self.done = upto;
    }

    /// A fence failed: of what it was to cover any page may be there, and the others will never be written.
    fn lose(&mut self) {
        let mut draw = SplitMix(self.started ^ self.write_count << 16);
        let odds = draw.draw() % 3;
        let pages: BTreeSet<usize> = self.writes.drain(..).flat_map(|(_, at, bytes)| pages(at, bytes.len())).collect();
        for page in pages.into_iter().filter(|_| draw.draw() % 2 < odds) {
            let range = page * PAGE..((page + 1) * PAGE).min(self.seen.len());
            self.kept[range.clone()].copy_from_slice(&self.seen[range]);
        }
    }
}

/// The pages that a write touches.
fn pages(at: u64, len: usize) -> std::ops::Range<usize> {
    at as usize / PAGE..(at as usize + len).div_ceil(PAGE)
}

impl SimMedia {
    /// An empty medium that takes `limit` bytes.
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

    /// Sets when fences are done.
    pub fn set_fences(&self, fences: Fences) {
        self.state().fences = fences;
    }

    /// From now on dropping the caches only fences, so reads still see what a failed fence did not make durable: for
    /// checking the checkers.
    pub fn keep_caches(&self) {
        self.state().keeps_caches = true;
    }

    /// Ends the fence that is under way, where fences are done when told. Returns whether there was one.
    pub fn finish_fence(&self) -> bool {
        let mut state = self.state();
        if state.done == state.started {
            return false;
        }
        let upto = state.started;
        state.settle(upto);
        let wake = state.wake.clone();
        drop(state);
        if let Some(wake) = wake {
            wake();
        }
        true
    }

    /// The `n`th fence from now on fails, and everything after it; 1 is the next. What it was to cover can be read, by the
    /// next process too, and is not durable.
    pub fn fail_fence(&self, n: u64) {
        let mut state = self.state();
        state.break_at_fence = Some(state.started + n);
    }

    /// The `n`th write from now on fails, and everything after it; 1 is the next.
    pub fn fail_write(&self, n: u64) {
        let mut state = self.state();
        state.break_at_write = Some(state.write_count + n);
    }

    /// The medium takes so many bytes from now on; what it has stays.
    pub fn set_limit(&self, limit: u64) {
        self.state().limit = limit;
    }

    /// A new medium that holds what a power cut now could leave: all that was fenced, and of the writes since then some
    /// of the 8-byte words, or of the 64-byte lines, or all, or nothing, as the seed has it.
    #[must_use]
    pub fn crash(&self, seed: u64) -> Self {
        let mut draw = SplitMix(seed);
        let state = self.state();
        let mut kept = state.kept.clone();
        let grain = [8, 8, 64, 64, 4096][(draw.draw() % 5) as usize];
        // Out of 8: from nothing to everything.
        let odds = draw.draw() % 9;
        for (_, at, bytes) in &state.writes {
            let (mut at, mut bytes) = (*at as usize, bytes.as_slice());
            while !bytes.is_empty() {
                let n = bytes.len().min(grain - at % grain);
                if draw.draw() % 8 < odds {
                    kept[at..at + n].copy_from_slice(&bytes[..n]);
                }
                at += n;
                bytes = &bytes[n..];
            }
        }
        Self::of(kept, state.limit)
    }

    /// The lines of 64 bytes that have something which no done fence covers, in order.
    #[must_use]
    pub fn lines(&self) -> Vec<u64> {
        let state = self.state();
        let lines = |(_, at, bytes): &(_, u64, Vec<u8>)| at / LINE..(at + bytes.len() as u64).div_ceil(LINE);
        let lines: BTreeSet<u64> = state.writes.iter().flat_map(lines).collect();
        lines.into_iter().collect()
    }

    /// A new medium that holds what a power cut now leaves if it keeps those of [`SimMedia::lines`] whose bit is set, the
    /// lowest 64, as a reader sees them; and the others as the last done fence left them.
    #[must_use]
    pub fn crash_with(&self, choice: u64) -> Self {
        let lines = self.lines();
        let state = self.state();
        let mut kept = state.kept.clone();
        for (_, line) in lines.iter().enumerate().filter(|(bit, _)| *bit < 64 && choice >> bit & 1 == 1) {
            let (from, to) = ((line * LINE) as usize, (((line + 1) * LINE) as usize).min(kept.len()));
            kept[from..to].copy_from_slice(&state.seen[from..to]);
        }
        Self::of(kept, state.limit)
    }

    /// The medium as it is, what is not fenced included, and apart from this one from now on.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self::with(State { step: None, wake: None, ..self.state().clone() })
    }

    /// Has `step` called after each write, fence and growth.
    pub fn on_step(&self, step: Box<dyn Fn() + Send + Sync>) {
        self.state().step = Some(step.into());
    }

    /// Runs `change`, and the observer if it went well.
    fn step<T>(&self, change: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let done = change(&mut self.state())?;
        let step = self.state().step.clone();
        if let Some(step) = step {
            step();
        }
        Ok(done)
    }

    /// A new medium that is as the next process finds this one: the last one died, the machine did not.
    #[must_use]
    pub fn copy(&self) -> Self {
        let state = self.state();
        let writes = state.writes.iter().map(|(_, at, bytes)| (None, *at, bytes.clone())).collect();
        let (seen, kept) = (state.seen.clone(), state.kept.clone());
        Self::with(State { seen, kept, writes, limit: state.limit, ..State::default() })
    }

    fn of(bytes: Vec<u8>, limit: u64) -> Self {
        Self::with(State { seen: bytes.clone(), kept: bytes, limit, ..State::default() })
    }

    fn with(state: State) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    /// What a reader sees.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        self.state().seen.clone()
    }

    /// Changes bytes behind the store's back.
    ///
    /// # Panics
    /// Beyond the end of the medium.
    pub fn damage(&self, at: u64, bytes: &[u8]) {
        let mut state = self.state();
        let range = at as usize..at as usize + bytes.len();
        state.seen[range.clone()].copy_from_slice(bytes);
        state.kept[range].copy_from_slice(bytes);
        // What is yet to be made durable is what it is now.
        let State { seen, writes, .. } = &mut *state;
        for (_, from, written) in writes {
            let (from, to) = (*from as usize, *from as usize + written.len());
            written.copy_from_slice(&seen[from..to]);
        }
    }
}

/// A device on a [`SimMedia`].
#[derive(Debug)]
pub struct SimDevice(SimMedia);

fn beyond(at: u64, len: usize, end: usize) -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, format!("{len} bytes at {at} are beyond the {end} of the medium"))
}

impl Device for SimDevice {
    fn describe(&self) -> String {
        "simulated (memory of this process)".to_owned()
    }

    fn len(&self) -> u64 {
        self.0.state().seen.len() as u64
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
            state.settle(upto);
        }
        Ok(())
    }

    fn drop_caches(&mut self) -> io::Result<()> {
        let fence = self.fence()?;
        self.wait(fence)?;
        let mut state = self.0.state();
        if state.fences != Fences::Lying && !state.keeps_caches {
            let State { seen, kept, .. } = &mut *state;
            seen.clone_from(kept);
        }
        Ok(())
    }

    fn on_fenced(&mut self, wake: Box<dyn Fn() + Send + Sync>) {
        self.0.state().wake = Some(wake.into());
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        let state = self.0.state();
        let bytes = state.seen.get(at as usize..).and_then(|bytes| bytes.get(..into.len()));
        let Some(bytes) = bytes else { return Err(beyond(at, into.len(), state.seen.len())) };
        into.copy_from_slice(bytes);
        Ok(())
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
    fn a_crash_keeps_what_was_fenced_and_any_part_of_the_rest() {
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
    fn a_fence_that_waits_to_be_told_covers_only_what_was_written_before_it() {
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
        assert_eq!(media.state().kept[..16], [1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
