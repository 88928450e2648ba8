//! [`Closing`]: which requests a close has kept from being sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::error::Error;
use crate::result::Status;

const BEGUN: u8 = 1;
const TIMED_OUT: u8 = 2;

/// How far a close has come. A client shares it with its logs.
///
/// The Rust client reports every write that fails with `Stopped` as possibly sent, also one that it refused.
#[derive(Clone, Default)]
pub(crate) struct Closing(Arc<AtomicU8>);

impl Closing {
    pub(crate) fn begin(&self) {
        self.0.fetch_max(BEGUN, Ordering::Release);
    }

    pub(crate) fn time_out(&self) {
        self.0.store(TIMED_OUT, Ordering::Release);
    }

    fn stage(&self) -> u8 {
        self.0.load(Ordering::Acquire)
    }

    /// Refuses a new request once the close has begun.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.stage() >= BEGUN { Err(Error::closed(false)) } else { Ok(()) }
    }

    /// Converts the error of an append, at the moment of its failure. A close waits for every append that was sent, so
    /// one that it ends before its timeout was not sent.
    pub(crate) fn append_error(&self, error: impl Into<Error>) -> Error {
        let error = error.into();
        if error.status == Status::Closed && self.stage() == BEGUN { error.without_effect() } else { error }
    }
}
