//! The simulated cluster with its clients and readers, and the scheduler that runs one event at a time.
//!
//! Each process runs the production engine. The steps that a server takes together (draining the engine's queue,
//! flushing, starting a fence, polling for completions) are separate events here, in any order that the streams allow.

use std::collections::{BTreeMap, VecDeque};

use flexlog_engine::standby;
use flexlog_protocol::peer::Peer;
use flexlog_protocol::{Color, SeqNum, Time, View, ViewNumber, limits};
use flexlog_replica::ConnId;
use flexlog_storage_pm::Options;
use flexlog_tree_config::StoreState;

use crate::aiming::Aiming;
use crate::application::{Application, Snapshot};
use crate::bug::Bug;
use crate::catalog::Catalog;
use crate::client::{Client, Outside, Wish};
use crate::faults::Fault;
use crate::history::History;
use crate::initiator::Initiator;
use crate::invariants::{Checked, Violation, i10_recovery, i12_bounds};
use crate::jobs::{self, JobsTruth};
use crate::kind::Kind;
use crate::links::Links;
use crate::machine::{Machine, Member, OpenFailure, Storage, replica_id};
use crate::metadata::Metadata;
use crate::net::{Endpoint, Net, Packet, Stream};
use crate::nodes::{self, Nodes};
use crate::positions::Sequencer;
use crate::readers::Reader;
use crate::schedule::Chooser;
use crate::shape::{Shape, Shard, shard_id};
use crate::store::Engine;
use crate::transfers::Transfers;
use crate::{Config, Counts, Happened, Report, probes};

/// An upper bound on the bytes of an area before its segments.
const HEAD: u64 = 64 << 10;
/// The segment size in runs with small areas. As with the smallest real segment, an append may fill half of one.
const BULK_SEGMENT: u64 = 32 << 10;
/// How many of the last lines of a run's record are kept.
const LINES: usize = 200_000;

/// One event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Deliver(Stream),
    Flush(usize),
    TickLeaders(usize),
    TickMember(usize),
    /// A replica's engine handles its queued messages.
    Step(usize),
    /// A replica's engine has an empty queue: it starts a fence, and maintains its store.
    Idle(usize),
    FinishFence(usize),
    /// A disk answers a read.
    Read(usize),
    Work(usize),
    Open(usize),
    /// A process of a position starts.
    Start(usize),
    /// It learns from the metadata who holds its position.
    Told(usize),
    TickStandby(usize),
    /// A process learns the new address of the holder of the position at this place.
    Locate(Endpoint, usize),
    /// A link connects.
    Dial(Endpoint, Peer),
    /// It notices that its connection is silent.
    HangUp(Endpoint, Peer),
    /// A process whose store failed is restarted.
    Restart(usize),
    /// A member continues to scan its store for damage.
    Scrub(usize),
    PassTime,
    Client(usize),
    Reader(usize),
    Initiator(usize),
    Application(usize),
    /// The background jobs of a replica's process continue.
    Jobs(usize),
    /// A step of a color's move, or of a cut.
    Tool(usize),
    /// A step of a node's supervisor, or of a controller.
    Node(nodes::Step),
    Fault(Fault),
}

/// The client side of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Owner {
    Client(usize),
    Reader(usize),
    Initiator(usize),
    Application(usize),
    Tool(usize),
}

/// A predicate for the actions that must not happen now.
pub(crate) type Held = Box<dyn Fn(&World, Action) -> bool>;

