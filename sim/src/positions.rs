//! Positions of the tree: the processes that hold them or believe so, and how they are claimed and die.
//!
//! Every claim is a process of its own, with a fresh epoch. One that was replaced goes on until it hears of that, and so
//! do its neighbours: each process sends to the one that it takes for the holder of the position next to it, and is told
//! when that is another one, as the links of a node do it. What was sent meanwhile may arrive at the old one, or nowhere.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_engine::{Claimed, PositionConfig, ShardConfig};
use flexlog_protocol::peer::{FromParent, Peer};
use flexlog_protocol::{Color, Epoch, Incarnation, Lsn, SeqNum, Token, View};
use flexlog_sequencer::{ShardLeader, Status};

use crate::bug::Bug;
use crate::invariants::Violation;
use crate::machine::{member_of, replica_id};
use crate::net::Stream;
use crate::shape::{position_of, shard_id};
use crate::store::Engine;
use crate::world::World;

/// What is noted about a leaf.
#[derive(Default)]
pub(crate) struct Led {
    pub(crate) shard: usize,
    /// Numbers asked for and not given out, by color.
    pub(crate) outstanding: BTreeMap<Color, u64>,
    /// The tokens that it gave numbers to, and how far its entries were looked at.
    pub(crate) numbered: BTreeSet<Token>,
    pub(crate) seen: Lsn,
    /// The change of view that it asked for, until it knows what became of it.
    pub(crate) doubt: Option<View>,
    /// The replicas that were taken in since it leads.
    pub(crate) joined: BTreeSet<usize>,
}

impl Led {
    /// Those of `members` that were there before it led.
    pub(crate) fn since(&self, members: &[usize]) -> Vec<usize> {
        members.iter().copied().filter(|member| !self.joined.contains(member)).collect()
    }
}

/// A process that holds a position, or believes so.
pub(crate) struct Sequencer {
    pub(crate) place: usize,
    pub(crate) incarnation: Incarnation,
    pub(crate) engine: Engine,
    pub(crate) leaves: Vec<Led>,
    /// Whom it takes for the holders of the positions next to its own, by place.
    pub(crate) links: BTreeMap<usize, Epoch>,
    /// It stands still until this event.
    pub(crate) still_until: u64,
    /// It knows that another one holds the position.
    pub(crate) over: bool,
    /// A planted fault: what was granted by parents before.
    pub(crate) old_grants: Vec<FromParent>,
}

impl Sequencer {
    /// Its leaf of a shard.
    pub(crate) fn leaf(&self, shard: usize) -> Option<&ShardLeader> {
        self.engine.leader(shard_id(shard))
    }

    /// How its leaves are.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.leaves.iter().filter_map(|led| self.leaf(led.shard)).map(ShardLeader::status)
    }

    /// The replicas in the views in force of a shard.
    pub(crate) fn in_force(&self, shard: usize) -> Vec<usize> {
        let views = self.leaf(shard).map(ShardLeader::view).into_iter();
        let views = views.chain(self.led(shard).and_then(|led| led.doubt.as_ref()));
        let members: BTreeSet<usize> = views.flat_map(|view| &view.members).map(|id| member_of(*id)).collect();
        members.into_iter().collect()
    }

    pub(crate) fn led(&self, shard: usize) -> Option<&Led> {
        self.leaves.iter().find(|led| led.shard == shard)
    }

    pub(crate) fn led_mut(&mut self, shard: usize) -> Option<&mut Led> {
        self.leaves.iter_mut().find(|led| led.shard == shard)
    }
}

/// Who is about to hold a position.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seat {
    /// Some process is to claim it.
    pub(crate) needs_claim: bool,
    /// Claimed, and not led yet.
    pub(crate) claimed: Option<Incarnation>,
}

impl World {
    /// The process that claimed this epoch.
    pub(crate) fn sequencer(&self, leaf: Epoch) -> Option<usize> {
        self.sequencers.iter().position(|sequencer| sequencer.incarnation.epoch == leaf)
    }

