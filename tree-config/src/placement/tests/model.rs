//! A simple model of a cluster: machines with volumes, the failover of positions, and the view changes of leaders.
//!
//! The metadata is always available. A member of a view has all records if its store exists.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::{ClusterId, Epoch, Position, ReplicaId, ShardId, Time};
use uuid::Uuid;

use super::checks;
use crate::fields::Stage;
use crate::nodes::draft::Draft;
use crate::nodes::{self, Node, NodeState, Settings};
use crate::operations::Tree;
use crate::placement::{Action, Observations, Planner, SECOND};
use crate::record::{Holder, ShardRecord};

/// The simulated time of one step.
pub(super) const STEP_SECS: u64 = 2;
/// The steps after which an unreachable node is replaced.
pub(super) const REPLACE_STEPS: usize = 10;
/// Longer than every timer of the planner, except for backoffs after repeated failures.
const QUIET_STEPS: usize = 20;

/// A violated property.
pub(super) type Outcome = Result<(), String>;

/// A fault in the controller or in the nodes' reports, which the checks must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bug {
    /// A lost replica's record is deleted even if it is in the view.
    RemovesLostMembers,
    /// A move drains the old replica before the new one has joined.
    DrainsEarly,
    /// A new shard's leaf is activated before it has served.
    ActivatesEarly,
    /// `min_view` follows the number of members down.
    LowersMinView,
    /// Nodes report lost replicas as running.
    HidesLosses,
    /// The planner sees no zones.
    IgnoresZones,
    /// Every poll has a new planner.
    ForgetsTimers,
    /// Leaders are never moved.
    SkipsHandovers,
    /// No node reports another as slow.
    HidesSlowness,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) is_up: bool,
    /// Whether the controller cannot reach it, although the other nodes can.
    pub(super) is_cut_off: bool,
    /// Whether no store can be created on its volume.
    pub(super) has_bad_disk: bool,
    /// Whether its replicas are members only of views that cannot do without them.
    pub(super) is_slow: bool,
    pub(super) volume: BTreeSet<ReplicaId>,
    pub(super) state: NodeState,
}

pub(super) struct World {
    pub(super) draft: Draft,
    pub(super) machines: Vec<Machine>,
    pub(super) planner: Planner,
    pub(super) bug: Option<Bug>,
    /// The steps that a replica needs to join a view.
    pub(super) copy_steps: usize,
    /// Whether appends make leaders drop unreachable members.
    pub(super) has_appends: bool,
    /// All actions so far.
    pub(super) log: Vec<Action>,
    pub(super) now: Time,
    voting: Vec<String>,
    /// The replicas whose stores were ever created.
    opened: BTreeSet<ReplicaId>,
    /// The positions that have served with their shards.
    pub(super) served: BTreeSet<Position>,
    /// The addresses of the running servers.
    servers: BTreeSet<String>,
    drained: BTreeSet<ReplicaId>,
    copied: BTreeMap<ReplicaId, usize>,
    processes: u128,
}

/// Node `index`. The letter `-` stands for no zone.
pub(super) fn node(index: usize, zone: impl ToString) -> Node {
    let zone = Some(zone.to_string()).filter(|zone| zone != "-");
    Node { zone, ..Node::new(format!("n{index}"), format!("10.0.0.{index}:7481")) }
}

pub(super) fn settings(replicas: u32, shards: Option<u32>) -> Settings {
    Settings { replicas, shards, replace_after_secs: REPLACE_STEPS as u64 * STEP_SECS }
}

impl World {
    /// A new cluster with a node for each letter, which names its zone.
    pub(super) fn new(zones: &str, settings: Settings) -> Self {
        Self::of(&zones.chars().enumerate().map(|(index, zone)| node(index, zone)).collect::<Vec<_>>(), settings)
    }

    /// A new cluster with a node for each word, which is its zone.
    pub(super) fn nested(zones: &str, settings: Settings) -> Self {
        Self::of(&zones.split(' ').enumerate().map(|(index, zone)| node(index, zone)).collect::<Vec<_>>(), settings)
    }

    pub(super) fn of(nodes: &[Node], settings: Settings) -> Self {
        let (cluster, tree) = nodes::first_records(ClusterId(Uuid::from_u128(1)), "n0", nodes, settings).unwrap();
        let mut world = Self {
            served: tree.positions.iter().map(|record| record.position).collect(),
            draft: Draft::new(cluster, tree),
            machines: Vec::new(),
            planner: Planner::new(),
            bug: None,
            copy_steps: 2,
            has_appends: true,
            log: Vec::new(),
            now: Time(0),
            voting: Vec::new(),
            opened: BTreeSet::new(),
            servers: BTreeSet::new(),
            drained: BTreeSet::new(),
            copied: BTreeMap::new(),
            processes: 0,
        };
        nodes.iter().for_each(|node| world.join(node.clone()));
        world.run_cluster();
        world
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.draft.tree
    }

