//! Resources that principals share. Each gets at most half of a resource, so that it cannot starve the others.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::{Code, Problem};

/// Bodies of up to this size are not counted, since the connection limit bounds their total.
const SMALL_BYTES: usize = 64 << 10;

/// The port's total of one resource.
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
        let limit = self.size.div_ceil(2);
        Share { what: self.what, limit, own: Arc::new(Semaphore::new(limit)), all: Arc::clone(&self.free) }
    }
}

/// One principal's quota of a [`Pool`].
#[derive(Clone)]
pub(crate) struct Share {
    what: &'static str,
    limit: usize,
    own: Arc<Semaphore>,
    all: Arc<Semaphore>,
}

/// An amount reserved from a [`Share`]. Dropping it releases the amount.
pub(crate) struct Reservation {
    own: OwnedSemaphorePermit,
    all: OwnedSemaphorePermit,
}

impl Reservation {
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
        self.limit
    }

    /// Waits for `amount`, in arrival order. The waiter must hold nothing of this share, or waiters could deadlock.
    pub(crate) async fn wait_for(&self, amount: usize) -> Option<Reservation> {
        let amount = u32::try_from(amount).ok()?;
        let own = Arc::clone(&self.own).acquire_many_owned(amount).await.ok()?;
        let all = Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?;
        Some(Reservation { own, all })
    }

    /// Increases `reserved` to `total` without waiting.
    pub(crate) fn grow(&self, reserved: &mut Option<Reservation>, total: usize) -> Result<(), Problem> {
        match reserved {
            Some(reserved) => {
                let Reservation { own, all } = self.take(total.saturating_sub(reserved.amount()))?;
                reserved.own.merge(own);
                reserved.all.merge(all);
            }
            None => *reserved = Some(self.take(total)?),
        }
        Ok(())
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.own.available_permits() < self.limit
    }

    /// Reserves `amount` without waiting: requests that each hold a part and wait for more could deadlock.
    pub(crate) fn take(&self, amount: usize) -> Result<Reservation, Problem> {
        let what = self.what;
        let amount = u32::try_from(amount).unwrap_or(u32::MAX);
        let own = Arc::clone(&self.own).try_acquire_many_owned(amount).map_err(|_| {
            Problem::new(Code::OVER_LIMIT, format!("one principal may have {} {what} at once at a node", self.limit))
        })?;
        let all = Arc::clone(&self.all).try_acquire_many_owned(amount);
        Ok(Reservation {
            own,
            all: all.map_err(|_| Problem::unavailable(format!("the node has reached its limit of {what}")))?,
        })
    }
}

/// Bytes that count against a [`Share`] for as long as they are in memory.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    reserved: Option<Reservation>,
}

impl Buffer {
    pub(crate) fn of(bytes: Vec<u8>, share: &Share) -> Result<Bytes, Problem> {
        let reserved = (bytes.len() > SMALL_BYTES).then(|| share.take(bytes.len())).transpose()?;
        Ok(Bytes::from_owner(Self { bytes, reserved }))
    }

    /// Bytes are charged as they arrive, so merely announcing a large body reserves nothing.
    pub(crate) fn extend(&mut self, more: &[u8], share: &Share) -> Result<(), Problem> {
        let length = self.bytes.len() + more.len();
        if length > SMALL_BYTES {
            share.grow(&mut self.reserved, length)?;
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    /// Separates the bytes from their reservation, since the log may keep them after the request ends.
    pub(crate) fn split(mut self) -> (Bytes, Option<Reservation>) {
        self.bytes.shrink_to_fit();
        (self.bytes.into(), self.reserved)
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
