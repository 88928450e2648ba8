//! Decides when a member stands for election, and whom it supports. openraft's own timer is off, because its fixed
//! timeout cannot be both short for a dead leader and long for a slow disk.
//!
//! Once a majority has [lost](super::contact) the same leader, the one of them with the longest log stands at once.
//! Besides, a member without a leader starts a pre-vote after a random timeout, which grows with the time of its syncs
//! and with each undecided election. Both are ordinary elections, and no read relies on a lease, so safety does not
//! depend on any of this.

use std::future::pending;
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::contact::stall_timeout;
use super::marks::Marks;
use super::member::Member;
use super::network::Call;
use super::wire::{PreVote, PreVoteReply, VoteReply};
use super::{Id, LogId, Metrics, Vote, random_id};
use crate::record::Voter;

/// The delay before the other voters are asked again, just after the leader was lost.
const ASK_EVERY: Duration = Duration::from_millis(10);
/// How often the election timeout may double.
const MAX_DOUBLINGS: u32 = 4;

/// Asks the member `to` whether it has lost the leader with this vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LossQuery {
    pub(super) to: Id,
    vote: Vote,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LossReply {
    pub(super) is_lost: bool,
    last_log_id: Option<LogId>,
    /// As in a pre-vote: a member with an earlier copy is refused before it raises its vote.
    marks: Marks,
}

/// What a member does under its current vote.
#[derive(PartialEq)]
enum Stage {
    Leading,
    Following(Voter),
    /// It has no vote, or knows of no leader among the members.
    Waiting,
}

fn stage_of(metrics: &Metrics) -> (Vote, Stage) {
    let leader = metrics.current_leader.filter(|leader| metrics.vote.committed && *leader != metrics.id);
    let leader = leader.and_then(|leader| metrics.membership_config.membership().get_node(&leader));
    let stage = match (metrics.state, leader) {
        (ServerState::Leader, _) => Stage::Leading,
        (ServerState::Follower, Some(leader)) => Stage::Following(leader.clone()),
        _ => Stage::Waiting,
    };
    (metrics.vote, stage)
}

impl Member {
    /// Runs this member's elections, until it stops.
    pub(super) async fn run_elections(&self) {
        let mut metrics = self.raft.metrics();
        drop(metrics.wait_until(|it| it.membership_config.voter_ids().next().is_some()).await);
        if self.other_voters().is_empty() {
            // This fails only if the member has stopped.
            let _ = self.raft.trigger().elect(true).await;
        }
        let mut undecided: u32 = 0;
        loop {
            let current = stage_of(&metrics.borrow_watched());
            let (vote, stage) = (current.0, &current.1);
            undecided = if vote.committed { 0 } else { undecided.saturating_add(1) };
            *self.waiting_since.lock() = Instant::now();
            let work = async move {
                match stage {
                    Stage::Leading => pending::<()>().await,
                    Stage::Following(leader) => {
                        tokio::join!(self.watch_leader(vote, leader), self.replace_when_lost(vote));
                    }
                    Stage::Waiting => self.campaign_after_timeouts(vote, undecided.saturating_sub(1)).await,
                }
            };
            let is_running = tokio::select! {
                changed = metrics.wait_until(|it| stage_of(it) != current) => changed.is_ok(),
                () = work => false,
            };
            if !is_running {
                return;
            }
            if self.lost_leader.send_replace(None).is_some()
                && metrics.borrow_watched().current_leader != Some(vote.leader_id.node_id)
                && let Stage::Following(leader) = stage
            {
                self.locator.abandon(leader);
            }
        }
    }

    /// Tries to replace the leader with this vote whenever it is lost. Never completes.
    async fn replace_when_lost(&self, vote: Vote) {
        let detect = self.locator.detect();
        let mut lost = self.lost_leader.subscribe();
        loop {
            drop(lost.wait_for(Option::is_some).await);
            let lost_at = Instant::now();
            *self.waiting_since.lock() = lost_at;
            let at_once = async {
                while !self.campaign_if_agreed(vote).await {
                    sleep(if lost_at.elapsed() < detect / 2 { ASK_EVERY } else { detect }).await;
                }
            };
            let campaign = async {
                // Voters start at about the same time, and a later one may know that this journal is an earlier copy.
                if self.since_heartbeat().is_none() {
                    sleep(detect).await;
                }
                tokio::join!(at_once, self.campaign_after_timeouts(vote, 0));
                pending::<()>().await;
            };
            tokio::select! {
                () = async { drop(lost.wait_for(Option::is_none).await) } => {}
                () = campaign => {}
            }
        }
    }

    /// Starts a pre-vote after each election timeout. Completes if the member has stopped.
    async fn campaign_after_timeouts(&self, vote: Vote, doublings: u32) {
        loop {
            let third = self.locator.detect() / 3;
            let random = 2 * third + third * (random_id() % 100) as u32 / 100;
            // The winner of an election syncs twice before its voters hear of it.
            let syncs = if vote.committed { Duration::ZERO } else { 4 * self.storage.sync_time() };
            sleep(random * 2u32.pow(doublings.min(MAX_DOUBLINGS)) + self.locator.delay() + syncs).await;
            // This waits for a sync in progress, which may be that of a new vote.
            let Ok(current) = self.raft.with_raft_state(|state| *state.vote_ref()).await else { return };
            if current.leader_id == vote.leader_id && self.release_lease().await {
                let _ = self.raft.trigger().elect(true).await;
            }
        }
    }

