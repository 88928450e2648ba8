//! What is read for each client: a few reads at a time, and none while it does not take what it is sent. So a client costs
//! its connection's bound and those few, whatever it asks for: what waits here has no records yet.
//!
//! It relies on the engine to say when a client is full, and when it has room again.

use std::collections::VecDeque;

use flexlog_protocol::api::RequestId;
use rustc_hash::FxHashMap;

use super::query::Query;
use crate::io::Caller;
use crate::message::ConnId;

/// Reads of the store that are under way for one client.
const MAX_READS: usize = 8;

/// What waits to be read.
#[derive(Debug)]
pub(crate) enum Turn {
    Query(Box<Query>),
    Subscription(RequestId),
}

#[derive(Debug, Default)]
struct Client {
    reading: usize,
    is_full: bool,
    /// Oldest first.
    waiting: VecDeque<Turn>,
}

/// The clients that something is read for, or that are full.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    clients: FxHashMap<ConnId, Client>,
}

impl Client {
    fn may_read(&self) -> bool {
        !self.is_full && self.reading < MAX_READS
    }
}

impl Turns {
    /// Whether something may be read for this client now.
    pub(crate) fn may_read(&self, client: ConnId) -> bool {
        self.clients.get(&client).is_none_or(Client::may_read)
    }

    /// Something waits until [`Turns::next`] gives it back.
    pub(crate) fn wait(&mut self, client: ConnId, turn: Turn) {
        self.clients.entry(client).or_default().waiting.push_back(turn);
    }

    /// How much waits for its turn.
    pub(crate) fn queued(&self, client: ConnId) -> usize {
        self.clients.get(&client).map_or(0, |client| client.waiting.len())
    }

    /// What waited longest, if it may be read now.
    pub(crate) fn next(&mut self, client: ConnId) -> Option<Turn> {
        self.clients.get_mut(&client).filter(|client| client.may_read())?.waiting.pop_front()
    }

    /// A read begins.
    pub(crate) fn begin(&mut self, client: ConnId) {
        self.clients.entry(client).or_default().reading += 1;
    }

    /// A read has ended. Others may begin.
    pub(crate) fn end(&mut self, client: ConnId) {
        self.change(client, |client| client.reading = client.reading.saturating_sub(1));
    }

    /// The client does not take what it is sent, or does again.
    pub(crate) fn set_full(&mut self, client: ConnId, is_full: bool) {
        self.change(client, |client| client.is_full = is_full);
    }

    /// A subscription is over.
    pub(crate) fn forget(&mut self, (client, id): Caller) {
        self.change(client, |client| {
            client.waiting.retain(|turn| !matches!(turn, Turn::Subscription(other) if *other == id));
        });
    }

    /// A client is gone.
    pub(crate) fn disconnect(&mut self, client: ConnId) {
        self.clients.remove(&client);
    }

    /// Forgets everything that waits. Returns the queries of it, with the clients in order.
    pub(crate) fn take_queries(&mut self) -> Vec<Caller> {
        let turns = self.clients.values_mut().flat_map(|client| client.waiting.drain(..));
        let queries = turns.filter_map(|turn| if let Turn::Query(query) = turn { Some(query.caller) } else { None });
        let mut callers: Vec<Caller> = queries.collect();
        callers.sort_by_key(|(conn, _)| *conn);
        callers
    }

    /// Forgets a client that is idle afterwards.
    fn change(&mut self, client: ConnId, change: impl FnOnce(&mut Client)) {
        let entry = self.clients.entry(client).or_default();
        change(entry);
        if entry.reading == 0 && !entry.is_full && entry.waiting.is_empty() {
            self.clients.remove(&client);
        }
    }
}
