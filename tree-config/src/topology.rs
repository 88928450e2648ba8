//! The topology file: one TOML file that describes a whole cluster, and that every process of it starts from.
//!
//! This module is pure except for [`Topology::load`]. It parses and validates a file: one root, no cycles, a shard
//! below every sequencer, and no duplicate name, id or address. It reports all errors at once, each with its line and a
//! fix. [`crate::operations::adopt`] compares a file with a running cluster's metadata, which identifies positions by
//! id and not by name.
//!
//! ```toml
//! cluster = "demo"               # a name to show; optional
//! transport = "tcp"              # or "tls" or "quic": see [certificates]
//! # access = "rights"            # or "open": addresses beyond loopback need one of them, or certificates
//! data = "flexlog-cluster"       # the parent of the processes' data folders
//!
//! [certificates]                 # for tls and quic
//! directory = "certs"            # ca.pem, and NAME.pem and NAME.key of each process
//!
//! [metadata]
//! backend = "embedded"           # kept by the root's process; or "etcd" with:
//! # endpoints = ["http://127.0.0.1:2379"]
//! # prefix = "flexlog/demo"
//!
//! [failover]
//! detect_ms = 300                # a standby takes over when a sequencer has not answered for this long; optional
//! replica_timeout_ms = 1000      # a replica that makes no progress for this long is dropped from the view; optional
//!
//! [storage]                      # of every replica; all optional
//! area_limit = "1GiB"
//! segment = "16MiB"
//! device = "mmap"                # or "file", "pmem2"
//! high_mark = 75
//! cache = "64MiB"
//! aux = "8MiB"                   # memory for auxiliary data
//! ssd = true
//! archive = "s3://bucket/prefix" # or a folder: where the oldest SSD files move to
//! ssd_limit = "10GiB"            # of SSD files that stay on the disk then
//! scrub_mib_s = 8                # MiB a second that are read to find damage; 0: none
//!
//! [[sequencer]]                  # one position of the tree; the root has no parent
//! name = "root"
//! address = "127.0.0.1:7400"
//! linger_micros = 0
//! # standbys = ["127.0.0.1:7450"] # further processes that take over when the one before is gone
//!
//! [[shard]]
//! id = 1
//! leaf = "root"                  # the sequencer that leads it
//! min_view = 1                   # default: 2, or 1 with one replica
//!
//! [[shard.replica]]
//! id = 1
//! address = "127.0.0.1:7411"
//! ```
//!
//! Folders in it are relative to the file's own folder.

mod check;
mod hosts;
mod load;
mod parse;
mod reader;
#[cfg(test)]
mod tests;
mod voters;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;

use flexlog_protocol::{Position, ReplicaId, ShardId, limits};

pub use self::hosts::host_of;
pub use self::parse::is_segment;
use crate::access::AccessMode;
use crate::operations::Layout;
use crate::record::{PositionRecord, ReplicaRecord, ShardRecord, Voter};
#[cfg(feature = "etcd")]
pub(crate) use parse::MAX_PREFIX_BYTES;

/// The maximum time that a request waits to be merged with others, in microseconds.
pub const MAX_LINGER_MICROS: u64 = 10_000;
/// How long a sequencer may be silent before a standby takes over, in milliseconds, by default.
pub const DEFAULT_DETECT_MS: u64 = 300;
/// The minimum and maximum of `detect_ms`.
pub const DETECT_MS: (u64, u64) = (50, 60_000);
/// How long a replica may make no progress, in milliseconds, by default.
pub const DEFAULT_REPLICA_TIMEOUT_MS: u64 = limits::REPLICA_TIMEOUT_MICROS / 1000;
/// The minimum and maximum of `replica_timeout_ms`.
pub const REPLICA_TIMEOUT_MS: (u64, u64) = (100, 60_000);
/// The maximum number of standbys for one sequencer.
pub const MAX_STANDBYS: usize = 9;
/// The default of `data`.
pub const DEFAULT_DATA: &str = "flexlog-cluster";

/// A cluster as its file describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    /// The path of the file, as given.
    pub file: PathBuf,
    /// The cluster's name.
    pub cluster: Option<String>,
    /// The transport between processes.
    pub transport: Transport,
    /// The parent of the processes' data folders.
    pub data: PathBuf,
    /// Where the metadata is kept.
    pub metadata: MetadataPlace,
    /// The storage settings of all replicas.
    pub storage: Storage,
    /// How long a sequencer may be silent before a standby takes over, in milliseconds: in [`DETECT_MS`].
    pub detect_ms: u64,
    /// How long a replica with a pending request may make no progress before it is dropped from the view, in
    /// milliseconds: in [`REPLICA_TIMEOUT_MS`].
    pub replica_timeout_ms: u64,
    is_tls_over_tcp: bool,
    revision: Option<u64>,
    access: Option<AccessMode>,
    voters: Vec<Voter>,
    sequencers: Vec<Sequencer>,
    shards: Vec<Shard>,
}

