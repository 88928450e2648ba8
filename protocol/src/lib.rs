//! The vocabulary of FlexLog.
//!
//! What the other crates share and nothing else: names ([`ids`]), records ([`record`]), shard-log entries ([`entry`]),
//! what servers say to each other ([`peer`]), what clients and nodes say to each other ([`api`]) and how that looks on
//! the wire ([`wire`]), the storage traits ([`media`]), which versions of a format a program knows ([`version`]),
//! and the shared bounds ([`limits`]). Transports are behind the feature `net`, durable files behind `disk`. The protocol
//! cores do not import one another, only this.

pub mod api;
pub mod checksum;
#[cfg(feature = "disk")]
pub mod disk;
pub mod entry;
pub mod guard;
pub mod ids;
pub mod limits;
pub mod media;
#[cfg(feature = "net")]
pub mod net;
pub mod peer;
pub mod record;
pub mod tag_map;
pub mod version;
pub mod wire;

pub use entry::{Assign, Body, Entry, Note};
pub use guard::{Extended, Guard};
pub use ids::{
    ClusterId, Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, StoreId, Time, Token,
    View, ViewNumber,
};
pub use record::{Append, Condition, Marks, Record, RecordError, Tag};
pub use version::{UnknownVersion, Versions};
