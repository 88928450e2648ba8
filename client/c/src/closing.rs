//! [`Closing`]: which requests a close has kept from being sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::Error;
use crate::result::Status;

/// Whether `flexlog_close` was called. A client shares it with its logs.
///
/// The Rust client reports every write that fails with `Stopped` as possibly sent, also one that it refused.
#[derive(Clone, Default)]
pub(crate) struct Closing(Arc<AtomicBool>);

impl Closing {
    pub(crate) fn begin(&self) {
        self.0.store(true, Ordering::Release);
    }

    fn has_begun(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Refuses a new request once the close has begun.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.has_begun() { Err(Error::closed(false)) } else { Ok(()) }
    }

    /// Converts the error of an append, at the moment of its failure. A close waits for every append that was sent, so
    /// one that it ends was not sent.
    pub(crate) fn append_error(&self, error: impl Into<Error>) -> Error {
        let error = error.into();
        if error.status == Status::Closed && self.has_begun() { error.without_effect() } else { error }
    }
}
