//! Replaces a failed leader without waiting for Raft's election timeout.
//!
//! Each follower pings the leader. It has *lost* the leader when connections are refused, or when neither an answer nor
//! a heartbeat has come for most of the detection time. Once a majority has lost the same leader, the one of them with
//! the longest log stands for election at once. That is an ordinary election, so safety does not depend on any of this.
//! If it fails, or the other voters are of an earlier release, the election timeout still applies.

use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::marks::Marks;
use super::member::Member;
use super::network::Call;
use super::{Id, LogId, Metrics, Vote};
use crate::record::Voter;
use crate::stores::served::link::Link;
use crate::stores::served::message::Question;

/// Pings per detection time. The leader may miss all but one.
const PINGS: u32 = 6;
/// The delay before the other voters are asked again.
const ASK_EVERY: Duration = Duration::from_millis(10);

/// Asks the member `to` whether it has lost the leader with this vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LossQuery {
    pub(super) to: Id,
    vote: Vote,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LossReply {
    is_lost: bool,
    last_log_id: Option<LogId>,
    /// As in a pre-vote: a member with an earlier copy is refused before it raises its vote.
    marks: Marks,
}

/// The vote and the address of the leader that a voter follows.
fn followed(metrics: &Metrics) -> Option<(Vote, Voter)> {
    let follows = metrics.state == ServerState::Follower && metrics.vote.committed;
    let leader = metrics.current_leader.filter(|leader| follows && *leader != metrics.id)?;
    Some((metrics.vote, metrics.membership_config.membership().get_node(&leader)?.clone()))
}

impl Member {
    /// Watches each leader that this member follows, until it stops.
    pub(super) async fn watch_leaders(&self) {
        let mut metrics = self.raft.metrics();
        while let Ok(now) = metrics.wait_until(|it| followed(it).is_some()).await {
            let Some(leader) = followed(&now) else { continue };
            tokio::select! {
                _ = metrics.wait_until(|it| followed(it).as_ref() != Some(&leader)) => {}
                () = self.watch_leader(leader.0, &leader.1) => {}
            }
            if self.lost_leader.lock().take().is_some() && metrics.borrow_watched().vote != leader.0 {
                self.locator.abandon(&leader.1);
            }
        }
    }

    /// Never completes.
    async fn watch_leader(&self, vote: Vote, leader: &Voter) {
        let detect = self.locator.detect();
        let mut link = None;
        let mut lost_at = None;
        loop {
            let answered = timeout(detect - detect / PINGS, self.ping(&mut link, leader)).await;
            let is_lost = answered.map_or_else(|_| !self.has_heard_within(detect - detect / PINGS), |is_up| !is_up);
            *self.lost_leader.lock() = is_lost.then_some(vote);
            if is_lost {
                // Afterwards the election timeout has passed anyway.
                let until = *lost_at.get_or_insert_with(Instant::now) + detect / 3;
                while Instant::now() < until && !self.campaign_if_agreed(vote).await {
                    sleep(ASK_EVERY).await;
                }
            } else {
                lost_at = None;
            }
            match &link {
                Some(link) => drop(timeout(detect / PINGS, link.closed()).await),
                None => sleep(detect / PINGS).await,
            }
        }
    }

    /// Returns whether the leader answers, over the last connection or a new one.
    async fn ping(&self, link: &mut Option<Link>, leader: &Voter) -> bool {
        let answers = async |link: &Link| {
            link.call(link.fresh_id(), Question::Ping, Instant::now() + self.locator.patience()).await.is_ok()
        };
        if let Some(open) = link.as_ref()
            && answers(open).await
        {
            return true;
        }
        *link = None;
        let Ok(connection) = self.locator.connect(leader).await else { return false };
        let is_up = answers(link.insert(Link::open(connection, self.locator.silence()))).await;
        link.take_if(|_| !is_up);
        is_up
    }

    /// Stands for election if a majority has lost the leader, and none of them is a better successor.
    async fn campaign_if_agreed(&self, vote: Vote) -> bool {
        let membership = self.raft.metrics().borrow_watched().membership_config.membership().clone();
        let others = membership.voter_ids().filter(|id| *id != self.id && *id != vote.leader_id.node_id);
        let ask = async |to: Id| {
            let peer = self.peers.get(membership.get_node(&to)?);
            let call = Call::IsLeaderLost(LossQuery { to, vote });
            Some((to, peer.call::<LossReply>(&call, self.locator.detect() / 3).await.ok()?))
        };
        let own = (self.storage.last_log_id(), self.id);
        let mut agreed = 1;
        for (id, reply) in join_all(Vec::from_iter(others).into_iter().map(ask)).await.into_iter().flatten() {
            if self.storage.merge_marks(reply.marks).is_err() || reply.is_lost && (reply.last_log_id, id) > own {
                return false;
            }
            agreed += usize::from(reply.is_lost);
        }
        if 2 * agreed <= membership.voter_ids().count() || self.trouble().is_some() {
            return false;
        }
        // As after a handover, the old leader's lease does not count.
        let request = TransferLeaderRequest::new(vote, self.id, own.0);
        matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(())))
    }

    pub(super) fn on_loss_query(&self, query: &LossQuery) -> LossReply {
        let is_lost = *self.lost_leader.lock() == Some(query.vote);
        LossReply { is_lost, last_log_id: self.storage.last_log_id(), marks: self.storage.marks() }
    }
}