/// The transport between processes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Transport {
    /// Neither encrypted nor authenticated: one host, or a network that is trusted.
    Tcp,
    /// TLS with certificates on both sides: over QUIC, or over TCP if [`Topology::is_tls_over_tcp`].
    Quic {
        /// A folder with `ca.pem`, and `NAME.pem` and `NAME.key` of each process.
        certificates: PathBuf,
    },
}

/// Where the metadata is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetadataPlace {
    /// In the root's folder, or replicated over the [voters](Topology::voters).
    Embedded,
    /// In etcd.
    Etcd {
        /// Its servers, at least one: `http://host:port` each.
        endpoints: Vec<String>,
        /// The prefix of this cluster's keys.
        prefix: String,
    },
}

/// The storage settings of all replicas. `None` selects the default.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Storage {
    /// Bytes that the area may grow to.
    pub area_limit: Option<u64>,
    /// Bytes of a segment of a new area.
    pub segment: Option<u64>,
    /// The device of the area.
    pub device: Option<Device>,
    /// Percent of the area above which its oldest records move to SSD files, from 1 to 99.
    pub high_mark: Option<u8>,
    /// The size of the read cache, in bytes.
    pub cache: Option<u64>,
    /// The memory for auxiliary data, in bytes.
    pub aux: Option<u64>,
    /// Whether older records move to SSD files, in a folder beside the area.
    pub ssd: Option<bool>,
    /// Where the oldest SSD files go: `s3://BUCKET/PREFIX` (also `gs://` and `az://`), or a folder's absolute path.
    pub archive: Option<String>,
    /// The size of a replica's SSD files above which the oldest are archived, in bytes.
    pub ssd_limit: Option<u64>,
    /// The scrub rate of each replica in MiB per second; 0 turns scrubbing off.
    pub scrub_mib_s: Option<u32>,
}

/// The kind of device that stores an area.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Device {
    /// Memory on tmpfs.
    Mmap,
    /// Any disk.
    File,
    /// Persistent memory, through libpmem2.
    Pmem2,
}

/// A position of the tree, and the process that holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sequencer {
    /// Its line in the file.
    pub line: usize,
    /// Its name, unique in the cluster: a word ([`crate::record::is_word`]).
    pub name: String,
    /// The parent's name; `None` only for the root.
    pub parent: Option<String>,
    /// Where it listens, `host:port`.
    pub address: String,
    /// How long requests may wait for others to be merged with, in microseconds up to [`MAX_LINGER_MICROS`].
    pub linger_micros: u64,
    /// Where its standbys listen, `host:port` each: at most [`MAX_STANDBYS`].
    pub standbys: Vec<String>,
}

/// A shard and its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shard {
    /// Its line in the file.
    pub line: usize,
    /// The shard, from 1 up.
    pub id: ShardId,
    /// The name of the sequencer that leads it.
    pub leaf: String,
    /// The fewest members that a view may have, from 1 to the number of replicas.
    pub min_view: u32,
    /// Its replicas, in the order of the file.
    pub replicas: Vec<Replica>,
}

/// A replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replica {
    /// Its line in the file.
    pub line: usize,
    /// The replica, unique in the cluster, from 1 up.
    pub id: ReplicaId,
    /// Where it listens, `host:port`.
    pub address: String,
}

/// A topology file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    /// The file could not be read.
    #[error("cannot read the topology {}: {source}. Check the path", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is invalid.
    #[error(transparent)]
    Wrong(#[from] Problems),
}

/// All errors in a topology file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problems {
    /// The path of the file, as given.
    pub file: PathBuf,
    /// The errors in line order; at least one.
    pub problems: Vec<Problem>,
}

/// One error in a topology file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Problem {
    /// The line number, starting at 1.
    pub line: usize,
    /// The error, and how to fix it.
    pub message: String,
}

