//! The types and the wire format that the other FlexLog crates share.
//!
//! **This crate is internal:** any release may change it, except for the types that `flexlog-client` re-exports. Their
//! hidden methods are internal too.
//!
//! The protocol cores do not import one another, only this crate. These modules need no feature, and do no I/O:
//!
//! | subject | modules |
//! |---|---|
//! | identifiers, records and the conditions of appends | [`ids`], [`record`], [`conditions`] |
//! | entries of the shard log; backups and moves | [`entry`], [`transfer`] |
//! | messages between clients and nodes; access control | [`api`], [`access`] |
//! | messages between servers, and their retransmission | [`peer`], [`link`] |
//! | the encoding of all messages; format versions; limits | [`wire`], [`version`], [`limits`] |
//! | the storage traits | [`media`] |
//! | utilities | [`backoff`], [`checksum`], [`table`], [`tag_map`] |
//!
//! The feature `disk` adds the module `disk`, for durable files and folders. The transports are in `flexlog-net`.

#![allow(missing_docs, reason = "the crate is internal")]

pub mod access;
pub mod address;
pub mod ages;
pub mod api;
pub mod backoff;
pub mod batch_limit;
pub mod checksum;
pub mod compaction;
pub mod conditions;
#[cfg(feature = "disk")]
pub mod disk;
pub mod entry;
pub mod exposure;
pub mod fast_path;
#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
pub mod holes;
pub mod ids;
pub mod journal;
pub mod labels;
pub mod lateness;
pub mod limits;
pub mod link;
pub mod media;
pub mod peer;
pub mod probes;
pub mod quota;
pub mod record;
pub mod refill;
pub mod small_file;
pub mod summary;
pub mod table;
pub mod tag_map;
#[cfg(feature = "serde")]
pub mod topic;
pub mod transaction;
pub mod transfer;
pub mod version;
pub mod wire;
pub mod zone;

pub use compaction::{Compaction, TombstoneHorizon};
pub use conditions::{Extended, Guard};
pub use entry::{Assign, Body, Entry, Note};
pub use ids::{
    ClusterId, Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, StoreId, Time, Token,
    View, ViewNumber,
};
pub use labels::Labels;
pub use record::block;
pub use record::{Append, Attributes, Condition, Headers, Marks, Record, RecordError, Tag, TraceContext, UnixNanos};
pub use version::{UnknownVersion, Versions};
