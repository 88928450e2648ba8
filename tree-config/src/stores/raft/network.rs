//! Calls between hosts, and openraft's network on top of them. A call is one request of [`crate::stores::served`], so
//! it needs no port or handshake of its own.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::ClusterId;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::marks::Mark;
use super::storage::Storage;
use super::succession::LossQuery;
use super::wire::{AppendReply, AppendResponse, InstallReply, PreVote, PreVoteReply, Rpc, VoteReply};
use super::{Id, Locator, Snapshot, Types, Vote};
use crate::metadata::Revision;
use crate::record::Voter;
use crate::stores::journal::{State, file};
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
    /// Returns a [`PreVoteReply`], or `None` if that member cannot vote. Only a release without pre-vote fails it.
    PreVote(PreVote),
    /// Returns a [`LossReply`](super::succession::LossReply).
    IsLeaderLost(LossQuery),
    /// Returns the name of the process.
    Name,
    /// Returns the ids of the voters that the member with this id can dial.
    Dialable(Id),
    /// A Raft request for the member with this id. A successor at the same address rejects it.
    Member(Id, Rpc),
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
    /// Each pre-vote request in flight holds a read lock.
    pre_votes: Arc<tokio::sync::RwLock<()>>,
}

pub(super) struct Peer {
    locator: Arc<Locator>,
    voter: Voter,
    dialed: tokio::sync::Mutex<Dialed>,
}

#[derive(Default)]
struct Dialed {
    link: Option<Arc<Link>>,
    /// A task of its own, since a handshake may take longer than a caller waits for an answer.
    dialing: JoinSet<Result<Arc<Link>, String>>,
    failed: Option<(Instant, String)>,
}

impl Peers {
    pub(super) fn new(locator: Arc<Locator>, storage: Storage) -> Self {
        Self { locator, storage, known: Arc::default(), pre_votes: Arc::default() }
    }

    pub(super) fn get(&self, voter: &Voter) -> Arc<Peer> {
        let new = || Peer { locator: Arc::clone(&self.locator), voter: voter.clone(), dialed: Default::default() };
        Arc::clone(self.known.lock().entry(voter.clone()).or_insert_with(|| Arc::new(new())))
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
            dialed.dialing.spawn(async move { locator.link(&voter).await });
        }
        let link = dialed.dialing.join_next().await.and_then(Result::ok).ok_or("the process is stopping")?;
        let link = link.inspect_err(|why| dialed.failed = Some((Instant::now(), why.clone())))?;
        Ok(Arc::clone(dialed.link.insert(link)))
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, call: &Call, within: Duration) -> Result<T, String> {
        answer(self.exchange(call, within).await?)
    }

    /// Like [`Peer::call`], but fails only if no reply arrives.
    async fn exchange(&self, call: &Call, within: Duration) -> Result<Reply, String> {
        let deadline = Instant::now() + within;
        let link = timeout_at(deadline, self.link()).await.map_err(|_| "it did not answer in time")??;
        let reply = link.call(link.fresh_id(), question(call)?, deadline).await;
        reply.map_err(|(Lost::NotSent(why) | Lost::InDoubt(why))| why)
    }
}

/// openraft's client for one member.
pub(super) struct Client {
    peers: Peers,
    id: Id,
    voter: Voter,
}

fn unreachable(why: impl Into<String>) -> Unreachable<Types> {
    Unreachable::new(&io::Error::other(why.into()))
}

impl Client {
    /// Fails if this member's journal is an earlier copy.
    fn check_intact(&self) -> Result<(), Unreachable<Types>> {
        self.peers.storage.refusal().map_or(Ok(()), |refusal| Err(unreachable(refusal)))
    }

    async fn exchange(&self, call: &Call, within: Duration) -> Result<Reply, Unreachable<Types>> {
        self.check_intact()?;
        self.peers.get(&self.voter).exchange(call, within).await.map_err(unreachable)
    }

    async fn call<T: DeserializeOwned>(&self, rpc: Rpc, within: Duration) -> Result<T, Unreachable<Types>> {
        answer(self.exchange(&Call::Member(self.id, rpc), within).await?).map_err(unreachable)
    }

