//! Checkpoints of unfinished backups, from which the next backup resumes.
//!
//! A checkpoint has the format of a manifest. A run writes one before its first pack, so checkpoints also tell `keep`
//! whose packs those are. A checkpoint is *live* until its cluster has a backup with the run's id or a higher one.

use flexlog_protocol::ClusterId;

use super::manifest::Pack;
use super::repository::{pack_from_key, pack_key};
use super::{Error, Repository};

const PREFIX: &str = "unfinished/";

/// The name of a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checkpoint {
    pub cluster: ClusterId,
    /// The last pack that it refers to, which is uploaded after it.
    pub pack: Pack,
}

impl Checkpoint {
    pub fn name(&self) -> String {
        format!("{PREFIX}{}.{}", self.cluster, pack_key(self.pack))
    }

    fn parse(name: &str) -> Option<Self> {
        let (cluster, pack) = name.strip_prefix(PREFIX)?.split_once('.')?;
        Some(Self { cluster: ClusterId(cluster.parse().ok()?), pack: pack_from_key(pack)? })
    }

    pub async fn list(repository: &Repository) -> Result<Vec<Self>, Error> {
        Ok(repository.list(PREFIX).await?.iter().filter_map(|object| Self::parse(&object.name)).collect())
    }

    /// `newest` is the id of its cluster's newest backup, or 0.
    pub fn is_live(&self, newest: u64) -> bool {
        self.pack.0 > newest
    }

    /// Whether the same run wrote `pack`.
    pub fn owns(&self, pack: Pack) -> bool {
        (self.pack.0, self.pack.1) == (pack.0, pack.1)
    }
}