    pub(super) fn voters(&self) -> Vec<String> {
        self.draft.cluster.voters().into_iter().map(|voter| voter.name).collect()
    }

    // ---- what operators and faults do ----

    pub(super) fn join(&mut self, node: Node) {
        let state = NodeState::new(node.clone(), Uuid::nil());
        let volume = BTreeSet::new();
        self.machines.push(Machine {
            node,
            is_up: false,
            is_cut_off: false,
            has_bad_disk: false,
            is_slow: false,
            volume,
            state,
        });
        let index = self.machines.len() - 1;
        self.register(index);
        self.start(index);
    }

    pub(super) fn add_node(&mut self, zone: impl ToString) {
        self.join(node(self.machines.len(), zone));
    }

    /// Records a machine's current options in the metadata.
    pub(super) fn register(&mut self, index: usize) {
        let node = self.machines[index].node.clone();
        let mut all = nodes::nodes(self.tree());
        all.retain(|other| other.name != node.name);
        all.push(node);
        self.draft.set_nodes(all);
        self.draft.derive_addresses();
    }

    pub(super) fn is_registered(&self, index: usize) -> bool {
        nodes::nodes(self.tree()).iter().any(|node| node.name == self.machines[index].node.name)
    }

    pub(super) fn set_leaving(&mut self, index: usize, is_leaving: bool) {
        if self.is_registered(index) {
            self.machines[index].node.is_leaving = is_leaving;
            self.register(index);
        }
    }

    pub(super) fn set_settings(&mut self, settings: Settings) {
        self.draft.update_position(nodes::ROOT, |root| root.with_settings(settings));
    }

    /// Starts or restarts a machine's process.
    pub(super) fn start(&mut self, index: usize) {
        self.processes += 1;
        let machine = &mut self.machines[index];
        machine.is_up = true;
        machine.state = NodeState::new(machine.node.clone(), Uuid::from_u128(self.processes));
        machine.state.cluster = Some(self.draft.cluster.id);
    }

    pub(super) fn stop(&mut self, index: usize) {
        self.machines[index].is_up = false;
    }

    /// Restarts a machine on another volume, and returns its previous one.
    pub(super) fn swap_volume(&mut self, index: usize, volume: BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        self.start(index);
        std::mem::replace(&mut self.machines[index].volume, volume)
    }

    pub(super) fn wipe(&mut self, index: usize) -> BTreeSet<ReplicaId> {
        self.swap_volume(index, BTreeSet::new())
    }

    // ---- the cluster ----

    /// The machine on which a replica runs.
    pub(super) fn host(&self, replica: ReplicaId) -> Option<usize> {
        self.machines.iter().position(|machine| machine.is_up && machine.volume.contains(&replica))
    }

    /// The machine on which a position's holder runs.
    pub(super) fn holder(&self, position: Position) -> Option<usize> {
        let address = &self.tree().position(position)?.holder.as_ref()?.address;
        let (host, _) = address.split_once('/').filter(|_| self.servers.contains(address))?;
        self.machines.iter().position(|machine| machine.node.address == host)
    }

    pub(super) fn run_cluster(&mut self) {
        self.run_servers();
        for position in self.tree().positions.iter().map(|record| record.position).collect::<Vec<_>>() {
            self.run_position(position);
        }
        for shard in self.tree().shards.iter().map(|record| record.shard).collect::<Vec<_>>() {
            self.run_leader(shard);
        }
        let voters = self.voters();
        let up = self.machines.iter().filter(|machine| machine.is_up && voters.contains(&machine.node.name));
        if up.count() > voters.len() / 2 {
            self.voting = voters;
        }
    }

    fn run_servers(&mut self) {
        self.servers.clear();
        for machine in self.machines.iter_mut().filter(|machine| machine.is_up) {
            machine.volume.retain(|replica| !nodes::is_retired(&self.draft.tree, *replica));
            machine.state.running.clear();
            machine.state.lost.clear();
            for assignment in nodes::assignments(&self.draft.tree, &machine.node.name) {
                if let Some((replica, _)) = assignment.replica {
                    if self.opened.insert(replica) && !machine.has_bad_disk {
                        machine.volume.insert(replica);
                    }
                    if !machine.volume.contains(&replica) {
                        match self.bug {
                            Some(Bug::HidesLosses) => machine.state.running.push(assignment.name),
                            _ => machine.state.lost.push(replica),
                        }
                        continue;
                    }
                }
                machine.state.running.push(assignment.name);
                self.servers.insert(assignment.address);
            }
        }
    }