/// The whole state of a run.
pub(crate) struct World {
    pub(crate) config: Config,
    pub(crate) kind: Kind,
    pub(crate) shape: Shape,
    pub(crate) chooser: Chooser,
    pub(crate) aiming: Aiming,
    pub(crate) now: Time,
    pub(crate) history: History,
    pub(crate) net: Net,
    pub(crate) storage: Storage,
    pub(crate) machines: Vec<Machine>,
    /// Empty unless this is a run of nodes.
    pub(crate) nodes: Nodes,
    pub(crate) metadata: Metadata,
    pub(crate) catalog: Option<Catalog>,
    pub(crate) sequencers: Vec<Sequencer>,
    /// The links of each running process.
    pub(crate) links: BTreeMap<Endpoint, Links>,
    pub(crate) clients: Vec<Client>,
    pub(crate) readers: Vec<Reader>,
    pub(crate) initiators: Vec<Initiator>,
    pub(crate) applications: Vec<Application>,
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) transfers: Transfers,
    /// `None` in a run without background jobs.
    pub(crate) jobs: Option<JobsTruth>,
    pub(crate) conns: BTreeMap<ConnId, Owner>,
    next_conn: u64,
    /// An injected failure of a medium has occurred, so the power fails before the next event.
    pub(crate) power_fails: bool,
    pub(crate) counts: Counts,
    pub(crate) faults: Vec<Happened>,
    /// The number of faults that were drawn, including skipped ones.
    pub(crate) drawn_faults: u32,
    pub(crate) lines: VecDeque<String>,
    options: Vec<(Action, u64)>,
    /// The actions that a scenario's script blocks.
    pub(crate) held: Vec<Held>,
    /// The most entries of colors and tags that an action may visit, while a script checks that.
    pub(crate) max_visits: Option<usize>,
    /// How often a learner was refused by chance. That goes on after the other faults have ended.
    pub(crate) refused_learners: u64,
}

impl World {
    pub(crate) fn new(seed: u64, config: Config) -> Self {
        let mut chooser = Chooser::new(seed);
        let mut kind = Kind::draw(&chooser, config);
        let script = config.scenario;
        script.into_iter().for_each(|script| script.set(&mut kind, config));
        probes::attach(&chooser, &kind);
        if kind.jobs {
            jobs::set_limits(chooser.stream("intervals of jobs"));
        }
        let shape = if let Some(script) = script {
            script.shape(&kind)
        } else if config.nodes {
            Shape::default()
        } else if config.tree && chooser.one_in(2) {
            if kind.is_serve { Shape::of_serve(&mut chooser, &kind) } else { Shape::draw(&mut chooser, &kind) }
        } else {
            Shape::one(config.members, &kind)
        };
        let segment_bytes = chooser.pick(&[8192, 16_384]);
        // Small enough to fill up at times, and larger in longer runs.
        let segments = chooser.pick(&[6, 8, 12, 64]) * (config.events / 3000).max(1);
        let segments = if script.is_some() { 512 } else { segments };
        // No client trims while a cluster of nodes converges, so its areas must not fill up.
        let segments = if config.nodes { segments.max(64) } else { segments };
        let mut options = Options {
            segment_bytes,
            limit_bytes: HEAD + segments * segment_bytes,
            cache_bytes: 0,
            high_mark: chooser.pick(&[10, 25, 50, 75]),
            ..Options::default()
        };
        if kind.small_areas {
            options.segment_bytes = BULK_SEGMENT;
            options.limit_bytes = limits::AREA_HEAD_BYTES + chooser.pick(&[3, 3, 4]) * BULK_SEGMENT;
        }
        if kind.many_files {
            options.segment_bytes = 8192;
            options.high_mark = 1;
        }
        if kind.full_stores {
            options.limit_bytes = limits::AREA_HEAD_BYTES + chooser.between(5, 8) * 8192;
            options.segment_bytes = 8192;
        }
        let tiered = kind.small_areas || kind.many_files || !kind.full_stores && !chooser.one_in(4);
        let small = tiered && chooser.one_in(4) && script.is_none() && !kind.small_areas && !config.nodes;
        // Enough for one append of any size, but not for all that clients may have open.
        let staged_limit = if chooser.one_in(3) { 5 * kind.payload.max(128) + 600 } else { u64::MAX };
        // As on a server, an area has space for the staged appends of all members.
        let staged_limit =
            if kind.small_areas { BULK_SEGMENT / 16 * 9 } else { staged_limit.min(options.limit_bytes / 10) };
        let ssd_limit = small.then_some(128 << 10);
        let storage = Storage { fences: kind.fences, options, has_ssd: tiered, ssd_limit, staged_limit };
        let machine = |member| Machine::new(member, shard_id(shape.shard_at(member)), storage);
        let replicas = shape.replicas();
        let machines = (0..replicas).map(machine).collect();
        let first =
            |shard: &Shard| View { number: ViewNumber(1), members: shard.members.clone().map(replica_id).collect() };
        let metadata = Metadata {
            epoch: 0,
            holders: vec![None; shape.places.len()],
            addresses: (0..shape.places.len()).map(|place| 2 * place).collect(),
            views: shape.shards.iter().map(first).collect(),
            stores: vec![StoreState::Fresh; replicas],
        };
        // A log that lost its end may keep a different variant of the records that a client sent under one token.
        let may_lie = kind.fixed && kind.faults.iter().all(|(fault, _)| *fault != Fault::LogLosesEnd);
        let clients: Vec<Client> = (0..chooser.between(1, 5).max(script.map_or(1, |_| 4)))
            .map(|_| Client::new(chooser.between(1, 8) as usize, kind.fixed && chooser.one_in(3) && may_lie))
            .collect();
        let readers = (0..chooser.between(1, 3)).map(|_| Reader::default()).collect();
        Self {
            config,
            jobs: kind.jobs.then(JobsTruth::default),
            kind,
            aiming: Aiming::new(chooser.stream("schedule of faults")),
            chooser,
            now: Time(0),
            history: History::new(&shape),
            net: Net::default(),
            storage,
            machines,
            nodes: Nodes::default(),
            metadata,
            catalog: None,
            sequencers: (0..2 * shape.places.len()).map(|at| Sequencer::new(at / 2, None)).collect(),
            links: BTreeMap::new(),
            clients,
            readers,
            initiators: Vec::new(),
            applications: Vec::new(),
            snapshots: Vec::new(),
            transfers: Transfers::default(),
            conns: BTreeMap::new(),
            next_conn: 0,
            shape,
            power_fails: false,
            counts: Counts::default(),
            faults: Vec::new(),
            drawn_faults: 0,
            lines: VecDeque::new(),
            options: Vec::new(),
            held: Vec::new(),
            max_visits: None,
            refused_learners: 0,
        }
    }

