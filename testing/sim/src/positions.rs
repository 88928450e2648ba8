//! The candidates for positions. Each runs the production engine and standby machine, which reads and claims in the
//! metadata, and starts and stops the engine's leadership.
//!
//! A position has two addresses; in a run of [nodes](crate::nodes) it has one for each server that was ever its
//! candidate. A process that was replaced continues until it learns of that, and its neighbours send to it until they
//! do.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_engine::standby::{CandidateConfig, Input, Output, Standby, has_dropped_replica};
use flexlog_engine::{Claimed, PositionConfig, ShardConfig};
use flexlog_protocol::peer::{FromParent, Peer};
use flexlog_protocol::{Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, Time, Token, View};
use flexlog_sequencer::{ShardLeader, Status};
use flexlog_tree_config::Holder;
use uuid::Uuid;

use crate::bug::Bug;
use crate::invariants::Violation;
use crate::machine::{member_of, replica_id};
use crate::net::{Endpoint, Packet, Stream};
use crate::shape::{position_of, shard_id};
use crate::store::Engine;
use crate::world::{Action, World};

/// How long a holder may be silent, in microseconds.
const DETECT_MICROS: u64 = 30_000;

/// What the invariants track of a shard's leader.
#[derive(Default)]
pub(crate) struct Led {
    pub(crate) shard: usize,
    /// Numbers that it has requested and not assigned, by color.
    pub(crate) outstanding: BTreeMap<Color, u64>,
    /// The tokens that it has numbered, and the last of its entries that was checked.
    pub(crate) numbered: BTreeSet<Token>,
    pub(crate) seen: Lsn,
    /// The view that it has requested, until it learns the outcome.
    pub(crate) doubt: Option<View>,
    /// The replicas that joined under this leader.
    pub(crate) joined: BTreeSet<usize>,
}

impl Led {
    /// Those of `members` that were in the view before this leader.
    pub(crate) fn since(&self, members: &[usize]) -> Vec<usize> {
        members.iter().copied().filter(|member| !self.joined.contains(member)).collect()
    }
}

/// An address of a position, and the process there. Without nodes, those of a place have the indexes `2 * place` and
/// `2 * place + 1`, and those in replicas' processes follow.
pub(crate) struct Sequencer {
    pub(crate) place: usize,
    /// The replica whose engine and links it shares, as in `serve`.
    pub(crate) member: Option<usize>,
    /// The incarnation in which it last led.
    pub(crate) incarnation: Incarnation,
    /// Unused if it shares a replica's; see [`World::engine`].
    engine: Engine,
    /// The replicas whose reports are enough for its leaders.
    pub(crate) anchors: Vec<ReplicaId>,
    /// The replicas that it keeps out of their view.
    pub(crate) drained: BTreeSet<ReplicaId>,
    /// `None` while no process runs.
    standby: Option<Standby>,
    /// The last holder that the metadata reported to it.
    told: Option<Incarnation>,
    numbers_per_epoch: u32,
    /// When its leaders next look for absent members.
    probe_at: Time,
    pub(crate) shards: Vec<Led>,
    /// Whether its engine has had an input since its last flush.
    pub(crate) is_stirred: bool,
    /// It stays down, or paused, until these events.
    pub(crate) down_until: u64,
    pub(crate) still_until: u64,
    /// For a planted bug: the grants of earlier parents.
    pub(crate) old_grants: Vec<FromParent>,
}

impl Sequencer {
    /// An address without a process.
    pub(crate) fn new(place: usize, member: Option<usize>) -> Self {
        Self {
            place,
            member,
            drained: BTreeSet::new(),
            incarnation: Incarnation { position: position_of(place), epoch: Epoch(0), uuid: Uuid::nil() },
            engine: Engine::new(Vec::new(), None),
            anchors: Vec::new(),
            standby: None,
            told: None,
            numbers_per_epoch: 0,
            probe_at: Time(0),
            shards: Vec::new(),
            is_stirred: true,
            down_until: 0,
            still_until: 0,
            old_grants: Vec::new(),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.standby.is_some()
    }

    /// Whether its last claim succeeded, and it knows of no later one.
    pub(crate) fn holds(&self) -> bool {
        self.standby.as_ref().and_then(Standby::holds).is_some()
    }

    pub(crate) fn led(&self, shard: usize) -> Option<&Led> {
        self.shards.iter().find(|led| led.shard == shard)
    }

    pub(crate) fn led_mut(&mut self, shard: usize) -> Option<&mut Led> {
        self.shards.iter_mut().find(|led| led.shard == shard)
    }
}

impl World {
    /// Gives each replica a candidate for its shard's position, which shares its process.
    pub(crate) fn host_leaders(&mut self) {
        for shard in &self.shape.shards {
            self.metadata.addresses[shard.place] = self.sequencers.len();
            for &member in &shard.replicas {
                let at = self.sequencers.len();
                self.sequencers.push(Sequencer::new(shard.place, Some(member)));
                self.machines[member].candidate = Some(at);
                self.net.sites.insert(Endpoint::Position(at), Endpoint::Replica(member).site());
            }
        }
    }

