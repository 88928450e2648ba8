//! A position of the tree within one process: its sequencer and its shard leaders, all of the same incarnation.

mod duty;
mod running;

use std::collections::BTreeSet;

use flexlog_protocol::api::PositionStatus;
use flexlog_protocol::peer::Child;
use flexlog_protocol::{Epoch, Incarnation, Position, ReplicaId, ShardId, Time, View};
use flexlog_sequencer::{LeaderPhase, Sequencer, ShardLeader, position as tree};
use flexlog_tree_config::operations::Tree;
use flexlog_tree_config::record::{PositionRecord, ShardRecord};

pub use self::duty::Duty;
pub use self::running::Slow;

/// A position's place in the tree, its shards and its limits.
#[derive(Clone, Debug)]
pub struct PositionConfig {
    /// The position's id.
    pub position: Position,
    /// The parent position; `None` at the root.
    pub parent: Option<Position>,
    /// The child positions.
    pub children: Vec<Position>,
    /// The position's shards, as recorded in the metadata.
    pub shards: Vec<ShardConfig>,
    /// How long a member with an outstanding answer may make no progress, in microseconds.
    pub replica_timeout: u64,
    /// The most numbers that a color gets in one epoch; see [`Sequencer::with_limit`].
    pub numbers_per_epoch: u32,
}

/// A shard that a position leads.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The shard's id.
    pub shard: ShardId,
    /// The most recently decided view.
    pub view: View,
    /// The fewest members that a view may have.
    pub min_view: u32,
    /// All replicas assigned to the shard, whether or not they are members yet.
    pub replicas: Vec<ReplicaId>,
}

/// The metadata as read after a position was claimed. From then on only the claimant changes the shards' views.
#[derive(Clone, Debug)]
pub struct Claimed {
    /// The position's shards.
    pub shards: Vec<ShardConfig>,
    /// The holders' epochs of the parent and child positions.
    pub neighbours: Vec<(Position, Epoch)>,
}

impl Claimed {
    /// Extracts the state of `position` from `tree`, which must have been read after the claim.
    pub fn by(tree: &Tree, position: Position) -> Self {
        let parent = tree.position(position).and_then(|record| record.parent);
        let is_neighbour = |other: &&PositionRecord| Some(other.position) == parent || other.parent == Some(position);
        let epoch = |other: &PositionRecord| Some((other.position, other.holder.as_ref()?.epoch));
        let neighbours = tree.positions.iter().filter(is_neighbour).filter_map(epoch).collect();
        Self { shards: ShardConfig::by(tree, position), neighbours }
    }
}

impl ShardConfig {
    /// The shards that `position` leads.
    pub fn by(tree: &Tree, position: Position) -> Vec<Self> {
        let led = |record: &ShardRecord| Self {
            shard: record.shard,
            view: record.view.clone(),
            min_view: record.min_view,
            replicas: tree.replicas_of(record.shard).map(|replica| replica.replica).collect(),
        };
        tree.led_by(position).map(led).collect()
    }
}

pub(crate) struct PositionCores {
    pub(crate) config: PositionConfig,
    /// The incarnation that holds the position, and its sequencer.
    held: Option<(Incarnation, Sequencer)>,
    /// The shard leaders of that incarnation; empty while the position is not held.
    leaders: Vec<(ShardId, ShardLeader)>,
    /// Count of numbers granted by earlier incarnations in this process.
    granted: u64,
    /// The replicas that anchor their shards' fast paths; `None` if the fast path is not enabled.
    pub(crate) anchors: Option<Vec<ReplicaId>>,
    /// The replicas that are connected, or local.
    reached: BTreeSet<ReplicaId>,
    /// Whether [`Event::Serving`](crate::Event::Serving) was reported for this incarnation.
    has_served: bool,
    /// The reason why a shard cannot be led.
    stopped: Option<String>,
    /// How long the sequencer batches messages for its parent, in microseconds; and when the current batch is due.
    pub(crate) linger_micros: u64,
    flush_due: Option<Time>,
    leader_out: Vec<flexlog_sequencer::Output>,
    sequencer_out: Vec<tree::Output>,
}

impl PositionCores {
    pub(crate) fn new(config: PositionConfig, local: BTreeSet<ReplicaId>) -> Self {
        Self {
            config,
            held: None,
            leaders: Vec::new(),
            granted: 0,
            anchors: None,
            reached: local,
            has_served: false,
            stopped: None,
            linger_micros: 0,
            flush_due: None,
            leader_out: Vec::new(),
            sequencer_out: Vec::new(),
        }
    }

    /// Creates the cores of a new incarnation, and starts its sequencer.
    fn build(&mut self, me: Incarnation, claimed: Claimed) {
        self.config.shards = claimed.shards;
        let PositionConfig { parent, children, shards, numbers_per_epoch, replica_timeout, .. } = &self.config;
        let below = children.iter().copied().map(Child::Position);
        let below: Vec<Child> = below.chain(shards.iter().map(|led| Child::Shard(led.shard))).collect();
        let mut sequencer = Sequencer::new(me, parent.is_none(), &below)
            .with_limit(*numbers_per_epoch)
            .with_neighbours(claimed.neighbours);
        sequencer.start(&mut self.sequencer_out);
        let leader = |led: &ShardConfig| {
            let mut leader = ShardLeader::new(me, led.shard, led.view.clone());
            if let Some(anchors) = &self.anchors {
                let is_of_shard = |id: &ReplicaId| led.replicas.contains(id) || led.view.members.contains(id);
                leader = leader.with_fast_path(anchors.iter().copied().find(is_of_shard));
            }
            (led.shard, leader.with_views(led.min_view, *replica_timeout))
        };
        self.leaders = shards.iter().map(leader).collect();
        self.held = Some((me, sequencer));
    }

