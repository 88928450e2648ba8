//! A gateway that serves Kafka's protocol from a FlexLog cluster.
//!
//! This crate is internal: anything in it may change in any release.
//!
//! The gateway is a client of the log, and keeps everything that must last there, so any gateway may die at any
//! moment. It runs on one thread. `docs/reference/kafka.md` lists what is supported, and `docs/internals/kafka.md`
//! explains how.
//!
//! A request passes through `connection` to its handler in `api`. Handlers use `topics` and `partition` for records,
//! `group` for consumer groups, and `transaction` for transactions.

mod api;
mod batch;
mod brokers;
mod callers;
mod config;
mod connection;
mod error;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod gateway;
mod group;
mod internal;
mod late;
mod leadership;
pub mod metrics;
mod offsets;
mod partition;
#[cfg(test)]
mod planted;
mod producer;
mod reader;
mod record;
mod session;
mod socket;
mod times;
mod topics;
mod transaction;
mod unsaved;
mod wire;

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use flexlog_client::Client;
use flexlog_service::freeze::Freezes;

pub use flexlog_protocol::labels::MAX_KAFKA_PARTITIONS as MAX_PARTITIONS;
pub use gateway::serve;
pub use transaction::operator::{TransactionInfo, abort_transaction, list_transactions};
pub use unsaved::trim_unsaved_offsets;

/// The gateway's access to the log. Errors are texts for the operator or the client.
#[async_trait]
pub trait Node: Send + Sync + 'static {
    /// Connects a client with the rights of `token`, or those of an anonymous caller. The limits on memory assume that
    /// it has a [small subscription window](flexlog_client::ClientBuilder::small_subscription_window).
    async fn connect(&self, token: Option<&str>) -> Result<Client, String>;

    /// Connects a client with all rights, for the gateway's own state. It fails until the node is ready.
    async fn connect_as_node(&self) -> Result<Client, String>;

    /// Whether a rate limit applies to appends to this color with `token`.
    fn is_rate_limited(&self, _token: Option<&str>, _color: &str) -> bool {
        false
    }

    /// The principal of `token` under the current policy; `None` while rights are off.
    fn principal(&self, token: Option<&str>) -> Option<Box<dyn Principal>>;

    /// The address at which the other nodes reach this one, once it is ready.
    fn node_address(&self) -> Option<String> {
        None
    }

    /// Whether a node of the cluster has this address. The gateway probes no other.
    fn is_peer(&self, _address: &str) -> bool {
        false
    }

    /// A color's replicas in the node's copy of the metadata.
    fn replicas(&self, _color: &str) -> Option<Vec<Replica>> {
        None
    }

    /// Whether a replica of the node at this address was dropped from its view, and has not returned.
    fn is_dropped(&self, _address: &str) -> bool {
        false
    }

    /// The transactions that have been open in this node's colors for some seconds: each color and producer.
    fn lasting_holds(&self) -> Vec<(String, i64)> {
        Vec::new()
    }

    /// A number that changes when replicas or colors move.
    fn placement_version(&self) -> u64 {
        0
    }
}

/// A replica of a partition.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The address of its node.
    pub node: Arc<str>,
    /// Whether it is in its shard's view.
    pub is_in_sync: bool,
}

/// A caller with its roles. The log checks its appends and reads again; the gateway checks everything else.
pub trait Principal {
    /// Its name.
    fn name(&self) -> &str;

    /// Why its token is refused, if it is.
    fn token_error(&self) -> Option<&str>;

    /// Whether it has the right on this color, or without a name on any color.
    fn may(&self, right: Right, color: Option<&str>) -> bool;

    /// Says which role it lacks, and how to grant it.
    fn refusal(&self, right: Right, color: &str) -> String;

    /// Adds a request to the audit log.
    fn audit(&self, from: IpAddr, action: &'static str, name: Option<&str>, is_allowed: bool);
}

/// What a request needs on a color.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Any role.
    Describe,
    /// The role `read`.
    Read,
    /// The role `append`.
    Append,
    /// The role `trim`.
    Trim,
    /// The role `admin`.
    Manage,
}

/// The configuration of a gateway.
#[non_exhaustive]
pub struct Config {
    /// The connection to the log.
    pub node: Arc<dyn Node>,
    /// Serves TLS if set.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The host and port that clients are told. With `None`, each is told the address that it has connected to, which
    /// suits only a gateway that [is alone](Config::is_alone).
    pub advertised: Option<(String, u16)>,
    /// Whether the cluster can have no other gateway, so that none needs to be discovered.
    pub is_alone: bool,
    /// The number of partitions of a topic that is created without one.
    pub partitions: u32,
    /// Whether a client creates a missing topic by asking for it.
    pub creates_topics: bool,
    pub(crate) freezes: Arc<Freezes>,
}

impl Config {
    /// The only gateway of a cluster, without TLS.
    pub fn new(node: Arc<dyn Node>) -> Self {
        let freezes = Arc::default();
        Self { node, tls: None, advertised: None, is_alone: true, partitions: 1, creates_topics: true, freezes }
    }
}
