//! Where a batch goes, and the last check before it is sent. After that it cannot be taken back.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use flexlog_client::{AppendError, Condition, Pending};
use flexlog_protocol::Guard;
use flexlog_protocol::record::AppendHints;
use flexlog_service::freeze::Arrival;
use tokio::time::{Instant, sleep_until};

use super::parts::Part;
use super::transactional::Membership;
use crate::callers::Appender;
use crate::error::{Code, Error, Result};
use crate::partition::Partition;
use crate::session::Session;

/// The connection that batches come from.
pub(crate) struct Source {
    pub session: Rc<Session>,
    /// When the last probe will have shown whether the client has closed it.
    pub probed_by: Cell<Option<Instant>>,
}

/// What the batches of one request share.
#[derive(Clone, Copy)]
pub(crate) struct Terms {
    pub arrival: Arrival,
    pub timeout: Duration,
    pub deadline: Instant,
    /// False with `acks=0`: such a client may leave at once, and never retries.
    pub is_answered: bool,
    /// Under a rate limit, [`AppendHints::batch`].
    pub admission: Option<u64>,
}

pub(crate) struct Target {
    pub source: Rc<Source>,
    pub terms: Terms,
    pub topic: String,
    pub index: i32,
    pub is_compacted: bool,
    pub transaction: Option<Membership>,
    pub partition: Rc<Partition>,
    pub appender: Rc<Appender>,
}

impl Target {
    /// Fails if the client may have given the batch up, or sent it elsewhere. Call it after the last wait.
    /// `is_exclusive`: only the partition's leader may append it.
    pub(super) async fn check(&self, is_exclusive: bool) -> Result<()> {
        if let Some(time) = self.source.probed_by.get().filter(|time| Instant::now() < *time) {
            sleep_until(time).await;
        }
        let session = &self.source.session;
        session.lead(&self.topic, self.index, is_exclusive).await?;
        if self.terms.is_answered && session.is_delayed(self.terms.arrival) {
            return Err(Error::unavailable("a batch is not stored, since the node was frozen: send it again"));
        }
        if self.terms.is_answered && session.socket.is_closed() {
            return Err(Code::REQUEST_TIMED_OUT.because("a batch is not stored, since its producer has disconnected"));
        }
        // An append at the last moment would be stored after its timeout.
        if self.remaining() < self.terms.timeout / 4 {
            let why = "a batch has waited too long for the log, and is not stored: see `flexlog status`";
            return Err(Code::REQUEST_TIMED_OUT.because(why));
        }
        Ok(())
    }

    pub(super) async fn submit(&self, part: Part, conditions: Vec<Condition>) -> Result<Pending, AppendError> {
        let hints = AppendHints { batch: self.terms.admission.unwrap_or(0), compressed: part.compressed };
        self.appender.log.submit_within(part.records, Guard::all(conditions), hints, self.remaining()).await
    }

    fn remaining(&self) -> Duration {
        self.terms.deadline.saturating_duration_since(Instant::now())
    }
}
