//! A server's requests to any shard about atomic appends: for readers, who are not trusted on an outcome, and for
//! appends that were abandoned.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_engine::jobs::abandoned::{Part, Sweep};
use flexlog_net::{ClientConnection, NodeConnection, in_process};
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::{Color, Note, ShardId, Token};
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations;
use tokio::time::timeout;
use uuid::Uuid;

use super::dialer::DIAL_TIMEOUT;
use crate::access::Access;
use crate::access::caller::Credential;
use crate::engine::Engine;
use crate::server::Identity;
use crate::server::clients::access::Origin;
use crate::server::colors::catalog::Catalog;
use crate::server::mode::Mode;

/// Timeout for one member to answer a batch of requests. After a failover it answers when the new leader serves.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The most notes in flight, and the most parts in one reply. A member queues 16 times as many notes.
const BATCH: usize = 256;

/// A [`Part`] in [`Control::PendingParts`].
type EncodedPart = ([u8; 24], Color);

fn decode((decision, color): EncodedPart) -> Option<Part> {
    Some((Token::from_bytes(&decision)?, color))
}

/// Answers [`Control::PendingParts`]. Of several members, the most advanced one has applied the caller's barrier.
pub(crate) fn pending_page(
    engine: &Engine,
    shard: ShardId,
    after: Option<EncodedPart>,
) -> Result<Vec<EncodedPart>, Failure> {
    let members = engine.replicas().filter(|replica| replica.shard() == shard && !replica.is_outside());
    let member = members.max_by_key(|member| member.commit()).ok_or_else(|| unavailable(shard))?;
    let parts = member.pending_parts(after.and_then(decode)).take(BATCH);
    Ok(parts.map(|(decision, color)| (decision.to_bytes(), color)).collect())
}

fn unavailable(shard: ShardId) -> Failure {
    Failure::NotReady(format!("shard {shard} does not answer requests about atomic appends: see `flexlog status`"))
}

