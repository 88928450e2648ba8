//! Why a backup or a restore has failed.

use flexlog_client::ColorError;
use flexlog_protocol::UnknownVersion;

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster has not done its part.
    #[error(transparent)]
    Cluster(#[from] crate::Error),
    /// The folder or the bucket has not.
    #[error(transparent)]
    Objects(#[from] flexlog_objects::Error),
    /// An object is not what was written.
    #[error("{object} is damaged: {why}. Bring back a copy of it, or use another backup (`--list`, `--id`)")]
    Damaged {
        /// Its address.
        object: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// An object is of another release.
    #[error("{object} has {version}")]
    Version {
        /// Its address.
        object: String,
        /// Its format, and those that are known.
        version: UnknownVersion,
    },
    /// One color was not restored.
    #[error("color '{name}' was not restored, and the same command goes on with it: {source}")]
    NotRestored {
        /// The color.
        name: String,
        /// Why.
        source: Box<Self>,
    },
    /// What was asked for cannot be done. The text says why, and what can.
    #[error("{0}")]
    Impossible(String),
}

impl From<ColorError> for Error {
    fn from(error: ColorError) -> Self {
        Self::Cluster(error.into())
    }
}

impl Error {
    /// Calls to a bucket are repeated where they are made, so only the cluster's errors count.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Cluster(error) if error.is_transient())
    }

    /// Whether it is about one object, so that others may be whole.
    pub(super) fn is_fault(&self) -> bool {
        use flexlog_objects::ErrorKind::{Missing, Short};
        matches!(self, Self::Damaged { .. })
            || matches!(self, Self::Objects(it) if [Missing, Short].contains(&it.kind()))
    }
}
