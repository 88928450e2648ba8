//! The processes that may hold a position: each runs the engine and the standby machine of a node, which reads and claims in
//! the metadata, and has the engine lead and stop leading.
//!
//! A position has two addresses. A process that was replaced goes on until it hears of that, and its neighbours send to it
//! until they do.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_engine::standby::{CandidateConfig, Input, Output, Standby};
use flexlog_engine::{Claimed, PositionConfig, ShardConfig};
use flexlog_protocol::peer::{FromParent, Peer};
use flexlog_protocol::{Color, Epoch, Incarnation, Lsn, SeqNum, Token, View};
use flexlog_sequencer::{ShardLeader, Status};
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::Violation;
use crate::machine::{member_of, replica_id};
use crate::net::{Node, Packet, Stream};
use crate::shape::{position_of, shard_id};
use crate::store::Engine;
use crate::world::{Action, World};

/// How long a holder may be silent, in microseconds.
const DETECT_MICROS: u64 = 30_000;

/// What is noted about the leader of a shard.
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

/// An address of a position, and the process there. Those of a place are at twice its index, and one more.
pub(crate) struct Sequencer {
    pub(crate) place: usize,
    /// As which it led last.
    pub(crate) incarnation: Incarnation,
    pub(crate) engine: Engine,
    /// `None` while no process runs.
    standby: Option<Standby>,
    /// The holder that the metadata told it of last.
    told: Option<Incarnation>,
    numbers_per_epoch: u32,
    pub(crate) shards: Vec<Led>,
    /// It is not started, or stands still, until this event.
    pub(crate) down_until: u64,
    pub(crate) still_until: u64,
    /// A planted fault: what was granted by parents before.
    pub(crate) old_grants: Vec<FromParent>,
}

impl Sequencer {
    /// An address without a process.
    pub(crate) fn new(place: usize) -> Self {
        Self {
            place,
            incarnation: Incarnation { position: position_of(place), epoch: Epoch(0), uuid: Uuid::nil() },
            engine: Engine::new(Vec::new(), None),
            standby: None,
            told: None,
            numbers_per_epoch: 0,
            shards: Vec::new(),
            down_until: 0,
            still_until: 0,
            old_grants: Vec::new(),
        }
    }

    /// Whether it holds the position, or believes so.
    pub(crate) fn leads(&self) -> bool {
        self.engine.sequencer().is_some()
    }

    pub(crate) fn leader(&self, shard: usize) -> Option<&ShardLeader> {
        self.engine.leader(shard_id(shard))
    }

    /// How its leaders are.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.shards.iter().filter_map(|led| self.leader(led.shard)).map(ShardLeader::status)
    }

    /// The replicas in the views in force of a shard.
    pub(crate) fn in_force(&self, shard: usize) -> Vec<usize> {
        let views = self.leader(shard).map(ShardLeader::view).into_iter();
        let views = views.chain(self.led(shard).and_then(|led| led.doubt.as_ref()));
        let members: BTreeSet<usize> = views.flat_map(|view| &view.members).map(|id| member_of(*id)).collect();
        members.into_iter().collect()
    }

    pub(crate) fn led(&self, shard: usize) -> Option<&Led> {
        self.shards.iter().find(|led| led.shard == shard)
    }

    pub(crate) fn led_mut(&mut self, shard: usize) -> Option<&mut Led> {
        self.shards.iter_mut().find(|led| led.shard == shard)
    }
}

impl World {
    /// The process that leads a position in the newest epoch.
    pub(crate) fn holder(&self, place: usize) -> Option<usize> {
        let leading = (2 * place..2 * place + 2).filter(|at| self.sequencers[*at].leads());
        leading.max_by_key(|at| self.sequencers[*at].incarnation.epoch)
    }

    /// The processes that lead and run.
    pub(crate) fn leading(&self) -> impl Iterator<Item = usize> {
        (0..self.sequencers.len()).filter(|at| self.sequencers[*at].leads() && self.runs(Node::Position(*at)))
    }

    /// Whether some leader of a process waits for the time that it is.
    pub(crate) fn is_due(&self, at: usize) -> bool {
        self.sequencers[at].engine.next_deadline().is_some_and(|due| due <= self.now)
    }

    /// The leader of a shard at the holder of its position.
    pub(crate) fn leader(&self, shard: usize) -> Option<&ShardLeader> {
        self.sequencers[self.holder(self.shape.shards[shard].place)?].leader(shard)
    }

