//! Group commit for changes of labels. After a failover, every Kafka partition changes one at the same time.

use flexlog_tree_config::operations::{self, LabelChange, OperationError};
use flexlog_tree_config::{ColorRecord, Key, Revision};

use super::batcher::Batcher;
use super::catalog::Catalog;
use crate::server::clients::fence::Fence;

const MAX_BATCH: usize = 64;

/// A change without a record as its outcome must be made on its own.
pub(crate) struct LabelQueue(Batcher<(LabelChange, Fence), Option<ColorRecord>, OperationError>);

impl Default for LabelQueue {
    fn default() -> Self {
        Self(Batcher::new(MAX_BATCH))
    }
}

impl LabelQueue {
    /// See [`operations::replace_labels`].
    pub(crate) async fn replace(
        &self,
        catalog: &Catalog,
        fence: &Fence,
        own: LabelChange,
    ) -> Result<ColorRecord, OperationError> {
        let committed = self.0.submit((own.clone(), fence.clone()), async |batch| commit(catalog, batch).await).await?;
        match committed.flatten() {
            Some(record) => Ok(record),
            None => operations::replace_labels(fence, own.color, own.change, &own.expected, &own.labels).await,
        }
    }
}

async fn commit(
    catalog: &Catalog,
    batch: Vec<(LabelChange, Fence)>,
) -> Result<Vec<Option<ColorRecord>>, OperationError> {
    let (changes, fences): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let joint = Fence::at(catalog, Revision(0));
    for (change, fence) in changes.iter().zip(&fences) {
        let key = Key::Color(change.color);
        joint.set_limit(key.clone(), fence.limit(&key));
    }
    let mut records = match operations::try_replace_all_labels(&joint, &changes).await {
        Err(_) if joint.has_refused() => return Ok(Vec::new()),
        records => records?,
    };
    let outcome = |(change, fence): (&LabelChange, &Fence)| {
        let key = Key::Color(change.color);
        records.remove(&change.color).inspect(|_| fence.set_limit(key.clone(), joint.limit(&key)))
    };
    Ok(changes.iter().zip(&fences).map(outcome).collect())
}
