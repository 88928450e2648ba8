//! The leader reconciles the group's membership with the voters in the cluster record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Id;
use super::member::Member;
use super::network::Call;
use crate::record::Voter;

/// Log filters name this target, so it does not follow the module path.
const LOG_TARGET: &str = "flexlog_tree_config::embedded::raft::membership";

/// The polling interval during a membership change.
const CHANGING: Duration = Duration::from_millis(20);
/// Processes restart, and start in any order, so an unreachable voter is logged only after this time.
const LOG_AFTER: Duration = Duration::from_secs(5);

/// A group of two tolerates no failure, so a group of one grows directly to at least this size.
pub(super) const MIN_VOTERS: usize = 3;

/// A wanted voter, and the id that its process has answered with.
type Answered = (Voter, Option<Id>);

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Change(ChangeMembers<Id, Voter>),
    /// A learner is catching up.
    Wait,
    Rest,
}

/// The next step from `members` towards `wanted`. `has_copy`: whether a learner has caught up.
fn next_step(members: &openraft::Membership<Id, Voter>, wanted: &[Answered], has_copy: impl Fn(Id) -> bool) -> Step {
    let present = || wanted.iter().filter_map(|(voter, id)| Some(((*id)?, voter)));
    if let Some((id, voter)) = present().find(|(id, voter)| members.get_node(id) != Some(voter)) {
        return Step::Change(ChangeMembers::SetNodes([(id, voter.clone())].into()));
    }
    let configs = members.get_joint_config();
    let voting = configs.last().cloned().unwrap_or_default();
    let ready: BTreeSet<Id> = present().map(|(id, _)| id).filter(|id| voting.contains(id) || has_copy(*id)).collect();
    // A voter keeps its vote while it is unreachable, or its successor has no copy yet.
    let of_name = |voter: &Voter| voting.iter().find(|id| members.get_node(id).is_some_and(|it| it.name == voter.name));
    let choose = |(voter, id): &Answered| id.filter(|id| ready.contains(id)).or_else(|| of_name(voter).copied());
    let next: BTreeSet<Id> = wanted.iter().filter_map(choose).collect();
    // The next group must tolerate as many faults as the current one, and be able to commit.
    if next != voting && next.len() >= voting.len().min(wanted.len()).max(MIN_VOTERS) && ready.len() > next.len() / 2 {
        return Step::Change(ChangeMembers::ReplaceAllVoters(next));
    }
    if configs.len() > 1 {
        return Step::Change(ChangeMembers::ReplaceAllVoters(voting));
    }
    let is_wanted = |id: &Id| {
        let name = members.get_node(id).map(|voter| &voter.name);
        wanted.iter().any(|(voter, answer)| Some(&voter.name) == name && answer.is_none_or(|answer| answer == *id))
    };
    let unwanted: BTreeSet<Id> = members.non_write_voter_ids().filter(|id| !is_wanted(id)).collect();
    match (unwanted.is_empty(), present().count() == ready.len()) {
        (false, _) => Step::Change(ChangeMembers::RemoveNodes(unwanted)),
        (true, false) => Step::Wait,
        (true, true) => Step::Rest,
    }
}

impl Member {
    /// Reconciles the membership whenever this member leads. `name` is the name of its process.
    pub(super) async fn reconcile_members(&self, name: &str) -> ! {
        loop {
            let (leader, _) = self.lead().await;
            let work = async {
                let mut unavailable = BTreeMap::new();
                loop {
                    let mut changes = self.storage.state().wake.subscribe();
                    let ask = |voter: Voter| {
                        // A silent voter must not delay every round.
                        let is_unavailable = unavailable.contains_key(&voter.name);
                        self.ask(
                            voter,
                            name,
                            if is_unavailable { self.locator.detect() } else { self.locator.patience() },
                        )
                    };
                    let wanted = join_all(self.wanted().into_iter().map(ask)).await;
                    self.note_absent(&wanted, &mut unavailable);
                    let wanted: Vec<Answered> = wanted.into_iter().map(|(voter, id)| (voter, id.ok())).collect();
                    let again = Instant::now() + self.locator.detect();
                    while self.step(&wanted).await && Instant::now() < again {
                        sleep(CHANGING).await;
                    }
                    sleep_until(again).await;
                    if unavailable.is_empty() && self.status().voting.len() == wanted.len() && !self.step(&wanted).await
                    {
                        let _ = timeout(3 * self.locator.detect(), changes.changed()).await;
                    }
                }
            };
            tokio::select! {
                () = leader.deposed() => sleep(CHANGING).await,
                never = work => return never,
            }
        }
    }

    async fn ask(&self, voter: Voter, own: &str, within: Duration) -> (Voter, Result<Id, String>) {
        if voter.name == own {
            return (voter, Ok(self.id));
        }
        let call = Call::Join { group: self.group, name: voter.name.clone(), cluster: self.cluster() };
        // The call queues behind appends.
        let id = self.peers.get(&voter).call(&call, within + 3 * self.storage.sync_time()).await;
        (voter, id)
    }

