#![doc = include_str!("../README.md")]
//!
//! A [`Client`] connects to each node that it needs, and reconnects automatically. Pending operations resume on the new
//! connection or at another node, and an append is numbered only once, however often it is resent. A [`Log`] accesses
//! one color through a client. Both are handles that are cheap to clone. Pending appends still run to completion after
//! the last handle is dropped. [`Client::close`] waits for them, and for the node to acknowledge that the client is
//! leaving.
//!
//! For building state on a log, there are conditional appends ([`Condition`]), per-tag views of a color ([`Tagged`]),
//! atomic appends to several colors ([`Client::append_atomic`]), named read offsets ([`Cursor`]), an ordered
//! [`Writer`], appends whose outcome can be queried later ([`Tracked`]), and subscriptions that report when they have
//! caught up ([`Feed`]).
//!
//! Errors report whether to retry (`is_retryable`), and whether the operation may have taken effect
//! (`is_outcome_unknown`). If the cluster enforces access control, the client presents a [token](ClientBuilder::token),
//! and `access_refusal` distinguishes an [`AccessRefusal`] from other failures.
//!
//! The client needs a tokio runtime, current-thread or multi-thread, with the I/O and time drivers enabled.
//!
//! A record received over TCP keeps its receive buffer of up to 64 KiB alive. A program that retains a few small
//! records out of many for a long time should copy their payloads.

mod access;
mod atomic;
mod committed;
mod compaction;
mod conditional;
// Public for the simulator.
#[doc(hidden)]
pub mod core;
mod create;
mod cursor;
mod delete;
mod error;
mod feed;
// Public for the C library.
#[doc(hidden)]
pub mod fork;
mod labels;
mod log;
mod payload;
#[cfg(test)]
mod planted;
mod position;
mod quota;
mod read;
mod read_end;
mod seek;
mod shell;
mod stats;
mod subscription;
mod tagged;
mod tracked;
mod transfer;
mod trim;
mod writer;

pub use bytes::Bytes;
#[cfg(feature = "quic")]
pub use flexlog_net::quic::{Authority, Connector as QuicConnector, Credentials, CredentialsError};
pub use flexlog_net::{ClientConnection, Connect, ConnectError};
pub use flexlog_protocol::access::AccessRefusal;
pub use flexlog_protocol::api::{
    AppendRefusal, BoundChange, ColorInfo, Failure, Hello, Retention, RetentionChange, ShardInfo, SpentTags, Status,
};
#[doc(hidden)]
pub use flexlog_protocol::block::{Block, RecordRef};
pub use flexlog_protocol::ids::ParseSeqNumError;
pub use flexlog_protocol::record::{ParseTraceContextError, TraceContext};
pub use flexlog_protocol::{
    ClusterId, Color, Compaction, Condition, Epoch, Headers, Labels, Lsn, Position, Record, RecordError, ReplicaId,
    SeqNum, SessionId, ShardId, Tag, Token, TombstoneHorizon, View, ViewNumber,
};
pub use uuid::Uuid;

pub use atomic::AtomicAppendError;
pub use conditional::Conditional;
pub use create::Creation;
pub use cursor::{Cursor, CursorError, SaveError};
pub use error::{AppendError, AuxError, ColorError, NoAnswer, ReadError, StatusError, SubscribeError, TrimError};
pub use feed::{Feed, FeedOptions, Records};
pub use labels::LabelOutcome;
pub use log::{Log, Pending};
pub use payload::IntoPayload;
pub use read::{NextOutcome, PrevOutcome, ReadOutcome};
#[doc(hidden)]
pub use read_end::ReadEnd;
pub use shell::{Client, ClientBuilder, ColorSpec, Dialer};
pub use stats::ColorStats;
#[doc(hidden)]
pub use subscription::BlockEvent;
pub use subscription::{Event, Subscription};
pub use tagged::Tagged;
pub use tracked::Tracked;
pub use writer::{Writer, WriterError};

/// The parts of a [`Status`].
pub mod status {
    pub use flexlog_protocol::api::{
        JobStatus, LinkStatus, PositionInfo, PositionStatus, ReplicaInfo, ReplicaStatus, ShardPlace, ShardStatus,
        TreeInfo,
    };
    pub use flexlog_protocol::peer::{Child, Peer};
}

/// Connections, errors and messages for custom transports. Implement [`Connect`], `Sender` and `Receiver` with the
/// `async-trait` crate.
///
/// Any release may add variants to `Request` and `Answer`. A transport passes each message on unchanged: to another
/// transport, or as the bytes of `Message::encode`.
pub mod transport {
    #[cfg(feature = "quic")]
    pub use flexlog_net::quic::certificate::{Certificate, CertificateFault, Moment};
    pub use flexlog_net::{Connection, NetError, Receiver, Sender};
    pub use flexlog_protocol::api::{
        Answer, AppendRequest, Appended, FailureCode, NewColor, Placement, Request, RequestId, Role,
    };
    pub use flexlog_protocol::wire::{Message, WireError, split_frame};
    pub use flexlog_protocol::{Append, Assign, Extended, Guard, Marks, Note};
}
