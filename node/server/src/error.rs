//! Errors that prevent a process from starting.

use std::io;
use std::path::PathBuf;

use flexlog_protocol::{ClusterId, ReplicaId};
use flexlog_replica::RestoreError;
use flexlog_storage_pm::OpenError;
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{CommitError, ReadError};

use crate::options::MIN_SEGMENT_BYTES;
use crate::server::retention_file::ReadError as AgesError;

/// The reason why a cluster or one of its processes failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A folder cannot be created.
    #[error("cannot create the folder {}: {source}. {}", path.display(), folder_advice(source))]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The address cannot be listened on.
    #[error(
        "cannot listen on {address}: {source}. {} Choose another with --listen",
        not_listening(
            source,
            "Is another cluster running there? Its HTTP port is 1000 above its own, unless --http is set."
        )
    )]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The certificates of this process cannot be used.
    #[cfg(feature = "quic")]
    #[error(transparent)]
    Credentials(#[from] flexlog_net::quic::CredentialsError),
    /// The topology does not match this process.
    #[error("{0}")]
    Topology(String),
    /// An address requires rights, or rights cannot be turned on.
    #[error("{0}")]
    Access(String),
    /// The archive's address or credentials cannot be used.
    #[error("{0}")]
    Archive(String),
    /// The topology file cannot be used.
    #[error(transparent)]
    TopologyFile(#[from] flexlog_tree_config::topology::TopologyError),
    /// The number of replicas is out of range, or differs from the cluster's.
    #[error("{0}")]
    Replicas(String),
    /// The number of shards is out of range, or lower than the cluster's.
    #[error("{0}")]
    Shards(String),
    /// The segment size is invalid: it must be a multiple of 4096 from 8 MiB to 1 GiB.
    #[error("invalid segment size of {0} bytes: expected a multiple of 4096 from {MIN_SEGMENT_BYTES} (8MiB) to 1GiB")]
    Segment(u64),
    /// The metadata cannot be opened.
    #[error(transparent)]
    Metadata(#[from] flexlog_tree_config::stores::journal::OpenError),
    /// Replicas hold records, but the metadata is missing.
    #[error(
        "{} is missing, but {} has records, which only the metadata can name. Nothing was changed: put the newest \
         copy of {} back, or choose another folder. If there is none, start once with --rebuild-metadata",
        journal.display(), replica.display(), journal.parent().unwrap_or(journal).display()
    )]
    NoMetadata {
        /// The missing file.
        journal: PathBuf,
        /// The folder of a replica.
        replica: PathBuf,
    },
    /// The metadata and a replica belong to different clusters.
    #[error(
        "{metadata} is of cluster {found}, but {} has records of cluster {wanted}: one of them is of another \
         cluster, or the metadata was lost and created again. Nothing was changed: put the newest copy of the right \
         one back",
        path.display()
    )]
    OtherMetadata {
        /// A description of the metadata store.
        metadata: String,
        /// The metadata's cluster.
        found: ClusterId,
        /// The folder of a replica.
        path: PathBuf,
        /// The replica's cluster.
        wanted: ClusterId,
    },
    /// The metadata is older than a replica's log.
    #[error(
        "{metadata} is an earlier copy, or another cluster's: {lacks} ({}). Nothing was started from it: put its \
         newest copy back, then start again. If it is the newest that is left, see what `flexlog metadata forward` \
         gives up, or start once with --rebuild-metadata",
        path.display()
    )]
    MetadataBehind {
        /// A description of the metadata store.
        metadata: String,
        /// The folder of the replica.
        path: PathBuf,
        /// A description of the missing state.
        lacks: String,
    },
    /// Another process has seen a newer version of the metadata that this process stores.
    #[error("{0}")]
    Disputed(String),
    /// This process created a new cluster, although one exists.
    #[error("{0}")]
    NewCluster(String),
    /// An operation on the metadata failed.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// A replica's store cannot be opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The retention file, which records the ages of records, cannot be read.
    #[error(transparent)]
    Ages(#[from] AgesError),
    /// A replica cannot recover from the contents of its store.
    #[error("replica {replica} in {}: {source}", path.display())]
    Restore {
        /// The replica.
        replica: ReplicaId,
        /// Its folder.
        path: PathBuf,
        /// The cause.
        source: RestoreError,
    },
    /// The shard cannot serve.
    #[error("the cluster in {} cannot serve: {why}", path.display())]
    Shard {
        /// The folder.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// A thread of the cluster cannot be started, or ended unexpectedly.
    #[error("the cluster's thread: {0}")]
    Thread(String),
}

fn folder_advice(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => "A file is in its place: choose another folder",
        io::ErrorKind::InvalidInput => "Write it in full, or choose another folder",
        _ => "Make its parent writable, or choose another folder",
    }
}

/// Advice for a failure to listen. `in_use` is the advice if another process has the address.
pub fn not_listening<'a>(source: &io::Error, in_use: &'a str) -> &'a str {
    match source.kind() {
        io::ErrorKind::AddrInUse => in_use,
        io::ErrorKind::PermissionDenied => "Ports below 1024 need administrator privileges.",
        _ => "Is it an address of this machine?",
    }
}

/// Whether a retry may succeed: the metadata is unreachable, or a change is in doubt.
pub(crate) fn is_transient(error: &OperationError) -> bool {
    use CommitError::{Refused, Unavailable, Unknown};
    matches!(
        error,
        OperationError::Read(ReadError::Unavailable { .. })
            | OperationError::Commit(Unavailable { .. } | Unknown { .. } | Refused { .. })
    )
}
