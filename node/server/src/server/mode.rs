//! The ways in which a server runs, each with the state that only it has.

use std::collections::BTreeMap;
use std::rc::Weak;
use std::sync::Arc;

use flexlog_protocol::api::LinkStatus;
use flexlog_protocol::{ReplicaId, ShardId};
use flexlog_tree_config::operations::Tree;

use super::clients::control::NodeControl;
use super::cluster::dialer::Dialer;
use super::cluster::handover::Directory;
use super::cluster::peers::Peers;
use super::cluster::siblings::Siblings;
use crate::links::Links;
use crate::metadata_host::MetadataHost;
use crate::options::FIRST_SHARD;
use crate::transport::Transport;

/// How a server runs. It never changes.
pub(crate) enum Mode {
    /// `flexlog up` with one shard: the cluster's only server.
    Up { transport: Transport },
    /// `flexlog up` with several shards: the server of one of them.
    UpShard { peers: Peers, siblings: Siblings, transport: Transport },
    /// A sequencer, standby or replica of a topology file.
    Topology {
        peers: Peers,
        dialer: Dialer,
        /// This process's part of the metadata store, if that is embedded.
        host: Option<Arc<dyn MetadataHost>>,
        replica: Option<(ReplicaId, ShardId)>,
        /// The addresses of each position's standbys, by the position's name.
        standbys: BTreeMap<String, Vec<String>>,
    },
    /// `flexlog serve`: the server that accepts all of a node's connections. It has no replica and no position.
    Gateway {
        peers: Peers,
        dialer: Dialer,
        host: Arc<dyn MetadataHost>,
        directory: Arc<Directory>,
        /// Weak, because the node owns the gateway.
        node: Weak<dyn NodeControl>,
        /// Other nodes must present the secret or a certificate even while rights are off.
        needs_proof: bool,
    },
    /// `flexlog serve`: a server behind the node's gateway.
    Hosted { peers: Peers, dialer: Dialer, directory: Arc<Directory>, replica: Option<(ReplicaId, ShardId)> },
}

impl Mode {
    /// Whether this server makes all changes of the metadata itself, and therefore does not watch it.
    pub(crate) fn is_only_server(&self) -> bool {
        matches!(self, Self::Up { .. })
    }

    /// Whether this process is the whole cluster.
    pub(crate) fn is_single_process(&self) -> bool {
        matches!(self, Self::Up { .. } | Self::UpShard { .. })
    }

    /// Whether this server is part of a node of `flexlog serve`.
    pub(crate) fn is_node(&self) -> bool {
        self.is_gateway() || self.is_hosted()
    }

    pub(crate) fn is_gateway(&self) -> bool {
        matches!(self, Self::Gateway { .. })
    }

    pub(crate) fn is_hosted(&self) -> bool {
        matches!(self, Self::Hosted { .. })
    }

    /// Whether the processes authenticate each other with the node key rather than with certificates.
    pub(crate) fn is_keyed(&self) -> bool {
        self.dialer().is_some_and(|dialer| !dialer.transport().has_certificates())
    }

    /// Whether this server maintains the access state that all servers of its process share.
    pub(crate) fn maintains_access(&self) -> bool {
        match self {
            Self::Up { .. } | Self::Topology { .. } | Self::Gateway { .. } => true,
            Self::UpShard { siblings, .. } => siblings.own() == FIRST_SHARD,
            Self::Hosted { .. } => false,
        }
    }

    /// `None` for a cluster's only server.
    pub(crate) fn peers(&self) -> Option<&Peers> {
        match self {
            Self::Up { .. } => None,
            Self::UpShard { peers, .. }
            | Self::Topology { peers, .. }
            | Self::Gateway { peers, .. }
            | Self::Hosted { peers, .. } => Some(peers),
        }
    }

    pub(crate) fn links(&self) -> Option<&Links> {
        self.peers().map(Peers::links)
    }

    pub(crate) fn link_statuses(&self) -> Vec<LinkStatus> {
        self.links().map(Links::status).unwrap_or_default()
    }

    /// `None` in a single-process cluster.
    pub(crate) fn dialer(&self) -> Option<&Dialer> {
        match self {
            Self::Up { .. } | Self::UpShard { .. } => None,
            Self::Topology { dialer, .. } | Self::Gateway { dialer, .. } | Self::Hosted { dialer, .. } => Some(dialer),
        }
    }

    fn transport(&self) -> &Transport {
        match self {
            Self::Up { transport } | Self::UpShard { transport, .. } => transport,
            Self::Topology { dialer, .. } | Self::Gateway { dialer, .. } | Self::Hosted { dialer, .. } => {
                dialer.transport()
            }
        }
    }

    pub(crate) fn certificate_warnings(&self) -> Vec<String> {
        let mut warnings = self.transport().warnings();
        if self.maintains_access() {
            warnings.extend(crate::port_certificates::warnings());
        }
        warnings
    }

    pub(crate) fn is_certificate_expiring(&self) -> bool {
        self.transport().is_expiring() || self.maintains_access() && crate::port_certificates::is_expiring()
    }

    /// This process's part of the embedded metadata store, in a multi-process cluster.
    pub(crate) fn host(&self) -> Option<&dyn MetadataHost> {
        match self {
            Self::Topology { host, .. } => host.as_deref(),
            Self::Gateway { host, .. } => Some(&**host),
            Self::Up { .. } | Self::UpShard { .. } | Self::Hosted { .. } => None,
        }
    }

    /// This server's replica and its shard, in a multi-process cluster.
    pub(crate) fn replica(&self) -> Option<(ReplicaId, ShardId)> {
        match self {
            Self::Topology { replica, .. } | Self::Hosted { replica, .. } => *replica,
            Self::Up { .. } | Self::UpShard { .. } | Self::Gateway { .. } => None,
        }
    }

    /// The shard whose records this server has; `None` if it has no records, or those of all colors.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::UpShard { siblings, .. } => Some(siblings.own()),
            _ => self.replica().map(|(_, shard)| shard),
        }
    }

    /// The shard that this server acts for, as in enforcing retention, because it has the first member of the view.
    pub(crate) fn trimmed_shard(&self, tree: &Tree) -> Option<ShardId> {
        match self {
            Self::Up { .. } => Some(FIRST_SHARD),
            Self::UpShard { siblings, .. } => Some(siblings.own()),
            _ => {
                let (replica, shard) = self.replica()?;
                (tree.shard(shard)?.view.members.first() == Some(&replica)).then_some(shard)
            }
        }
    }

    /// Whether this is a gateway whose node runs the server `name`.
    pub(crate) fn hosts(&self, name: &str) -> bool {
        matches!(self, Self::Gateway { directory, .. } if directory.is_running(name))
    }
}
