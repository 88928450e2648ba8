//! The settings of a node, and the checks that need nothing but them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flexlog_tree_config::access::AccessMode;
use flexlog_tree_config::nodes::Node;
use flexlog_tree_config::topology::is_segment;

use crate::access::exposure::{HttpEndpoint, is_loopback};
use crate::archive::Archives;
use crate::error::StartError;
use crate::stores::{preflight, replica_folder};
use crate::transport::Transport;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// The folder, and the settings of each replica.
    pub storage: crate::options::Options,
    /// The devdax devices for the areas of new replicas.
    pub devdax: Vec<PathBuf>,
    /// Whether the folder is that of a `flexlog up`, to be converted first.
    pub convert: bool,
    /// The address to listen on.
    pub listen: String,
    /// The address at which others reach the node; by default `listen`.
    pub advertise: Option<String>,
    /// The nodes to create a cluster with, or some nodes of the cluster to join.
    pub peers: Vec<String>,
    /// The node's name; by default the one in its folder, or else its advertised address.
    pub name: Option<String>,
    /// The node's failure domain.
    pub zone: Option<String>,
    /// The number of cores that the node offers.
    pub cores: u32,
    /// Whether rights are checked.
    pub access: Option<AccessMode>,
    /// The file with the secret that all nodes share.
    pub secret_file: Option<PathBuf>,
    /// TCP, or TLS or QUIC with the node's certificate.
    pub transport: Transport,
    /// The HTTP port, if its address was chosen.
    pub http: Option<HttpEndpoint>,
    /// The Kafka port, whose address is checked in the same way.
    pub kafka: Option<HttpEndpoint>,
    /// If set, replaces the cluster's time after which a silent node is replaced.
    pub replace_after: Option<Duration>,
    /// How long a leader may be silent before another takes over.
    pub detect: Duration,
    /// How long a replica may make no progress before its shard continues without it.
    pub replica_timeout: Duration,
    /// The longest time that the node hands over its duties before it stops.
    pub drain_timeout: Duration,
}

impl Options {
    /// Whether other nodes must present the secret or a certificate even while rights are off.
    pub(super) fn needs_proof(&self) -> bool {
        self.secret_file.is_some() || self.transport.has_certificates()
    }

    /// The address to advertise for a listener that is bound to `bound`.
    pub(super) fn advertised(&self, bound: SocketAddr) -> String {
        match &self.advertise {
            Some(address) => address.clone(),
            None if self.listen.ends_with(":0") => bound.to_string(),
            None => self.listen.clone(),
        }
    }

    /// The record that the node registers.
    pub(super) fn record(&self, name: &str, address: &str) -> Node {
        let mut record = Node::new(name, address);
        record.zone.clone_from(&self.zone);
        record.cores = self.cores;
        record
    }

    /// Refuses settings that are unsafe, or that would fail only once the node has replicas.
    pub(super) fn check(&self) -> Result<(), StartError> {
        let address = self.advertise.as_ref().unwrap_or(&self.listen);
        if address.parse().is_ok_and(|address: SocketAddr| address.ip().is_unspecified()) {
            return Err(StartError::Topology(format!(
                "others cannot reach this node at {address}: add --advertise HOST:PORT with this machine's name or \
                 address"
            )));
        }
        self.record(self.name.as_ref().unwrap_or(address), address).check()?;
        self.check_exposure()?;
        if !is_segment(self.storage.segment_bytes) {
            return Err(StartError::Segment(self.storage.segment_bytes));
        }
        super::devdax::check(&self.devdax, self.storage.segment_bytes)?;
        Archives::of(&self.storage).map(drop)
    }

    /// Checks that the options suit the stores in the node's folder, or those that it will get.
    pub(super) fn check_stores(&self, folder: &Path) -> Result<(), StartError> {
        let replicas = super::folder::replicas_in(folder);
        if replicas.is_empty() && self.devdax.is_empty() {
            preflight::check_device(&self.storage, folder)?;
        }
        for replica in replicas {
            let path = replica_folder(folder, replica);
            // Its area may not be linked to a device yet.
            if self.devdax.is_empty() || path.join("area").exists() {
                preflight::check(&self.storage, replica, &path)?;
            }
        }
        Ok(())
    }

    fn check_exposure(&self) -> Result<(), StartError> {
        let exposed = self.advertise.iter().chain([&self.listen]).find(|address| !is_loopback(address));
        let exposed_http = self.http.as_ref().map(|http| &http.address).filter(|address| !is_loopback(address));
        if let Some(address) = exposed.or(exposed_http).filter(|_| self.access.is_none()) {
            return Err(StartError::Access(format!(
                "{address} is beyond loopback, so choose who may use the cluster: --access rights to check rights, or \
                 --access open if everybody who reaches it may read, append, trim and delete everything"
            )));
        }
        match exposed {
            Some(address) if !self.needs_proof() => Err(StartError::Access(format!(
                "{address} is beyond loopback, so nodes must authenticate each other: give all of them the same \
                 --secret-file, or each a certificate with --cert, --key and --ca"
            ))),
            _ => Ok(()),
        }
    }
}
