//! The end of a run of nodes: faults stop, and the cluster must heal without an operator or a client (I23).

use flexlog_tree_config::nodes;

use super::{Controller, Node, State};
use crate::finale::JOIN_MICROS;
use crate::invariants::Checked;
use crate::invariants::i23_placement_converges::{self as i23, Placement};
use crate::shape::place_of;
use crate::world::World;

/// The most rounds of waiting. Together they outlast the longest backoffs of leaders and of the planner.
const MAX_ROUNDS: usize = 960;
/// Every round with this period is long, which a leader takes for a pause of its own. The others last a quarter of the
/// members' timeout, and together exceed the two timeouts after which a blocked leader claims its position again.
const LONG_ROUND_EVERY: usize = 12;
/// The consecutive rounds in which the cluster must be balanced and the planner silent.
const QUIET_ROUNDS: usize = 2 * LONG_ROUND_EVERY;

impl World {
    /// Brings back all nodes that are not gone, and waits until placement is at rest. Does nothing without nodes.
    pub(crate) fn converge(&mut self) -> Checked {
        if !self.config.nodes {
            return Ok(());
        }
        self.end_node_faults()?;
        let mut quiet_rounds = 0;
        let mut flaw = String::new();
        for round in 1..=MAX_ROUNDS {
            let planned = self.nodes.planned.len();
            self.wait(if round % LONG_ROUND_EVERY == 0 { JOIN_MICROS } else { self.kind.replica_timeout / 4 })?;
            let action =
                self.nodes.planned.get(planned).map(|(action, _)| format!("the planner still wants to {action}"));
            match self.placement_flaw()?.or(action) {
                Some(found) => {
                    flaw = found;
                    quiet_rounds = 0;
                }
                None if quiet_rounds == QUIET_ROUNDS => return Ok(()),
                None => quiet_rounds += 1,
            }
        }
        Err(i23::does_not_converge(&flaw, &self.nodes.tree, self.nodes.planned.last().map(|(action, _)| action)))
    }

    fn end_node_faults(&mut self) -> Checked {
        self.end_degradation();
        self.nodes.controllers.retain(Controller::is_in_office);
        for node in 0..self.nodes.all.len() {
            self.nodes.all[node].isolated_until = None;
            if matches!(self.nodes.all[node].state, State::Down { .. } | State::Frozen { .. }) {
                self.resume(node)?;
            }
        }
        self.update_quorum();
        self.rest()
    }

    /// The first reason why the cluster is not healthy and balanced, if there is one.
    fn placement_flaw(&self) -> Checked<Option<String>> {
        let is_busy = |node: &&Node| !matches!(node.state, State::Running | State::Gone);
        if let Some(node) = self.nodes.all.iter().find(is_busy) {
            return Ok(Some(format!("node {} is {:?}", node.record.name, node.state)));
        }
        let serves = |place| self.holder(place).and_then(|at| self.engine(at).position()).is_some_and(|it| it.serving);
        let mut positions = self.nodes.tree.positions.iter();
        if let Some(record) = positions.find(|record| !serves(place_of(record.position))) {
            return Ok(Some(format!("position {} does not serve", record.name)));
        }
        if let Some(why) = self.unjoined(&[]) {
            return Ok(Some(why));
        }
        let record = |node: &usize| self.nodes.all[*node].record.clone();
        let alive: Vec<nodes::Node> = self.nodes.staying().iter().map(record).collect();
        let voting: Vec<String> = self.nodes.voting.iter().map(|node| record(node).name).collect();
        let cluster = self.cluster_record()?;
        Ok(Placement { tree: &self.nodes.tree, cluster: &cluster, alive: &alive, voting: &voting }.flaw())
    }
}
