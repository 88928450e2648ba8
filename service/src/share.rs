//! Resources that principals share. Each gets at most half of a resource, so that it cannot starve the others.

use std::fmt;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Why a reservation is refused.
#[derive(Clone, Copy, Debug)]
pub enum Exhausted {
    /// The principal has used up its share.
    Share {
        /// The unit of the resource.
        what: &'static str,
        /// The size of a share.
        limit: usize,
    },
    /// All principals together have used up the resource.
    Pool {
        /// The unit of the resource.
        what: &'static str,
    },
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Share { what, limit } => write!(f, "one principal may have {limit} {what} at once at a node"),
            Self::Pool { what } => write!(f, "the node has reached its limit of {what}"),
        }
    }
}

/// A server's total of one resource.
pub struct Pool {
    what: &'static str,
    size: usize,
    free: Arc<Semaphore>,
}

impl Pool {
    /// `what` names the unit in refusals, in the plural.
    #[must_use]
    pub fn new(what: &'static str, size: usize) -> Self {
        Self { what, size, free: Arc::new(Semaphore::new(size)) }
    }

    /// The quota for one more principal.
    #[must_use]
    pub fn share(&self) -> Share {
        let limit = self.size.div_ceil(2);
        Share { what: self.what, limit, own: Arc::new(Semaphore::new(limit)), all: Arc::clone(&self.free) }
    }
}

/// One principal's quota of a [`Pool`].
#[derive(Clone)]
pub struct Share {
    what: &'static str,
    limit: usize,
    own: Arc<Semaphore>,
    all: Arc<Semaphore>,
}

/// An amount reserved from a [`Share`]. Dropping it releases the amount.
pub struct Reservation {
    own: OwnedSemaphorePermit,
    all: OwnedSemaphorePermit,
}

impl Reservation {
    /// The reserved amount.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.own.num_permits()
    }

    /// Releases everything above `amount`.
    pub fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount().saturating_sub(amount);
        drop(self.own.split(excess));
        drop(self.all.split(excess));
    }
}

impl Share {
    /// The most that the principal may reserve.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Waits for `amount`, in arrival order. The waiter must hold nothing of this share, or waiters could deadlock.
    pub async fn wait_for(&self, amount: usize) -> Option<Reservation> {
        let amount = u32::try_from(amount).ok()?;
        let own = Arc::clone(&self.own).acquire_many_owned(amount).await.ok()?;
        let all = Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?;
        Some(Reservation { own, all })
    }

    /// Increases `reserved` to `total` without waiting.
    ///
    /// # Errors
    /// As [`Share::take`].
    pub fn grow(&self, reserved: &mut Option<Reservation>, total: usize) -> Result<(), Exhausted> {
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

    /// Whether anything is reserved.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.own.available_permits() < self.limit
    }

    /// Reserves `amount` without waiting: requests that each hold a part and wait for more could deadlock.
    ///
    /// # Errors
    /// The share or the pool has less than that left.
    pub fn take(&self, amount: usize) -> Result<Reservation, Exhausted> {
        let what = self.what;
        let amount = u32::try_from(amount).unwrap_or(u32::MAX);
        let own = Arc::clone(&self.own).try_acquire_many_owned(amount);
        let own = own.map_err(|_| Exhausted::Share { what, limit: self.limit })?;
        let all = Arc::clone(&self.all).try_acquire_many_owned(amount).map_err(|_| Exhausted::Pool { what })?;
        Ok(Reservation { own, all })
    }
}
