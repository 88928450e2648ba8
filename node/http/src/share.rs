//! Resources that callers share. None gets more than half of one, so that there is some left for the others.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::{Code, Problem};

/// A body or an answer of up to so many bytes is not counted: the number of connections bounds those.
const SMALL_BYTES: usize = 64 << 10;

/// All that there is of a resource.
pub(crate) struct Pool {
    what: &'static str,
    size: usize,
    free: Arc<Semaphore>,
}

impl Pool {
    pub(crate) fn new(what: &'static str, size: usize) -> Self {
        Self { what, size, free: Arc::new(Semaphore::new(size)) }
    }

    pub(crate) fn share(&self) -> Share {
        let most = self.size.div_ceil(2);
        Share { what: self.what, most, own: Arc::new(Semaphore::new(most)), all: Arc::clone(&self.free) }
    }
}

/// What one caller may take of a [`Pool`].
#[derive(Clone)]
pub(crate) struct Share {
    what: &'static str,
    most: usize,
    own: Arc<Semaphore>,
    all: Arc<Semaphore>,
}

/// Given back when it is dropped.
pub(crate) struct Taken {
    own: OwnedSemaphorePermit,
    all: OwnedSemaphorePermit,
}

impl Taken {
    pub(crate) fn amount(&self) -> usize {
        self.own.num_permits()
    }

    /// Releases everything above `amount`.
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount().saturating_sub(amount);
        drop(self.own.split(excess));
        drop(self.all.split(excess));
    }
}

impl Share {
    pub(crate) fn limit(&self) -> usize {
        self.most
    }

    /// Waits for `amount`, in arrival order. The waiter must hold nothing of this share, or waiters could deadlock.
    pub(crate) async fn wait_for(&self, amount: usize) -> Option<Taken> {
        let amount = u32::try_from(amount).ok()?;
        let own = Arc::clone(&self.own).acquire_many_owned(amount).await.ok()?;
        let all = Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?;
        Some(Taken { own, all })
    }

    /// Increases `taken` to `total` without waiting.
    pub(crate) fn grow(&self, taken: &mut Option<Taken>, total: usize) -> Result<(), Problem> {
        match taken {
            Some(taken) => {
                let Taken { own, all } = self.take(total.saturating_sub(taken.amount()))?;
                taken.own.merge(own);
                taken.all.merge(all);
            }
            None => *taken = Some(self.take(total)?),
        }
        Ok(())
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.own.available_permits() < self.most
    }

    /// It never waits: callers that each hold a part and wait for more would wait for one another.
    pub(crate) fn take(&self, amount: usize) -> Result<Taken, Problem> {
        let (what, amount) = (self.what, u32::try_from(amount).unwrap_or(u32::MAX));
        let own = Arc::clone(&self.own).try_acquire_many_owned(amount).map_err(|_| {
            Problem::new(Code::OVER_LIMIT, format!("one principal may have {} {what} at once at a node", self.most))
        })?;
        let all = Arc::clone(&self.all).try_acquire_many_owned(amount);
        Ok(Taken { own, all: all.map_err(|_| Problem::unavailable(format!("the node has no room for more {what}")))? })
    }
}

/// Bytes that count against a [`Share`] for as long as they are in memory.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    taken: Option<Taken>,
}

impl Buffer {
    pub(crate) fn of(bytes: Vec<u8>, share: &Share) -> Result<Bytes, Problem> {
        let taken = (bytes.len() > SMALL_BYTES).then(|| share.take(bytes.len())).transpose()?;
        Ok(Bytes::from_owner(Self { bytes, taken }))
    }

    /// Bytes count as they come, so a caller that only announces a large body takes nothing.
    pub(crate) fn extend(&mut self, more: &[u8], share: &Share) -> Result<(), Problem> {
        let length = self.bytes.len() + more.len();
        if length > SMALL_BYTES {
            share.grow(&mut self.taken, length)?;
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    /// The bytes, which the log may keep for long, and what they have taken.
    pub(crate) fn split(mut self) -> (Bytes, Option<Taken>) {
        self.bytes.shrink_to_fit();
        (self.bytes.into(), self.taken)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_gets_half_and_small_buffers_are_free() {
        let pool = Pool::new("bytes", 4 * SMALL_BYTES);
        let [first, second, third] = [(); 3].map(|()| pool.share());
        let large = |share| Buffer::of(vec![0; 2 * SMALL_BYTES], share);
        let held = large(&first).unwrap();
        assert!(large(&first).unwrap_err().is(Code::OVER_LIMIT));
        let mut growing = Buffer::default();
        (0..4).for_each(|_| growing.extend(&[0; SMALL_BYTES / 2], &second).unwrap());
        assert!(growing.extend(b"x", &second).unwrap_err().is(Code::OVER_LIMIT));
        assert!(large(&third).unwrap_err().is(Code::UNAVAILABLE));
        assert!(Buffer::of(vec![0; SMALL_BYTES], &third).is_ok());
        drop(held);
        assert!(large(&third).is_ok());
    }
}