    /// Runs with faults, and then to the end without them.
    pub(crate) fn run(&mut self) -> Checked {
        if self.config.nodes {
            self.found_cluster()?;
        }
        if self.kind.is_serve {
            self.host_leaders();
        }
        for _ in 0..self.kind.initiators {
            let first = self.clients.len();
            self.clients.extend((0..self.shape.shards.len()).map(Client::led));
            self.initiators.push(Initiator::new((first..self.clients.len()).collect()));
        }
        (0..self.kind.applications).for_each(|_| self.add_application());
        match self.config.scenario {
            Some(scenario) => scenario.play(self)?,
            None => {
                self.delay_spare_replicas();
                while self.history.event < self.kind.events {
                    self.step()?;
                    self.replace_dead_clients();
                }
            }
        }
        self.finale()?;
        if self.config.nodes {
            nodes::rollback::play(self.chooser.stream("rollback"), self.config.bug)?;
        }
        Ok(())
    }

    /// Has some replicas outside the first views start late, so that they have much to copy.
    fn delay_spare_replicas(&mut self) {
        for at in 0..self.machines.len() {
            if !self.history.of(at).view.contains(&at) && !self.chooser.one_in(4) {
                self.machines[at].down_until = self.chooser.below(12_000);
            }
        }
    }

    fn replace_dead_clients(&mut self) {
        for client in self.clients.iter_mut().filter(|client| !client.alive) {
            *client = client.successor();
        }
    }

    pub(crate) fn report(&self, violation: Option<Violation>) -> Report {
        Report {
            trace: self.chooser.trace(),
            events: self.history.event,
            acknowledged: self.history.acknowledged,
            counts: Counts { refusals: self.clients.iter().map(|client| client.refusals).sum(), ..self.counts },
            faults: self.faults.clone(),
            marks: self.aiming.marks.keys().copied().collect(),
            parameters: format!("{:?}, limits: {:?}", self.kind, probes::drawn_limits()),
            violation,
            last_events: self.lines.iter().cloned().collect(),
        }
    }