    /// Stands for election if a majority has lost the leader, and none of them is a better successor.
    async fn campaign_if_agreed(&self, vote: Vote) -> bool {
        // After a restart its journal may be an earlier copy. Only a pre-vote also asks the former leader for marks.
        if self.since_heartbeat().is_none() {
            return false;
        }
        let others = self.other_voters();
        let voters = others.len() + 1;
        let mut queries = Vec::new();
        for (id, voter) in others {
            if id != vote.leader_id.node_id {
                queries.push(self.query_loss(id, voter, vote));
            }
        }
        let replies = join_all(queries).await;
        let own = (self.storage.last_log_id(), self.id);
        let mut agreed = 1;
        for (id, reply) in replies.into_iter().flatten() {
            if self.storage.merge_marks(reply.marks).is_err() || reply.is_lost && (reply.last_log_id, id) > own {
                return false;
            }
            agreed += usize::from(reply.is_lost);
        }
        if 2 * agreed <= voters || self.trouble().is_some() {
            return false;
        }
        // As after a handover, the old leader's lease does not count.
        let request = TransferLeaderRequest::new(vote, self.id, own.0);
        matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(())))
    }

    /// `None` if that voter does not answer in time, or is of a release without this call.
    pub(super) async fn query_loss(&self, to: Id, voter: Voter, vote: Vote) -> Option<(Id, LossReply)> {
        let call = Call::IsLeaderLost(LossQuery { to, vote });
        let within = self.locator.detect() / 3 + self.locator.delay();
        Some((to, self.peers.get(&voter).call(&call, within).await.ok()?))
    }

    pub(super) fn on_loss_query(&self, query: &LossQuery) -> LossReply {
        let is_lost = *self.lost_leader.borrow() == Some(query.vote);
        LossReply { is_lost, last_log_id: self.storage.last_log_id(), marks: self.storage.marks() }
    }

    /// Whether it neither leads, nor is in contact with a leader.
    pub(super) fn is_leaderless(&self) -> bool {
        let (vote, stage) = stage_of(&self.raft.metrics().borrow_watched());
        match stage {
            Stage::Leading => false,
            Stage::Following(_) => *self.lost_leader.borrow() == Some(vote),
            Stage::Waiting => self.since_heartbeat().is_none_or(|silence| silence >= self.locator.detect()),
        }
    }

    /// Returns whether it is without a leader. It then ends the last one's lease, during which openraft refuses votes.
    pub(super) async fn release_lease(&self) -> bool {
        let vote = self.raft.metrics().borrow_watched().vote;
        let leader = vote.leader_id.node_id;
        let is_leaderless = self.is_leaderless();
        if is_leaderless && vote.committed && leader != self.id {
            // A transfer to another member has no other effect.
            let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None)).await;
        }
        is_leaderless
    }

    /// `None` if it has stopped, or its journal is an earlier copy.
    pub(super) async fn on_pre_vote(&self, request: PreVote) -> Option<PreVoteReply> {
        let candidate = request.vote.leader_id;
        let followed = self.raft.metrics().borrow_watched().vote.leader_id;
        if candidate.node_id == followed.node_id && candidate.term > followed.term {
            // Its leader has restarted.
            *self.last_heartbeat.lock() = None;
        }
        // The candidate may return from a history that was rolled back, whose marks would stop a serving majority.
        let is_decided = self.raft.metrics().borrow_watched().vote.committed;
        let is_serving = is_decided && self.storage.has_new_commit() && self.has_live_leader();
        self.storage.merge_marks(if is_serving { Marks::new() } else { request.marks }).ok()?;
        self.release_lease().await;
        let response = self.raft.pre_vote(VoteRequest::new(request.vote, request.last_log_id)).await.ok()?;
        let mut reply = VoteReply::from(response);
        reply.vote_granted = reply.vote_granted && !is_serving && self.supports(candidate.node_id).await;
        Some(PreVoteReply { reply, marks: self.storage.marks() })
    }

    /// Whether an election of this candidate would help.
    async fn supports(&self, candidate: Id) -> bool {
        let waited = || self.waiting_since.lock().elapsed();
        // In the end any leader is better than none: it may have a new address, which only a leader can record.
        if waited() < stall_timeout(&self.locator, &self.storage)
            && let Some(voter) = self.other_voters().remove(&candidate)
            && !self.locator.is_dialable(&voter, self.locator.dial_timeout()).await
        {
            return false;
        }
        let is_decided = self.raft.metrics().borrow_watched().vote.committed;
        let has_leader = is_decided && !self.is_leaderless();
        let awaits_winner = !is_decided && waited() < 3 * self.storage.sync_time();
        !has_leader && !awaits_winner
    }
}
