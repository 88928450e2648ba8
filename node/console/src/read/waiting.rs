//! Says why records that exist do not arrive. A subscription retries in silence, so a single read finds the cause.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use flexlog_protocol::SeqNum;
use tokio::time::{sleep, timeout};

use super::Stream;
use crate::note;

/// The silence before the single read, and the time that the read may take without a note.
const DELAY: Duration = Duration::from_secs(2);

impl Stream {
    /// Awaits `next`, the record at or after `from`, and explains on standard error if that takes long.
    pub(super) async fn waiting_for<T>(&self, from: SeqNum, next: impl Future<Output = T>) -> T {
        let explain = async {
            sleep(DELAY).await;
            self.explain_delay(from).await;
            pending::<!>().await
        };
        tokio::select! {
            biased;
            next = next => next,
            never = explain => match never {},
        }
    }

    /// Explains a follower's silence, unless the color has nothing new or the whole cluster is unreachable.
    pub(super) async fn explain_silence(&self, from: SeqNum) {
        if self.log.tail().await.is_ok_and(|tail| tail > from) {
            self.explain_delay(from).await;
        }
    }

    async fn explain_delay(&self, from: SeqNum) {
        let color = &self.label.name;
        let mut read = pin!(async {
            match &self.tagged {
                None => self.log.read_next(from).await,
                Some(tagged) => tagged.read_next(from).await,
            }
        });
        let result = match timeout(DELAY, &mut read).await {
            Ok(result) => result,
            Err(_) => {
                note(&format!(
                    "waiting for the next record of '{color}': its replicas or their archive do not deliver it yet. See \
                     `flexlog status`"
                ));
                read.await
            }
        };
        if let Err(error) = result {
            note(&format!("still waiting for the next record of '{color}': {error}"));
        }
    }
}