    /// Updates the warnings. `unavailable` has the start of each outage, or `None` once that is logged.
    fn note_absent(&self, wanted: &[(Voter, Result<Id, String>)], unavailable: &mut BTreeMap<String, Option<Instant>>) {
        let warning = |(Voter { name, address }, id): &(Voter, Result<Id, String>)| {
            let why = id.as_ref().err()?;
            let warning = format!("metadata voter {name} at {address} is unavailable: {why}. Check that process");
            Some((name.clone(), warning))
        };
        let absent: BTreeMap<String, String> = wanted.iter().filter_map(warning).collect();
        unavailable.retain(|name, _| absent.contains_key(name));
        for (name, warning) in &absent {
            let since = unavailable.entry(name.clone()).or_insert_with(|| Some(Instant::now()));
            if since.take_if(|since| since.elapsed() >= LOG_AFTER).is_some() {
                tracing::warn!(target: LOG_TARGET, "{warning}");
            }
        }
        *self.absent.lock() = absent;
    }

    /// Returns whether more steps are to follow.
    async fn step(&self, wanted: &[Answered]) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let members = &metrics.membership_config;
        let matched = |id| *metrics.replication.as_ref()?.get(&id)?;
        match next_step(members.membership(), wanted, |id| matched(id) >= *members.log_id()) {
            Step::Change(change) => {
                tracing::info!(target: LOG_TARGET, ?change, "changing the metadata's membership");
                // This fails during another change or an election. The next step starts from the resulting membership.
                self.raft.change_membership(change, false).await.is_ok()
            }
            Step::Wait => true,
            Step::Rest => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids with the same last digit have the same name.
    fn voter(id: Id) -> Voter {
        Voter { name: format!("p{}", id % 10), address: String::new() }
    }

    fn step(configs: &[&[Id]], learners: &[Id], present: &[Id], unavailable: &[Id], copies: &[Id]) -> Step {
        let nodes: BTreeMap<Id, Voter> = configs.concat().iter().chain(learners).map(|id| (*id, voter(*id))).collect();
        let configs = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
        let present = present.iter().map(|id| (voter(*id), Some(*id)));
        let wanted: Vec<_> = present.chain(unavailable.iter().map(|id| (voter(*id), None))).collect();
        next_step(&openraft::Membership::new(configs, nodes).unwrap(), &wanted, |id| copies.contains(&id))
    }

    fn voters(ids: &[Id]) -> Step {
        Step::Change(ChangeMembers::ReplaceAllVoters(ids.iter().copied().collect()))
    }

    #[test]
    fn a_group_never_changes_to_one_that_tolerates_less() {
        let added = Step::Change(ChangeMembers::SetNodes([(2, voter(2))].into()));
        assert_eq!(step(&[&[1]], &[], &[1, 2], &[3, 4, 5], &[]), added);
        assert_eq!(step(&[&[1]], &[2], &[1, 2], &[3, 4, 5], &[2]), Step::Rest);
        assert_eq!(step(&[&[1]], &[2, 3], &[1, 2, 3], &[4, 5], &[2]), Step::Wait);
        assert_eq!(step(&[&[1]], &[2, 3], &[1, 2, 3], &[4, 5], &[2, 3]), voters(&[1, 2, 3]));
        assert_eq!(step(&[&[1]], &[2], &[1, 2], &[3], &[2]), Step::Rest);
        assert_eq!(step(&[&[1, 2, 3]], &[4], &[1, 4], &[5], &[4]), Step::Rest);
        assert_eq!(step(&[&[1, 2, 3, 4, 5]], &[], &[1, 2, 3], &[], &[]), voters(&[1, 2, 3]));
    }

    #[test]
    fn a_voter_keeps_its_place_until_its_successor_has_a_copy() {
        assert_eq!(step(&[&[1, 2, 3]], &[], &[1, 2], &[3], &[]), Step::Rest);
        assert_eq!(step(&[&[1, 2, 3]], &[13], &[1, 2, 13], &[], &[]), Step::Wait);
        assert_eq!(step(&[&[1, 2, 3]], &[13], &[1, 2, 13], &[], &[13]), voters(&[1, 2, 13]));
        let removed = Step::Change(ChangeMembers::RemoveNodes([13].into()));
        assert_eq!(step(&[&[1, 2, 3]], &[13, 23], &[1, 2, 23], &[], &[]), removed);
    }

    #[test]
    fn a_change_that_was_cut_short_is_finished() {
        assert_eq!(step(&[&[1, 2, 3], &[1, 2, 4]], &[], &[1, 2, 4], &[], &[]), voters(&[1, 2, 4]));
    }
}