    /// What the processes of positions have to do besides leading.
    pub(crate) fn standby_options(&self, options: &mut Vec<(Action, u64)>) {
        let has_metadata = self.net.away_until <= self.history.event;
        for (at, process) in self.sequencers.iter().enumerate() {
            let is_wanted = (at % 2 == 0 || self.kind.standbys) && process.down_until <= self.history.event;
            let deadline = process.standby.as_ref().and_then(Standby::next_deadline);
            let runs = self.runs(Node::Position(at));
            let follows = runs && self.net.follows_metadata(Node::Position(at), self.history.event);
            let may = [
                (Action::Start(at), 4, has_metadata && is_wanted && process.standby.is_none()),
                (Action::Told(at), 1, follows && process.told != self.metadata.holders[process.place]),
                (Action::TickStandby(at), 4, runs && deadline.is_some_and(|due| due <= self.now)),
            ];
            options.extend(may.into_iter().filter(|(.., may)| *may).map(|(action, weight, _)| (action, weight)));
        }
    }

    /// A process starts at an address, in place of the one there. `is_alone`: it claims the position from any holder.
    pub(crate) fn start(&mut self, at: usize, is_alone: bool) -> Result<(), Violation> {
        self.stop(at);
        let place = self.sequencers[at].place;
        let uuid = self.start_links(Node::Position(at), self.shape.next_to(place).collect::<Vec<_>>());
        let of = &self.shape.places[place];
        let numbers_per_epoch = self.kind.numbers_per_epoch.max(self.waiting_records() + 20);
        let config = PositionConfig {
            position: position_of(place),
            parent: of.parent.map(position_of),
            children: of.children.iter().copied().map(position_of).collect(),
            shards: self.claimed(place).shards,
            replica_timeout: self.kind.replica_timeout,
            numbers_per_epoch,
        };
        let (address, is_first) = (at.to_string(), at.is_multiple_of(2));
        let candidate = CandidateConfig { uuid, address, is_first, is_alone, detect_micros: DETECT_MICROS };
        let process = &mut self.sequencers[at];
        (process.incarnation.uuid, process.numbers_per_epoch) = (uuid, numbers_per_epoch);
        process.engine = Engine::new(Vec::new(), Some(config));
        process.standby = Some(Standby::new(candidate, self.chooser.draw()));
        self.tell_holder(at)
    }

    /// The process at an address is gone.
    pub(crate) fn stop(&mut self, at: usize) {
        self.sequencers[at] = Sequencer::new(self.sequencers[at].place);
        self.end_links(Node::Position(at));
    }

    /// The process that claimed a position last is gone.
    pub(crate) fn position_dies(&mut self, place: usize) {
        let at = self.metadata.addresses[place];
        self.stop(at);
        // Long enough for a standby to take over, or not.
        if self.kind.standbys && self.config.faults && self.chooser.one_in(2) {
            self.sequencers[at].down_until = self.history.event + self.chooser.below(800);
        }
    }

    /// A process at the other address claims a position; the one that holds it lives on.
    pub(crate) fn supplant(&mut self, place: usize) -> Result<(), Violation> {
        self.start(self.metadata.addresses[place] ^ 1, true)
    }

    /// A process hears from the metadata who holds its position.
    pub(crate) fn tell_holder(&mut self, at: usize) -> Result<(), Violation> {
        let place = self.sequencers[at].place;
        self.sequencers[at].told = self.metadata.holders[place];
        self.drive_standby(at, Input::Told(self.metadata.holder(place)))
    }

    /// Gives the standby machine an input, and carries out its outputs.
    pub(crate) fn drive_standby(&mut self, at: usize, input: Input) -> Result<(), Violation> {
        let Some(standby) = &mut self.sequencers[at].standby else { return Ok(()) };
        for output in standby.handle(self.now, input) {
            match output {
                Output::Beat { epoch, address } => {
                    let holds = |to: &usize| self.sequencers[*to].standby.as_ref().and_then(Standby::holds).is_some();
                    let to = address.parse().ok().filter(holds);
                    if to.is_some_and(|to| self.answers(Node::Position(at), Node::Position(to))) {
                        self.drive_standby(at, Input::Answered(epoch))?;
                    }
                }
                // The shards to lead are read from the metadata.
                Output::Read | Output::Claim(_) | Output::Lead(_) => {
                    let process = self.sequencers[at].incarnation.uuid;
                    self.push(Stream::ToMetadata { at, shard: None }, Packet::FromStandby(process, output));
                }
                Output::Depose => self.replace_cores(at, Engine::depose)?,
                Output::StandBy => {}
            }
        }
        Ok(())
    }

