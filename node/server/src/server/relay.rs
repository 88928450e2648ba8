//! One connection's requests for the shards of other threads. Clients that know nothing of threads send all on one connection.
//!
//! Each such shard gets a connection of its own, a relay, on which its server sees an ordinary client, with the same rights. So requests keep their
//! order for each shard, the bounds of a connection hold for each relay, and a client that does not read slows itself alone: its
//! relays are not read from while its outbox is full.

use std::collections::{BTreeMap, btree_map};
use std::mem;
use std::rc::Rc;

use flexlog_protocol::ShardId;
use flexlog_protocol::api::{Answer, Failure, Request, StagedQuery};
use flexlog_protocol::net::{Connection, NetError, Receiver, Sender};
use flexlog_protocol::transfer::{Locate, Operation, ShardRequest};
use tokio::task::JoinSet;

use super::catalog::Catalog;
use super::requests::Client;
use super::siblings::Siblings;

/// The relays of one connection. They end when this is dropped.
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

    /// Takes the requests for other shards out, and sends them there.
    ///
    /// # Errors
    /// A relay has ended, and so must the connection: the client then repeats what was not answered.
    pub(super) async fn pass_on(&mut self, requests: &mut Vec<Request>) -> Result<(), NetError> {
        let own = self.siblings.own();
        if requests.iter().all(|request| matches!(request, Request::Append(append) if append.shard == own)) {
            return Ok(());
        }
        for request in mem::take(requests) {
            if let Some(shard) = request.bound_shard() {
                self.bound = Some(shard);
                continue;
            }
            if matches!(request, Request::Credit { .. } | Request::Unsubscribe { .. }) {
                // Shards that do not know the subscription pass over it.
                self.open.values_mut().for_each(|relay| relay.batch.push(request.clone()));
            }
            match self.shard_of(&request).await {
                Ok(Some(shard)) if self.siblings.has(shard) => self.relay(shard).await?.batch.push(request),
                // This thread also refuses what names a shard or a color that there is not.
                Ok(_) => requests.push(request),
                Err(why) => self.client.outbox.send(request.awaited().map(|id| Answer::Failed { id, why })),
            }
        }
        for relay in self.open.values_mut().filter(|relay| !relay.batch.is_empty()) {
            relay.sender.send(&mut relay.batch).await?;
        }
        Ok(())
    }

    /// The shard that a request is for, if it is for one.
    async fn shard_of(&self, request: &Request) -> Result<Option<ShardId>, Failure> {
        if let Some(query) = StagedQuery::of(request) {
            return Ok(Some(query.shard));
        }
        if let Some(request) = ShardRequest::of(request) {
            return Ok(Some(request.shard));
        }
        match (request, request.color()) {
            (Request::Aux { number: Locate::NUMBER | Operation::NUMBER, .. }, _) => Ok(None),
            (Request::Append(append), _) => Ok(Some(append.shard)),
            (
                Request::OpenSession { shard, .. } | Request::CloseSession { shard, .. } | Request::Note { shard, .. },
                _,
            ) => Ok(Some(*shard)),
            (_, Some(color)) if color.is_wide() && self.bound.is_some() => Ok(self.bound),
            // Only the tail is the same at each shard. For all else a guess would give holes in place of records.
            (_, Some(color)) if color.is_wide() && !matches!(request, Request::Tail { .. }) => {
                Err(Failure::Unsupported(
                    "reading or trimming a color on several shards of one process: update the client".to_owned(),
                ))
            }
            (_, Some(color)) => Ok(self.catalog.shard_of(color).await),
            (_, None) => Ok(None),
        }
    }

    async fn relay(&mut self, shard: ShardId) -> Result<&mut Relay, NetError> {
        Ok(match self.open.entry(shard) {
            btree_map::Entry::Occupied(relay) => relay.into_mut(),
            btree_map::Entry::Vacant(free) => {
                let Connection { sender, receiver, peer, .. } =
                    self.siblings.connect(shard, self.client.visitor.origin()).await?;
                self.readers.spawn_local(pass_back(receiver, peer, Rc::clone(self.client)));
                free.insert(Relay { sender, batch: Vec::new() })
            }
        })
    }
}

/// Gives the client the answers of a relay, as fast as it takes them.
async fn pass_back(mut relay: Box<dyn Receiver<Answer>>, name: String, client: Rc<Client>) {
    let mut answers = Vec::new();
    while let Ok(true) = relay.recv(&mut answers).await {
        client.outbox.room().await;
        client.outbox.forward(answers.drain(..));
    }
    client.outbox.send([Answer::Closing { reason: format!("{name} has ended") }]);
}
