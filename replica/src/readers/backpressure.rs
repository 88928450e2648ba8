//! Backpressure for readers: each client has a few reads in flight, and starts none while its send queue is full.
//! Queued requests hold no records, so a client's memory is bounded by its send queue and those reads, whatever it
//! requests.
//!
//! The engine reports when a client's send queue fills and drains.

use std::collections::VecDeque;

use flexlog_protocol::api::RequestId;
use flexlog_protocol::limit;
use rustc_hash::FxHashMap;

use super::query::Query;
use crate::io::Caller;
use crate::message::{ConnId, FetchId};

/// The maximum number of store reads in flight for one client.
const MAX_READS: usize = 8;
/// This many reads of the archive do not count towards that: the users of a gateway share its connection.
const MAX_ARCHIVE_READS: usize = 64;

/// A request that is queued until its client may start another read.
#[derive(Debug)]
pub(crate) enum QueuedRead {
    Query(Box<Query>),
    Subscription(RequestId),
}

#[derive(Debug, Default)]
struct Client {
    reads_in_flight: usize,
    /// Those of them that have reached the archive.
    archive_reads: Vec<FetchId>,
    is_full: bool,
    /// Oldest first.
    waiting: VecDeque<QueuedRead>,
}

/// The clients that have reads in flight or queued, or whose send queue is full.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    clients: FxHashMap<ConnId, Client>,
}

impl Client {
    fn may_read(&self) -> bool {
        !self.is_full && self.reads_in_flight < limit!(MAX_READS) + self.archive_reads.len().min(MAX_ARCHIVE_READS)
    }
}

impl Backpressure {
    /// Whether a read may start for this client.
    pub(crate) fn may_read(&self, client: ConnId) -> bool {
        self.clients.get(&client).is_none_or(Client::may_read)
    }

    /// Queues a request until [`Backpressure::dequeue`] returns it.
    pub(crate) fn enqueue(&mut self, client: ConnId, read: QueuedRead) {
        self.clients.entry(client).or_default().waiting.push_back(read);
    }

    /// The number of the client's queued requests.
    pub(crate) fn queued(&self, client: ConnId) -> usize {
        self.clients.get(&client).map_or(0, |client| client.waiting.len())
    }

    /// Removes the client's oldest queued request, if a read may start.
    pub(crate) fn dequeue(&mut self, client: ConnId) -> Option<QueuedRead> {
        self.clients.get_mut(&client).filter(|client| client.may_read())?.waiting.pop_front()
    }

    /// Counts a read as in flight.
    pub(crate) fn on_read_started(&mut self, client: ConnId) {
        self.clients.entry(client).or_default().reads_in_flight += 1;
    }

    /// Notes that a read in flight has reached the archive.
    pub(crate) fn on_archive_read(&mut self, client: ConnId, fetch: FetchId) {
        self.change(client, |client| client.archive_reads.push(fetch));
    }

    /// Counts a read as finished, so that another may start.
    pub(crate) fn on_read_finished(&mut self, client: ConnId, fetch: FetchId) {
        self.change(client, |client| {
            client.reads_in_flight = client.reads_in_flight.saturating_sub(1);
            client.archive_reads.retain(|other| *other != fetch);
        });
    }

    /// Records whether the client's send queue is full.
    pub(crate) fn set_full(&mut self, client: ConnId, is_full: bool) {
        self.change(client, |client| client.is_full = is_full);
    }

    /// Removes an ended subscription from the queue.
    pub(crate) fn remove_subscription(&mut self, (client, id): Caller) {
        self.change(client, |client| {
            client.waiting.retain(|read| !matches!(read, QueuedRead::Subscription(other) if *other == id));
        });
    }

    /// Forgets a disconnected client.
    pub(crate) fn disconnect(&mut self, client: ConnId) {
        self.clients.remove(&client);
    }

    /// Empties all queues. Returns the callers of the queries, sorted by connection.
    pub(crate) fn take_queries(&mut self) -> Vec<Caller> {
        let queued = self.clients.values_mut().flat_map(|client| client.waiting.drain(..));
        let queries =
            queued.filter_map(|read| if let QueuedRead::Query(query) = read { Some(query.caller) } else { None });
        let mut callers: Vec<Caller> = queries.collect();
        callers.sort_by_key(|(conn, _)| *conn);
        callers
    }

    /// Applies `change`, and forgets the client if it is then idle.
    fn change(&mut self, client: ConnId, change: impl FnOnce(&mut Client)) {
        let entry = self.clients.entry(client).or_default();
        change(entry);
        if entry.reads_in_flight == 0 && !entry.is_full && entry.waiting.is_empty() {
            self.clients.remove(&client);
        }
    }
}
