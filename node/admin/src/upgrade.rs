//! The end of an upgrade: a finalized cluster compresses its SSD files, and cannot be rolled back.

use serde::{Deserialize, Serialize};

use crate::{Cluster, Error};

/// Operations on an upgrade, sent like an [`Operation`](crate::operation::Operation).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeOperation {
    /// Replies whether the cluster is finalized, as far as the process knows. Like the status, it needs only some role.
    IsFinalized,
    /// Likewise, for the release with the tag journal. Older programs do not know it.
    IsFullyFinalized,
    /// Finalizes the cluster, unless a process runs an older program. Replies with the processes that did not answer.
    Finalize,
    /// Like `IsFinalized`, for the release that removes records. Older programs do not know it.
    AllowsRemoval,
}

impl Cluster {
    /// Whether the cluster is finalized for the program of the connected process; `None` if that cannot finalize.
    ///
    /// # Errors
    /// Those of the operation.
    #[doc(hidden)]
    pub async fn is_finalized(&self) -> Result<Option<bool>, Error> {
        if let Ok(Some(is_finalized)) = self.allows_removal().await {
            return Ok(Some(is_finalized));
        }
        match self.is_fully_finalized().await {
            Ok(Some(is_finalized)) => Ok(Some(is_finalized)),
            // An older program denies an unknown operation to all but admins.
            _ => self.send_if_supported(&UpgradeOperation::IsFinalized).await,
        }
    }

    /// Whether the cluster is finalized for this release; `None` if the connected process runs an older program.
    ///
    /// # Errors
    /// Those of the operation.
    #[doc(hidden)]
    pub async fn allows_removal(&self) -> Result<Option<bool>, Error> {
        self.send_if_supported(&UpgradeOperation::AllowsRemoval).await
    }

    /// Like [`Cluster::allows_removal`], for the release with the tag journal.
    ///
    /// # Errors
    /// Those of the operation.
    #[doc(hidden)]
    pub async fn is_fully_finalized(&self) -> Result<Option<bool>, Error> {
        self.send_if_supported(&UpgradeOperation::IsFullyFinalized).await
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