impl fmt::Display for Problems {
    /// A line for each, `file:line: message`, as compilers do it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            let end = if i == 0 { "" } else { "\n" };
            write!(f, "{end}{}:{}: {}", self.file.display(), problem.line, problem.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

impl Topology {
    /// The file's revision, if it has one. A cluster refuses changes from a file with a lower one than it has had.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// Whether the file says `transport = "tls"`. [`Topology::transport`] then has the certificates, as for QUIC.
    #[must_use]
    pub fn is_tls_over_tcp(&self) -> bool {
        self.is_tls_over_tcp && self.transport != Transport::Tcp
    }

    /// The access mode, if the file sets one.
    #[must_use]
    pub fn access(&self) -> Option<AccessMode> {
        self.access
    }

    /// The processes that replicate the embedded metadata, the root first. Empty without replication, and with etcd.
    #[must_use]
    pub fn voters(&self) -> &[Voter] {
        &self.voters
    }

    /// Where all of its processes listen.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        let replicas = self.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.address.as_str());
        let sequencers = self.sequencers.iter().map(|sequencer| sequencer.address.as_str());
        sequencers.chain(self.standbys().map(|(_, address)| address)).chain(replicas)
    }

    /// All sequencers, in the order of the file.
    #[must_use]
    pub fn sequencers(&self) -> &[Sequencer] {
        &self.sequencers
    }

    /// All shards, in the order of the file.
    #[must_use]
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// The sequencer of this name.
    #[must_use]
    pub fn sequencer(&self, name: &str) -> Option<&Sequencer> {
        self.sequencers.iter().find(|sequencer| sequencer.name == name)
    }

    /// The replica of this id, and its shard.
    #[must_use]
    pub fn replica(&self, id: ReplicaId) -> Option<(&Shard, &Replica)> {
        let mut all = self.shards.iter().flat_map(|shard| shard.replicas.iter().map(move |replica| (shard, replica)));
        all.find(|(_, replica)| replica.id == id)
    }

    /// The sequencer without a parent.
    ///
    /// # Panics
    /// Never: a topology has one.
    #[must_use]
    pub fn root(&self) -> &Sequencer {
        let root = self.sequencers.iter().find(|sequencer| sequencer.parent.is_none());
        root.unwrap_or(&self.sequencers[0])
    }

    /// A sequencer's parent; `None` for the root.
    #[must_use]
    pub fn parent(&self, name: &str) -> Option<&Sequencer> {
        self.sequencer(self.sequencer(name)?.parent.as_deref()?)
    }

    /// A sequencer's children, in file order.
    pub fn children(&self, name: &str) -> impl Iterator<Item = &Sequencer> {
        self.sequencers.iter().filter(move |sequencer| sequencer.parent.as_deref() == Some(name))
    }

    /// The shards that a sequencer leads itself, in the order of the file.
    pub fn shards_of(&self, name: &str) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(move |shard| shard.leaf == name)
    }

    /// How many sequencers are above this one: 0 at the root.
    #[must_use]
    pub fn depth(&self, name: &str) -> usize {
        std::iter::successors(self.parent(name), |above| self.parent(&above.name)).count()
    }

    /// The name of a replica's process, folder and certificate.
    #[must_use]
    pub fn replica_name(id: ReplicaId) -> String {
        format!("replica-{id}")
    }

    /// The name of a standby's process, folder and certificate. `number` starts at 1.
    #[must_use]
    pub fn standby_name(name: &str, number: usize) -> String {
        format!("{name}-standby-{number}")
    }

    /// The standbys of all sequencers: their names and addresses, in the order of the file.
    pub fn standbys(&self) -> impl Iterator<Item = (String, &str)> {
        self.sequencers.iter().flat_map(|sequencer| {
            let numbered = (1..).zip(&sequencer.standbys);
            numbered.map(|(number, address)| (Self::standby_name(&sequencer.name, number), address.as_str()))
        })
    }

    /// The folder of the process of a sequencer, or of a standby, by its name.
    #[must_use]
    pub fn sequencer_folder(&self, name: &str) -> PathBuf {
        self.data.join(name)
    }

    /// The folder of a replica's process.
    #[must_use]
    pub fn replica_folder(&self, id: ReplicaId) -> PathBuf {
        self.data.join(Self::replica_name(id))
    }

    /// The initial layout of a new cluster: the root is position 0, and the others are numbered from 1 in file order.
    ///
    /// An existing cluster keeps its numbers, so a process looks up its position by name in
    /// [`crate::operations::tree`].
    #[must_use]
    pub fn layout(&self) -> Layout {
        let others = self.sequencers.iter().filter(|sequencer| sequencer.parent.is_some());
        let in_order = std::iter::once(self.root()).chain(others);
        let ids: BTreeMap<&str, Position> =
            in_order.clone().zip(0..).map(|(sequencer, id)| (sequencer.name.as_str(), Position(id))).collect();
        // Every name was looked up when the file was read.
        let id = |name: &str| ids.get(name).copied().unwrap_or(Position(0));
        let position = |Sequencer { name, parent, address, .. }: &Sequencer| {
            PositionRecord::new(id(name), parent.as_deref().map(id), name, address)
        };
        let shard = |shard: &Shard| {
            let members = shard.replicas.iter().map(|replica| replica.id).collect();
            ShardRecord::new(shard.id, id(&shard.leaf), members, shard.min_view)
        };
        let replicas = self.shards.iter().flat_map(|shard| {
            shard.replicas.iter().map(|replica| ReplicaRecord::new(replica.id, shard.id, vec![replica.address.clone()]))
        });
        Layout {
            positions: in_order.map(position).collect(),
            shards: self.shards.iter().map(shard).collect(),
            replicas: replicas.collect(),
        }
    }
}
