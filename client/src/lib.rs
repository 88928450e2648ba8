#![doc = include_str!("../README.md")]
//!
//! A [`Client`] has a connection to each node that it needs, made again when it breaks; everything that was open then
//! goes on over the next one or at another node, and an append is numbered once however often it was sent. [`Log`] is a
//! color seen through a client. Both are handles: clone them freely. When the last handle is gone, appends that are open
//! are still seen through. [`Client::close`] waits for that, and for the node to take note that the client leaves.
//!
//! State layers find more: appends on a [`Condition`], a color seen through one tag ([`Tagged`]), appends to several colors that
//! count in all or in none ([`Client::append_together`]), and positions that are kept under a name ([`Cursor`]); an ordered
//! [`Writer`], appends whose outcome can be asked for again ([`Tracked`]), and subscriptions that say when they have caught up ([`Feed`]).
//!
//! The client needs a tokio runtime of either kind, with its I/O and time drivers enabled.
//!
//! A record that was read or delivered over TCP is a part of the block that it was read in, up to 64 KiB: a program that keeps
//! few small records of many for long should copy their payloads.

mod atomic;
mod conditional;
// Public for the simulator, and because the first release offered it. cargo-semver-checks reads what rustdoc writes, and goes on
// checking a hidden item only if it is deprecated there.
#[doc(hidden)]
#[cfg_attr(doc, deprecated = "internal: use `Client`")]
pub mod core;
mod cursor;
mod error;
mod feed;
mod log;
mod payload;
mod read;
mod shell;
mod subscription;
mod tagged;
mod tracked;
mod trim;
mod writer;

pub use flexlog_protocol::api::{
    AppendRefusal, BoundChange, ColorInfo, Failure, Hello, Retention, RetentionChange, ShardInfo, SpentTags, Status,
};
#[cfg(feature = "quic")]
pub use flexlog_protocol::net::quic::{Connector as QuicConnector, Credentials, CredentialsError};
pub use flexlog_protocol::net::{ClientConnection, Connect, ConnectError};
pub use flexlog_protocol::{
    ClusterId, Color, Condition, Epoch, Record, RecordError, ReplicaId, SeqNum, ShardId, Tag, Token, View,
};

pub use atomic::TogetherError;
pub use conditional::Conditional;
pub use cursor::{Cursor, CursorError, SaveError};
pub use error::{AppendError, AuxError, ColorError, NoAnswer, ReadError, StatusError, SubscribeError, TrimError};
pub use feed::{Feed, FeedOptions, Records};
pub use log::{Log, Pending};
pub use payload::IntoPayload;
pub use read::{NextOutcome, PrevOutcome, ReadOutcome};
pub use shell::{Builder, Client, ColorOptions, Dialer};
pub use subscription::{Event, Subscription};
pub use tagged::Tagged;
pub use tracked::Tracked;
pub use writer::{Writer, WriterError};
