//! The topology of a FlexLog cluster, its metadata, and the stores that keep the metadata.
//!
//! This crate is internal: anything in it may change in any release.
//!
//! The metadata is the small, rarely changed state that all nodes must agree on: the cluster and its counters, the
//! positions of the ordering tree and their holders, shards and their views, replicas and the identity of their stores,
//! colors and their shards, and the access policy ([`access`]). The run-time state of a color is never kept here.
//!
//! | part | modules |
//! |---|---|
//! | metadata records and their rules | [`name`], [`record`], [`key`] |
//! | the interface of a metadata store | [`transaction`], [`metadata`]; [`monotonic`] detects a store that lost data |
//! | the check of a replica's store | [`identity`] |
//! | changes to the cluster | [`operations`] |
//! | the gate for new formats | [`level`] |
//! | the topology file | [`topology`], [`plan`] |
//! | clusters of `flexlog serve` | [`nodes`], [`placement`] |
//! | the implementations of the store | [`stores`] |
//!
//! Only [`stores`] needs a runtime. The other modules do no I/O, except to read the topology file.

pub mod access;
#[cfg(test)]
pub mod conformance;
pub mod fields;
pub mod identity;
pub mod key;
pub mod level;
pub mod metadata;
pub mod monotonic;
pub mod name;
pub mod nodes;
pub mod operations;
pub mod placement;
pub mod plan;
pub mod record;
pub mod stores;
pub mod topology;
pub mod transaction;

pub use identity::IdentityRefusal;
pub use key::{Key, Kind, Value};
pub use metadata::{Change, Changes, CommitError, Event, Metadata, Page, ReadError, Revision, Versioned, Watch};
pub use monotonic::Monotonic;
pub use name::{ColorName, ColorNameError};
pub use record::{
    ClusterRecord, ColorRecord, Holder, PositionRecord, RecordError, ReplicaRecord, Retention, ShardRecord, StoreState,
};
#[cfg(feature = "etcd")]
pub use stores::etcd::{self, Etcd};
#[cfg(feature = "embedded")]
pub use stores::journal::Embedded;
#[cfg(feature = "raft")]
pub use stores::raft;
#[cfg(feature = "served")]
pub use stores::served;
pub use topology::{Topology, TopologyError};
pub use transaction::{Transaction, TransactionError};
