//! Group commit for changes of labels. After a failover, every Kafka partition changes one at the same time.

use std::cell::RefCell;
use std::collections::VecDeque;

use flexlog_tree_config::operations::{self, LabelChange, OperationError};
use flexlog_tree_config::{ColorRecord, Metadata};
use tokio::sync::{Mutex, oneshot};

const MAX_BATCH: usize = 64;

/// `None` if the change must be made on its own.
type Outcome = Result<Option<ColorRecord>, OperationError>;

#[derive(Default)]
pub(super) struct LabelQueue {
    /// Bounded by each client's limit on metadata requests.
    waiting: RefCell<VecDeque<(LabelChange, oneshot::Sender<Outcome>)>>,
    committing: Mutex<()>,
}

impl LabelQueue {
    /// See [`operations::replace_labels`].
    pub(super) async fn replace(&self, store: &dyn Metadata, own: LabelChange) -> Result<ColorRecord, OperationError> {
        let (sender, mut receiver) = oneshot::channel();
        self.waiting.borrow_mut().push_back((own.clone(), sender));
        let turn = self.committing.lock().await;
        let committed = loop {
            match receiver.try_recv() {
                Ok(outcome) => break outcome?,
                Err(oneshot::error::TryRecvError::Closed) => break None,
                Err(oneshot::error::TryRecvError::Empty) => self.commit_batch(store).await,
            }
        };
        drop(turn);
        match committed {
            Some(record) => Ok(record),
            None => operations::replace_labels(store, own.color, own.change, &own.expected, &own.labels).await,
        }
    }

    async fn commit_batch(&self, store: &dyn Metadata) {
        let count = self.waiting.borrow().len().min(MAX_BATCH);
        let (changes, senders): (Vec<_>, Vec<_>) = self.waiting.borrow_mut().drain(..count).unzip();
        match operations::try_replace_all_labels(store, &changes).await {
            Ok(mut records) => {
                for (change, sender) in changes.iter().zip(senders) {
                    let _ = sender.send(Ok(records.remove(&change.color)));
                }
            }
            Err(error) => {
                // Otherwise the timeouts of the batches would add up.
                let later = self.waiting.take().into_iter().map(|(_, sender)| sender);
                for sender in senders.into_iter().chain(later) {
                    let _ = sender.send(Err(error.clone()));
                }
            }
        }
    }
}
