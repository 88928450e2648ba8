//! Moves the leadership away from a broken link.
//!
//! Only the leader serves, so a voter that cannot reach it has no metadata, although the group has a majority. While a
//! voter is out of contact, the leader asks all voters whom they can dial. It hands over only to one that has more
//! working links than itself, so the leadership settles.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::leader::leadership;
use super::member::Member;
use super::{Id, Vote};
use crate::record::Voter;

/// The other voters that each voter can dial. One that has not answered is absent.
type Survey = BTreeMap<Id, BTreeSet<Id>>;

/// The number of links of `id` that are not known to be broken in either direction.
fn links(survey: &Survey, id: Id) -> usize {
    let dialable = survey.get(&id).into_iter().flatten();
    dialable.filter(|other| survey.get(*other).is_none_or(|theirs| theirs.contains(&id))).count()
}

impl Member {
    /// Looks for a better connected voter whenever this member leads. Never completes.
    pub(super) async fn avoid_broken_links(&self) {
        loop {
            sleep(self.locator.patience()).await;
            let vote = leadership(&self.raft.metrics().borrow_watched());
            let Some(vote) = vote else { continue };
            if self.is_followed_by_all(vote).await {
                continue;
            }
            let Some(successor) = self.better_connected().await else { continue };
            // A voter that starts or stops during a survey looks like a broken link.
            if self.better_connected().await.as_ref() == Some(&successor) {
                let outcome = timeout(self.handover_timeout(), self.hand_over(&successor.name)).await;
                tracing::info!(successor = %successor.name, ?outcome, "handing the metadata to a better connected voter");
            }
        }
    }

    async fn is_followed_by_all(&self, vote: Vote) -> bool {
        let mut queries = Vec::new();
        for (id, voter) in self.other_voters() {
            queries.push(self.query_loss(id, voter, vote));
        }
        join_all(queries).await.into_iter().all(|reply| reply.is_some_and(|(_, reply)| !reply.is_lost))
    }

    async fn better_connected(&self) -> Option<Voter> {
        let applied = self.storage.applied();
        let mut questions = Vec::new();
        for (id, voter) in self.other_voters() {
            questions.push(async move { Some((id, self.locator.dialable_from(id, &voter).await?)) });
        }
        let (own, answers) = tokio::join!(self.dialable(), join_all(questions));
        let survey: Survey = answers.into_iter().flatten().chain([(self.id, own)]).collect();
        // A handover to a voter whose disk is stuck would only hold back commits.
        let matched = self.raft.metrics().borrow_watched().replication.clone()?;
        let current = self.other_voters().into_iter().filter(|(id, _)| matched.get(id) >= Some(&applied));
        let (best, voter) = current.max_by_key(|(id, _)| links(&survey, *id))?;
        (links(&survey, best) > links(&survey, self.id)).then_some(voter)
    }

    /// The other voters that accept a new connection from this one.
    pub(super) async fn dialable(&self) -> BTreeSet<Id> {
        let mut within = self.locator.dial_timeout();
        // Pings of a lost leader are not measured. An outdated delay would make every answer too late for the survey.
        if self.lost_leader.borrow().is_some() {
            within = within.min(self.locator.dial_timeout_without_pings());
        }
        let mut dials = Vec::new();
        for (id, voter) in self.other_voters() {
            dials.push(async move { self.locator.is_dialable(&voter, within).await.then_some(id) });
        }
        join_all(dials).await.into_iter().flatten().collect()
    }
}
