//! Why a process does not start.

use std::io;
use std::path::PathBuf;

use flexlog_protocol::{ClusterId, ReplicaId};
use flexlog_replica::RestoreError;
use flexlog_storage_pm::OpenError;
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{CommitError, ReadError};

use crate::options::MIN_SEGMENT_BYTES;
use crate::retention::file::ReadError as AgesError;

/// Why a cluster does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The folder cannot be made.
    #[error("cannot make the folder {}: {source}. {}", path.display(), other_folder(source))]
    Folder {
        /// The folder.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The address cannot be listened on.
    #[error(
        "cannot listen on {address}: {source}. {} Choose another with --listen",
        not_listening(source, "Is another cluster running there?")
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
    Credentials(#[from] flexlog_protocol::net::quic::CredentialsError),
    /// Something in the topology does not go with this process.
    #[error("{0}")]
    Topology(String),
    /// An address needs rights, or they cannot be turned on.
    #[error("{0}")]
    Access(String),
    /// The archive's address or credentials cannot be used.
    #[error("{0}")]
    Archive(String),
    /// The topology file cannot be used.
    #[error(transparent)]
    TopologyFile(#[from] flexlog_tree_config::topology::TopologyError),
    /// The number of replicas is not possible, or not the one that the cluster has.
    #[error("{0}")]
    Replicas(String),
    /// The number of shards is not possible, or below the one that the cluster has.
    #[error("{0}")]
    Shards(String),
    /// An append would not fit into a segment, or an area cannot have such ones.
    #[error(
        "a segment of {0} bytes is not possible: it has a multiple of 4096 from {MIN_SEGMENT_BYTES} (8MiB) to 1GiB"
    )]
    Segment(u64),
    /// The metadata cannot be opened.
    #[error(transparent)]
    Metadata(#[from] flexlog_tree_config::embedded::OpenError),
    /// There are records, and no metadata.
    #[error(
        "{} is missing, but {} has records, and nobody else knows whose they are. Nothing was changed: put the newest copy of \
         {} back, or choose another folder. If there is none, start once with --rebuild-metadata",
        journal.display(), replica.display(), journal.parent().unwrap_or(journal).display()
    )]
    NoMetadata {
        /// The file that should be there.
        journal: PathBuf,
        /// The folder of a replica.
        replica: PathBuf,
    },
    /// The metadata is that of another cluster than a replica.
    #[error(
        "{metadata} is of cluster {found}, but {} has records of cluster {wanted}: one of them is another folder's, or the \
         metadata was lost and made anew. Nothing was changed: put the newest copy of the right one back",
        path.display()
    )]
    OtherMetadata {
        /// The metadata.
        metadata: String,
        /// Its cluster.
        found: ClusterId,
        /// The folder of a replica.
        path: PathBuf,
        /// The cluster that it is of.
        wanted: ClusterId,
    },
    /// The metadata knows less than the log of a replica.
    #[error(
        "{metadata} is an earlier copy, or another cluster's: {lacks} ({}). Nothing was started from it: put its newest copy \
         back, then start again. If it is the newest that is left, see what `flexlog metadata forward` gives up, or start \
         once with --rebuild-metadata",
        path.display()
    )]
    MetadataBehind {
        /// The metadata.
        metadata: String,
        /// The folder of the replica.
        path: PathBuf,
        /// In words; the folder follows.
        lacks: String,
    },
    /// Another process knew more of the metadata that this one keeps.
    #[error("{0}")]
    Disputed(String),
    /// This process has made a new cluster, where there is one.
    #[error("{0}")]
    NewCluster(String),
    /// The metadata does not do what is asked.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// A replica's store cannot be opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// What is known of the ages of records cannot be read.
    #[error(transparent)]
    Ages(#[from] AgesError),
    /// A replica cannot start from what its store holds.
    #[error("replica {replica} in {}: {source}", path.display())]
    Restore {
        /// The replica.
        replica: ReplicaId,
        /// Its folder.
        path: PathBuf,
        /// Why.
        source: RestoreError,
    },
    /// The shard cannot serve.
    #[error("the cluster in {} cannot serve: {why}", path.display())]
    Shard {
        /// The folder.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// The thread that the cluster was to run on cannot be started, or ended.
    #[error("the cluster's thread: {0}")]
    Thread(String),
}

fn other_folder(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => "A file is in its place: choose another folder",
        io::ErrorKind::InvalidInput => "Write it in full, or choose another folder",
        _ => "Make its parent writable, or choose another folder",
    }
}

/// What to look at where an address cannot be listened on; `in_use`: where another process does.
pub fn not_listening<'a>(source: &io::Error, in_use: &'a str) -> &'a str {
    match source.kind() {
        io::ErrorKind::AddrInUse => in_use,
        io::ErrorKind::PermissionDenied => "Ports below 1024 are for the administrator.",
        _ => "Is it an address of this machine?",
    }
}

/// Whether the metadata is away or a change is in doubt, so that another try may succeed.
pub(crate) fn is_transient(error: &OperationError) -> bool {
    use CommitError::{Refused, Unavailable, Unknown};
    matches!(
        error,
        OperationError::Read(ReadError::Unavailable { .. })
            | OperationError::Commit(Unavailable { .. } | Unknown { .. } | Refused { .. })
    )
}