    /// Lowers the members' timeout to at most `timeout_micros`.
    fn drop_after(&mut self, timeout_micros: u64) {
        self.config.replica_timeout = self.config.replica_timeout.min(timeout_micros);
        self.leaders.iter_mut().for_each(|(_, leader)| leader.drop_after(timeout_micros));
    }

    /// Whether a shard's view keeps at least `min_view` members without these.
    pub(crate) fn can_do_without(&self, shard: ShardId, members: &[ReplicaId]) -> bool {
        let min_view = self.shard(shard).map_or(u32::MAX, |led| led.min_view);
        let remaining = |view: &View| view.members.iter().filter(|member| !members.contains(member)).count();
        self.view(shard).is_some_and(|view| remaining(view) >= min_view as usize)
    }

    fn shard(&self, shard: ShardId) -> Option<&ShardConfig> {
        self.config.shards.iter().find(|led| led.shard == shard)
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<'_> {
        self.config.shards.iter().map(|led| led.shard)
    }

    /// A shard's current view: the leader's, or else the one from the metadata.
    pub(crate) fn view(&self, shard: ShardId) -> Option<&View> {
        self.leader(shard).map(ShardLeader::view).or_else(|| Some(&self.shard(shard)?.view))
    }

    /// The shard of this position to which a replica is assigned.
    fn shard_of(&self, replica: ReplicaId) -> Option<ShardId> {
        self.config.shards.iter().find(|led| led.replicas.contains(&replica)).map(|led| led.shard)
    }

    /// Like [`Self::shard_of`], but also finds a replica that is no longer assigned and has yet to leave the view.
    fn shard_with(&self, replica: ReplicaId) -> Option<ShardId> {
        let has_member = |shard: &ShardId| self.view(*shard).is_some_and(|view| view.members.contains(&replica));
        self.shard_of(replica).or_else(|| self.shards().find(has_member))
    }

    /// Records a shard's view from the metadata, unless a newer one is known. A standby has no other source.
    pub(crate) fn note_view(&mut self, shard: ShardId, view: &View) {
        if let Some(led) = self.config.shards.iter_mut().find(|led| led.shard == shard && led.view.number < view.number)
        {
            led.view = view.clone();
        }
    }

    /// The incarnation that holds the position.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.held.as_ref().map(|(me, _)| *me)
    }

    pub(crate) fn sequencer(&self) -> Option<&Sequencer> {
        self.held.as_ref().map(|(_, sequencer)| sequencer)
    }

    pub(crate) fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.leaders.iter().filter_map(|(_, leader)| leader.next_deadline()).chain(self.flush_due).min()
    }

    pub(crate) fn leader(&self, shard: ShardId) -> Option<&ShardLeader> {
        self.leaders.iter().find(|(other, _)| *other == shard).map(|(_, leader)| leader)
    }

    /// The position's status. The caller fills in the name.
    pub(crate) fn status(&self) -> PositionStatus {
        let position = self.config.position;
        let Some((_, sequencer)) = &self.held else {
            return PositionStatus { position, granted: self.granted, ..PositionStatus::default() };
        };
        let tree::Status { epoch, awaited, parent, colors, granted, under_way, ignored } = sequencer.status();
        PositionStatus {
            position,
            name: String::new(),
            epoch,
            serving: self.serves(),
            awaited,
            parent_epoch: parent,
            colors: colors as u64,
            granted: self.granted + granted,
            under_way: under_way as u64,
            ignored,
            standby: false,
        }
    }

    /// Whether all children have reported and every shard leader is serving.
    fn serves(&self) -> bool {
        self.held.as_ref().is_some_and(|(_, sequencer)| sequencer.serves())
            && self.leaders.iter().all(|(_, leader)| leader.status().phase == LeaderPhase::Serving)
    }

    /// The error is the rule that is broken.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        if !(self.leader_out.is_empty() && self.sequencer_out.is_empty()) {
            return Err("all outputs of the cores are routed");
        }
        if self.held.is_none() && (self.has_served || !self.leaders.is_empty() || self.flush_due.is_some()) {
            return Err("only the holder of a position serves, leads or batches");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_bookkeeping_is_caught() {
        let broken_rule = |plant: fn(&mut PositionCores)| {
            let (children, shards) = (Vec::new(), Vec::new());
            let position = Position(1);
            let config =
                PositionConfig { position, parent: None, children, shards, replica_timeout: 1, numbers_per_epoch: 1 };
            let mut cores = PositionCores::new(config, BTreeSet::new());
            plant(&mut cores);
            cores.validate().err().unwrap_or_default()
        };
        assert_eq!(broken_rule(|_| {}), "");
        assert!(broken_rule(|cores| cores.has_served = true).contains("holder"));
        assert!(broken_rule(|cores| cores.sequencer_out.push(tree::Output::Serving)).contains("routed"));
    }
}
