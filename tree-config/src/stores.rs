//! The metadata stores: the implementations of [`Metadata`](crate::Metadata), each behind a feature.
//!
//! | module | feature | where the metadata is kept |
//! |---|---|---|
//! | `journal` | `embedded` | in a journal file of one process |
//! | `served` | `served` | in another process of the cluster, which serves it over the network |
//! | `raft` | `raft` | in the journals of several processes, replicated with Raft |
//! | `etcd` | `etcd` | in an etcd cluster |
//!
//! Every store passes the same test suite, `conformance`.

#[cfg(feature = "etcd")]
pub mod etcd;
#[cfg(feature = "embedded")]
pub mod journal;
#[cfg(feature = "raft")]
pub mod raft;
#[cfg(feature = "served")]
pub mod served;
