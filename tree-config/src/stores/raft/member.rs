//! A running member of the group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::ClusterId;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use serde_json::Value as Json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::contact::stall_timeout;
use super::journal::cluster_of;
use super::leader::{Leader, leadership, since_quorum};
use super::membership::MIN_VOTERS;
use super::network::{Call, Peers, Role, VoterStatus};
use super::stamps::{Stamp, Tenure};
use super::storage::Storage;
use super::wire::{AppendReply, InstallReply, Rpc, VoteReply};
use super::{Id, Locator, Raft, Snapshot, Vote, blocking};
use crate::key::{Key, Value};
use crate::record::Voter;
use crate::stores::journal::file;
use crate::stores::served;

/// The largest accepted snapshot, far above what the maximum number of colors needs.
const MAX_SNAPSHOT_BYTES: usize = 2 << 30;
/// openraft's lease, in detection times. It fails reads and writes when acknowledgements take longer.
const LEASE_DETECTS: u64 = 64;

pub(super) struct Member {
    pub(super) group: Id,
    pub(super) id: Id,
    pub(super) raft: Raft,
    pub(super) storage: Storage,
    pub(super) peers: Peers,
    pub(super) locator: Arc<Locator>,
    /// The server of its latest term as leader.
    server: Mutex<Option<(Leader, Arc<served::Server>)>>,
    /// While it leads: a warning for each unavailable voter, by name.
    pub(super) absent: Mutex<BTreeMap<String, String>>,
    /// When it last accepted a request of a leader.
    pub(super) last_heartbeat: Mutex<Option<Instant>>,
    /// The vote of the leader that it follows, while that does not answer.
    pub(super) lost_leader: watch::Sender<Option<Vote>>,
    /// When its vote or role last changed, or it lost its leader.
    pub(super) waiting_since: Mutex<Instant>,
    /// Each proposal holds a read lock, and a handover the write lock.
    proposals: Arc<tokio::sync::RwLock<()>>,
}

pub(super) fn json(answer: impl serde::Serialize) -> Result<Json, String> {
    serde_json::to_value(answer).map_err(|error| error.to_string())
}