    /// The newest process of a position.
    pub(crate) fn leader(&self, place: usize) -> Option<usize> {
        self.sequencers.iter().rposition(|sequencer| sequencer.place == place)
    }

    /// Whether a newer process of its position leads.
    pub(crate) fn is_replaced(&self, at: usize) -> bool {
        self.leader(self.sequencers[at].place) != Some(at)
    }

    /// Whether some leaf of a process waits for the time that it is.
    pub(crate) fn is_due(&self, at: usize) -> bool {
        self.sequencers.get(at).and_then(|process| process.engine.next_deadline()).is_some_and(|due| due <= self.now)
    }

    /// The leaf of a shard in the newest process of its position.
    pub(crate) fn leaf(&self, shard: usize) -> Option<&ShardLeader> {
        self.sequencers[self.leader(self.shape.shards[shard].place)?].leaf(shard)
    }

    /// A process claims the position: from now on metadata does what that one wants and no other.
    pub(crate) fn claim(&mut self, place: usize) {
        self.metadata.epoch += 1;
        let epoch = Epoch(self.metadata.epoch);
        let incarnation = Incarnation { position: position_of(place), epoch, uuid: self.chooser.uuid() };
        self.metadata.holders[place] = Some(incarnation);
        self.seats[place] = Seat { needs_claim: false, claimed: Some(incarnation) };
    }

    /// The process that claimed the position starts with what metadata has.
    pub(crate) fn lead(&mut self, place: usize) -> Result<(), Violation> {
        let Some(incarnation) = self.seats[place].claimed.take() else { return Ok(()) };
        let of = self.shape.places[place].clone();
        let near: Vec<usize> = self.shape.next_to(place).collect();
        let holders = near.iter().filter_map(|other| self.metadata.holders[*other]);
        let shard = |shard: &usize| ShardConfig {
            shard: shard_id(*shard),
            view: self.metadata.views[*shard].clone(),
            min_view: if self.is_bug(Bug::NeededLogsLeftOut) { 1 } else { self.shape.shards[*shard].min_view },
            replicas: self.shape.shards[*shard].replicas.clone().map(replica_id).collect(),
        };
        let claimed = Claimed {
            shards: of.shards.iter().map(shard).collect(),
            neighbours: holders.map(|holder| (holder.position, holder.epoch)).collect(),
        };
        let config = PositionConfig {
            position: position_of(place),
            parent: of.parent.map(position_of),
            children: of.children.iter().copied().map(position_of).collect(),
            shards: claimed.shards.clone(),
            replica_timeout: self.kind.replica_timeout,
            numbers_per_epoch: self.epoch_limit(),
        };
        let links = near.iter().filter_map(|other| {
            let holder = &self.sequencers[self.leader(*other)?];
            Some((*other, holder.incarnation.epoch))
        });
        let process = Sequencer {
            place,
            incarnation,
            engine: Engine::new(Vec::new(), Some(config)),
            leaves: of.shards.iter().map(|shard| Led { shard: *shard, ..Led::default() }).collect(),
            links: links.collect(),
            still_until: 0,
            over: false,
            old_grants: Vec::new(),
        };
        self.sequencers.push(process);
        if self.sequencers.iter().filter(|process| process.place == place).count() > 2
            && let Some(oldest) = self.sequencers.iter().position(|process| process.place == place)
        {
            self.retire(oldest);
        }
        // Everybody next to it hears of it some time.
        let others = self.sequencers.iter().filter(|process| near.contains(&process.place));
        self.relink.extend(others.map(|process| (process.incarnation.epoch, place)));
        let at = self.sequencers.len() - 1;
        let up = self.shape.replicas_of(place).into_iter().filter(|at| self.machines[*at].up().is_some());
        self.replaced.extend(up);
        let now = self.now;
        self.at_position(at, |engine| engine.lead(now, incarnation, claimed))?;
        self.tell_reached(at)
    }

