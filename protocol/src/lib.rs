//! The types, wire format and network transports that the other FlexLog crates share.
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
//! | utilities | [`checksum`], [`tag_map`] |
//!
//! **The transports are here too**, because clients and servers both need them. They and the file helpers are behind
//! features:
//!
//! | feature | module | contents |
//! |---|---|---|
//! | `net` | `net` | connections over TCP, over shared memory and within a process, on tokio |
//! | `net` and `quic` | `net::quic` | connections over QUIC, and their TLS certificates |
//! | `disk` | `disk` | durable files and folders |

pub mod access;
pub mod address;
pub mod api;
#[doc(hidden)]
pub mod batch_limit;
pub mod checksum;
#[doc(hidden)]
pub mod compaction;
pub mod conditions;
#[doc(hidden)]
pub mod decoded;
#[cfg(feature = "disk")]
pub mod disk;
pub mod entry;
#[doc(hidden)]
pub mod fast_path;
#[cfg(any(flexlog_fuzz, clippy))]
#[doc(hidden)]
pub mod fuzz;
#[doc(hidden)]
pub mod holes;
pub mod ids;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod labels;
#[doc(hidden)]
pub mod lateness;
pub mod limits;
pub mod link;
pub mod media;
#[cfg(feature = "net")]
pub mod net;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod open_files;
pub mod peer;
#[doc(hidden)]
pub mod probes;
#[doc(hidden)]
pub mod quota;
pub mod record;
#[doc(hidden)]
pub mod small_file;
#[doc(hidden)]
pub mod summary;
pub mod tag_map;
#[cfg(feature = "serde")]
#[doc(hidden)]
pub mod topic;
#[doc(hidden)]
pub mod transaction;
pub mod transfer;
pub mod version;
pub mod wire;

pub use compaction::{Compaction, TombstoneHorizon};
pub use conditions::{self as guard, Extended, Guard};
pub use entry::{Assign, Body, Entry, Note};
pub use ids::{
    ClusterId, Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, StoreId, Time, Token,
    View, ViewNumber,
};
pub use labels::Labels;
#[doc(hidden)]
pub use record::block;
pub use record::{Append, Attributes, Condition, Headers, Marks, Record, RecordError, Tag, TraceContext, UnixNanos};
pub use version::{UnknownVersion, Versions};
