//! Tells whether a request has waited in a frozen process.

use std::sync::Arc;

use crate::http::freeze::{Arrival, Freezes};

/// An extension of every request. A handler changes nothing for a late one: its client may have given it up, repeated
/// it elsewhere, and changed the same things again.
#[derive(Clone, Debug)]
pub struct Receipt {
    freezes: Arc<Freezes>,
    arrival: Arrival,
}

impl Receipt {
    pub(super) fn now(freezes: &Arc<Freezes>) -> Self {
        Self { freezes: Arc::clone(freezes), arrival: freezes.arrival() }
    }

    /// Whether the process has been frozen since the request has reached its machine.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.freezes.has_delayed(self.arrival)
    }

    /// Runs `change`. Returns `None` instead of taking any step of it once the request is late.
    pub async fn unless_late<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        self.freezes.unless_delayed(self.arrival, || false, change).await
    }
}