    /// Whether a position's candidates share the processes of replicas.
    fn is_hosted(&self, place: usize) -> bool {
        self.sequencers[self.metadata.addresses[place]].member.is_some()
    }

    fn candidates(&self, place: usize) -> impl Iterator<Item = usize> {
        let is_candidate = move |it: &Sequencer| it.place == place && it.member.is_some() == self.is_hosted(place);
        (0..self.sequencers.len()).filter(move |at| is_candidate(&self.sequencers[*at]))
    }

    /// The endpoint of the process that last claimed a position.
    pub(crate) fn address(&self, place: usize) -> Endpoint {
        self.endpoint_of(self.metadata.addresses[place])
    }

    /// The engine of a position's process, which may be that of a replica.
    pub(crate) fn engine(&self, at: usize) -> &Engine {
        let process = &self.sequencers[at];
        process.member.and_then(|member| self.member(member)).map_or(&process.engine, |member| &member.engine)
    }

    pub(crate) fn engine_mut(&mut self, at: usize) -> &mut Engine {
        let process = &mut self.sequencers[at];
        match process.member.and_then(|member| self.machines[member].up_mut()) {
            Some(member) => &mut member.engine,
            None => &mut process.engine,
        }
    }

    /// The endpoint whose links a position's process uses.
    pub(crate) fn endpoint_of(&self, at: usize) -> Endpoint {
        self.sequencers[at].member.map_or(Endpoint::Position(at), Endpoint::Replica)
    }

    /// Whether a process leads its position, or believes so.
    pub(crate) fn leads(&self, at: usize) -> bool {
        self.engine(at).sequencer().is_some()
    }

    pub(crate) fn leader_at(&self, at: usize, shard: usize) -> Option<&ShardLeader> {
        self.engine(at).leader(shard_id(shard))
    }

    /// The statuses of a process's shard leaders.
    pub(crate) fn statuses(&self, at: usize) -> impl Iterator<Item = Status> {
        self.sequencers[at].shards.iter().filter_map(move |led| self.leader_at(at, led.shard)).map(ShardLeader::status)
    }

    /// The statuses of all shard leaders, deposed or not.
    pub(crate) fn all_statuses(&self) -> impl Iterator<Item = Status> {
        (0..self.sequencers.len()).flat_map(|at| self.statuses(at))
    }

    /// The member whose report is enough for a leader, if it has one.
    pub(crate) fn anchor(&self, at: usize, shard: usize) -> Option<usize> {
        let Sequencer { member, anchors, .. } = &self.sequencers[at];
        let own = member.filter(|member| self.machines[*member].has_fast_path);
        own.into_iter().chain(anchors.iter().copied().map(member_of)).find(|it| self.history.home(*it) == shard)
    }

    /// The members of a leader's view, and of the view that it has requested.
    pub(crate) fn in_force(&self, at: usize, shard: usize) -> Vec<usize> {
        let views = self.leader_at(at, shard).map(ShardLeader::view).into_iter();
        let views = views.chain(self.sequencers[at].led(shard).and_then(|led| led.doubt.as_ref()));
        let members: BTreeSet<usize> = views.flat_map(|view| &view.members).map(|id| member_of(*id)).collect();
        members.into_iter().collect()
    }

    /// The process that leads a position in the newest epoch.
    pub(crate) fn holder(&self, place: usize) -> Option<usize> {
        let leading = (0..self.sequencers.len()).filter(|at| self.sequencers[*at].place == place && self.leads(*at));
        leading.max_by_key(|at| self.sequencers[*at].incarnation.epoch)
    }