    pub(crate) fn is_bug(&self, bug: Bug) -> bool {
        self.config.bug == Some(bug)
    }

    /// Adds a line to the run's record, if it has one.
    pub(crate) fn record(&mut self, line: impl FnOnce() -> String) {
        if self.config.record {
            let line = line();
            self.chooser.note_text(&line);
            if self.lines.len() >= LINES {
                self.lines.pop_front();
            }
            self.lines.push_back(line);
        }
    }

    pub(crate) fn step(&mut self) -> Checked {
        if self.config.faults
            && let Some(fault) = self.take_due_fault()
        {
            return self.act(Action::Fault(fault));
        }
        let mut options = std::mem::take(&mut self.options);
        options.clear();
        self.inner_options(&mut options);
        self.leader_options(&mut options, 6, 4);
        self.scrub_options(&mut options);
        // An eager cluster does more in each step, so more time passes.
        options.push((Action::PassTime, 3 + self.kind.eagerness * self.kind.time_weight));
        let load = self.kind.load;
        let acts = |at: &usize| self.clients[*at].alive && !self.clients[*at].is_led;
        options.extend((0..self.clients.len()).filter(acts).map(|at| (Action::Client(at), load.clients)));
        options.extend(self.living_applications().map(|at| (Action::Application(at), load.applications)));
        options.extend((0..self.initiators.len()).map(|at| (Action::Initiator(at), 4)));
        options.extend(
            (0..self.readers.len())
                .filter(|at| !self.readers[*at].auditor)
                .map(|at| (Action::Reader(at), load.readers)),
        );
        if self.kind.jobs {
            let runs = |at: &usize| self.member(*at).is_some() && self.machines[*at].still_until <= self.history.event;
            options.extend((0..self.machines.len()).filter(runs).map(|at| (Action::Jobs(at), 3)));
        }
        if self.kind.transfers {
            self.tool_options(&mut options);
        }
        if self.has_broken_store() {
            options.push((Action::Fault(Fault::PowerCut), 1));
        }
        self.leave_held(&mut options);
        let action = match self.chooser.weighted(&options).unwrap_or(Action::PassTime) {
            Action::PassTime => self.due_before_time_passes(&options).unwrap_or(Action::PassTime),
            action => action,
        };
        let result = self.act_eagerly(action, &options);
        self.options = options;
        result
    }

