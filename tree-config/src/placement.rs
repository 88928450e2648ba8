//! Decides which nodes run which replicas, positions and metadata voters. The [`Planner`] is pure.
//!
//! It relies on being called about twice a second with the metadata and with what the nodes report. Both may be stale,
//! any action may fail or be repeated, and two planners may run at once.
//!
//! It promises:
//! - A replica's record is deleted only while the replica is outside its shard's view. Every member has every
//!   acknowledged record, so no observation, however wrong, makes it remove the last good copy.
//! - A replacement joins the view before the replica that it replaces is asked to leave.
//! - A slow node gets no new replica while another node can, and no other node's departure waits for it then.
//! - Once faults stop, the cluster becomes balanced, and the planner then returns no actions.
//!
//! ```text
//! metadata, Observations ─▶ liveness ─▶ survey ─┬─▶ voters    voters, inner positions, departed nodes
//!                                               ├─▶ shards    new shards and their activation
//!                                               ├─▶ replicas  repair, retirement, balance
//!                                               └─▶ leaders   holders of positions
//! ```

mod action;
mod basis;
mod disturbances;
mod leaders;
mod liveness;
mod load;
mod pacing;
mod replicas;
mod report;
mod shards;
mod slowness;
mod survey;
#[cfg(test)]
mod tests;
mod voters;

use std::collections::BTreeMap;

use flexlog_protocol::Time;

pub use self::action::{Action, apply};
pub use self::basis::Basis;
use self::disturbances::Disturbances;
use self::liveness::{History, Liveness};
use self::load::Load;
use self::pacing::Pacing;
pub use self::report::{Domain, Risk, Stopped, Wait, next_actions, risks, waiting};
pub use self::slowness::Slowness;
use self::survey::Survey;
use crate::fields::Stage;
use crate::nodes::draft::Draft;
use crate::nodes::{NodeState, ROOT};
use crate::operations::Tree;
use crate::record::ClusterRecord;

/// One second, in the unit of [`Time`].
const SECOND: u64 = 1_000_000;

/// The result of one poll of the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Observations {
    /// The states of the nodes that answered, by name. A node that is missing here is unreachable.
    pub nodes: BTreeMap<String, NodeState>,
    /// The names of the nodes that really vote, which lag behind the configured voters. Empty if that is unknown.
    pub voting: Vec<String>,
}

impl Observations {
    /// The answers of one poll, and the names of the nodes that really vote.
    #[must_use]
    pub fn new(states: impl IntoIterator<Item = NodeState>, voting: Vec<String>) -> Self {
        Self { nodes: states.into_iter().map(|state| (state.node.name.clone(), state)).collect(), voting }
    }
}

/// Plans the next steps towards a healthy, balanced cluster. It remembers only timers, so a new planner can take over
/// at any time. A controller creates one whenever it takes office.
#[derive(Debug, Default)]
pub struct Planner {
    history: History,
    pacing: Pacing,
    disturbances: Disturbances,
}

impl Planner {
    /// A planner that knows nothing about the nodes yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The actions to take now, in order. One that fails needs no retry: it is planned again while it is needed.
    pub fn plan(&mut self, now: Time, tree: &Tree, cluster: &ClusterRecord, seen: &Observations) -> Vec<Action> {
        self.history.advance(now);
        let survey =
            Survey::new(tree, cluster, seen, |node, state, settings| self.history.observe(node, state, settings));
        self.history.retain(|name| survey.node_named(name).is_some());
        self.decide(now, &survey)
    }

    /// A voter that should lead the metadata instead of the node `own`, as of the last plan. Every view change and
    /// handover waits for that leader, so it must not be slow.
    #[must_use]
    pub fn faster_voter<'a>(&self, own: &str, seen: &'a Observations) -> Option<&'a String> {
        let ours = self.disturbances.faults_of(own).filter(|faults| faults.is_slow)?;
        let is_faster = |name: &&String| {
            seen.nodes.get(*name).is_some_and(|state| !state.is_stopping)
                && self.disturbances.faults_of(name).is_some_and(|theirs| !theirs.is_slow && theirs < ours)
        };
        seen.voting.iter().find(is_faster)
    }

    fn decide(&mut self, now: Time, survey: &Survey) -> Vec<Action> {
        if survey.nodes.is_empty() {
            return Vec::new();
        }
        self.pacing.observe(now, survey);
        self.disturbances.observe(now, survey);

        let mut actions = Vec::new();
        let mut load = Load::new(survey);
        voters::plan(survey, &mut actions);
        replicas::repair(survey, &self.pacing, &mut load, &mut actions);
        replicas::retire(survey, &mut self.pacing, &mut load, &mut actions);
        shards::activate(survey, &mut actions);
        // New shards fill new nodes without any copying, so they come before moves.
        let is_growing = shards::grow(survey, &mut load, &mut actions);
        if !is_growing {
            shards::discard_unused_zones(survey, &mut actions);
            replicas::balance(survey, &self.pacing, &mut load, &mut actions);
        }
        leaders::plan(survey, is_growing, &self.disturbances, &mut self.pacing, &mut actions);
        self.disturbances.expect(&actions);
        actions
    }
}

/// Adds the voters, positions and shards of a new cluster to a draft that has only the root and the nodes.
pub(crate) fn place_first(draft: &mut Draft, founder: &str) {
    Action::SetVoters { from: Vec::new(), to: vec![founder.to_owned()] }.change(draft);
    let seen = Observations::default();
    // Zone positions come before their shards, and voters before the root's hosts.
    loop {
        let survey = Survey::new(&draft.tree, &draft.cluster, &seen, |_, _, _| Liveness::Stable);
        let mut actions = Vec::new();
        voters::plan(&survey, &mut actions);
        shards::grow(&survey, &mut Load::new(&survey), &mut actions);
        let mut has_changed = false;
        for action in &actions {
            has_changed |= action.change(draft);
        }
        if !has_changed {
            break;
        }
    }
    // No client waits for a new cluster's root, so nothing needs to join gradually.
    for record in draft.tree.positions.iter_mut().filter(|record| record.position != ROOT) {
        *record = record.clone().with_stage(Stage::Active).with_wanted_epoch(Default::default());
    }
    for record in &mut draft.tree.shards {
        *record = record.clone().with_stage(Stage::Active);
    }
}