impl Member {
    pub(super) async fn start(storage: Storage, locator: Arc<Locator>) -> Result<Self, String> {
        let detect = u64::try_from(locator.detect().as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            // A follower of an earlier release supports other candidates after `detect` without a heartbeat.
            heartbeat_interval: detect / 3 * 2,
            // `succession` starts the elections, and ends the lease of a lost leader.
            enable_elect: false,
            election_timeout_min: detect,
            election_timeout_max: detect.saturating_mul(LEASE_DETECTS),
            enable_pre_vote: Some(true),
            // A restarted leader would campaign without a pre-vote, whose marks refuse an earlier copy.
            enable_leader_restore: Some(false),
            // Marks stop a member with an earlier copy. One of release `776c075` ignores them, and must catch up.
            allow_log_reversion: Some(true),
            // Otherwise followers hear nothing for as long as each sync is followed by another proposal.
            broadcast_submitted_on_append: Some(true),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 100,
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|error| error.to_string())?);
        let (group, id) = storage.ids();
        let peers = Peers::new(Arc::clone(&locator), storage.clone());
        let raft = Raft::new(id, config, peers.clone(), storage.clone(), storage.clone()).await;
        let raft = raft.map_err(|error| error.to_string())?;
        let member = Self {
            group,
            id,
            raft,
            storage,
            peers,
            locator,
            server: Mutex::default(),
            absent: Mutex::default(),
            last_heartbeat: Mutex::default(),
            lost_leader: watch::Sender::new(None),
            waiting_since: Mutex::new(Instant::now()),
            proposals: Arc::default(),
        };
        member.locator.learn(member.wanted());
        Ok(member)
    }

    pub(super) async fn stop(&self) {
        // Close the storage first, since Raft may be waiting for disk space.
        self.storage.close().await;
        // This fails only if the task has panicked, which was already printed.
        let _ = self.raft.shutdown().await;
    }

    /// The cluster of this copy; `None` until the first snapshot has arrived.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        cluster_of(&self.storage.state().read().state)
    }

    /// The voters that this copy of the cluster's record names.
    pub(super) fn wanted(&self) -> Vec<Voter> {
        match self.storage.state().read().state.get(&Key::Cluster).map(|found| found.value) {
            Some(Value::Cluster(cluster)) => cluster.voters(),
            _ => Vec::new(),
        }
    }

    /// Waits until this member leads, and a majority has confirmed that.
    pub(super) async fn lead(&self) -> (Leader, Arc<served::Server>) {
        loop {
            let vote = self.raft.metrics().wait_until(|it| leadership(it).is_some()).await.map(|it| it.vote);
            let Ok(vote) = vote else { return std::future::pending().await };
            let locator = Arc::clone(&self.locator);
            let proposals = Arc::clone(&self.proposals);
            let leader = Leader { raft: self.raft.clone(), vote, storage: self.storage.clone(), locator, proposals };
            leader.confirm().await;
            // Check that the confirmation was for this term, so that no server is created for an earlier one.
            if leadership(&self.raft.metrics().borrow_watched()) == Some(vote) {
                let mut last = self.server.lock();
                last.take_if(|(last, _)| last.vote != vote);
                let server = || (leader.clone(), Arc::new(served::Server::new(Arc::new(leader))));
                return last.get_or_insert_with(server).clone();
            }
        }
    }

    /// Like [`Member::lead`], but after `wait` an earlier confirmation is enough, since a new one queues behind syncs.
    /// Each read is still confirmed.
    pub(super) async fn lead_after(&self, wait: Duration) -> (Leader, Arc<served::Server>) {
        let mut confirmed = std::pin::pin!(self.lead());
        if let Ok(serving) = timeout(wait, &mut confirmed).await {
            return serving;
        }
        let last = self.server.lock().clone();
        match last.filter(|(leader, _)| !leader.is_deposed()) {
            Some(serving) => serving,
            None => confirmed.await,
        }
    }

    /// The voting members, except this one.
    pub(super) fn other_voters(&self) -> BTreeMap<Id, Voter> {
        let members = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        let others = members.voter_ids().filter(|id| *id != self.id);
        others.filter_map(|id| Some((id, members.membership().get_node(&id)?.clone()))).collect()
    }

    /// The time for the commits in flight and an election, whose syncs follow one another.
    pub(super) fn handover_timeout(&self) -> Duration {
        self.locator.patience() + 8 * self.storage.sync_time()
    }

    /// Asks the voter `name` to succeed this leader, and waits until this member follows another.
    pub(super) async fn hand_over(&self, name: &str) -> Result<(), String> {
        // An entry that the successor lacks would make it lose the election.
        let _proposals = self.proposals.write().await;
        let metrics = self.raft.metrics().borrow_watched().clone();
        let Some(vote) = leadership(&metrics) else { return Ok(()) };
        let members = metrics.membership_config.membership();
        let mut voters = members.voter_ids().filter_map(|id| Some((id, members.get_node(&id)?)));
        let (id, voter) = voters.find(|(_, voter)| voter.name == name).ok_or("it does not vote")?;
        let last_log_id = self.storage.applied();
        let call = Call::Member(id, Rpc::Campaign { vote, last_log_id, marks: self.storage.marks() });
        self.peers.get(voter).call::<()>(&call, self.handover_timeout()).await?;
        let mut metrics = self.raft.metrics();
        let elected = metrics.wait_until(|it| it.vote.committed && it.vote != vote).await;
        elected.map(drop).map_err(|_| "this voter has stopped".to_owned())
    }

    /// Handles another member's request. `received` has the snapshot chunks that arrived on this connection.
    pub(super) async fn answer(&self, rpc: Rpc, received: &mut String) -> Result<Json, String> {
        let stopped = |error: &dyn std::error::Error| self.trouble().unwrap_or_else(|| error.to_string());
        match rpc {
            Rpc::Append { vote, prev_log_id, entries, leader_commit, marks, stamps, tenure } => {
                // A leader that is just being deposed may report a commit of its successor.
                let sender = marks.get(&vote.leader_id.node_id);
                let commit = leader_commit
                    .filter(|it| it.leader_id == vote.leader_id && sender.is_some_and(|mark| mark.acknowledges(*it)));
                self.storage.merge_marks(marks)?;
                let mut tenures: Vec<Tenure> = entries.iter().filter_map(Tenure::of).chain(tenure).collect();
                tenures.dedup_by_key(|tenure| tenure.0.leader_id);
                self.storage.check_fork(vote, commit, entries.iter().filter_map(Stamp::of).chain(stamps), &tenures)?;
                self.storage.check_leader(vote, entries.iter().map(|entry| entry.log_id).chain(prev_log_id))?;
                let last = entries.last().map(|entry| entry.log_id).or(prev_log_id);
                // Also before the sync, so that this member's slow disk does not count against the leader.
                if vote.leader_id >= self.raft.metrics().borrow_watched().vote.leader_id {
                    *self.last_heartbeat.lock() = Some(Instant::now());
                }
                let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
                let response = self.raft.append_entries(request).await.map_err(|error| stopped(&error))?;
                let reply = AppendReply::new(response, last);
                if !matches!(reply, AppendReply::HigherVote(_)) {
                    *self.last_heartbeat.lock() = Some(Instant::now());
                }
                json(reply)
            }
            Rpc::Vote { vote, last_log_id, marks, is_handover } => {
                self.storage.merge_marks(marks)?;
                self.release_lease().await;
                // The message does not name the leader that asked for a handover. It led the term before the candidate's.
                let followed = self.raft.metrics().borrow_watched().vote;
                let is_asked = is_handover && vote.leader_id.term.checked_sub(1) == Some(followed.leader_id.term);
                let request = VoteRequest { vote, last_log_id, leadership_transfer_from: is_asked.then_some(followed) };
                json(VoteReply::from(self.raft.vote(request).await.map_err(|error| stopped(&error))?))
            }
            Rpc::Campaign { vote, last_log_id, marks } => {
                self.storage.merge_marks(marks)?;
                let request = TransferLeaderRequest::new(vote, self.id, last_log_id);
                let accepted = self.raft.handle_transfer_leader(request).await.map_err(|error| stopped(&error))?;
                json(accepted.map_err(|error| error.to_string())?)
            }
            Rpc::Chunk { offset, text } => {
                received.truncate(if offset == 0 { 0 } else { received.len() });
                if offset != received.len() || offset + text.len() > MAX_SNAPSHOT_BYTES {
                    return Err(format!("a snapshot of {} bytes cannot continue at {offset}", received.len()));
                }
                received.push_str(&text);
                json(())
            }
            Rpc::Install { vote, meta, bytes, marks, tenures } => {
                self.storage.merge_marks(marks)?;
                self.storage.check_fork(vote, None, std::iter::empty(), &tenures)?;
                self.storage.check_leader(vote, tenures.iter().map(|tenure| tenure.0).chain(meta.last_log_id))?;
                self.storage.adopt_tenures(vote, &tenures);
                let text = std::mem::take(received);
                if text.len() != bytes {
                    return Err(format!("{} of the snapshot's {bytes} bytes have arrived", text.len()));
                }
                let scanned = blocking(move || file::scan("the leader's snapshot".as_ref(), text.as_bytes())).await;
                let (snapshot, _) = scanned.map_err(|error| error.to_string())?;
                let response = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
                json(InstallReply { vote: response.map_err(|error| stopped(&error))?.vote })
            }
        }
    }

    /// Whether it is in contact with a leader or, as the leader, with a majority.
    pub(super) fn has_live_leader(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let silence = if leadership(&metrics).is_some() { since_quorum(&metrics) } else { self.since_heartbeat() };
        silence.is_some_and(|silence| silence < stall_timeout(&self.locator, &self.storage)) && !self.is_leaderless()
    }

    /// The time since it last accepted a request of a leader.
    pub(super) fn since_heartbeat(&self) -> Option<Duration> {
        self.last_heartbeat.lock().map(|received| received.elapsed())
    }

    /// The error that keeps it from participating, if any.
    pub(super) fn trouble(&self) -> Option<String> {
        let stopped = self.raft.metrics().borrow_watched().running_state.clone().err();
        let stopped = stopped.map(|why| format!("this voter of the metadata has stopped: {why}. Restart the process"));
        let unwritable = self.storage.progress().borrow().trouble.clone();
        self.storage.refusal().or(unwritable).or(stopped)
    }

    pub(super) fn status(&self) -> VoterStatus {
        let membership = self.storage.progress().borrow().membership.membership().clone();
        let (is_voter, revision) = match self.storage.unapplied() {
            Some(journal) => (journal.is_voter, journal.revision),
            None => (membership.voter_ids().any(|id| id == self.id), self.storage.state().read().state.revision()),
        };
        let role = match leadership(&self.raft.metrics().borrow_watched()) {
            Some(_) => Role::Leader,
            None if is_voter => Role::Follower,
            None => Role::Learner,
        };
        let is_settled = membership.get_joint_config().len() == 1;
        let voting = membership.voter_ids().filter(|_| is_settled).filter_map(|id| membership.get_node(&id));
        let absent = self.absent.lock().clone().into_values().filter(|_| role == Role::Leader);
        VoterStatus {
            role,
            revision,
            voting: voting.map(|voter| voter.name.clone()).collect(),
            wanted: self.wanted(),
            warnings: self.trouble().into_iter().chain(absent).collect(),
        }
    }

    /// Whether it votes, or has a copy and there are too few others for more than the root to vote.
    pub(super) fn has_joined(&self) -> bool {
        let membership = self.storage.progress().borrow().membership.membership().clone();
        let has_to_wait = membership.get_node(&self.id).is_some() && membership.nodes().count() < MIN_VOTERS;
        membership.get_joint_config().len() == 1 && (has_to_wait || membership.voter_ids().any(|id| id == self.id))
    }

    /// Triggers a snapshot whenever the log has outgrown the last one.
    pub(super) async fn compact(&self) {
        let mut progress = self.storage.progress();
        while progress.wait_for(|progress| progress.is_due).await.is_ok()
            && self.raft.trigger().snapshot().await.is_ok()
        {
            tokio::time::sleep(self.locator.detect()).await;
        }
    }
}
