//! Calls between hosts, and openraft's network on top of them. A call is one request of [`crate::stores::served`], so
//! it needs no port or handshake of its own.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flexlog_protocol::ClusterId;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{RaftNetwork, RaftNetworkFactory, Snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::election::PreVote;
use super::marks::{Mark, Marks};
use super::storage::Storage;
use super::{Entry, Id, Locator, LogId, SnapshotMeta, Types, Vote, lock};
use crate::metadata::Revision;
use crate::record::Voter;
use crate::stores::served::PATIENCE;
use crate::stores::served::link::{Link, Lost};
use crate::stores::served::message::{Question, Reply};

/// The maximum size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// How long a member may take to put a snapshot on its disk.
const INSTALL_WITHIN: Duration = Duration::from_secs(60);
/// The delay before a failed connection attempt is repeated.
const DIAL_PAUSE: Duration = Duration::from_millis(50);

/// A request to a host. The response is a `Result` with the value that each variant names, or an error message.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Call {
    /// Returns `()` once the host serves the metadata, which it then does on this connection.
    Lead,
    /// Returns its [`VoterStatus`].
    Status,
    /// Makes the named process a member of the group, and returns its id.
    Join { group: Id, name: String, cluster: Option<ClusterId> },
    /// Returns the cluster name in the process's topology file, if that has one.
    ClusterName,
    /// Returns a [`PreVoteResponse`](super::election::PreVoteResponse), and never fails.
    PreVote(PreVote),
    /// A Raft request for the member with this id. A successor at the same address rejects it.
    Member(Id, Rpc),
}

/// openraft's requests, with the sender's [`Marks`]. Release `776c075` neither sends nor reads those.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Rpc {
    Append {
        vote: Vote,
        prev_log_id: Option<LogId>,
        entries: Vec<Entry>,
        leader_commit: Option<LogId>,
        #[serde(default)]
        marks: Marks,
    },
    Vote {
        vote: Vote,
        last_log_id: Option<LogId>,
        #[serde(default)]
        marks: Marks,
    },
    /// The next chunk of a snapshot.
    Chunk { offset: usize, text: String },
    /// Installs the chunks received on this connection as a snapshot.
    Install {
        vote: Vote,
        meta: SnapshotMeta,
        bytes: usize,
        #[serde(default)]
        marks: Marks,
    },
}

/// A process's role in storing the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// It has no copy.
    Empty,
    /// It has the metadata, which is not replicated.
    Single,
    /// It has a copy, or is getting one, and does not vote.
    Learner,
    /// It votes.
    Follower,
    /// It leads, and serves the metadata.
    Leader,
}

/// The status of a process's copy of the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoterStatus {
    /// The process's role.
    pub role: Role,
    /// The applied revision; after a restart and until it has caught up, the last revision in its journal.
    pub revision: Revision,
    /// The names of the voting members, as far as it knows. Empty during a membership change.
    pub voting: Vec<String>,
    /// Problems that need an operator.
    pub warnings: Vec<String>,
    /// The voters that its copy names, with their addresses.
    #[serde(default)]
    pub wanted: Vec<Voter>,
}

pub(super) fn question(call: &Call) -> Result<Question, String> {
    serde_json::to_value(call).map(Question::Raft).map_err(|error| error.to_string())
}

pub(super) fn answer<T: DeserializeOwned>(reply: Reply) -> Result<T, String> {
    let unexpected = |what| format!("unexpected response ({what}): update its program");
    match reply {
        Reply::Raft(answer) => serde_json::from_value(answer?).map_err(|error| unexpected(error.to_string())),
        other => Err(unexpected(format!("{other:?}"))),
    }
}

/// The connections to other hosts.
#[derive(Clone)]
pub(super) struct Peers {
    locator: Arc<Locator>,
    storage: Storage,
    known: Arc<Mutex<BTreeMap<Voter, Arc<Peer>>>>,
}

pub(super) struct Peer {
    locator: Arc<Locator>,
    voter: Voter,
    dialed: tokio::sync::Mutex<Dialed>,
}

#[derive(Default)]
struct Dialed {
    link: Option<Arc<Link>>,
    /// A task of its own, since a handshake may take longer than openraft waits for an answer.
    dialing: JoinSet<Result<Link, String>>,
    failed: Option<(Instant, String)>,
}

impl Peers {
    pub(super) fn new(locator: Arc<Locator>, storage: Storage) -> Self {
        Self { locator, storage, known: Arc::default() }
    }