    /// The process of a position is gone.
    pub(crate) fn retire(&mut self, at: usize) {
        let gone = self.sequencers.remove(at).incarnation.epoch;
        self.reach.retain(|(of, _)| *of != gone);
        self.relink.retain(|(of, _)| *of != gone);
        self.net.drop_streams(|stream| match stream {
            Stream::ToCounter { leaf, .. } | Stream::FromCounter { leaf, .. } => leaf == gone,
            Stream::Up { to, .. } | Stream::Down { to, .. } => to == gone,
            _ => false,
        });
        // What it sent may still arrive, or a part of it.
        let sent: Vec<Stream> = self.net.streams().chain(self.net.lost()).collect();
        for stream in sent {
            if matches!(stream, Stream::Up { from, .. } | Stream::Down { from, .. } if from == gone) {
                self.in_flight(stream);
            }
        }
    }

    /// So many numbers of a color an epoch has. A limit this low must have room for all that is staged already, as the
    /// real one does: else no epoch is ever long enough.
    fn epoch_limit(&self) -> u32 {
        if self.kind.numbers_per_epoch == SeqNum::MAX_COUNT {
            return self.kind.numbers_per_epoch;
        }
        let staged: BTreeMap<_, _> = self.history.ledgers.iter().flat_map(|ledger| &ledger.staged).collect();
        let waiting = staged.iter().filter(|(token, _)| !self.history.tokens.contains_key(token));
        let records: u32 = waiting.map(|(_, written)| written.append.count()).sum();
        self.kind.numbers_per_epoch.max(records + 20)
    }

    /// A process hears that the position next to its own is held by another one, or that what it said is lost.
    pub(crate) fn relinked(&mut self, epoch: Epoch, place: usize) -> Result<(), Violation> {
        self.relink.remove(&(epoch, place));
        let (Some(at), Some(leader)) = (self.sequencer(epoch), self.leader(place)) else { return Ok(()) };
        let to = self.sequencers[leader].incarnation.epoch;
        let before = self.sequencers[at].links.insert(place, to);
        let stream = |to| self.link_stream(epoch, self.sequencers[at].place, to, place);
        if let Some(before) = before.filter(|before| *before != to) {
            // What is on its way to the old one may get there, or not.
            let stream = stream(before);
            self.in_flight(stream);
        } else {
            let stream = stream(to);
            self.net.found(stream);
        }
        self.neighbour_replaced(at, place)
    }

    fn neighbour_replaced(&mut self, at: usize, place: usize) -> Result<(), Violation> {
        self.at_position(at, |engine| engine.replaced(Peer::Position(position_of(place))))
    }

    /// The stream from one process to one of a position next to its own.
    fn link_stream(&self, from: Epoch, place: usize, to: Epoch, next: usize) -> Stream {
        if self.shape.places[place].parent == Some(next) { Stream::Up { from, to } } else { Stream::Down { from, to } }
    }

    /// All streams from a process to those next to it.
    pub(crate) fn links_of(&self, at: usize) -> impl Iterator<Item = Stream> {
        let Sequencer { place, incarnation, links, .. } = &self.sequencers[at];
        links.iter().map(|(next, to)| self.link_stream(incarnation.epoch, *place, *to, *next))
    }

    /// The sender of a stream between positions is told that some of it was lost; the other end may be, too.
    pub(crate) fn link_lost(&mut self, from: Epoch, to: Epoch) -> Result<(), Violation> {
        let (Some(sender), Some(receiver)) = (self.sequencer(from), self.sequencer(to)) else { return Ok(()) };
        let (sender_place, place) = (self.sequencers[sender].place, self.sequencers[receiver].place);
        if self.chooser.one_in(2) {
            self.relink.insert((to, sender_place));
        }
        // It sends to another one by now.
        if self.sequencers[sender].links.get(&place) != Some(&to) || self.is_bug(Bug::PositionLossNotTold) {
            return Ok(());
        }
        self.neighbour_replaced(sender, place)
    }
}
