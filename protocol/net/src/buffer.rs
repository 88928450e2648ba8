//! Buffers that a connection holds only while they have content.
//!
//! An empty buffer goes back to a small pool of its thread. So an idle connection has no buffer, whatever it has
//! carried before, and a busy one does not allocate for each message.

use std::cell::RefCell;
use std::mem;
use std::ops::{Deref, DerefMut};

use bytes::BytesMut;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The most buffers in each pool of a thread.
const POOL_SIZE: usize = 4;
/// A buffer that has held more than this is large.
const LARGE_BYTES: usize = 128 << 10;
/// Permits for the large buffers that a process keeps for reuse.
static LARGE_BUFFERS: Semaphore = Semaphore::const_new(32);

thread_local! {
    static POOLS: RefCell<[Vec<Allocation>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
}

/// The pool that a buffer comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pool {
    /// For received frames. Their messages share the allocation, and may outlive the read.
    Frames,
    /// For bytes that are only copied, so that the same memory serves again and again.
    Scratch,
}

#[derive(Debug, Default)]
struct Allocation {
    bytes: BytesMut,
    /// The capacity does not tell, since it excludes the consumed bytes.
    is_large: bool,
    permit: Option<SemaphorePermit<'static>>,
}

/// A byte buffer, to be filled after [`Buffer::acquire`].
#[derive(Debug)]
pub(super) struct Buffer {
    pool: Pool,
    allocation: Allocation,
    is_acquired: bool,
}

// With tokio's feature `parking_lot`, the permit would take these traits from the public reader and writer.
impl std::panic::UnwindSafe for Buffer {}
impl std::panic::RefUnwindSafe for Buffer {}

impl Buffer {
    pub(super) fn new(pool: Pool) -> Self {
        Self { pool, allocation: Allocation::default(), is_acquired: false }
    }

    /// Takes an allocation from the pool, unless the buffer has one.
    pub(super) fn acquire(&mut self) -> &mut BytesMut {
        if !mem::replace(&mut self.is_acquired, true) {
            debug_assert!(self.is_empty());
            if let Ok(Some(pooled)) = POOLS.try_with(|pools| pools.borrow_mut()[self.pool as usize].pop()) {
                self.allocation = pooled;
            }
        }
        &mut self.allocation.bytes
    }

    /// Notes the size of the content, before any is consumed.
    pub(super) fn on_filled(&mut self) {
        self.allocation.is_large |= self.len() > LARGE_BYTES;
    }

    /// Gives up the allocation, unless there is content.
    pub(super) fn release_if_empty(&mut self) {
        if !self.is_empty() || !mem::take(&mut self.is_acquired) {
            return;
        }
        let mut allocation = mem::take(&mut self.allocation);
        if allocation.is_large && allocation.permit.is_none() {
            let Ok(permit) = LARGE_BUFFERS.try_acquire() else { return };
            allocation.permit = Some(permit);
        }
        // A thread that is exiting has no pools.
        let _ = POOLS.try_with(|pools| {
            let pool = &mut pools.borrow_mut()[self.pool as usize];
            if pool.len() < POOL_SIZE {
                pool.push(allocation);
            }
        });
    }
}

impl Deref for Buffer {
    type Target = BytesMut;

    #[inline]
    fn deref(&self) -> &BytesMut {
        &self.allocation.bytes
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut BytesMut {
        &mut self.allocation.bytes
    }
}