    pub(super) fn get(&self, voter: &Voter) -> Arc<Peer> {
        let new = || Peer { locator: Arc::clone(&self.locator), voter: voter.clone(), dialed: Default::default() };
        Arc::clone(lock(&self.known).entry(voter.clone()).or_insert_with(|| Arc::new(new())))
    }
}

impl Peer {
    async fn link(&self) -> Result<Arc<Link>, String> {
        let mut dialed = self.dialed.lock().await;
        if let Some(link) = dialed.link.as_ref().filter(|link| link.is_open()) {
            return Ok(Arc::clone(link));
        }
        if let Some((_, why)) = dialed.failed.as_ref().filter(|(since, _)| since.elapsed() < DIAL_PAUSE) {
            return Err(why.clone());
        }
        if dialed.dialing.is_empty() {
            let (locator, voter) = (Arc::clone(&self.locator), self.voter.clone());
            dialed.dialing.spawn(async move { Ok(Link::open(locator.connect(&voter).await?, locator.silence())) });
        }
        let link = dialed.dialing.join_next().await.and_then(Result::ok).ok_or("the process stops")?;
        let link = link.inspect_err(|why| dialed.failed = Some((Instant::now(), why.clone())))?;
        Ok(Arc::clone(dialed.link.insert(Arc::new(link))))
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, call: &Call, within: Duration) -> Result<T, String> {
        answer(self.exchange(call, within).await?)
    }

    /// Like [`Peer::call`], but fails only if no reply arrives.
    pub(super) async fn exchange(&self, call: &Call, within: Duration) -> Result<Reply, String> {
        let deadline = Instant::now() + within;
        let link = tokio::time::timeout_at(deadline, self.link()).await.map_err(|_| "it did not answer in time")??;
        let reply = link.call(link.fresh_id(), question(call)?, deadline).await;
        reply.map_err(|(Lost::NotSent(why) | Lost::InDoubt(why))| why)
    }
}

/// openraft's client for one member.
pub(super) struct Client {
    peer: Arc<Peer>,
    id: Id,
    storage: Storage,
}

impl Client {
    async fn call<T: DeserializeOwned>(&self, rpc: Rpc, within: Duration) -> Result<T, Unreachable> {
        if let Some(refusal) = self.storage.refusal() {
            return Err(Unreachable::new(&io::Error::other(refusal)));
        }
        let answered = self.peer.call(&Call::Member(self.id, rpc), within).await;
        answered.map_err(|why| Unreachable::new(&io::Error::other(why)))
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Client;

    async fn new_client(&mut self, id: Id, voter: &Voter) -> Client {
        Client { peer: self.get(voter), id, storage: self.storage.clone() }
    }
}

type Answered<T> = Result<T, RPCError<Id, Voter, RaftError<Id>>>;

impl RaftNetwork<Types> for Client {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Answered<AppendEntriesResponse<Id>> {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        let last = entries.last().map(|entry| entry.log_id).or(prev_log_id);
        let rpc = Rpc::Append { vote, prev_log_id, entries, leader_commit, marks: self.storage.marks() };
        let response: AppendEntriesResponse<Id> = self.call(rpc, PATIENCE).await?;
        if response.is_success() {
            self.storage.raise_mark(self.id, Mark::new(vote, last));
        }
        Ok(response)
    }

    async fn vote(&mut self, request: VoteRequest<Id>, _: RPCOption) -> Answered<VoteResponse<Id>> {
        let VoteRequest { vote, last_log_id } = request;
        let rpc = Rpc::Vote { vote, last_log_id, marks: self.storage.marks() };
        let response: VoteResponse<Id> = self.call(rpc, PATIENCE).await?;
        if response.vote_granted {
            self.storage.raise_mark(self.id, Mark::new(vote, None));
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Id>, StreamingError<Types, Fatal<Id>>> {
        let send = async {
            let mut offset = 0;
            while offset < snapshot.len() {
                let text = snapshot[offset..snapshot.floor_char_boundary(offset + CHUNK_BYTES)].to_owned();
                let bytes = text.len();
                self.call::<()>(Rpc::Chunk { offset, text }, PATIENCE).await?;
                offset += bytes;
            }
            self.call(Rpc::Install { vote, meta, bytes: offset, marks: self.storage.marks() }, INSTALL_WITHIN).await
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = send => match sent {
                Ok(response) => Ok(response),
                Err(unreachable) => {
                    // openraft tries a snapshot again at once.
                    sleep(DIAL_PAUSE).await;
                    Err(unreachable.into())
                }
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(DIAL_PAUSE))
    }
}
