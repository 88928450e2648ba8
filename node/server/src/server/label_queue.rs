//! Group commit for changes of labels. After a failover, every Kafka partition changes one at the same time.

use std::cell::RefCell;
use std::collections::VecDeque;

use flexlog_tree_config::operations::{self, LabelChange, OperationError};
use flexlog_tree_config::{ColorRecord, Key, Revision};
use tokio::sync::{Mutex, oneshot};

use super::catalog::Catalog;
use super::fence::Fence;

const MAX_BATCH: usize = 64;

/// `None` if the change must be made on its own.
type Outcome = Result<Option<ColorRecord>, OperationError>;

struct Waiter {
    fence: Fence,
    sender: oneshot::Sender<Outcome>,
}

#[derive(Default)]
pub(super) struct LabelQueue {
    /// Bounded by each client's limit on metadata requests.
    waiting: RefCell<VecDeque<(LabelChange, Waiter)>>,
    committing: Mutex<()>,
}

impl LabelQueue {
    /// See [`operations::replace_labels`].
    pub(super) async fn replace(
        &self,
        catalog: &Catalog,
        fence: &Fence,
        own: LabelChange,
    ) -> Result<ColorRecord, OperationError> {
        let (sender, mut receiver) = oneshot::channel();
        self.waiting.borrow_mut().push_back((own.clone(), Waiter { fence: fence.clone(), sender }));
        let turn = self.committing.lock().await;
        let committed = loop {
            match receiver.try_recv() {
                Ok(outcome) => break outcome?,
                Err(oneshot::error::TryRecvError::Closed) => break None,
                Err(oneshot::error::TryRecvError::Empty) => self.commit_batch(catalog).await,
            }
        };
        drop(turn);
        match committed {
            Some(record) => Ok(record),
            None => operations::replace_labels(fence, own.color, own.change, &own.expected, &own.labels).await,
        }
    }

    async fn commit_batch(&self, catalog: &Catalog) {
        let count = self.waiting.borrow().len().min(MAX_BATCH);
        let (changes, waiters): (Vec<_>, Vec<_>) = self.waiting.borrow_mut().drain(..count).unzip();
        let batch = Fence::at(catalog, Revision(0));
        for (change, waiter) in changes.iter().zip(&waiters) {
            let key = Key::Color(change.color);
            batch.set_limit(key.clone(), waiter.fence.limit(&key));
        }
        match operations::try_replace_all_labels(&batch, &changes).await {
            Ok(mut records) => {
                for (change, waiter) in changes.iter().zip(waiters) {
                    let record = records.remove(&change.color);
                    if record.is_some() {
                        let key = Key::Color(change.color);
                        waiter.fence.set_limit(key.clone(), batch.limit(&key));
                    }
                    let _ = waiter.sender.send(Ok(record));
                }
            }
            // Each change is then made on its own.
            Err(_) if batch.has_refused() => {}
            Err(error) => {
                // Otherwise the timeouts of the batches would add up.
                let later = self.waiting.take().into_iter().map(|(_, waiter)| waiter);
                for waiter in waiters.into_iter().chain(later) {
                    let _ = waiter.sender.send(Err(error.clone()));
                }
            }
        }
    }
}
