//! The systems that are compared, each with its servers and a client. All run with their defaults. The clients of the
//! peers speak to the leader, which saves them a hop.

mod etcd;
mod flexlog;
mod nats;

use async_trait::async_trait;
use bytes::Bytes;
use rustix::process::Pid;

pub(super) use self::etcd::Etcd;
pub(super) use self::flexlog::{Configuration, FlexLog};
pub(super) use self::nats::{Nats, STREAM};
use super::sustained::{Keyed, Layout};
use crate::Outcome;
use crate::servers::once_it_serves;

pub(super) const REPLICAS: usize = 3;

/// A replicated log.
#[async_trait(?Send)]
pub(super) trait System {
    fn name(&self) -> &'static str;

    /// All of its server processes.
    fn servers(&self) -> Vec<Pid>;

    /// Appends one record in a request of its own, and gives the number in its acknowledgement. Calls must not wait for
    /// one another.
    async fn append(&self, payload: &Bytes) -> Outcome<u64>;

    /// Drops all records, so that nothing gets full and every turn begins alike. `last` is the highest number.
    async fn forget(&self, last: u64) -> Outcome<()>;

    /// Waits until all replicas take part, and returns a value that changes when one leaves. `None` for a system that
    /// waits for a majority in any case.
    async fn configuration(&self) -> Outcome<Option<Configuration>> {
        Ok(None)
    }

    /// A second client, which receives the records that are appended from now on.
    async fn subscribe(&self) -> Outcome<Box<dyn Subscriber>>;

    /// Creates the logs of a layout, and a writer to them.
    async fn batch_writer(&self, layout: Layout) -> Outcome<Box<dyn BatchWriter + '_>>;

    /// Where web clients append, if that is measured.
    fn gateway(&self) -> Option<Gateway>;
}

/// A system with one leader, whose client has a connection to each server. Servers are indexed as in
/// [`System::servers`].
#[async_trait(?Send)]
pub(super) trait Peer: System {
    /// The server that led when the system was started.
    fn leader(&self) -> usize;

    /// As [`System::append`], through one server.
    async fn append_at(&self, server: usize, payload: &Bytes) -> Outcome<u64>;
}

/// A client to which a system pushes its records.
#[async_trait(?Send)]
pub(super) trait Subscriber {
    /// Waits for the next record, and returns its number.
    async fn receive(&mut self) -> Outcome<u64>;
}

/// A client that appends many records in the fastest way that its system has.
#[async_trait(?Send)]
pub(super) trait BatchWriter {
    /// Returns once all records are acknowledged. Calls must not wait for one another.
    async fn append(&self, records: Vec<Keyed>) -> Outcome<()>;

    /// The number of records that the system has.
    async fn count(&self) -> Outcome<u64>;

    /// Whether further records cost as much as they will in the long run.
    async fn is_steady(&self) -> Outcome<bool> {
        Ok(true)
    }

    /// Waits for work that the system has deferred.
    async fn finish_background_work(&self) -> Outcome<()> {
        Ok(())
    }
}

/// What a system has for web clients.
pub(super) enum Gateway {
    /// The HTTP port of the node that leads the shard.
    FlexLog(String),
    /// The URL of the leader's WebSocket listener.
    Nats(String),
    /// Every member's URL for clients.
    Etcd(Vec<String>),
}
