//! Checks that a reader's position belongs to its color.
//!
//! A recreated or restored color continues above its name's earlier numbers, so saved positions stay valid. These
//! checks catch the rest, such as a position from another cluster, which would make a reader skip records in silence.

use flexlog_net::ConnectError;
use flexlog_protocol::api::{Failure, FailureCode};
use flexlog_protocol::wire::text::UNKNOWN_POSITION;
use flexlog_protocol::{Color, SeqNum};

use crate::error::{CallError, ReadError};
use crate::log::Log;

/// The number at which a reader starts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    /// A position that a reader reached earlier. It cannot be above the tail.
    Saved(SeqNum),
    /// Any number. A reader may wait for a future number of the current epoch, but cannot know a future epoch.
    Chosen(SeqNum),
}

impl Start {
    /// The failure to report if the color has this tail.
    pub(crate) fn failure(self, tail: SeqNum) -> Option<Failure> {
        let (next, is_valid) = match self {
            Self::Saved(next) => (next, next <= tail),
            Self::Chosen(next) => (next, next.epoch() <= tail.epoch() || next == SeqNum::MAX),
        };
        (!is_valid).then(|| Failure::unknown_position(next, tail))
    }

    /// Whether it is valid in every color, so that the tail need not be read.
    pub(crate) fn is_always_valid(self) -> bool {
        self.failure(SeqNum::first_of(flexlog_protocol::Epoch(1))).is_none()
    }
}

/// The failure for readers, if a node refused the connection because it belongs to another cluster.
pub(crate) fn other_cluster(error: &ConnectError) -> Option<Failure> {
    let ConnectError::Refused { address, .. } = error else { return None };
    (error.code() == Some(FailureCode::OtherCluster)).then(|| {
        Failure::Unreadable(format!(
            "{UNKNOWN_POSITION}: another cluster now runs at {address}. Connect again, and read from 0.0 unless it \
             was restored from a backup"
        ))
    })
}

impl Log {
    /// Whether this is the color that had the id `saved` ([`Log::color`]) in this cluster. That stays true across its
    /// last 16 moves, and is false for a recreated or restored color.
    ///
    /// # Errors
    /// [`ReadError`] if the metadata is unreachable.
    pub async fn is_same_color(&self, saved: Color) -> Result<bool, ReadError> {
        let mut ids = [saved, self.color()];
        loop {
            if ids[0] == ids[1] {
                return Ok(true);
            }
            let before = ids;
            for id in &mut ids {
                let moved = self.handle().relocate(*id).await.map_err(|error| self.read_error(error, "the id"))?;
                *id = moved.map_or(*id, |location| location.color);
            }
            if ids == before {
                return Ok(false);
            }
        }
    }

    /// Checks a saved position: one above the last record that a reader processed, or a tail that it was told.
    ///
    /// # Errors
    /// [`ReadError`], with [`Failure::is_unknown_position`] if `next` is above the tail.
    pub async fn check_position(&self, next: SeqNum) -> Result<(), ReadError> {
        self.check_against_tail(Start::Saved(next)).await
    }

    /// Like [`Log::check_position`], but accepts future numbers of the current epoch. Subscriptions and feeds make this
    /// check themselves.
    ///
    /// # Errors
    /// [`ReadError`], with [`Failure::is_unknown_position`] if `from` is in a later epoch than the tail.
    pub async fn check_start(&self, from: SeqNum) -> Result<(), ReadError> {
        self.check_against_tail(Start::Chosen(from)).await
    }

    async fn check_against_tail(&self, start: Start) -> Result<(), ReadError> {
        if start.is_always_valid() {
            return Ok(());
        }
        let failure = start.failure(self.ask_tail().await?);
        failure.map_or(Ok(()), |why| Err(self.read_error(CallError::Failed(why), "the records")))
    }
}
