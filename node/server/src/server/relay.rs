//! Forwards a connection's requests to the shards of other threads, for clients that send everything on one connection.
//!
//! Each such shard gets its own connection, a relay, on which its server sees an ordinary client with the same rights.
//! So requests keep their order per shard, and a connection's bounds hold for each relay. A client that does not read
//! slows only itself: its relays are not read while its outbox is full.

use std::collections::{BTreeMap, btree_map};
use std::mem;
use std::rc::Rc;

use flexlog_protocol::ShardId;
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::decoded::{AuxKind, AuxRequest, DecodedRequest};
use flexlog_protocol::net::{Connection, NetError, Receiver, Sender};
use tokio::task::JoinSet;

use super::catalog::Catalog;
use super::requests::Client;
use super::siblings::Siblings;

/// The relays of one connection. They close when this is dropped.
pub(super) struct Relays<'a> {
    siblings: &'a Siblings,
    catalog: &'a Catalog,
    client: &'a Rc<Client>,
    /// The shard that the client has bound the connection to.
    bound: Option<ShardId>,
    open: BTreeMap<ShardId, Relay>,
    readers: JoinSet<()>,
}

struct Relay {
    sender: Box<dyn Sender<Request>>,
    batch: Vec<Request>,
}

impl<'a> Relays<'a> {
    pub(super) fn new(siblings: &'a Siblings, catalog: &'a Catalog, client: &'a Rc<Client>) -> Self {
        Self { siblings, catalog, client, bound: None, open: BTreeMap::new(), readers: JoinSet::new() }
    }

    /// Removes the requests for other shards from `requests`, and sends them there.
    ///
    /// # Errors
    /// A relay has closed. The connection must close too, so that the client retries its unanswered requests.
    pub(super) async fn forward(&mut self, requests: &mut Vec<DecodedRequest>) -> Result<(), NetError> {
        let own = self.siblings.own();
        if requests.iter().all(|request| matches!(request, DecodedRequest::Append(append) if append.shard == own)) {
            return Ok(());
        }
        for request in mem::take(requests) {
            if let Some(shard) = request.bound_shard() {
                self.bound = Some(shard);
                continue;
            }
            if matches!(request, DecodedRequest::Credit { .. } | DecodedRequest::Unsubscribe { .. }) {
                // Shards ignore unknown subscriptions.
                self.open.values_mut().for_each(|relay| relay.batch.push(request.clone().into()));
            }
            match self.shard_of(&request).await {
                Ok(Some(shard)) if self.siblings.has(shard) => self.relay(shard).await?.batch.push(request.into()),
                // This thread also refuses requests for shards and colors that do not exist.
                Ok(_) => requests.push(request),
                Err(why) => self.client.outbox.send(request.awaited().map(|id| Answer::Failed { id, why })),
            }
        }
        for relay in self.open.values_mut().filter(|relay| !relay.batch.is_empty()) {
            relay.sender.send(&mut relay.batch).await?;
        }
        Ok(())
    }

    /// The shard that must handle a request; `None` if any thread can.
    async fn shard_of(&self, request: &DecodedRequest) -> Result<Option<ShardId>, Failure> {
        let color = match request {
            DecodedRequest::Append(append) => return Ok(Some(append.shard)),
            DecodedRequest::OpenSession { shard, .. }
            | DecodedRequest::CloseSession { shard, .. }
            | DecodedRequest::Note { shard, .. } => return Ok(Some(*shard)),
            DecodedRequest::Lookup { .. }
            | DecodedRequest::Colors { .. }
            | DecodedRequest::Status { .. }
            | DecodedRequest::Ping { .. }
            | DecodedRequest::Credit { .. }
            | DecodedRequest::Unsubscribe { .. } => return Ok(None),
            DecodedRequest::Read { color, .. }
            | DecodedRequest::ReadNext { color, .. }
            | DecodedRequest::ReadPrev { color, .. }
            | DecodedRequest::Tail { color, .. }
            | DecodedRequest::Trim { color, .. }
            | DecodedRequest::Since { color, .. }
            | DecodedRequest::Subscribe { color, .. } => *color,
            DecodedRequest::Aux { color, request, .. } => match request {
                AuxRequest::StagedQuery(query) => return Ok(Some(query.shard)),
                AuxRequest::Shard(request) => return Ok(Some(request.shard)),
                AuxRequest::Locate
                | AuxRequest::Operation(_)
                | AuxRequest::Access(_)
                | AuxRequest::Malformed(AuxKind::Operation) => return Ok(None),
                AuxRequest::Value { .. }
                | AuxRequest::Unknown { .. }
                | AuxRequest::SpentTags
                | AuxRequest::Quota(_)
                | AuxRequest::PayloadFilter(_)
                | AuxRequest::Stats { .. }
                | AuxRequest::DeleteColor
                | AuxRequest::Malformed(_) => *color,
            },
        };
        if color.is_wide() && self.bound.is_some() {
            return Ok(self.bound);
        }
        // Only the tail is the same at each shard. For other requests a wrong guess would return holes for records.
        if color.is_wide() && !matches!(request, DecodedRequest::Tail { .. }) {
            let what = "reading or trimming a color on several shards of one process: update the client";
            return Err(Failure::Unsupported(what.to_owned()));
        }
        Ok(self.catalog.shard_of(color).await)
    }

    async fn relay(&mut self, shard: ShardId) -> Result<&mut Relay, NetError> {
        Ok(match self.open.entry(shard) {
            btree_map::Entry::Occupied(relay) => relay.into_mut(),
            btree_map::Entry::Vacant(entry) => {
                let Connection { sender, receiver, peer, .. } =
                    self.siblings.connect(shard, self.client.auth.origin()).await?;
                self.readers.spawn_local(forward_answers(receiver, peer, Rc::clone(self.client)));
                entry.insert(Relay { sender, batch: Vec::new() })
            }
        })
    }
}

/// Forwards a relay's answers as fast as the client reads them.
async fn forward_answers(mut relay: Box<dyn Receiver<Answer>>, name: String, client: Rc<Client>) {
    let mut answers = Vec::new();
    while let Ok(true) = relay.recv(&mut answers).await {
        client.outbox.wait_for_space().await;
        client.outbox.forward(answers.drain(..));
    }
    client.outbox.send([Answer::Closing { reason: format!("{name} has ended") }]);
}