    /// The processes that lead and run.
    pub(crate) fn leading(&self) -> impl Iterator<Item = usize> {
        (0..self.sequencers.len()).filter(|at| self.leads(*at) && self.runs(Endpoint::Position(*at)))
    }

    /// Whether the deadline of a process's engine has passed.
    pub(crate) fn is_due(&self, at: usize) -> bool {
        self.engine(at).next_deadline().is_some_and(|due| due <= self.now)
    }

    /// The leader of a shard at the holder of its position.
    pub(crate) fn leader(&self, shard: usize) -> Option<&ShardLeader> {
        self.leader_at(self.holder(self.shape.shards[shard].place)?, shard)
    }

    /// Adds the starts of candidates, and the inputs of their standby machines.
    pub(crate) fn standby_options(&self, options: &mut Vec<(Action, u64)>) {
        let has_metadata = self.net.away_until <= self.history.event;
        for (at, process) in self.sequencers.iter().enumerate() {
            let is_wanted = if self.config.nodes {
                // A replica's server starts when its store is open.
                process.member.is_none() && self.may_start(at)
            } else {
                !self.is_hosted(process.place)
                    && (at % 2 == 0 || self.kind.standbys)
                    && process.down_until <= self.history.event
            };
            let deadline = process.standby.as_ref().and_then(Standby::next_deadline);
            let runs = process.is_running() && self.runs(Endpoint::Position(at));
            let follows = runs && self.net.follows_metadata(Endpoint::Position(at), self.history.event);
            let may = [
                (Action::Start(at), 4, has_metadata && is_wanted && process.standby.is_none()),
                (Action::Told(at), 1, follows && process.told != self.metadata.holders[process.place]),
                (Action::TickStandby(at), 4, runs && deadline.is_some_and(|due| due <= self.now)),
            ];
            options.extend(may.into_iter().filter(|(.., may)| *may).map(|(action, weight, _)| (action, weight)));
        }
    }

    /// Starts a process at an address, replacing any that runs there. `is_alone`: it claims the position from any
    /// holder.
    pub(crate) fn start(&mut self, at: usize, is_alone: bool) -> Result<(), Violation> {
        self.stop(at);
        let place = self.sequencers[at].place;
        self.start_links(Endpoint::Position(at), self.shape.next_to(place).collect::<Vec<_>>());
        (self.sequencers[at].engine, self.sequencers[at].anchors) = self.position_engine(place);
        self.start_standby(at, is_alone)
    }

    pub(crate) fn position_config(&self, place: usize) -> PositionConfig {
        PositionConfig {
            position: position_of(place),
            parent: self.shape.places[place].parent.map(position_of),
            children: self.children(place),
            shards: self.claimed(place).shards,
            replica_timeout: self.kind.replica_timeout,
            numbers_per_epoch: self.numbers_per_epoch(),
        }
    }

    fn numbers_per_epoch(&self) -> u32 {
        self.kind.numbers_per_epoch.max(self.waiting_records() + 20)
    }

    /// The children that the metadata has for a position.
    fn children(&self, place: usize) -> Vec<Position> {
        if self.config.nodes {
            return self.nodes.tree.children(position_of(place)).map(|child| child.position).collect();
        }
        self.shape.places[place].children.iter().copied().map(position_of).collect()
    }

    /// Starts the standby machine of a process whose engine and links run.
    pub(crate) fn start_standby(&mut self, at: usize, is_alone: bool) -> Result<(), Violation> {
        let uuid = self.links[&self.endpoint_of(at)].process;
        let numbers_per_epoch = self.numbers_per_epoch();
        let address = at.to_string();
        let is_first = if self.config.nodes {
            self.is_first_candidate(at)
        } else {
            self.candidates(self.sequencers[at].place).next() == Some(at)
        };
        let candidate = CandidateConfig { uuid, address, is_first, is_alone, detect_micros: DETECT_MICROS };
        let process = &mut self.sequencers[at];
        process.incarnation.uuid = uuid;
        process.numbers_per_epoch = numbers_per_epoch;
        process.standby = Some(Standby::new(candidate, self.chooser.draw()));
        self.tell_holder(at)
    }

    /// Ends the process at an address.
    pub(crate) fn stop(&mut self, at: usize) {
        self.sequencers[at] = Sequencer::new(self.sequencers[at].place, self.sequencers[at].member);
        self.end_links(Endpoint::Position(at));
    }

