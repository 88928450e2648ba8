//! The end of an upgrade: a finalized cluster compresses its SSD files, and cannot be rolled back.

use flexlog_protocol::access::AccessRefusal;
use flexlog_tree_config::features::{Feature, LEVEL};

use crate::control::Control;
use crate::{Cluster, Error};

/// The question whether a cluster has each level, from 1 on. A program knows those up to its own level.
const PROBES: [Control; LEVEL as usize] =
    [Control::IsFinalized, Control::IsFullyFinalized, Control::AllowsRemoval, Control::HasLevel4];

/// The levels of finalization that a process reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Levels {
    /// The level that its cluster has.
    pub cluster: u32,
    /// The highest level that both its program and this one support.
    pub program: u32,
}

impl Cluster {
    /// The levels at the connected process. Both are 0 if its program cannot finalize.
    ///
    /// # Errors
    /// The process does not answer, or denies every question.
    #[doc(hidden)]
    pub async fn levels(&self) -> Result<Levels, Error> {
        let mut levels = Levels::default();
        for level in (1..=LEVEL).rev() {
            match self.send_if_supported(&PROBES[level as usize - 1]).await {
                Ok(Some(true)) => return Ok(Levels { cluster: level, program: levels.program.max(level) }),
                Ok(Some(false)) => levels.program = levels.program.max(level),
                Ok(None) => {}
                // An older program denies an unknown operation to all but admins.
                Err(Error::Failed(why)) if level > 1 && why.access_refusal() == Some(AccessRefusal::Denied) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(levels)
    }

    /// Whether the cluster is finalized for the program of the connected process; `None` if that cannot finalize.
    ///
    /// # Errors
    /// Those of [`Cluster::levels`].
    #[doc(hidden)]
    pub async fn is_finalized(&self) -> Result<Option<bool>, Error> {
        let Levels { cluster, program } = self.levels().await?;
        Ok((program > 0).then_some(cluster == program))
    }

    /// Whether finalizing has turned a feature on, as far as the connected process knows.
    ///
    /// # Errors
    /// Those of [`Cluster::levels`].
    #[doc(hidden)]
    pub async fn is_finalized_for(&self, feature: Feature) -> Result<bool, Error> {
        Ok(feature.is_in_level(self.levels().await?.cluster))
    }

    /// Finalizes the cluster. Returns the processes whose programs could not be checked.
    ///
    /// # Errors
    /// Those of the operation; [`Error::Outdated`].
    #[doc(hidden)]
    pub async fn finalize(&self) -> Result<Vec<String>, Error> {
        let unchecked = self.send_if_supported(&Control::Finalize).await?;
        unchecked.ok_or_else(|| Error::Outdated(self.client().address()))
    }
}
