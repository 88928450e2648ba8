//! Errors of backups and restores.

use flexlog_client::ColorError;
use flexlog_protocol::UnknownVersion;

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] crate::Error),
    /// A request to the folder or the bucket failed.
    #[error(transparent)]
    Objects(#[from] flexlog_objects::Error),
    /// An object is corrupt.
    #[error("{object} is damaged: {why}. Replace it with a copy, or use another backup (`--list`, `--id`)")]
    Damaged {
        /// Its address.
        object: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// An object has an unsupported format version.
    #[error("{object} has {version}")]
    Version {
        /// Its address.
        object: String,
        /// Its version, and the supported ones.
        version: UnknownVersion,
    },
    /// One color was not restored.
    #[error("color '{name}' was not restored, and the same command resumes it: {source}")]
    NotRestored {
        /// The color.
        name: String,
        /// The cause.
        source: Box<Self>,
    },
    /// The request cannot be carried out. The text has the reason and a next step.
    #[error("{0}")]
    Impossible(String),
}

impl From<ColorError> for Error {
    fn from(error: ColorError) -> Self {
        Self::Cluster(error.into())
    }
}

impl Error {
    /// Whether to retry. Requests to a bucket have already been retried, so only the cluster's errors qualify.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.is_transient())
    }

    /// Whether a single object is missing or damaged, so that others may be intact.
    pub(super) fn is_fault(&self) -> bool {
        use flexlog_objects::ErrorKind::{Missing, Short};
        matches!(self, Self::Damaged { .. })
            || matches!(self, Self::Objects(it) if [Missing, Short].contains(&it.kind()))
    }
}