    /// Ends the process that last claimed a position.
    pub(crate) fn position_dies(&mut self, place: usize) {
        let at = self.metadata.addresses[place];
        if let Some(member) = self.sequencers[at].member {
            // Its replica may have the only whole log.
            if !self.is_short() {
                self.counts.crashes += 1;
                self.cut_power(member);
                self.lose_process(member);
            }
            return;
        }
        self.stop(at);
        // This may or may not be long enough for a standby to take over.
        if self.kind.standbys && self.config.faults && self.chooser.one_in(2) {
            self.sequencers[at].down_until = self.history.event + self.chooser.below(800);
        }
    }

    /// Makes a process at another address claim a position, while its holder keeps running.
    pub(crate) fn supplant(&mut self, place: usize) -> Result<(), Violation> {
        if self.is_hosted(place) {
            let candidates: Vec<usize> = self.candidates(place).collect();
            let at = self.chooser.pick(&candidates);
            return self.drive_standby(at, Input::TakeOver);
        }
        self.start(self.metadata.addresses[place] ^ 1, true)
    }

    /// Reports the current holder of its position to a process.
    pub(crate) fn tell_holder(&mut self, at: usize) -> Result<(), Violation> {
        let place = self.sequencers[at].place;
        self.sequencers[at].told = self.metadata.holders[place];
        self.drive_standby(at, Input::Told(self.metadata.holder(place)))
    }

    /// Gives the standby machine an input, and carries out its outputs.
    pub(crate) fn drive_standby(&mut self, at: usize, input: Input) -> Result<(), Violation> {
        if let Input::Read(Some(holder)) = &input
            && self.config.nodes
            && !self.is_bug(Bug::ClaimsOnOwnEvidence)
        {
            self.ask_witnesses(at, holder);
        }
        if self.config.nodes && matches!(input, Input::Told(_)) {
            let is_reserve = self.is_reserve(at);
            if let Some(standby) = &mut self.sequencers[at].standby {
                standby.set_reserve(is_reserve);
            }
        }
        let outputs = self.sequencers[at].standby.as_mut().map(|standby| standby.handle(self.now, input));
        self.on_standby_outputs(at, outputs.unwrap_or_default())
    }

    /// Vouches for a holder that a witness reaches, if the standby has never reached it or has a dropped replica.
    fn ask_witnesses(&mut self, at: usize, holder: &Holder) {
        let Some(standby) = &self.sequencers[at].standby else { return };
        let is_unheard = standby.unheard_holder() == Some(holder);
        let is_in_doubt = standby.stands_by() && has_dropped_replica(&self.nodes.tree, &self.nodes.address_of(at));
        let Some(to) = holder.address.parse().ok().filter(|to: &usize| self.sequencers[*to].holds()) else { return };
        if (is_unheard || is_in_doubt)
            && self.has_witness(at, to)
            && let Some(standby) = &mut self.sequencers[at].standby
        {
            if is_unheard {
                standby.vouch(self.now, holder.epoch);
            } else {
                standby.vouch_since(self.now, holder.epoch, self.now);
            }
        }
    }

    /// Has a node's holder look for absent members, at most once in each timeout.
    fn probe_members(&mut self, at: usize) -> Result<(), Violation> {
        let now = self.now;
        if !(self.config.nodes || self.kind.is_serve) || now < self.sequencers[at].probe_at {
            return Ok(());
        }
        self.sequencers[at].probe_at = now.after(self.kind.replica_timeout);
        self.at_position(at, |engine| engine.probe_members(now))
    }

    fn on_standby_outputs(&mut self, at: usize, outputs: Vec<Output>) -> Result<(), Violation> {
        for output in outputs {
            match output {
                Output::Beat { epoch, address } => {
                    let to = address.parse().ok().filter(|to: &usize| self.sequencers[*to].holds());
                    if let Some(to) = to.filter(|to| self.answers(Endpoint::Position(at), Endpoint::Position(*to))) {
                        self.probe_members(to)?;
                        self.drive_standby(at, Input::Answered(epoch))?;
                    } else if self.kind.fast_path && self.chooser.one_in(8) {
                        // The holder may have ended, or a firewall may refuse connections to it.
                        let outputs = self.sequencers[at].standby.as_mut().map(|it| it.holder_is_down(epoch));
                        self.on_standby_outputs(at, outputs.unwrap_or_default())?;
                    }
                }
                // The shards to lead are read from the metadata.
                Output::Read | Output::Claim(_) | Output::Lead(_) => {
                    let process = self.sequencers[at].incarnation.uuid;
                    self.push(Stream::ToMetadata { at, shard: None }, Packet::FromStandby(process, output));
                }
                Output::Depose => {
                    self.sequencers[at].drained.clear();
                    self.replace_cores(at, Engine::depose)?;
                }
                Output::StandBy => {}
            }
        }
        Ok(())
    }

