//! The vocabulary of FlexLog.
//!
//! What the other crates share: names ([`ids`]), records ([`record`]) and their conditions ([`guard`]), shard-log entries
//! ([`entry`]), backups and moves ([`transfer`]), messages between servers ([`peer`]) and between clients and nodes ([`api`]), their encoding ([`wire`]), the
//! machines that resend them ([`link`]), the storage traits ([`media`]), format versions ([`version`]), bounds ([`limits`]),
//! and two utilities ([`checksum`], [`tag_map`]). None of this does I/O. Two features do: `net` has the transports, `disk`
//! durable files. The protocol cores do not import one another, only this.

pub mod access;
pub mod api;
pub mod checksum;
#[doc(hidden)]
pub mod decoded;
#[cfg(feature = "disk")]
pub mod disk;
pub mod entry;
pub mod guard;
pub mod ids;
pub mod limits;
pub mod link;
pub mod media;
#[cfg(feature = "net")]
pub mod net;
pub mod peer;
pub mod record;
pub mod tag_map;
pub mod transfer;
pub mod version;
pub mod wire;

pub use entry::{Assign, Body, Entry, Note};
pub use guard::{Extended, Guard};
pub use ids::{
    ClusterId, Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, StoreId, Time, Token,
    View, ViewNumber,
};
pub use record::{Append, Attributes, Condition, Marks, Record, RecordError, Tag, TraceContext, UnixNanos};
pub use version::{UnknownVersion, Versions};
