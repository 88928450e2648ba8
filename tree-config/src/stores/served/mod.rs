//! Serves one process's metadata store to the other processes of its cluster.
//!
//! The process that owns the store wraps it in a [`Server`], and calls [`Server::serve`] for each connection. Other
//! processes use a [`Remote`], which implements [`Metadata`](crate::Metadata). They communicate over framed connections
//! ([`flexlog_net`]) on any transport, which the caller provides through [`Dial`]. Both sides need a tokio
//! runtime with the time driver.
//!
//! A [`Remote`] reconnects automatically and keeps the trait's guarantees: a commit whose response was lost is in
//! doubt, and no read completes until it is resolved. Each connection starts with the id of its `Remote` and an
//! increasing dial number. The server first waits for the in-flight commits of that client's earlier connections, and
//! then rejects further commits from them.
//!
//! In-flight requests and watches per connection are bounded, as is the size of a page.

pub(crate) mod link;
pub(crate) mod message;
mod remote;
mod server;
#[cfg(test)]
mod tests;

pub use message::{MetadataAnswer, MetadataRequest};
pub use remote::{Dial, PATIENCE, Remote, dispute};
pub use server::{Dispute, ServeError, Server};

use flexlog_net::Connection;

use crate::metadata::Revision;

/// A connection from the client's side.
pub type AskingConnection = Connection<MetadataRequest, MetadataAnswer>;
/// A connection from the server's side.
pub type ServingConnection = Connection<MetadataAnswer, MetadataRequest>;

/// The maximum number of in-flight requests per connection. Further requests wait.
pub const MAX_IN_FLIGHT: usize = 64;
/// The maximum number of watches per connection.
pub const MAX_WATCHES: usize = 64;
/// The wire encoding of [`Metadata::dispute`]: a watch after this revision reports that the store has lost data.
///
/// [`Metadata::dispute`]: crate::Metadata::dispute
const NEVER_REACHED: Revision = Revision(u64::MAX);
/// The maximum encoded size of a page, in bytes. Larger pages are shortened.
pub const PAGE_BYTES: usize = 1 << 20;
