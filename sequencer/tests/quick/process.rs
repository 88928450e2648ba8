//! One process of the tree: the cores of one position, all of one incarnation, and the messages in flight between them.
//! Messages between two cores arrive in order, after any delay.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::peer::{Child, FromParent, ToParent};
use flexlog_protocol::{Epoch, Incarnation, Position, ReplicaId, ShardId, View, ViewNumber};
use flexlog_sequencer::{Sequencer, ShardLeader};
use uuid::Uuid;

use crate::shape::Shape;

pub struct Process {
    pub position: usize,
    pub me: Incarnation,
    pub sequencer: Sequencer,
    pub leaders: BTreeMap<usize, ShardLeader>,
    pub to_leader: BTreeMap<usize, VecDeque<FromParent>>,
    pub to_tree: BTreeMap<usize, VecDeque<ToParent>>,
    /// The processes that it believes to be its neighbours, by position.
    pub links: BTreeMap<usize, usize>,
    /// Replaced neighbours that have not been reported to its sequencer yet.
    pub replaced: VecDeque<usize>,
    pub alive: bool,
}

pub fn incarnation(position: usize, epoch: u32) -> Incarnation {
    Incarnation { position: Position(position as u32), epoch: Epoch(epoch), uuid: Uuid::from_u128(epoch.into()) }
}

impl Process {
    pub fn new(shape: &Shape, me: Incarnation) -> Self {
        let position = me.position.0 as usize;
        let place = &shape.nodes[position];
        let positions = place.children.iter().map(|child| Child::Position(Position(*child as u32)));
        let shards = place.shards.iter().map(|shard| Child::Shard(ShardId(*shard as u32)));
        let children: Vec<Child> = positions.chain(shards).collect();
        let view =
            View { number: ViewNumber(1), members: (0..shape.members[position] as u32).map(ReplicaId).collect() };
        let leader = |shard: &usize| (*shard, ShardLeader::new(me, ShardId(*shard as u32), view.clone()));
        Self {
            position,
            me,
            sequencer: Sequencer::new(me, place.parent.is_none(), &children).with_limit(shape.epoch_limit),
            leaders: place.shards.iter().map(leader).collect(),
            to_leader: BTreeMap::new(),
            to_tree: BTreeMap::new(),
            links: BTreeMap::new(),
            replaced: VecDeque::new(),
            alive: true,
        }
    }

    /// Claims the position again in the same process, with new cores and the existing links.
    pub fn lead(&mut self, fresh: Self) {
        let links = std::mem::take(&mut self.links);
        *self = Self { links, ..fresh };
    }
}
