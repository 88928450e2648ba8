//! A node's process: it registers, starts and stops servers to match its assignments, and drains before it exits.

use std::rc::Rc;

use flexlog_engine::standby;
use flexlog_protocol::Time;
use flexlog_tree_config::nodes::{self, NodeState};

use super::{Ending, State};
use crate::bug::Bug;
use crate::catalog::done;
use crate::invariants::Checked;
use crate::machine::{CLUSTER, Process, replica_id};
use crate::shape::position_of;
use crate::world::World;

/// The interval between the steps of a node's drain, in microseconds.
const DRAIN_STEP_MICROS: u64 = 10_000;

impl World {
    /// Whether a server's supervisor would start it now.
    pub(crate) fn may_start(&self, at: usize) -> bool {
        let server = &self.nodes.servers[at];
        server.is_assigned && !server.is_lost && self.reaches_metadata(server.node)
    }

    /// Starts the candidate of a replica whose store has passed its identity check and has been recovered.
    pub(crate) fn store_opened(&mut self, at: usize) -> Checked {
        // A folder that was wiped before its first opening has lost nothing.
        self.nodes.servers[at].is_destroyed = false;
        self.start_standby(at, self.is_only_candidate(at))
    }

    pub(super) fn follow(&mut self, node: usize) -> Checked {
        if self.nodes.all[node].tree.is_none() {
            done(nodes::register(&self.nodes.store, &self.nodes.all[node].record))?;
            self.mirror_records()?;
        }
        let tree = Rc::clone(&self.nodes.tree);
        let before = self.nodes.all[node].tree.replace(Rc::clone(&tree)).unwrap_or_default();
        self.nodes.all[node].must_reconcile = false;
        let name = &self.nodes.all[node].record.name;
        if nodes::nodes(&tree).iter().all(|record| record.name != *name) {
            self.counts.removed_nodes += 1;
            return self.end_node(node, Ending::Kill, State::Gone);
        }
        let assignments = nodes::assignments(&tree, name);
        for at in self.nodes.servers_of(node) {
            let server = &mut self.nodes.servers[at];
            let position = position_of(self.sequencers[at].place);
            server.is_assigned = assignments.iter().any(|it| it.name == server.name && it.position == position);
            if !server.is_assigned {
                server.is_lost = false;
                self.stop_server(at, Ending::Kill)?;
            } else if self.sequencers[at].is_running() {
                self.apply_tree(at, &before, &tree)?;
            }
        }
        Ok(())
    }

    /// Ends a server, if it runs or is opening its store. Its supervisor restarts it while it is assigned.
    pub(crate) fn stop_server(&mut self, at: usize, ending: Ending) -> Checked {
        match self.sequencers[at].member {
            Some(member) if !matches!(self.machines[member].process, Process::Closed) => {
                self.end_one(member, ending == Ending::Kill)?;
            }
            None if self.sequencers[at].is_running() => self.stop(at),
            _ => {}
        }
        Ok(())
    }

    /// Ends a node's process with all of its servers and controllers.
    pub(super) fn end_node(&mut self, node: usize, ending: Ending, state: State) -> Checked {
        self.set_frozen(node, false);
        for at in self.nodes.servers_of(node) {
            self.nodes.servers[at].is_assigned = false;
            self.nodes.servers[at].is_lost = false;
            self.stop_server(at, ending)?;
        }
        self.nodes.all[node].state = state;
        self.nodes.all[node].tree = None;
        self.nodes.controllers.retain(|controller| controller.node != node);
        self.update_quorum();
        Ok(())
    }

    pub(super) fn set_frozen(&mut self, node: usize, is_frozen: bool) {
        let until = if is_frozen { u64::MAX } else { 0 };
        for at in self.nodes.servers_of(node) {
            self.sequencers[at].still_until = until;
            if let Some(member) = self.sequencers[at].member {
                self.machines[member].still_until = until;
            }
        }
    }

    /// Destroys the replicas' folders of a node that does not run. `is_older`: they are restored from earlier copies.
    pub(super) fn destroy_folders(&mut self, node: usize, is_older: bool) -> Checked {
        for at in self.nodes.servers_of(node) {
            let Some(member) = self.sequencers[at].member else { continue };
            if self.nodes.tree.replica(replica_id(member)).is_some() {
                self.counts.lost_folders += u64::from(self.machines[member].opened > 0);
                self.nodes.servers[at].is_destroyed = true;
                self.machines[member].lose_media(is_older, self.storage);
            }
        }
        self.check_copies()
    }

