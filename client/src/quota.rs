//! Requests about a color's tag slots and rate limits.

use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::quota::QuotaRequest;

use crate::error::{CallError, ReadError};
use crate::log::Log;

impl Log {
    /// Sends `request` to all shards of the color, and returns the sum of their counts.
    ///
    /// # Errors
    /// [`ReadError`].
    #[doc(hidden)]
    pub async fn quota(&self, request: QuotaRequest) -> Result<u64, ReadError> {
        let sum = self.following(|location| async move {
            let color = location.color;
            let answers =
                self.ask_all(&location, self.handle().deadline(), |id| Request::Quota { id, color, request }).await;
            let count = |answer| match answer {
                Ok(Answer::Quota { count, .. }) => Ok(count),
                other => Err(CallError::of(other)),
            };
            answers.into_iter().map(count).sum::<Result<u64, _>>()
        });
        sum.await.map_err(|error| self.read_error(error, "the quota"))
    }
}
