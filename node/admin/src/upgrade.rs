//! The end of an upgrade: a finalized cluster uses the newest formats, and cannot be rolled back.

use flexlog_protocol::access::AccessRefusal;
use flexlog_protocol::ages::CLOCK_LEVEL;
use serde::{Deserialize, Serialize};

use crate::control::Control;
use crate::{Cluster, Error};

/// The [levels](flexlog_tree_config::level) that a process reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The level of its cluster.
    pub cluster: u32,
    /// The highest level that its program supports.
    pub program: u32,
}

impl Cluster {
    /// The levels at the connected process.
    ///
    /// # Errors
    /// The process does not answer, or denies the question.
    pub async fn levels(&self) -> Result<Levels, Error> {
        match self.control_if_supported(&Control::Levels).await {
            Ok(Some(levels)) => return Ok(levels),
            // The previous release lacks the operation, and denies unknown ones to all but admins.
            Ok(None) => {}
            Err(Error::Failed(why)) if why.access_refusal() == Some(AccessRefusal::Denied) => {}
            Err(error) => return Err(error),
        }
        let has_level: bool = self.control(&Control::HasLevel4).await?;
        Ok(Levels { cluster: if has_level { 4 } else { 0 }, program: 4 })
    }

    pub(crate) async fn has_clocks(&self) -> Result<bool, Error> {
        self.has_clocks.get_or_try_init(async || Ok(self.levels().await?.cluster >= CLOCK_LEVEL)).await.copied()
    }

    /// Whether the cluster has the highest level of the connected process's program.
    ///
    /// # Errors
    /// Those of [`Cluster::levels`].
    pub async fn is_finalized(&self) -> Result<bool, Error> {
        let Levels { cluster, program } = self.levels().await?;
        Ok(cluster >= program)
    }

    /// Finalizes the cluster. Returns the processes whose programs could not be checked.
    ///
    /// # Errors
    /// Those of the operation.
    pub async fn finalize(&self) -> Result<Vec<String>, Error> {
        self.control(&Control::Finalize).await
    }
}