    /// Executes a standby machine's request to the metadata, even if its process has ended. The answer may be lost.
    pub(crate) fn standby_asks(&mut self, at: usize, uuid: Uuid, asked: Output) -> Result<(), Violation> {
        let place = self.sequencers[at].place;
        let lives = self.sequencers[at].incarnation.uuid == uuid;
        let answer = match asked {
            Output::Lead(epoch) => return if lives { self.lead(at, epoch) } else { Ok(()) },
            Output::Claim(from) if self.config.nodes => {
                self.claim_in_records(at, from, uuid)?.map_or(Input::Lost, Input::Claimed)
            }
            Output::Claim(from) => {
                let epoch = self.metadata.claim(place, at, from, uuid);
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

    /// The state that the holder of a position reads after its claim.
    fn claimed(&self, place: usize) -> Claimed {
        if self.config.nodes {
            return Claimed::by(&self.nodes.tree, position_of(place));
        }
        let shard = |shard: &usize| ShardConfig {
            shard: shard_id(*shard),
            view: self.metadata.views[*shard].clone(),
            min_view: if self.is_bug(Bug::NeededLogsLeftOut) { 1 } else { self.shape.shards[*shard].min_view },
            replicas: self.shape.shards[*shard].replicas.iter().copied().map(replica_id).collect(),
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
        // Like the real limit, a low one must cover everything that is already staged, or no epoch would be long
        // enough.
        if process.numbers_per_epoch < self.waiting_records() + 10 {
            return self.start(at, true);
        }
        let (now, place, claimed) = (self.now, process.place, self.claimed(process.place));
        let is_kept = self.leads(at) && self.is_bug(Bug::LeadsAgainInTheSameEpoch);
        let incarnation = if is_kept { process.incarnation } else { Incarnation { epoch, ..process.incarnation } };
        claimed.shards.iter().for_each(|led| self.reach_replicas(at, &led.replicas));
        self.counts.takeovers += u64::from(at % 2 == 1 && !self.config.nodes);
        let process = &mut self.sequencers[at];
        process.incarnation = incarnation;
        process.shards =
            self.shape.places[place].shards.iter().map(|at| Led { shard: *at, ..Led::default() }).collect();
        let children = self.children(place);
        self.replace_cores(at, |engine| {
            engine.set_children(children);
            engine.lead(now, incarnation, claimed);
        })?;
        if self.config.nodes { self.server_leads(at) } else { Ok(()) }
    }

    /// Connects a position's process to these replicas, except to its own.
    pub(crate) fn reach_replicas(&mut self, at: usize, replicas: &[ReplicaId]) {
        let own = self.sequencers[at].member.map(replica_id);
        for replica in replicas.iter().filter(|replica| Some(**replica) != own) {
            self.reach(self.endpoint_of(at), Peer::Replica(*replica));
        }
    }

    /// Replaces a position's cores, and drops the messages between the old ones.
    fn replace_cores(&mut self, at: usize, tell: impl FnOnce(&mut Engine)) -> Result<(), Violation> {
        self.net.drop_streams(
            |stream| matches!(stream, Stream::ToSequencer { at: of, .. } | Stream::FromSequencer { at: of, .. } if of == at),
        );
        self.at_position(at, tell)
    }

    /// The number of staged records without a number, in runs with short epochs.
    fn waiting_records(&self) -> u32 {
        if self.kind.numbers_per_epoch == SeqNum::MAX_COUNT {
            return 0;
        }
        let staged: BTreeMap<_, _> = self.history.ledgers.iter().flat_map(|ledger| &ledger.staged).collect();
        let waiting = staged.iter().filter(|(token, _)| !self.history.tokens.contains_key(token));
        waiting.map(|(_, written)| written.append.count()).sum()
    }
}
