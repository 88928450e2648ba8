//! Asks a process for its limit on tag slots, which depends on its settings.

use serde::{Deserialize, Serialize};

use crate::{Cluster, Error};

/// Operations on tag slots, sent like an [`Operation`](crate::operation::Operation).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TagOperation {
    /// Replies with the number of slots, if the process has a replica. Like the status, it needs only some role.
    TagLimit,
}

impl Cluster {
    /// The tag slots of the connected process; `None` if it has no replica, or runs an older program.
    ///
    /// # Errors
    /// Those of the operation.
    #[doc(hidden)]
    pub async fn tag_limit(&self) -> Result<Option<u64>, Error> {
        Ok(self.send_if_supported::<Option<u64>>(&TagOperation::TagLimit).await?.flatten())
    }
}
