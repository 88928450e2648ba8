//! The FlexLog server as a library.
//!
//! Its public API is [`embedded`], a cluster in one process, and that cluster's [`metrics::Monitoring`]. The hidden
//! modules are internal to the `flexlog` command, and may change in any release.
//!
//! | feature | adds |
//! |---|---|
//! | `raft` | clusters of several processes, which store or replicate their own metadata |
//! | `etcd` | metadata in etcd; implies `raft` |
//! | `s3` | archives in S3 buckets; archives in folders need no feature |
//! | `http` | the HTTP port, `Monitoring::router` and the export of spans |
//! | `kafka` | the Kafka port; implies `http` |
//! | `quic` | connections by QUIC, with certificates |
//! | `pmem2` | persistent memory through libpmem2 |
//!
//! All but `kafka` and `pmem2` are on by default. A configuration that needs a missing feature fails at start, and the
//! error names the feature.

// Shared modules have helpers that only `process` or the HTTP routes call. The full build finds real dead code.
#![cfg_attr(not(all(feature = "http", feature = "raft")), allow(dead_code))]

#[doc(hidden)]
pub mod access;
mod admission;
#[doc(hidden)]
pub mod archive;
mod auxiliary;
#[cfg(feature = "raft")]
mod clustered;
#[doc(hidden)]
pub mod commit_file;
#[doc(hidden)]
pub mod context;
pub mod embedded;
#[doc(hidden)]
pub mod engine;
#[doc(hidden)]
pub mod error;
mod full_disk;
#[cfg(feature = "http")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "kafka")]
#[doc(hidden)]
pub mod kafka;
#[doc(hidden)]
pub mod links;
mod logging;
mod metadata_host;
pub mod metrics;
mod migrate;
mod mirror;
#[cfg(feature = "raft")]
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod options;
mod permissions;
mod port_certificates;
#[doc(hidden)]
pub mod port_dialer;
#[cfg(feature = "raft")]
#[doc(hidden)]
pub mod process;
#[doc(hidden)]
pub mod rollback;
mod server;
mod start;
#[doc(hidden)]
pub mod stores;
#[doc(hidden)]
pub mod telemetry;
mod threads;
mod trace;
#[doc(hidden)]
pub mod transport;
mod writer;

/// Compiles the manual's example.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/develop/embedding.md")]
struct EmbeddingPage;
