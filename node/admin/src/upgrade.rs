//! The end of an upgrade: a finalized cluster compresses its SSD files, and cannot be rolled back.

use serde::{Deserialize, Serialize};

use crate::{Cluster, Error};

/// Operations on an upgrade, sent like an [`Operation`](crate::operation::Operation).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeOperation {
    /// Replies whether the cluster is finalized, as far as the process knows. Like the status, it needs only some role.
    IsFinalized,
    /// Finalizes the cluster, unless a process runs an older program. Replies with the processes that did not answer.
    Finalize,
}

impl Cluster {
    /// Whether the cluster is finalized; `None` if the connected process runs an older program.
    ///
    /// # Errors
    /// Those of the operation.
    #[doc(hidden)]
    pub async fn is_finalized(&self) -> Result<Option<bool>, Error> {
        self.send_if_supported(&UpgradeOperation::IsFinalized).await
    }

    /// Finalizes the cluster. Returns the processes whose programs could not be checked.
    ///
    /// # Errors
    /// Those of the operation; [`Error::Outdated`].
    #[doc(hidden)]
    pub async fn finalize(&self) -> Result<Vec<String>, Error> {
        let unchecked = self.send_if_supported(&UpgradeOperation::Finalize).await?;
        unchecked.ok_or_else(|| Error::Outdated(self.client().address()))
    }
}