    fn claim(&mut self, position: Position, address: String) {
        let epoch = self.draft.cluster.next_epoch;
        self.draft.cluster.next_epoch = Epoch(epoch.0 + 1);
        self.draft.update_position(position, |mut record| {
            record.holder = Some(Holder { epoch, uuid: Uuid::nil(), address });
            record
        });
        let tree = &self.draft.tree;
        let is_led = |replica: &ReplicaId| {
            tree.replica(*replica).and_then(|record| tree.shard(record.shard)).is_some_and(|it| it.leaf == position)
        };
        self.drained.retain(|replica| !is_led(replica));
    }

    fn run_position(&mut self, position: Position) {
        let record = self.tree().position(position).unwrap().clone();
        let Some(holder) = record.holder.clone().filter(|holder| self.servers.contains(&holder.address)) else {
            let mut running = nodes::candidates(self.tree(), position);
            running.retain(|address| self.servers.contains(address));
            if running.iter().any(|address| !nodes::is_reserve(self.tree(), &record, address)) {
                running.retain(|address| !nodes::is_reserve(self.tree(), &record, address));
            }
            // The first candidate claims a vacant position, but any may win a failover.
            let turn = if record.holder.is_some() { self.draft.cluster.next_epoch.0 as usize } else { 0 };
            if !running.is_empty() {
                self.claim(position, running.swap_remove(turn % running.len()));
            }
            return;
        };
        if holder.epoch < record.wanted_epoch() {
            return self.claim(position, holder.address);
        }
        let has_members = |shard: &ShardRecord| self.running_members(shard).len() >= shard.min_view as usize;
        // A sequencer starts to serve when its last child reports, so one without children never does.
        let has_children = self.tree().led_by(position).count() + self.tree().children(position).count() > 0;
        let serves = has_children && self.tree().led_by(position).all(has_members);
        if serves && record.served_epoch() < record.wanted_epoch() {
            self.served.insert(position);
            self.draft.update_position(position, |record| record.with_served_epoch(holder.epoch));
        }
    }

    pub(super) fn running_members(&self, shard: &ShardRecord) -> Vec<ReplicaId> {
        shard.view.members.iter().copied().filter(|member| self.host(*member).is_some()).collect()
    }

    /// Makes at most one view change, by the rules of a shard's leader.
    fn run_leader(&mut self, shard: ShardId) {
        let record = self.tree().shard(shard).unwrap().clone();
        let running = self.running_members(&record);
        if record.stage() == Stage::Joining || self.holder(record.leaf).is_none() || running.is_empty() {
            return;
        }
        let members = &record.view.members;
        let mut registered: Vec<ReplicaId> = self.tree().replicas_of(shard).map(|it| it.replica).collect();
        if running.len() < record.min_view as usize {
            self.drained.retain(|replica| !registered.contains(replica));
        }
        registered.retain(|replica| !self.drained.contains(replica));

        let is_fast = |replica: &ReplicaId| self.host(*replica).is_some_and(|host| !self.machines[host].is_slow);
        let fast: Vec<ReplicaId> = running.iter().copied().filter(is_fast).collect();
        let mut next = match self.has_appends {
            true if fast.len() >= record.min_view as usize => fast,
            true => running.clone(),
            false => members.clone(),
        };
        if registered.iter().all(|replica| members.contains(replica)) {
            next.retain(|member| registered.contains(member));
        }
        if next.len() < record.min_view as usize || !next.iter().any(|member| running.contains(member)) {
            next.clone_from(members);
        }
        let is_stalled = running.len() < record.min_view as usize;
        let may_join = |replica: &ReplicaId| is_fast(replica) || is_stalled && self.host(*replica).is_some();
        let learner = registered.iter().find(|replica| !members.contains(replica) && may_join(replica));
        if let Some(&learner) = learner.filter(|_| next == *members) {
            let copied = self.copied.entry(learner).or_default();
            *copied += 1;
            if *copied >= self.copy_steps {
                next.push(learner);
                next.sort_unstable();
            }
        }
        if next != *members {
            let view = &mut self.draft.tree.shards.iter_mut().find(|it| it.shard == shard).unwrap().view;
            view.number.0 += 1;
            view.members = next;
        }
    }

    // ---- the controller ----