    async fn request_pre_vote(&self, request: VoteRequest<Types>) -> Result<VoteReply, Unreachable<Types>> {
        let _in_flight = self.peers.pre_votes.read().await;
        let VoteRequest { vote, last_log_id, .. } = request;
        let call = Call::PreVote(PreVote { to: self.id, vote, last_log_id, marks: self.peers.storage.marks() });
        let reply = self.exchange(&call, PATIENCE).await?;
        if matches!(reply, Reply::Raft(Err(_))) {
            // A release without pre-vote. It is reachable, so the real vote decides.
            return Ok(VoteReply { vote, vote_granted: true, last_log_id: None });
        }
        let reply: Option<PreVoteReply> = answer(reply).map_err(unreachable)?;
        let PreVoteReply { reply, marks } = reply.ok_or_else(|| unreachable("it cannot vote"))?;
        self.peers.storage.merge_marks(marks).map_err(unreachable)?;
        Ok(reply)
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Client;

    async fn new_client(&mut self, id: Id, voter: &Voter) -> Client {
        Client { peers: self.clone(), id, voter: voter.clone() }
    }
}

type Answered<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = State;

    async fn append_entries(&mut self, request: AppendEntriesRequest<Types>, _: RPCOption) -> Answered<AppendResponse> {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        let last = entries.last().map(|entry| entry.log_id).or(prev_log_id);
        let (is_heartbeat, sent) = (entries.is_empty(), Instant::now());
        let stamps = self.peers.storage.stamps(prev_log_id.into_iter().chain(leader_commit));
        let tenure = prev_log_id.and_then(|end| self.peers.storage.last_tenure(end));
        let marks = self.peers.storage.marks();
        let rpc = Rpc::Append { vote, prev_log_id, entries, leader_commit, marks, stamps, tenure };
        let reply: AppendReply = self.call(rpc, PATIENCE).await?;
        if is_heartbeat {
            self.peers.locator.record_heartbeat(&self.voter, sent.elapsed());
        }
        if matches!(reply, AppendReply::Success) {
            self.peers.storage.raise_mark(self.id, Mark::new(vote, last));
        }
        Ok(reply.into_response(prev_log_id, last).ok_or_else(|| unreachable("its reply does not match the request"))?)
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Answered<VoteResponse<Types>> {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let is_handover = leadership_transfer_from.is_some();
        let rpc = Rpc::Vote { vote, last_log_id, marks: self.peers.storage.marks(), is_handover };
        let reply: VoteReply = self.call(rpc, PATIENCE).await?;
        if reply.vote_granted {
            self.peers.storage.raise_mark(self.id, Mark::new(vote, None));
        }
        Ok(VoteResponse::new(reply.vote, reply.last_log_id, reply.vote_granted))
    }

    async fn pre_vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Answered<VoteResponse<Types>> {
        let deadline = Instant::now() + self.peers.locator.detect() / 3;
        let reply = self.request_pre_vote(request).await?;
        // A new vote would hide a rollback, so the marks of slower voters get one round trip to arrive.
        drop(timeout_at(deadline, self.peers.pre_votes.write()).await);
        self.check_intact()?;
        Ok(VoteResponse::new(reply.vote, reply.last_log_id, reply.vote_granted))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let send = async {
            let mut offset = 0;
            for text in chunks_of(&snapshot) {
                let text = text.map_err(|error| Unreachable::new(&error))?;
                let bytes = text.len();
                self.call::<()>(Rpc::Chunk { offset, text }, PATIENCE).await?;
                offset += bytes;
            }
            let tenures = self.peers.storage.committed_tenures();
            let install = Rpc::Install { vote, meta, bytes: offset, marks: self.peers.storage.marks(), tenures };
            self.call::<InstallReply>(install, INSTALL_WITHIN).await
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            reply = send => Ok(SnapshotResponse::new(reply?.vote)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(DIAL_PAUSE)))
    }
}

/// The text of a snapshot, which is never in memory as a whole.
fn chunks_of(state: &State) -> impl Iterator<Item = io::Result<String>> {
    let mut lines = file::snapshot_lines(state);
    let mut pending = String::new();
    std::iter::from_fn(move || {
        while pending.len() < CHUNK_BYTES {
            match lines.next() {
                // A line is JSON, so it is UTF-8.
                Some(Ok(line)) => pending.push_str(&String::from_utf8_lossy(&line)),
                Some(Err(error)) => return Some(Err(error)),
                None => break,
            }
        }
        let rest = pending.split_off(pending.floor_char_boundary(CHUNK_BYTES));
        (!pending.is_empty()).then(|| Ok(std::mem::replace(&mut pending, rest)))
    })
}
