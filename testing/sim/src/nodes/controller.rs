//! The metadata's quorum, and the controllers: each polls the nodes, runs the real planner, and carries out its actions
//! one event at a time.

use std::collections::VecDeque;
use std::rc::Rc;

use flexlog_engine::standby;
use flexlog_protocol::Time;
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::placement::{self, Action, Basis, Observations, Planner};
use flexlog_tree_config::record::ClusterRecord;
use flexlog_tree_config::{Key, Metadata, Transaction};

use super::site;
use crate::bug::Bug;
use crate::catalog::done;
use crate::invariants::Checked;
use crate::world::World;

/// How much faster the planner's clock runs than the world's. A whole run is only a few seconds long.
const PLANNER_SPEEDUP: u64 = 40;
/// The interval between polls, in the world's microseconds.
const POLL_MICROS: u64 = 15_000;
/// The most polls of a controller that is not in office.
const MAX_STALE_POLLS: u64 = 30;

/// An action, with its basis if it is a request to a server.
pub(super) type Planned = (Action, Option<Basis>);

pub(super) struct Controller {
    pub(super) node: usize,
    planner: Planner,
    pending: VecDeque<Planned>,
    next_poll: Time,
    /// The polls that remain until it notices that it is not in office; `None` if it is.
    polls_left: Option<u64>,
    /// The outdated records that it plans from, if it does.
    snapshot: Option<(Rc<Tree>, ClusterRecord)>,
}

impl Controller {
    fn new(node: usize, polls_left: Option<u64>) -> Self {
        Self { node, planner: Planner::new(), pending: VecDeque::new(), next_poll: Time(0), polls_left, snapshot: None }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.next_poll <= now && !self.is_busy()
    }

    pub(super) fn is_in_office(&self) -> bool {
        self.polls_left.is_none()
    }
}

impl World {
    fn can_vote(&self, node: usize) -> bool {
        self.nodes.all[node].is_connected() && self.nodes.all[node].may_vote && self.net.closed & site(node) == 0
    }

    fn has_quorum(&self, voters: &[usize]) -> bool {
        voters.iter().filter(|node| self.can_vote(**node)).count() > voters.len() / 2
    }

    /// Derives from the nodes' states who reaches the metadata, and elects a controller if none is in office.
    pub(super) fn update_quorum(&mut self) {
        let isolated = (0..self.nodes.all.len()).filter(|node| self.nodes.all[*node].isolated_until.is_some());
        self.net.isolated = isolated.map(site).sum();
        let has_quorum = self.has_quorum(&self.nodes.voting);
        self.net.away_until = if has_quorum { 0 } else { u64::MAX };
        let voters: Vec<usize> = self.nodes.voting.iter().copied().filter(|node| self.can_vote(*node)).collect();
        let incumbent = self.nodes.controllers.iter_mut().find(|controller| controller.is_in_office());
        if !has_quorum || incumbent.as_ref().is_some_and(|controller| voters.contains(&controller.node)) {
            return;
        }
        if let Some(deposed) = incumbent {
            // Each round starts with a read that a majority confirms, so only one can still be in progress.
            deposed.polls_left = Some(self.chooser.below(MAX_STALE_POLLS).min(1));
        }
        self.nodes.controllers.push(Controller::new(self.chooser.pick(&voters), None));
    }

    /// Starts a second controller for a while. `is_stale`: it keeps planning from the records as they are now.
    pub(super) fn add_controller(&mut self, node: usize, is_stale: bool) -> Checked {
        let mut controller = Controller::new(node, Some(self.chooser.between(1, MAX_STALE_POLLS)));
        if is_stale {
            controller.snapshot = Some((Rc::clone(&self.nodes.tree), self.cluster_record()?));
        }
        self.nodes.controllers.push(controller);
        Ok(())
    }

