//! [`Client::delete_color`].

use flexlog_protocol::Time;
use flexlog_protocol::api::{Answer, Failure, Request};

use crate::core::To;
use crate::error::{CallError, ColorError};
use crate::log::Log;
use crate::shell::{Client, is_missing};

/// How long a color's shards may take to answer a deletion before any node is asked, in microseconds.
const SHARD_TIMEOUT_MICROS: u64 = 2_000_000;

impl Client {
    /// Permanently deletes the color `name` with its records, tags and cursors. Returns whether it existed.
    ///
    /// The name is free when this returns. A new color of that name starts empty, and numbers above the old one. The
    /// replicas reclaim the space soon after, even across restarts. Every [`Log`] and subscription of the old color
    /// fails with `NoSuchColor`. An append that races with the deletion may be acknowledged, and is deleted with the
    /// color.
    ///
    /// # Errors
    /// [`ColorError`]. After [`ColorError::NoAnswer`] the outcome is
    /// unknown, and a retry is safe. Both fail while a shard that is cut off from the metadata still serves the color.
    pub async fn delete_color(&self, name: &str) -> Result<bool, ColorError> {
        let log = match self.existing_color(name).await {
            Err(error) if error.is_no_such_color() => return Ok(false),
            log => log?,
        };
        let answers = loop {
            let location = log.location();
            let deletion = |id| Request::DeleteColor { id, color: location.color };
            // One would do. Each shard that is asked refuses the color before it answers, and not only once it hears from the metadata.
            let deadline = self.handle.deadline();
            let left = self.handle.micros_until(deadline);
            let early = Time(deadline.0 - left).after(SHARD_TIMEOUT_MICROS.min(left / 2));
            let mut answers = log.ask_all(&location, early, deletion).await;
            if answers.iter().all(|answer| matches!(answer, Err(CallError::NoAnswer(_)))) {
                // The shards may be lost, and every node can write the tombstone.
                answers = vec![self.handle.call(deadline, To::Home, deletion).await];
            }
            // An id that a move has left behind meanwhile looks deleted.
            let is_gone = |answer| matches!(answer, &Ok(Answer::Noted { .. })) || is_missing(answer);
            let error = |error| ColorError::new(error, self.address(), name.to_owned());
            if !answers.iter().any(is_gone) || self.handle.relocate(location.color).await.map_err(error)?.is_none() {
                break answers;
            }
        };
        if answers.iter().any(|answer| matches!(answer, Ok(Answer::Noted { .. }))) {
            self.forget_name(log.name());
            return Ok(true);
        }
        let error = answers.into_iter().find_map(Result::err).unwrap_or(CallError::Unexpected);
        Err(ColorError::new(error, self.address(), name.to_owned()))
    }

    /// Frees what the client keeps so that the logs of a name from before and after a move share one append order.
    #[doc(hidden)]
    pub fn forget_name(&self, name: &str) {
        self.handle.forget_name(name);
    }

    /// Fails if the log's color was deleted, even if its name was reused.
    pub(crate) async fn check_not_deleted(&self, log: &Log) -> Result<(), ColorError> {
        let color = log.color();
        let error = |error| ColorError::new(error, self.address(), log.name().to_owned());
        if self.color_info(log.name()).await?.color == color || self.handle.leads_on(color).await.map_err(error)? {
            return Ok(());
        }
        let why = Failure::deleted(color);
        Err(ColorError::Failed { color: log.name().to_owned(), address: self.address(), why })
    }
}