    /// Executes `first`, and then some of the routine actions among `options`. Listing the options costs as much as an
    /// action, and a cluster that gets no more turns than its users completes few of their requests.
    pub(crate) fn act_eagerly(&mut self, first: Action, options: &[(Action, u64)]) -> Checked {
        let crashes = self.counts.crashes;
        self.act(first)?;
        if self.kind.eagerness == 0 || matches!(first, Action::Node(_)) || self.nodes.is_degraded() {
            return Ok(());
        }
        let (before, after) = options.split_at(self.chooser.index(options.len()));
        for &(action, _) in after.iter().chain(before) {
            while self.is_routine_and_ready(action) && self.chooser.below(4) < self.kind.eagerness {
                if self.counts.crashes != crashes || self.config.faults && self.aiming.due(self.history.event).is_some()
                {
                    return Ok(());
                }
                self.act(action)?;
                if !matches!(action, Action::Deliver(_)) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether an action that was possible is still so, and can follow any other.
    fn is_routine_and_ready(&self, action: Action) -> bool {
        let is_ready = match action {
            Action::Deliver(stream) => self.net.packets(stream).next().is_some(),
            Action::Flush(at) => self.leads(at) && self.sequencers[at].is_stirred,
            Action::Idle(_) | Action::Step(_) | Action::Work(_) => true,
            Action::FinishFence(at) => self.member(at).is_some_and(|member| member.fence().is_some()),
            Action::Read(at) => self.member(at).is_some_and(|member| !member.reads.is_empty()),
            _ => false,
        };
        is_ready && !self.is_held(action)
    }

    /// Removes the actions that a scenario's script blocks.
    pub(crate) fn leave_held(&self, options: &mut Vec<(Action, u64)>) {
        if !self.held.is_empty() {
            options.retain(|(action, _)| !self.is_held(*action));
        }
    }

    pub(crate) fn is_held(&self, action: Action) -> bool {
        self.held.iter().any(|held| held(self, action))
    }

    /// Adds the actions that the cluster takes by itself.
    pub(crate) fn inner_options(&self, options: &mut Vec<(Action, u64)>) {
        let event = self.history.event;
        // A request to a replica that is down is lost.
        let takes = |stream: &Stream| match *stream {
            Stream::Request { member, .. } => self.machines[member].still_until <= event,
            _ => stream.receiver().is_none_or(|endpoint| self.runs(endpoint)),
        };
        options.extend(self.net.ready(event).filter(takes).map(|stream| (Action::Deliver(stream), 6)));
        self.link_options(options);
        self.standby_options(options);
        self.node_options(options);
        let away = self.net.away_until > event;
        for (at, machine) in self.machines.iter().enumerate() {
            if machine.still_until > event {
                continue;
            }
            let is_wanted =
                || !self.config.nodes || machine.candidate.is_none_or(|candidate| self.may_start(candidate));
            if machine.up().is_none() && machine.down_until <= event && !away && is_wanted() {
                options.push((Action::Open(at), 6));
            }
            self.member_options(at, options);
        }
        self.remove_delayed(options);
    }

    /// Adds the flushes and ticks of leaders, with these weights. They need no input.
    pub(crate) fn leader_options(&self, options: &mut Vec<(Action, u64)>, flush: u64, tick: u64) {
        // A leader that shares a replica's engine is flushed and ticked with the replica.
        for at in self.leading().filter(|at| self.sequencers[*at].member.is_none()) {
            options.push((Action::Flush(at), if self.sequencers[at].is_stirred { flush } else { 1 }));
            options.extend(self.is_due(at).then_some((Action::TickLeaders(at), tick)));
        }
    }

    /// Executes one event.
    pub(crate) fn act(&mut self, action: Action) -> Checked {
        self.set_clocks();
        self.history.event += 1;
        let event = self.history.event;
        self.record(|| format!("{event:6} {action:?}"));
        if self.begins_slowly(action) {
            return Ok(());
        }
        match action {
            Action::Deliver(stream) => self.deliver(stream)?,
            Action::Flush(at) => self.check_bounds().and_then(|()| self.flush(at))?,
            Action::TickLeaders(at) => self.at_position(at, Engine::tick)?,
            Action::TickMember(at) => self.at_member(at, Engine::tick)?,
            Action::Step(at) => self.run_member(at)?,
            Action::Idle(at) => self.idle(at)?,
            Action::FinishFence(at) => self.finish_fence(at)?,
            Action::Read(at) => self.read(at)?,
            Action::Work(at) => self.work(at)?,
            Action::Open(at) => self.open_step(at)?,
            Action::Start(at) if self.config.nodes => self.start(at, self.is_only_candidate(at))?,
            Action::Start(at) => self.start(at, !self.kind.standbys)?,
            Action::Told(at) => self.tell_holder(at)?,
            Action::TickStandby(at) => self.drive_standby(at, standby::Input::Tick)?,
            Action::Locate(endpoint, place) => self.locate(endpoint, place)?,
            Action::Dial(endpoint, peer) => self.dial(endpoint, peer)?,
            Action::HangUp(endpoint, peer) => self.hang_up(endpoint, peer)?,
            Action::Restart(at) => self.end_one(at, true)?,
            Action::Scrub(at) => self.scrub(at)?,
            Action::PassTime => self.now = self.now.after(self.chooser.between(1, 20_000)),
            Action::Client(at) => self.client_acts(at, false),
            Action::Reader(at) => {
                let wish = self.reader(at, Reader::act);
                self.grant(Owner::Reader(at), wish);
            }
            Action::Initiator(at) => {
                self.initiator_acts(at);
                if !self.initiators[at].is_steady {
                    self.sweeper_acts()?;
                }
            }
            Action::Application(at) => self.application_acts(at)?,
            Action::Jobs(at) => self.run_jobs(at)?,
            Action::Tool(at) => self.tool_acts(at)?,
            Action::Node(step) => self.node_step(step)?,
            Action::Fault(fault) => self.fault(fault)?,
        }
        for machine in self.machines.iter_mut().filter(|machine| machine.up().is_some()) {
            machine.commit_file.sync_if_due(self.now);
        }
        crate::invariants::i27_idle_colors_cost_nothing::visits_at_most(self.max_visits, action)?;
        self.follow_marks(action);
        if std::mem::take(&mut self.power_fails) {
            self.power_cut();
        }
        Ok(())
    }

    /// Splits the world into the clients' environment and the clients.
    pub(crate) fn users(&mut self) -> (Outside<'_>, &mut [Client], &mut [Reader], &mut [Initiator]) {
        let Self { chooser, history, net, shape, kind, .. } = self;
        let Kind { payload, conditions, load, jobs: has_keys, .. } = *kind;
        let is_bulk = kind.small_areas || kind.many_files || kind.full_stores;
        let outside = Outside { chooser, history, net, shape, payload, is_bulk, has_keys, conditions, load };
        (outside, &mut self.clients, &mut self.readers, &mut self.initiators)
    }

    pub(crate) fn outside(&mut self) -> Outside<'_> {
        self.users().0
    }

    /// Runs `act` on a reader.
    pub(crate) fn reader<T>(&mut self, at: usize, act: impl FnOnce(&mut Reader, &mut Outside<'_>) -> T) -> T {
        let (mut outside, _, readers, _) = self.users();
        act(&mut readers[at], &mut outside)
    }

    pub(crate) fn client_acts(&mut self, at: usize, only_retry: bool) {
        let (mut outside, clients, ..) = self.users();
        let wish = if only_retry { clients[at].retry_all(&mut outside) } else { clients[at].act(&mut outside) };
        self.grant(Owner::Client(at), wish);
    }

    pub(crate) fn initiator_acts(&mut self, at: usize) {
        let (mut outside, clients, _, initiators) = self.users();
        let (client, wish) = initiators[at].act(clients, &mut outside);
        self.grant(client.map_or(Owner::Initiator(at), Owner::Client), wish);
    }

    fn grant(&mut self, owner: Owner, wish: Wish) {
        match wish {
            Wish::Connect => _ = self.connect(owner),
            Wish::Disconnect => self.disconnect_all(|of| of == owner),
            Wish::Nothing => {}
        }
    }

    pub(crate) fn connect(&mut self, owner: Owner) -> ConnId {
        self.next_conn += 1;
        let conn = ConnId(self.next_conn);
        self.conns.insert(conn, owner);
        match owner {
            Owner::Client(at) => self.clients[at].conn = Some(conn),
            Owner::Reader(at) => self.readers[at].conn = Some(conn),
            Owner::Initiator(at) => self.initiators[at].conn = Some(conn),
            Owner::Application(_) | Owner::Tool(_) => {}
        }
        conn
    }

    /// Breaks a connection. Each member receives a prefix of its requests, and then the disconnection.
    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        for member in 0..self.machines.len() {
            // Most replicas of a run of nodes are retired.
            if self.config.nodes && self.member(member).is_none() {
                continue;
            }
            let stream = Stream::Request { conn, member };
            self.cut_anywhere(stream);
            self.net.push(stream, Packet::Disconnected);
        }
        self.net.drop_streams(|stream| matches!(stream, Stream::Answer { conn: of, .. } if of == conn));
        self.forget_connection(conn);
    }

    pub(crate) fn forget_connection(&mut self, conn: ConnId) {
        match self.conns.remove(&conn) {
            Some(Owner::Client(at)) => self.clients[at].disconnected(),
            Some(Owner::Reader(at)) => self.readers[at].disconnected(),
            Some(Owner::Initiator(at)) => self.initiators[at].conn = None,
            Some(Owner::Application(at)) => {
                let told = !self.is_bug(Bug::LostConnectionNotTold);
                self.applications[at].disconnected(conn, told);
            }
            Some(Owner::Tool(at)) => self.transfers.tools[at] = None,
            None => {}
        }
    }

    /// Breaks the connections of the matching owners.
    pub(crate) fn disconnect_all(&mut self, these: impl Fn(Owner) -> bool) {
        let conns: Vec<ConnId> = self.conns.iter().filter(|(_, owner)| these(**owner)).map(|(conn, _)| *conn).collect();
        conns.into_iter().for_each(|conn| self.disconnect(conn));
    }

    fn open_step(&mut self, at: usize) -> Checked {
        let nonce = self.chooser.uuid();
        let believing = self.is_bug(Bug::OlderImage);
        let machine = &mut self.machines[at];
        let candidate = machine.candidate;
        match machine.open_step(&mut self.metadata, nonce, believing) {
            Ok(None) => Ok(()),
            Ok(Some((store, recovered))) => {
                self.machines[at].lost.clear();
                i10_recovery::recovered(&mut self.history, at, &recovered, &store)?;
                let position = candidate.map(|candidate| self.position_config(self.sequencers[candidate].place));
                self.machines[at].has_fast_path = self.kind.fast_path;
                let started = self.machines[at].start(store, recovered, position, self.config.bug);
                started.map_err(|why| i10_recovery::opening(at, &why))?;
                self.note_calls(at)?;
                if let Some(member) = self.machines[at].up_mut() {
                    member.observed_mut().postpones_checkpoints = self.config.faults && self.kind.rare_checkpoints;
                    member.damage.read = self.history.event;
                    i10_recovery::reads_back(&self.history, at, member.store())?;
                }
                self.opened_with_rot(at);
                self.reset_connections(at);
                self.comes_up(at);
                if self.config.faults && self.chooser.one_in(2) {
                    self.read_at_once(at);
                    self.start_recent_clone()?;
                }
                match candidate {
                    Some(candidate) if self.config.nodes => self.store_opened(candidate),
                    Some(candidate) => self.start_standby(candidate, false),
                    None => Ok(()),
                }
            }
            Err(OpenFailure::Refused(_))
                if self.config.nodes && candidate.is_some_and(|candidate| self.nodes.note_refusal(candidate)) =>
            {
                Ok(())
            }
            Err(OpenFailure::Refused(_)) if machine.aside.is_some() => {
                machine.swap_out_image();
                self.counts.refused_images += 1;
                Ok(())
            }
            // The operator restores the lost bytes from a copy.
            Err(OpenFailure::Store(_)) if !machine.lost.is_empty() => {
                machine.lost.drain(..).for_each(|(at, bytes)| machine.media.damage(at, &bytes));
                self.history.ledgers[at].short = None;
                Ok(())
            }
            Err(_) if machine.armed => {
                self.power_fails = true;
                Ok(())
            }
            Err(OpenFailure::Store(_)) if self.undo_rot_of_staged(at) => Ok(()),
            Err(OpenFailure::Refused(why) | OpenFailure::Store(why)) => Err(i10_recovery::opening(at, &why)),
        }
    }

    /// Checks every bounded count (I12).
    pub(crate) fn check_bounds(&self) -> Checked {
        i12_bounds::queues(self.net.longest)?;
        for (at, machine) in self.machines.iter().enumerate() {
            if let Some(member) = machine.up() {
                i12_bounds::member(at, &member.replica().summary())?;
            }
        }
        self.all_statuses().try_for_each(|status| i12_bounds::leader(&status))
    }

    pub(crate) fn member(&self, at: usize) -> Option<&Member> {
        self.machines[at].up()
    }

    /// How far `color` is settled at a member.
    pub(crate) fn stable(&self, at: usize, color: Color) -> SeqNum {
        self.member(at).map_or(SeqNum::MIN, |member| member.replica().stable(color))
    }

    /// Whether a running member's medium has failed.
    pub(crate) fn has_broken_store(&self) -> bool {
        self.machines.iter().filter_map(Machine::up).any(|member| member.store_failure.is_some())
    }
}