/// A client of the cluster's shards, with a node's rights.
pub(crate) struct Decisions {
    /// Has this server serve a connection.
    serve: Box<dyn Fn(NodeConnection, Origin)>,
    identity: Rc<Identity>,
    access: Arc<Access>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Decisions {
    pub(crate) fn new(
        serve: impl Fn(NodeConnection, Origin) + 'static,
        identity: &Rc<Identity>,
        access: &Arc<Access>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
    ) -> Self {
        Self {
            serve: Box::new(serve),
            identity: Rc::clone(identity),
            access: Arc::clone(access),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    /// Asks the decision's shard whether an atomic append committed. Aborts it if it is undecided.
    pub(crate) async fn fetch(&self, decision: Token) -> Result<bool, Failure> {
        Ok(self.fetch_all(decision.shard, &[decision]).await? == [true])
    }

    /// Like [`Self::fetch`], for several decisions of one shard.
    pub(crate) async fn fetch_all(&self, shard: ShardId, decisions: &[Token]) -> Result<Vec<bool>, Failure> {
        // A shard that was given up decides nothing any more.
        if self.addresses(shard).is_empty()
            && operations::shard(self.catalog.metadata(), shard).await.is_ok_and(|it| it.stage() == Stage::Removed)
        {
            return Ok(vec![false; decisions.len()]);
        }
        let aborts = Vec::from_iter(decisions.iter().map(|&decision| Note::Decide { decision, commit: false }));
        self.write(shard, &aborts).await
    }

    /// Commits notes at a shard, and returns the outcome of each.
    pub(crate) async fn write(&self, shard: ShardId, notes: &[Note]) -> Result<Vec<bool>, Failure> {
        if notes.is_empty() {
            return Ok(Vec::new());
        }
        self.at_any_member(shard, async |member| member.write(notes).await).await
    }

    /// The pending parts of a shard, including all that were acknowledged before this call.
    pub(crate) async fn pending_parts(&self, shard: ShardId) -> Result<Vec<Part>, Failure> {
        self.at_any_member(shard, Member::pending_parts).await
    }

    /// The addresses of a shard's replicas, the members of its view first. A replica without one is in this process.
    fn addresses(&self, shard: ShardId) -> Vec<Option<String>> {
        let tree = self.catalog.tree();
        let mut replicas = Vec::from_iter(tree.replicas_of(shard));
        replicas.sort_by_key(|it| tree.shard(shard).is_none_or(|record| !record.view.members.contains(&it.replica)));
        replicas.into_iter().map(|it| it.addresses.first().cloned()).collect()
    }

    async fn at_any_member<T>(
        &self,
        shard: ShardId,
        ask: impl AsyncFn(&mut Member) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        for address in self.addresses(shard) {
            if let Some(mut member) = self.connect(shard, address).await {
                match ask(&mut member).await {
                    Ok(reply) => return Ok(reply),
                    Err(why) => crate::logging::debug!(%shard, %why, "a request about atomic appends has failed"),
                }
            }
        }
        Err(unavailable(shard))
    }

    /// Connects as a client with a node's rights to the replica at `address`, or to the shard's thread.
    async fn connect(&self, shard: ShardId, address: Option<String>) -> Option<Member> {
        let origin = Origin::new(&self.access.policy(), Credential::Node, &self.identity.name);
        let connection = match (&*self.mode, self.mode.dialer().zip(address)) {
            (Mode::UpShard { siblings, .. }, _) => {
                timeout(DIAL_TIMEOUT, siblings.connect(shard, origin)).await.ok()??
            }
            (_, Some((dialer, address))) => dialer.probe(&address).await?,
            (_, None) => {
                let (near, far) = in_process::pair(&self.identity.name, &self.identity.hello());
                (self.serve)(far, origin);
                near
            }
        };
        Some(Member { shard, connection })
    }
}

/// A connection to one member. It must not be used after a failure.
struct Member {
    shard: ShardId,
    connection: ClientConnection,
}

impl Member {
    async fn write(&mut self, notes: &[Note]) -> Result<Vec<bool>, Failure> {
        let shard = self.shard;
        let mut outcomes = Vec::with_capacity(notes.len());
        for batch in notes.chunks(BATCH) {
            let requests = (1..).zip(batch).map(|(id, note)| Request::Note { id, shard, note: note.clone() });
            for (note, answer) in batch.iter().zip(self.call(requests.collect()).await?) {
                outcomes.push(match (note, answer) {
                    (_, Answer::Noted { commit, .. }) => commit,
                    // The parts of a deleted color are trimmed with it.
                    (Note::Resolve { .. }, Answer::Failed { why: Failure::NoSuchColor(_), .. }) => false,
                    (_, Answer::Failed { why, .. }) => return Err(why),
                    _ => return Err(unavailable(shard)),
                });
            }
        }
        Ok(outcomes)
    }

    async fn pending_parts(&mut self) -> Result<Vec<Part>, Failure> {
        self.write(&[Sweep::barrier(self.shard, Uuid::new_v4().as_u64_pair().0 >> 1)]).await?;
        let mut parts = Vec::new();
        loop {
            let page = self.page(parts.last().copied()).await?;
            if page.is_empty() {
                return Ok(parts.into_iter().filter_map(decode).collect());
            }
            parts.extend(page);
        }
    }

    async fn page(&mut self, after: Option<EncodedPart>) -> Result<Vec<EncodedPart>, Failure> {
        let shard = self.shard;
        let request = Request::Operation { id: 1, json: Control::PendingParts { shard, after }.encode() };
        match self.call(vec![request]).await?.pop() {
            Some(Answer::Aux { value: Some(json), .. }) => {
                serde_json::from_slice(&json).map_err(|_| unavailable(shard))
            }
            Some(Answer::Failed { why, .. }) => Err(why),
            _ => Err(unavailable(shard)),
        }
    }

    /// Sends requests whose ids count from 1, and returns their answers in the same order.
    async fn call(&mut self, mut requests: Vec<Request>) -> Result<Vec<Answer>, Failure> {
        let count = requests.len();
        let exchange = async {
            self.connection.sender.send(&mut requests).await.ok()?;
            let mut by_id = BTreeMap::new();
            let mut answers = Vec::new();
            while by_id.len() < count {
                if !self.connection.receiver.recv(&mut answers).await.ok()? {
                    return None;
                }
                for answer in answers.drain(..) {
                    if let Answer::Noted { id, .. } | Answer::Aux { id, .. } | Answer::Failed { id, .. } = answer
                        && (1..=count as u64).contains(&id)
                    {
                        by_id.insert(id, answer);
                    }
                }
            }
            Some(by_id.into_values().collect())
        };
        timeout(BATCH_TIMEOUT, exchange).await.ok().flatten().ok_or_else(|| unavailable(self.shard))
    }
}
