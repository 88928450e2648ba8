//! Reused buffers for fetched batches. The allocator returns large ones to the kernel, and faulting their pages in
//! again would cost more than filling them.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use parking_lot::Mutex;

const REUSED_BYTES: RangeInclusive<usize> = (64 << 10)..=(1 << 20);
const MAX_FREE: usize = 24;

/// The most recently used one is last.
static FREE: Mutex<VecDeque<Vec<u8>>> = Mutex::new(VecDeque::new());

pub(super) struct Buffer(pub Vec<u8>);

impl Buffer {
    /// An empty buffer with space for `bytes`, and for at most twice as many.
    pub fn with_capacity(bytes: usize) -> Self {
        if !REUSED_BYTES.contains(&bytes) {
            return Self(Vec::with_capacity(bytes));
        }
        let capacity = bytes.next_power_of_two();
        let mut free = FREE.lock();
        let found = free.iter().rposition(|buffer| buffer.capacity() == capacity);
        let reused = found.and_then(|index| free.remove(index));
        drop(free);
        Self(reused.unwrap_or_else(|| Vec::with_capacity(capacity)))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if REUSED_BYTES.contains(&self.0.capacity()) {
            self.0.clear();
            let mut free = FREE.lock();
            if free.len() == MAX_FREE {
                free.pop_front();
            }
            free.push_back(std::mem::take(&mut self.0));
        }
    }
}
