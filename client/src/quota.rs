//! Requests about a color's tag slots and rate limits.

use flexlog_protocol::internal::{Answer, AuxRequest};
use flexlog_protocol::quota::QuotaRequest;

use crate::error::ReadError;
use crate::log::Log;

impl Log {
    /// Sends `request` to all shards of the color, and returns the sum of their counts; `None` if a node is too old.
    ///
    /// # Errors
    /// [`ReadError`]. While rights are on, an older node denies the request to all but admins.
    #[doc(hidden)]
    pub async fn quota(&self, request: QuotaRequest) -> Result<Option<u64>, ReadError> {
        let answers = self.following(|location| async move {
            let color = location.color;
            let answers = self
                .ask_all(&location, self.handle().deadline(), |id| AuxRequest::Quota(request).about(id, color))
                .await;
            answers.into_iter().collect::<Result<Vec<_>, _>>()
        });
        let answers = answers.await.map_err(|error| self.read_error(error, "the quota"))?;
        let count = |answer: &Answer| if let Answer::Quota { count, .. } = answer { Some(*count) } else { None };
        Ok(answers.iter().map(count).sum())
    }
}
