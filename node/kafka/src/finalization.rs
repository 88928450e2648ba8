//! Whether the cluster is finalized for what older nodes cannot handle: state tags and transactions.

use std::cell::Cell;
use std::time::{Duration, Instant};

use flexlog_admin::control::Control;
use flexlog_client::Client;
use tokio::time::timeout;

/// The pause between two questions, and the timeout of one.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// The last answer, and when it came.
#[derive(Default)]
pub(crate) struct Finalization(Cell<Option<(Option<bool>, Instant)>>);

impl Finalization {
    /// An answer that may be a moment old. `None` if the node does not tell.
    pub async fn was_done(&self, client: &Client) -> Option<bool> {
        match self.0.get() {
            Some((answer, asked)) if asked.elapsed() < ASK_EVERY => answer,
            _ => self.is_done(client).await,
        }
    }

    pub async fn is_done(&self, client: &Client) -> Option<bool> {
        if let Some((Some(true), _)) = self.0.get() {
            return Some(true);
        }
        let reply = Box::pin(timeout(ASK_EVERY, client.operate(Control::HasLevel4.encode()))).await;
        let answer = if let Ok(Ok(reply)) = reply { Some(reply[..] == *b"true") } else { None };
        if !matches!(self.0.get(), Some((Some(true), _))) {
            self.0.set(Some((answer, Instant::now())));
        }
        answer
    }
}
