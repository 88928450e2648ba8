//! Faults of whole nodes, zones and controllers, and the operator's commands.
//!
//! Any number of nodes may be unavailable at once. Data is destroyed only as far as the cluster promises to survive it.

use flexlog_protocol::zone;
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::nodes;

use super::degradation::Degradation;
use super::{Ending, State, site};
use crate::catalog::done;
use crate::invariants::Checked;
use crate::net::Sites;
use crate::shape::shard_of;
use crate::world::World;

/// The most nodes that a run ever has.
const MAX_NODES: usize = 8;
/// The most shards that the operator asks for.
const MAX_SHARDS: u32 = 4;
/// The fewest nodes that can replace a metadata voter.
const MIN_VOTERS: usize = 3;
/// How long a node drains at most, in microseconds.
const DRAIN_TIMEOUT_MICROS: u64 = 200_000;

/// The faults up to `Lose` strike one node or a whole zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NodeFault {
    Crash,
    Freeze,
    /// It reaches neither the other nodes nor the metadata.
    CutOff,
    /// It drains and exits, as after SIGTERM.
    Stop,
    /// It returns with an empty folder.
    Wipe,
    /// It returns with an older copy of its folder.
    RestoreOlderFolder,
    /// It never returns.
    Lose,
    CrashAll,
    /// One server ends, and its supervisor restarts it.
    CrashServer,
    /// Any [`Degradation`].
    Degrade,
    Add,
    Remove,
    CancelRemoval,
    AddShard,
    SecondController,
    /// A second controller plans from records that become outdated.
    StaleController,
    /// An earlier action is carried out again.
    RepeatAction,
}

impl NodeFault {
    pub(crate) const WEIGHTS: [(Self, u64); 17] = [
        (Self::Crash, 6),
        (Self::Freeze, 4),
        (Self::CutOff, 4),
        (Self::Stop, 5),
        (Self::Wipe, 5),
        (Self::RestoreOlderFolder, 4),
        (Self::Lose, 3),
        (Self::CrashAll, 1),
        (Self::CrashServer, 3),
        (Self::Degrade, 10),
        (Self::Add, 5),
        (Self::Remove, 4),
        (Self::CancelRemoval, 1),
        (Self::AddShard, 2),
        (Self::SecondController, 3),
        (Self::StaleController, 3),
        (Self::RepeatAction, 5),
    ];
}

impl World {
    pub(crate) fn node_fault(&mut self, fault: NodeFault) -> Checked {
        let alive: Vec<usize> =
            (0..self.nodes.all.len()).filter(|at| self.nodes.all[*at].state != State::Gone).collect();
        let node = self.chooser.pick(&alive);
        match fault {
            NodeFault::CrashAll => return self.strike(&alive, NodeFault::Crash),
            NodeFault::CrashServer => {
                let at = self.chooser.index(self.sequencers.len());
                if self.nodes.all[self.nodes.servers[at].node].runs() {
                    self.stop_server(at, Ending::Kill)?;
                }
            }
            NodeFault::Degrade => {
                let kind = self.chooser.pick(&Degradation::ALL);
                let peer = self.chooser.pick(&alive);
                let until = self.history.event + self.chooser.between(50, 1500);
                self.degrade(kind, node, peer, until);
                if self.chooser.one_in(2) {
                    self.time_out_connections();
                }
            }
            NodeFault::Add if self.nodes.all.len() < MAX_NODES => {
                self.add_node();
                self.counts.added_nodes += 1;
            }
            NodeFault::Add => {}
            NodeFault::Remove | NodeFault::CancelRemoval | NodeFault::AddShard => self.operate(node, fault)?,
            NodeFault::SecondController | NodeFault::StaleController if self.nodes.all[node].runs() => {
                self.add_controller(node, fault == NodeFault::StaleController)?;
            }
            NodeFault::RepeatAction if self.reaches_metadata(node) && !self.nodes.planned.is_empty() => {
                let action = self.nodes.planned[self.chooser.index(self.nodes.planned.len())].clone();
                self.counts.stale_actions += 1;
                self.execute(node, &action)?;
            }
            NodeFault::SecondController | NodeFault::StaleController | NodeFault::RepeatAction => {}
            _ if let Some(own) = self.nodes.all[node].record.zone.clone()
                && self.chooser.one_in(3) =>
            {
                let zone = self.chooser.pick(&Vec::from_iter(zone::prefixes(&own)));
                let victims: Vec<usize> =
                    alive.into_iter().filter(|at| self.nodes.all[*at].record.is_in(zone)).collect();
                self.counts.zone_faults += 1;
                self.strike(&victims, fault)?;
            }
            _ => self.strike(&[node], fault)?,
        }
        Ok(())
    }

