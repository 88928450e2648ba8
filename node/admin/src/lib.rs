//! Administration of a running cluster. It works as a client, without access to the cluster's files or metadata store.
//!
//! This crate is internal: any release may change it.
//!
//! | module | what it does |
//! |---|---|
//! | [`cluster`] | a connection to a cluster, and the [operations](control) that its nodes execute |
//! | [`snapshot`], [`cut`] | read colors as of one moment |
//! | [`import`] | writes a color with given numbers |
//! | [`backup`] | keeps cuts in a folder or a bucket, and restores them |
//! | [`mover`], [`balance`] | move colors, and decide which; the root's holder runs them as the [`steward`] |
//! | [`drain`] | frees a process of its duties before it stops |
//! | [`lost`] | detects a shard that has lost all replicas, and gives it up |

#![allow(missing_docs, reason = "the crate is internal")]

pub mod backup;
pub mod balance;
pub mod cluster;
pub mod compare;
pub mod control;
pub mod cut;
pub mod drain;
mod error;
pub mod health;
pub mod import;
pub mod lost;
pub mod mover;
pub mod node;
pub mod operation;
pub mod orphans;
mod ranges;
pub mod recovery;
pub mod similar;
pub mod snapshot;
mod space;
pub mod steward;
pub mod upgrade;

pub use cluster::Cluster;
pub use error::Error;
pub use space::spare_bytes;