    pub(super) fn poll(&mut self, at: usize) -> Checked {
        let controller = &mut self.nodes.controllers[at];
        controller.next_poll = self.now.after(POLL_MICROS);
        let from = controller.node;
        match &mut controller.polls_left {
            Some(0) => {
                self.nodes.controllers.remove(at);
                return Ok(());
            }
            Some(left) => *left -= 1,
            None => {}
        }
        let reachable: Vec<usize> = (0..self.nodes.all.len()).filter(|node| self.reaches(from, *node)).collect();
        let states: Vec<_> = reachable.into_iter().map(|node| self.describe(node)).collect();
        let voting = self.nodes.voting.iter().map(|node| self.nodes.all[*node].record.name.clone()).collect();
        let seen = Observations::new(states, voting);
        let cluster = self.cluster_record()?;
        let controller = &mut self.nodes.controllers[at];
        let (tree, known) = controller.snapshot.as_ref().map_or((&self.nodes.tree, &cluster), |it| (&it.0, &it.1));
        let actions = controller.planner.plan(Time(self.now.0 * PLANNER_SPEEDUP), tree, known, &seen);
        let actions: Vec<Planned> = actions.iter().map(|action| (action.clone(), Basis::of(action, tree))).collect();
        controller.pending.extend(actions.iter().cloned());
        self.nodes.planned.extend(actions);
        if controller.is_in_office() {
            self.change_voting(&cluster);
        }
        Ok(())
    }

    /// Takes one step towards the configured voters, as the metadata's leader does. No step loses the quorum.
    fn change_voting(&mut self, cluster: &ClusterRecord) {
        // A node that has lost its copy gets a new one.
        self.nodes.all.iter_mut().filter(|node| node.is_connected()).for_each(|node| node.may_vote = true);
        let configured: Vec<usize> = cluster.voters().iter().filter_map(|it| self.nodes.named(&it.name)).collect();
        let mut voting = self.nodes.voting.clone();
        if let Some(new) = configured.iter().find(|node| !voting.contains(node) && self.can_vote(**node)) {
            voting.push(*new);
        } else if configured.iter().all(|node| voting.contains(node))
            && let Some(old) = voting.iter().position(|node| !configured.contains(node))
        {
            voting.remove(old);
        }
        if self.has_quorum(&voting) {
            self.nodes.voting = voting;
            self.update_quorum();
        }
    }

    pub(super) fn execute_next(&mut self, at: usize) -> Checked {
        let controller = &mut self.nodes.controllers[at];
        let Some(action) = controller.pending.pop_front() else { return Ok(()) };
        self.counts.stale_actions += u64::from(!controller.is_in_office());
        let from = controller.node;
        self.execute(from, &action)
    }

    /// Carries out an action on behalf of a controller on the node `from`.
    pub(super) fn execute(&mut self, from: usize, (action, basis): &Planned) -> Checked {
        self.record(|| format!("         controller on n{from}: {action}"));
        self.counts.placement_actions += 1;
        let is_current = |at: &usize| {
            let known = self.nodes.all[self.nodes.servers[*at].node].tree.as_ref();
            basis.zip(known).is_some_and(|(basis, tree)| basis.is_current(tree))
        };
        let reachable = |address: &str| {
            let server = self.nodes.server_at(address).filter(|at| self.nodes.address_of(*at) == address);
            server
                .filter(is_current)
                .filter(|at| self.sequencers[*at].is_running() && self.reaches(from, self.nodes.servers[*at].node))
        };
        match action {
            Action::Drain { replica, is_drained: true, .. } if self.is_bug(Bug::RemovedWithoutDrain) => {
                let transaction = Transaction { deletes: vec![Key::Replica(*replica)], ..Transaction::new() };
                done(async { Ok(self.nodes.store.commit(transaction).await?) })?;
            }
            Action::Drain { replica, leader, is_drained } => {
                return reachable(leader).map_or(Ok(()), |at| self.set_drained(at, *replica, *is_drained));
            }
            Action::MoveLeader { to, .. } => {
                let server = reachable(to).filter(|_| !self.is_bug(Bug::HandoverIgnored));
                return server.map_or(Ok(()), |at| self.drive_standby(at, standby::Input::TakeOver));
            }
            _ => _ = done(placement::apply(&self.nodes.store, action))?,
        }
        self.mirror_records()
    }
}