    /// The metadata does what a standby machine wants, whose process may be gone. Its answer may be lost.
    pub(crate) fn standby_asks(&mut self, at: usize, uuid: Uuid, asked: Output) -> Result<(), Violation> {
        let place = self.sequencers[at].place;
        let lives = self.sequencers[at].incarnation.uuid == uuid;
        let answer = match asked {
            Output::Lead(epoch) => return if lives { self.lead(at, epoch) } else { Ok(()) },
            Output::Claim(from) => {
                let epoch = self.metadata.claim(at, from, uuid);
                if let Some(catalog) = self.catalog.as_ref().filter(|_| epoch.is_some()) {
                    assert_eq!(
                        catalog.claim(place, from, uuid)?,
                        epoch,
                        "the model and the records give the same epochs"
                    );
                }
                epoch.map_or(Input::Lost, Input::Claimed)
            }
            _ => Input::Read(self.metadata.holder(place)),
        };
        if lives {
            let answer = if self.config.faults && self.chooser.one_in(16) { Input::Away } else { answer };
            self.push(Stream::FromMetadata { at, shard: None }, Packet::ToStandby(answer));
        }
        Ok(())
    }

    /// What the metadata has for the holder of a position.
    fn claimed(&self, place: usize) -> Claimed {
        let shard = |shard: &usize| ShardConfig {
            shard: shard_id(*shard),
            view: self.metadata.views[*shard].clone(),
            min_view: if self.is_bug(Bug::NeededLogsLeftOut) { 1 } else { self.shape.shards[*shard].min_view },
            replicas: self.shape.shards[*shard].replicas.clone().map(replica_id).collect(),
        };
        let holders = self.shape.next_to(place).filter_map(|other| self.metadata.holders[other]);
        Claimed {
            shards: self.shape.places[place].shards.iter().filter(|at| self.has_shard(**at)).map(shard).collect(),
            neighbours: holders.map(|holder| (holder.position, holder.epoch)).collect(),
        }
    }

    /// Starts the cores after a claim.
    fn lead(&mut self, at: usize, epoch: Epoch) -> Result<(), Violation> {
        let process = &self.sequencers[at];
        if process.standby.as_ref().and_then(Standby::holds) != Some(epoch) {
            return Ok(());
        }
        // A limit this low must have room for all that is staged already, as the real one does: else no epoch is long enough.
        if process.numbers_per_epoch < self.waiting_records() + 10 {
            return self.start(at, true);
        }
        let (now, place, claimed) = (self.now, process.place, self.claimed(process.place));
        let is_kept = process.leads() && self.is_bug(Bug::LeadsAgainInTheSameEpoch);
        let incarnation = if is_kept { process.incarnation } else { Incarnation { epoch, ..process.incarnation } };
        for replica in claimed.shards.iter().flat_map(|led| &led.replicas) {
            let stream = self.chooser.uuid();
            self.links.entry(Node::Position(at)).and_modify(|links| links.reach(Peer::Replica(*replica), stream));
        }
        self.counts.takeovers += u64::from(at % 2 == 1);
        let process = &mut self.sequencers[at];
        process.incarnation = incarnation;
        process.shards =
            self.shape.places[place].shards.iter().map(|at| Led { shard: *at, ..Led::default() }).collect();
        self.replace_cores(at, |engine| engine.lead(now, incarnation, claimed))
    }

    /// What the cores before were about to tell each other is not for the next ones.
    fn replace_cores(&mut self, at: usize, tell: impl FnOnce(&mut Engine)) -> Result<(), Violation> {
        self.net.drop_streams(
            |stream| matches!(stream, Stream::ToSequencer { at: of, .. } | Stream::FromSequencer { at: of, .. } if of == at),
        );
        self.at_position(at, tell)
    }

    /// Records that are staged and have no number, where epochs are short.
    fn waiting_records(&self) -> u32 {
        if self.kind.numbers_per_epoch == SeqNum::MAX_COUNT {
            return 0;
        }
        let staged: BTreeMap<_, _> = self.history.ledgers.iter().flat_map(|ledger| &ledger.staged).collect();
        let waiting = staged.iter().filter(|(token, _)| !self.history.tokens.contains_key(token));
        waiting.map(|(_, written)| written.append.count()).sum()
    }
}