    pub(super) fn observe(&self) -> Observations {
        let reachable = self.machines.iter().filter(|machine| machine.is_up && !machine.is_cut_off);
        let slow = self.machines.iter().filter(|machine| machine.is_slow && self.bug != Some(Bug::HidesSlowness));
        let report = |machine: &Machine| {
            let mut state = machine.state.clone();
            state.vitals.slow_nodes.extend(slow.clone().map(|slow| slow.node.name.clone()));
            state
        };
        Observations::new(reachable.map(report), self.voting.clone())
    }

    fn plan(&mut self) -> Vec<Action> {
        let mut seen_by_planner = self.draft.clone();
        match self.bug {
            Some(Bug::ForgetsTimers) => self.planner = Planner::new(),
            Some(Bug::IgnoresZones) => {
                let all = nodes::nodes(self.tree());
                seen_by_planner.set_nodes(all.into_iter().map(|node| Node { zone: None, ..node }).collect());
            }
            _ => {}
        }
        let seen = self.observe();
        self.planner.plan(self.now, &seen_by_planner.tree, &seen_by_planner.cluster, &seen)
    }

    /// Executes an action, which may be outdated.
    pub(super) fn execute(&mut self, action: &Action) {
        match action {
            Action::MoveLeader { position, to } => {
                if self.servers.contains(to) && self.bug != Some(Bug::SkipsHandovers) {
                    self.claim(*position, to.clone());
                }
            }
            Action::Drain { replica, is_drained: true, .. } => _ = self.drained.insert(*replica),
            Action::Drain { replica, .. } => _ = self.drained.remove(replica),
            _ => {
                action.change(&mut self.draft);
                self.draft.derive_addresses();
                self.draft.tree.positions.retain(|record| record.stage() != Stage::Removed);
                self.draft.tree.shards.retain(|record| record.stage() != Stage::Removed);
            }
        }
    }

    /// Adds the wrong actions of the planted bug.
    fn plant(&mut self, actions: &mut Vec<Action>) {
        match self.bug {
            Some(Bug::RemovesLostMembers) => {
                for lost in self.machines.iter().flat_map(|machine| &machine.state.lost) {
                    self.draft.tree.remove_replica(*lost);
                }
            }
            Some(Bug::DrainsEarly) => {
                for action in actions.clone() {
                    if let Action::AddReplica { replaces: Some(replica), .. } = action {
                        actions.push(Action::Drain { replica, leader: String::new(), is_drained: true });
                    }
                }
            }
            Some(Bug::ActivatesEarly) => {
                for record in &mut self.draft.tree.positions {
                    *record = record.clone().with_stage(Stage::Active);
                }
            }
            Some(Bug::LowersMinView) => {
                for ShardRecord { shard, view, min_view, .. } in &self.draft.tree.shards {
                    if view.members.len() == *min_view as usize && *min_view > 1 {
                        actions.push(Action::SetMinView { shard: *shard, min_view: min_view - 1, view: view.number });
                    }
                }
            }
            _ => {}
        }
    }

    /// Advances the cluster, and then lets the controller act. Returns its actions.
    pub(super) fn step(&mut self) -> Result<Vec<Action>, String> {
        self.now = self.now.after(STEP_SECS * SECOND);
        self.run_cluster();
        let mut actions = self.plan();
        self.plant(&mut actions);
        for action in &actions {
            checks::keeps_fault_tolerance(self, action).map_err(|why| format!("{action}: {why}"))?;
            self.execute(action);
            self.log.push(action.clone());
        }
        checks::is_safe(self)?;
        Ok(actions)
    }

    /// Runs some steps, and returns their actions.
    pub(super) fn run(&mut self, steps: usize) -> Vec<Action> {
        (0..steps).flat_map(|_| self.step().unwrap()).collect()
    }

    /// Runs until the planner has been silent for longer than its timers.
    pub(super) fn run_until_silent(&mut self) -> Outcome {
        let mut silent_steps = 0;
        for _ in 0..600 {
            silent_steps = if self.step()?.is_empty() { silent_steps + 1 } else { 0 };
            if silent_steps == QUIET_STEPS {
                return Ok(());
            }
        }
        Err(format!("the planner does not converge: {:?}", &self.log[self.log.len() - 6..]))
    }

    /// Runs until the planner is silent, and checks the result. Returns the actions.
    #[track_caller]
    pub(super) fn settle(&mut self) -> Vec<Action> {
        let before = self.log.len();
        self.run_until_silent().unwrap();
        checks::is_healed(self).unwrap();
        self.log[before..].to_vec()
    }
}