    /// Applies a fault to several nodes at once. One that would destroy too much becomes a crash.
    pub(super) fn strike(&mut self, victims: &[usize], fault: NodeFault) -> Checked {
        let is_survivable = match fault {
            NodeFault::Wipe | NodeFault::RestoreOlderFolder => self.survives_loss_of(victims),
            NodeFault::Lose => self.survives_loss_of(victims) && self.has_capacity_without(victims),
            _ => true,
        };
        let fault = if is_survivable { fault } else { NodeFault::Crash };
        self.record(|| format!("         {fault:?} of nodes {victims:?}"));
        let until = self.outage_end();
        let ending = self.chooser.pick(&[Ending::Kill, Ending::PowerCut]);
        for &node in victims {
            let of = &mut self.nodes.all[node];
            match fault {
                NodeFault::CutOff => of.isolated_until = Some(until),
                NodeFault::Freeze | NodeFault::Stop if of.state != State::Running => {}
                NodeFault::Freeze => {
                    of.state = State::Frozen { until };
                    self.set_frozen(node, true);
                }
                NodeFault::Stop => {
                    of.state = State::Stopping { next_step: self.now, deadline: self.now.after(DRAIN_TIMEOUT_MICROS) };
                }
                NodeFault::Wipe | NodeFault::RestoreOlderFolder | NodeFault::Lose => {
                    of.may_vote = false;
                    let is_gone = fault == NodeFault::Lose;
                    self.counts.lost_nodes += u64::from(is_gone);
                    self.end_node(node, ending, if is_gone { State::Gone } else { State::Down { until } })?;
                    self.destroy_folders(node, fault == NodeFault::RestoreOlderFolder)?;
                }
                _ => self.end_node(node, ending, State::Down { until })?,
            }
        }
        if fault == NodeFault::CutOff {
            self.counts.partitions += 1;
            self.break_connections(victims.iter().copied().map(site).sum());
        }
        self.update_quorum();
        Ok(())
    }

    /// The connections across a partition may outlast it, or break.
    fn break_connections(&mut self, side: Sites) {
        if self.chooser.one_in(2) {
            let sites = self.net.sites.clone();
            self.silence(|from, to| (sites[&from] & side == 0) != (sites[&to] & side == 0));
        }
    }

    /// Whether a majority of the voters keep their copies without these nodes, and every possible view an intact
    /// member.
    fn survives_loss_of(&self, victims: &[usize]) -> bool {
        let voting = &self.nodes.voting;
        let intact_voters = voting.iter().filter(|node| !victims.contains(node) && self.nodes.all[**node].may_vote);
        let is_victim = |at: usize| victims.contains(&self.nodes.servers[at].node);
        let is_lost =
            |member: &&usize| self.is_destroyed(**member) || self.machines[**member].candidate.is_some_and(is_victim);
        let mut shards = self.nodes.tree.shards.iter().filter(|record| record.stage() == Stage::Active);
        intact_voters.count() > voting.len() / 2
            && shards.all(|record| {
                // A leader keeps the minimum of the time of its claim.
                let holders = (0..self.sequencers.len()).filter_map(|at| self.engine(at).holding());
                let led = holders.flat_map(|(_, config)| &config.shards).filter(|led| led.shard == record.shard);
                let min_view = led.map(|led| led.min_view).fold(record.min_view, u32::min) as usize;
                let lost = self.shape.shards[shard_of(record.shard)].replicas.iter().filter(is_lost).count();
                lost < min_view.min(record.view.members.len())
            })
    }

    /// Whether the other nodes can take over all replicas and votes of these.
    fn has_capacity_without(&self, nodes: &[usize]) -> bool {
        let others = self.nodes.staying().into_iter().filter(|node| !nodes.contains(node));
        others.count() >= MIN_VOTERS.max(nodes::settings(&self.nodes.tree).replicas as usize)
    }

    /// Runs an operator's command at the node `gateway`.
    fn operate(&mut self, gateway: usize, command: NodeFault) -> Checked {
        if !self.reaches_metadata(gateway) {
            return Ok(());
        }
        let store = self.nodes.store.clone();
        if command == NodeFault::AddShard {
            let mut settings = nodes::settings(&self.nodes.tree);
            settings.shards = settings.shards.map(|shards| MAX_SHARDS.min(shards + 1));
            done(nodes::set_settings(&store, settings))?;
            return self.mirror_records();
        }
        let is_leaving = command == NodeFault::Remove;
        let mut records = nodes::nodes(&self.nodes.tree);
        records.retain(|record| record.is_leaving != is_leaving);
        let Some(record) = records.get(self.chooser.index(records.len())) else { return Ok(()) };
        if !is_leaving || self.has_capacity_without(self.nodes.named(&record.name).as_slice()) {
            self.record(|| format!("         {command:?} of node {}", record.name));
            done(nodes::set_leaving(&store, &record.name, is_leaving))?;
        }
        self.mirror_records()
    }
}
