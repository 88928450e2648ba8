#![doc = include_str!("../README.md")]
//!
//! A [`Client`] has a connection to each node that it needs, made again when it breaks; everything that was open then
//! goes on over the next one or at another node, and an append is numbered once however often it was sent. [`Log`] is a
//! color seen through a client. Both are handles: clone them freely. When the last handle is gone, appends that are open
//! are still seen through. [`Client::close`] waits for that, and for the node to take note that the client leaves.
//!
//! State layers find more: appends on a [`Condition`], a color seen through one tag ([`Tagged`]), appends to several colors that
//! count in all or in none ([`Client::append_atomic`]), and positions that are kept under a name ([`Cursor`]); an ordered
//! [`Writer`], appends whose outcome can be asked for again ([`Tracked`]), and subscriptions that say when they have caught up ([`Feed`]).
//!
//! Errors of operations say whether to try again (`is_retryable`), and whether the operation may have taken effect
//! (`is_outcome_unknown`). Where a cluster checks rights, a client shows a [token](ClientBuilder::token), and `access_refusal` tells
//! an [`AccessRefusal`] from other failures.
//!
//! The client needs a tokio runtime of either kind, with its I/O and time drivers enabled.
//!
//! A record that was read or delivered over TCP is a part of the block that it was read in, up to 64 KiB: a program that keeps
//! few small records of many for long should copy their payloads.

// Cargo.toml allows it, for the sake of one example.
#![warn(deprecated)]

mod access;
mod atomic;
mod conditional;
// Public for the simulator, and because the first release offered it. cargo-semver-checks reads what rustdoc writes, and goes on
// checking a hidden item only if it is deprecated there.
#[doc(hidden)]
#[cfg_attr(doc, deprecated = "internal: use `Client`")]
pub mod core;
mod cursor;
mod delete;
mod deprecated;
mod error;
mod feed;
mod log;
mod payload;
#[cfg(test)]
mod planted;
mod position;
mod quota;
mod read;
mod shell;
mod stats;
mod subscription;
mod tagged;
mod tracked;
mod transfer;
mod trim;
mod writer;

pub use bytes::Bytes;
pub use flexlog_protocol::access::AccessRefusal;
pub use flexlog_protocol::api::{
    AppendRefusal, BoundChange, ColorInfo, Failure, Hello, Retention, RetentionChange, ShardInfo, SpentTags, Status,
};
pub use flexlog_protocol::ids::ParseSeqNumError;
#[cfg(feature = "quic")]
pub use flexlog_protocol::net::quic::{Authority, Connector as QuicConnector, Credentials, CredentialsError};
pub use flexlog_protocol::net::{ClientConnection, Connect, ConnectError};
pub use flexlog_protocol::record::{ParseTraceContextError, TraceContext};
pub use flexlog_protocol::{
    ClusterId, Color, Condition, Epoch, Lsn, Position, Record, RecordError, ReplicaId, SeqNum, SessionId, ShardId, Tag,
    Token, View, ViewNumber,
};
pub use uuid::Uuid;

pub use atomic::AtomicAppendError;
pub use conditional::Conditional;
pub use cursor::{Cursor, CursorError, SaveError};
pub use error::{AppendError, AuxError, ColorError, NoAnswer, ReadError, StatusError, SubscribeError, TrimError};
pub use feed::{Feed, FeedOptions, Records};
pub use log::{Log, Pending};
pub use payload::IntoPayload;
pub use read::{NextOutcome, PrevOutcome, ReadOutcome};
pub use shell::{Client, ClientBuilder, ColorSpec, Dialer};
pub use stats::ColorStats;
pub use subscription::{Event, Subscription};
pub use tagged::Tagged;
pub use tracked::Tracked;
pub use writer::{Writer, WriterError};

#[allow(deprecated)]
pub use deprecated::{Builder, ColorOptions};
// No type alias, which would warn: variants cannot be imported through one.
#[doc(hidden)]
#[deprecated = "use `AtomicAppendError`"]
pub use atomic::AtomicAppendError as TogetherError;

/// The parts of a [`Status`].
pub mod status {
    pub use flexlog_protocol::api::{
        LinkStatus, PositionInfo, PositionStatus, ReplicaInfo, ReplicaStatus, ShardPlace, ShardStatus, TreeInfo,
    };
    pub use flexlog_protocol::peer::{Child, Peer};
}

/// For a transport of one's own: connections, their errors, and the messages that they carry. [`Connect`], `Sender` and `Receiver`
/// are implemented with the crate `async-trait`.
pub mod transport {
    pub use flexlog_protocol::api::{Answer, AppendRequest, Appended, Placement, Request, RequestId, Role};
    #[cfg(feature = "quic")]
    pub use flexlog_protocol::net::quic::certificate::{Certificate, CertificateFault, Moment};
    pub use flexlog_protocol::net::{Connection, NetError, Receiver, Sender};
    pub use flexlog_protocol::wire::WireError;
    pub use flexlog_protocol::{Append, Assign, Extended, Guard, Marks, Note};
}
