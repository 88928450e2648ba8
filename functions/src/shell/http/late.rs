//! Drops the changes of requests that have waited in a frozen worker. Their clients may have repeated them at another
//! worker, and sent later ones.
//!
//! A worker watches for freezes itself, since its routes also run in the servers of other programs.

use axum::http::StatusCode;
use flexlog_service::freeze::Receipt;

use super::Refusal;
use crate::CallError;

/// When the worker has first seen a request.
#[derive(Clone)]
pub(crate) struct Received(pub Receipt);

impl Received {
    /// Runs the part of a request that changes something. It takes no step of that after a freeze.
    pub async fn change<T>(self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        let why = "this worker was paused while the request waited, which may or may not have taken effect: send it \
                   again, with the same Idempotency-Key if it has one";
        let outcome = self.0.unless_late(work).await;
        outcome.unwrap_or_else(|| Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why)))
    }

    /// As [`Received::change`], even if the client disconnects, which drops the request's own future.
    pub async fn detached<T: Send + 'static>(
        self,
        work: impl Future<Output = Result<T, Refusal>> + Send + 'static,
    ) -> Result<T, Refusal> {
        tokio::spawn(self.change(work)).await.map_err(|error| CallError::Stopped(error.to_string()))?
    }
}
