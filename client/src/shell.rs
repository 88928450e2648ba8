//! The client's connection tasks, and the handle that everything else goes through.

mod attachment;
mod builder;
mod client;
mod failed;
mod handle;
mod moves;
mod shared;
mod task;
mod turns;

use flexlog_net::Connect;

pub use builder::ClientBuilder;
pub use client::{Client, ColorSpec};
pub(crate) use failed::Failed;
pub(crate) use handle::{Handle, Submission, Submitted, join};
pub(crate) use moves::{Answered, is_missing};

/// Chooses the transport and the credentials for connecting to a node.
pub trait Dialer: std::fmt::Debug + Send + Sync + 'static {
    /// Returns a connector for `address`, which is spelled as the user or the cluster gave it. Must not block.
    fn dial(&self, address: &str) -> Box<dyn Connect>;
}