    /// Thaws a node, or starts it again, at times on a new address.
    pub(super) fn resume(&mut self, node: usize) -> Checked {
        if matches!(self.nodes.all[node].state, State::Down { .. }) {
            let of = &mut self.nodes.all[node];
            of.process = self.chooser.uuid();
            if self.chooser.one_in(4) {
                of.record.address = format!("{}:{}", of.record.name, self.chooser.between(1024, 65_535));
            }
            if self.is_bug(Bug::FoldersDeletedAtStart) {
                self.destroy_folders(node, false)?;
            }
        }
        self.set_frozen(node, false);
        self.nodes.all[node].state = State::Running;
        self.update_quorum();
        Ok(())
    }

    /// A node's answer to `Describe`.
    pub(super) fn describe(&mut self, node: usize) -> NodeState {
        let of = &self.nodes.all[node];
        let process = if self.is_bug(Bug::ProcessIdChanges) { self.chooser.uuid() } else { of.process };
        let mut state = NodeState::new(of.record.clone(), process);
        state.cluster = of.tree.is_some().then_some(CLUSTER);
        state.is_stopping = matches!(of.state, State::Stopping { .. });
        if !self.is_bug(Bug::ClaimsOnOwnEvidence) {
            let unanswered = (0..self.nodes.all.len()).filter(|other| *other != node && !self.reaches(node, *other));
            state.unanswered = Some(unanswered.map(|other| self.nodes.all[other].record.name.clone()).collect());
        }
        for at in self.nodes.servers_of(node) {
            let server = &self.nodes.servers[at];
            if self.sequencers[at].is_running() {
                state.running.push(server.name.clone());
            } else if server.is_lost && !self.is_bug(Bug::LostReplicaNotReported) {
                state.lost.extend(self.sequencers[at].member.map(replica_id));
            }
        }
        state
    }

    /// One step of a shutdown: hands over each held position, and leaves each view that can spare the node.
    pub(super) fn drain_node(&mut self, node: usize) -> Checked {
        let State::Stopping { deadline, .. } = self.nodes.all[node].state else { return Ok(()) };
        let mut is_drained = true;
        for at in self.nodes.servers_of(node) {
            if self.sequencers[at].is_running() {
                is_drained &= !self.drain_server(at)?;
            }
        }
        if is_drained || deadline <= self.now {
            self.counts.drained_nodes += u64::from(is_drained);
            let until = self.outage_end();
            return self.end_node(node, Ending::Kill, State::Down { until });
        }
        self.nodes.all[node].state = State::Stopping { next_step: self.now.after(DRAIN_STEP_MICROS), deadline };
        Ok(())
    }

    /// Asks another server to take over this one's work. Returns whether there was any that can be handed over.
    fn drain_server(&mut self, at: usize) -> Checked<bool> {
        let node = self.nodes.servers[at].node;
        let place = self.sequencers[at].place;
        let is_member = |member: usize| self.history.of(member).view.contains(&member);
        if self.sequencers[at].holds() {
            let is_heir = |other: &usize| {
                let (process, host) = (&self.sequencers[*other], self.nodes.servers[*other].node);
                let is_available = self.nodes.all[host].state == State::Running && self.reaches(node, host);
                process.place == place && process.is_running() && is_available && process.member.is_none_or(is_member)
            };
            let Some(heir) = (0..self.sequencers.len()).filter(is_heir).min_by_key(|heir| self.is_reserve(*heir))
            else {
                return Ok(false);
            };
            return self.drive_standby(heir, standby::Input::TakeOver).map(|()| true);
        }
        let Some(member) = self.sequencers[at].member.filter(|member| is_member(*member)) else { return Ok(false) };
        let min_view = self.shape.shards[self.history.home(member)].min_view;
        if self.history.of(member).view.len() <= min_view as usize {
            return Ok(false);
        }
        let leader = self.metadata.addresses[place];
        if self.reaches(node, self.nodes.servers[leader].node) {
            // A leader drops a drained member only once all other replicas are in the view, or drained too.
            let mut drained = self.shape.shards[self.history.home(member)].replicas.clone();
            drained.retain(|other| *other == member || (!is_member(*other) && self.member(*other).is_none()));
            drained.into_iter().try_for_each(|replica| self.set_drained(leader, replica_id(replica), true))?;
        }
        Ok(true)
    }

    /// Draws the end of an outage: either before any node would be replaced, or often after that.
    pub(super) fn outage_end(&mut self) -> Time {
        let longest = self.chooser.pick(&[40_000, 200_000, 700_000]);
        self.now.after(self.chooser.between(1, longest))
    }
}
