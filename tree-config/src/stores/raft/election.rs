//! Pre-vote: a member stands for election only while a majority would vote for it.
//!
//! Otherwise a partitioned follower keeps raising its term, and deposes a healthy leader when it returns. openraft 0.9
//! has no pre-vote, so this module turns its election timer on and off. Safety does not depend on it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::leader::leadership;
use super::marks::Marks;
use super::member::Member;
use super::network::{Call, answer};
use super::{Id, LogId, lock};
use crate::record::Voter;
use crate::stores::served::PATIENCE;
use crate::stores::served::message::Reply;

/// Asks whether the member `to` would vote for the sender.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreVote {
    pub(super) to: Id,
    last_log_id: Option<LogId>,
    marks: Marks,
}

/// The response to a [`PreVote`]. The default is a rejection.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PreVoteResponse {
    is_granted: bool,
    marks: Marks,
}

impl Member {
    /// Decides once per heartbeat interval whether openraft may start an election.
    pub(super) async fn gate_elections(&self) -> Infallible {
        loop {
            let deadline = Instant::now() + self.locator.detect() / 3;
            let stored = self.raft.metrics().borrow().membership_config.clone();
            let members = stored.membership();
            // The metrics have no membership until Raft has started.
            if stored.log_id().is_some() {
                self.storage.retain_marks(|id| members.get_node(&id).is_some());
            }
            let is_eligible = members.voter_ids().any(|id| id == self.id) && !self.has_live_leader();
            let has_won = is_eligible && self.wins_pre_vote(members, deadline).await;
            self.raft.runtime_config().elect(has_won && self.storage.refusal().is_none());
            sleep_until(deadline).await;
        }
    }

    /// Whether it has recently heard from a leader or, as the leader, from a majority.
    pub(super) fn has_live_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let silence = match leadership(&metrics) {
            Some(_) => metrics.millis_since_quorum_ack.map(Duration::from_millis),
            None => lock(&self.last_heartbeat).map(|received| received.elapsed()),
        };
        silence.is_some_and(|silence| silence < self.locator.detect())
    }

    async fn wins_pre_vote(&self, members: &openraft::Membership<Id, Voter>, deadline: Instant) -> bool {
        let ask = |id| async move {
            let voter = members.get_node(&id)?;
            let is_granted = id == self.id || timeout_at(deadline, self.request_pre_vote(id, voter)).await.ok()?;
            is_granted.then_some(id)
        };
        let requests = Vec::from_iter(members.voter_ids().map(ask));
        let granted: BTreeSet<Id> = join_all(requests).await.into_iter().flatten().collect();
        members.get_joint_config().iter().all(|voters| voters.intersection(&granted).count() > voters.len() / 2)
    }

    async fn request_pre_vote(&self, to: Id, voter: &Voter) -> bool {
        let request = PreVote { to, last_log_id: self.storage.last_log_id(), marks: self.storage.marks() };
        match self.peers.get(voter).exchange(&Call::PreVote(request), PATIENCE).await {
            // Only a release without pre-vote fails this call. It is reachable, so the real vote decides.
            Ok(Reply::Raft(Err(_))) => true,
            Ok(reply) => answer::<PreVoteResponse>(reply)
                .is_ok_and(|response| self.storage.merge_marks(response.marks).is_ok() && response.is_granted),
            Err(_) => false,
        }
    }

    pub(super) fn on_pre_vote(&self, request: PreVote) -> PreVoteResponse {
        let is_intact = self.storage.merge_marks(request.marks).is_ok();
        let is_granted = is_intact && !self.has_live_leader() && request.last_log_id >= self.storage.last_log_id();
        PreVoteResponse { is_granted, marks: self.storage.marks() }
    }
}
