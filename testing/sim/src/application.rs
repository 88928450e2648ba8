//! Applications: users of the client's own core, with a connection to each replica that it wants. They append, each
//! with a timeout of its own, and follow a color. What the core tells them is held against what is settled.

mod instances;

use std::collections::BTreeMap;

use flexlog_client::core::{AppendFailure, Core, Delivery, Job, NodeId, Outcomes, SILENCE_MICROS, Wanted, open_cost};
use flexlog_protocol::api::{Answer, AppendRefusal, ColorInfo, Failure, Request, RequestId, ShardInfo, delivered_cost};
use flexlog_protocol::{Color, Condition, Record, SeqNum, Time, Token};
use flexlog_replica::ConnId;

pub(crate) use self::instances::Snapshot;
use crate::bug::Bug;
use crate::client::{draw_condition, draw_records};
use crate::history::History;
use crate::invariants::{Checked, liveness, outcomes};
use crate::machine::member_of;
use crate::net::{Packet, Stream};
use crate::readers;
use crate::releases::CONN;
use crate::shape::{shard_id, shard_of};
use crate::world::{Owner, World};

/// How long an append may take, in microseconds. The last is longer than the end of a run waits.
const TIMEOUTS: [u64; 3] = [30_000, 500_000, 200_000_000];
/// The most appends that an application has under way.
const MAX_OPEN: usize = 6;
/// How many seconds an application may need, once the faults are over.
const ROUNDS: usize = 120;
/// One in so many answers is the last thing that its application hears.
const DEATHS: u64 = 400;
/// Bytes that a subscription may be sent ahead.
const WINDOW: u64 = 1500;
/// The address of a node's gateway. Any running replica answers in its place.
const GATEWAY: &str = "gateway";

/// An append that an application wants, under whatever tokens the core sends it.
#[derive(Clone, Debug)]
pub(crate) struct Submitted {
    /// The application that submitted it, and its index there.
    pub(crate) origin: (usize, usize),
    /// The application that gets the outcome: a clone, if that has inherited it in flight.
    pub(crate) instance: usize,
    /// It was in flight when a snapshot was taken.
    pub(crate) is_in_snapshot: bool,
    pub(crate) color: Color,
    pub(crate) shard: usize,
    /// The first begins with what tells it from the application's other appends.
    pub(crate) records: Vec<Record>,
    condition: Option<Condition>,
    pub(crate) tokens: Vec<Token>,
    /// Those of them that a member has answered with `NotStored`.
    pub(crate) not_stored: Vec<Token>,
    /// It was sent to a replica that was not in the view at that time.
    pub(crate) is_sent_outside_view: bool,
    pub(crate) outcome: Option<Result<SeqNum, AppendFailure>>,
}

/// What becomes of the writes to a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Socket {
    Open,
    /// The peer does not know it. The next write is lost, and causes a reset.
    Inherited,
    Reset,
    /// All writes are lost.
    Silent,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    /// Since this time.
    Frozen(Time),
    Vanished,
}

#[derive(Clone)]
struct Connection {
    socket: Socket,
    conn: ConnId,
    member: usize,
    /// When something came over it last.
    heard: Time,
}

/// See the module.
#[derive(Clone)]
pub(crate) struct Application {
    state: State,
    /// The application that it descends from, or itself once it has a snapshot.
    family: Option<usize>,
    /// How far its monotonic clock and its wall clock are behind, in microseconds.
    lag: u64,
    wall_lag: u64,
    /// Answers that arrived while it was frozen.
    unread: Vec<(ConnId, Answer)>,
    core: Core<usize, (), ()>,
    connections: BTreeMap<NodeId, Connection>,
    /// One for all of its appends, as with a client.
    timeout: u64,
    submitted: Vec<Submitted>,
    /// Its subscription, the color, and the first number that has not come.
    follows: Option<(RequestId, Color, SeqNum)>,
}

impl Application {
    fn clock(&self, now: Time) -> Time {
        Time(now.0 - self.lag)
    }

    /// Nobody waits for its appends or its subscription any more.
    fn abandon(&mut self, history: &mut History) {
        self.follows = None;
        for one in self.submitted.iter_mut().filter(|one| one.outcome.is_none()) {
            one.tokens.iter().for_each(|token| history.gives_up(*token));
            one.outcome = Some(Err(AppendFailure::Deadline));
        }
    }

    fn open(&self) -> impl Iterator<Item = &Submitted> {
        self.submitted.iter().filter(|one| one.outcome.is_none())
    }

    /// A connection is gone. `told`: the core hears of that.
    pub(crate) fn disconnected(&mut self, conn: ConnId, told: bool) {
        let Some((&node, _)) = self.connections.iter().find(|(_, connection)| connection.conn == conn) else { return };
        self.connections.remove(&node);
        if told {
            self.core.disconnected(node);
        }
    }

    fn submit(&mut self, nth: usize, now: Time, micros: u64) {
        self.core.set_wall_time(Time(now.0 - self.wall_lag));
        let deadline = self.clock(now).after(micros);
        let Submitted { color, shard, records, condition, .. } = &self.submitted[nth];
        let job = Job { color: *color, records: records.clone(), condition: condition.clone(), deadline, waiter: nth };
        self.core.submit(shard_id(*shard), job);
    }

    fn sends(&mut self, request: &Request, history: &mut History) {
        let Request::Append(request) = request else { return };
        let view = &history.shards[shard_of(request.shard)].view;
        let is_outside_view = request.members.iter().any(|id| !view.contains(&member_of(*id)));
        for append in &request.appends {
            history.sends(append);
            let Some(one) = self.submitted.iter_mut().rfind(|one| one.records[0] == append.records()[0]) else {
                continue;
            };
            one.is_sent_outside_view |= is_outside_view;
            if !one.tokens.contains(&append.token()) {
                // The one before is of a session that is over.
                one.tokens.iter().for_each(|token| history.gives_up(*token));
                history.sent.entry(append.token()).and_modify(|sent| {
                    sent.is_resent |= !one.tokens.is_empty() || self.family.is_some();
                    sent.instances.insert(one.instance);
                });
                one.tokens.push(append.token());
            }
        }
    }

    fn takes(&mut self, delivery: Delivery, history: &mut History) -> Checked {
        let Some((id, color, next)) = &mut self.follows else { return Ok(()) };
        match delivery {
            Delivery::Records { records, upto, .. } => {
                let records = records.to_records();
                for (number, record) in &records {
                    readers::shown(history, *color, None, *number, record)?;
                }
                let numbers: Vec<SeqNum> = records.iter().map(|(number, _)| *number).collect();
                outcomes::followed(history, *color, *next..upto, &numbers)?;
                *next = upto.max(*next);
                self.core.consumed(*id, records.iter().map(|(_, record)| delivered_cost(record)).sum());
            }
            Delivery::Trimmed(point) => *next = point.above().max(*next),
            Delivery::Failed(_) => self.follows = None,
        }
        Ok(())
    }
}

impl World {
    /// A client that has looked up all colors.
    fn new_core(&mut self) -> Core<usize, (), ()> {
        let replicas = (0..self.machines.len()).map(|member| member.to_string());
        let seeds: Vec<String> = if self.config.nodes { vec![GATEWAY.to_owned()] } else { replicas.collect() };
        let seed = self.chooser.uuid();
        // Some clients are gateways, which prefer the member in their own process.
        let local = usize::from(seed.as_bytes()[15]) % (4 * self.machines.len());
        let local = Vec::from_iter((local < self.machines.len()).then(|| local.to_string()));
        let mut core = Core::new(seed, &seeds).with_local_addresses(local);
        self.shape.colors.iter().for_each(|(color, _)| core.learn(NodeId::HOME, &self.color_info(*color)));
        core
    }

    pub(crate) fn add_application(&mut self) {
        let core = self.new_core();
        self.applications.push(Application {
            state: State::Running,
            family: None,
            lag: 0,
            wall_lag: 0,
            unread: Vec::new(),
            core,
            connections: BTreeMap::new(),
            timeout: self.chooser.pick(&TIMEOUTS),
            submitted: Vec::new(),
            follows: None,
        });
    }

    /// Every application looks up a new color.
    pub(crate) fn applications_learn(&mut self, color: Color) {
        let info = self.color_info(color);
        let saved = self.snapshots.iter_mut().map(|snapshot| &mut snapshot.application);
        self.applications.iter_mut().chain(saved).for_each(|application| application.core.learn(NodeId::HOME, &info));
    }

    /// Where a color is. A replica's address is its index.
    fn color_info(&self, color: Color) -> ColorInfo {
        let shard = |shard: &usize| {
            let view = self.metadata.views[*shard].clone();
            let addresses = view.members.iter().map(|id| member_of(*id).to_string()).collect();
            ShardInfo { shard: shard_id(*shard), view, addresses }
        };
        let known = self.shape.colors.iter().chain(&self.shape.retired);
        let shards = known.filter(|(of, _)| *of == color).flat_map(|(_, shards)| shards);
        let shards = shards.map(shard).collect();
        ColorInfo { color, name: color.0.to_string(), shards, owner: String::new(), retention: Default::default() }
    }

    /// What a node answers without its engine.
    pub(crate) fn answered_by_node(&self, request: &Request) -> Option<Answer> {
        match *request {
            Request::Ping { id } => Some(Answer::Pong { id, holder: false }),
            // Applications take the new id of a color themselves.
            Request::Locate { id, .. } => Some(Answer::Aux { id, value: None }),
            Request::Lookup { id, .. } if self.net.away_until > self.history.event => {
                Some(Answer::failed(id, Failure::Metadata("it is away".to_owned())))
            }
            Request::Lookup { id, ref name, .. } => {
                Some(Answer::Color { id, info: self.color_info(Color(name.parse().ok()?)) })
            }
            _ => None,
        }
    }

    /// An application does one thing of its choice.
    pub(crate) fn application_acts(&mut self, at: usize) -> Checked {
        if self.kind.clones {
            self.runtime_acts(at)?;
        }
        if self.applications[at].state != State::Running {
            return Ok(());
        }
        let (color, member) = self.outside().color_and_replica();
        if self.applications[at].follows.is_none() && self.chooser.one_in(8) {
            let shards: Vec<_> = self.color_info(color).shards.iter().map(|info| info.shard).collect();
            let application = &mut self.applications[at];
            let id = application.core.subscribe(&Wanted::all(color, SeqNum::MIN), &shards, WINDOW, ());
            application.follows = Some((id, color, SeqNum::MIN));
        } else if self.applications[at].open().count() < MAX_OPEN && self.chooser.one_in(2) {
            for _ in 0..self.chooser.pick(&[1, 1, 2, 4]) {
                self.application_appends(at, color, self.history.home(member), self.applications[at].timeout);
            }
        }
        self.application_waits(at)
    }

    fn application_appends(&mut self, at: usize, color: Color, shard: usize, micros: u64) {
        let nth = self.applications[at].submitted.len();
        let (Ok(first), Some(more)) = (Record::new(format!("{at}:{nth}")), draw_records(&mut self.outside())) else {
            return;
        };
        let mut records: Vec<Record> = [first].into_iter().chain(more.into_iter().skip(1)).collect();
        let condition = draw_condition(color, &mut records, &mut self.outside());
        self.application_submits(at, (color, shard), records, condition, micros);
    }

    /// The first record must differ from those of the application's other appends.
    pub(crate) fn application_submits(
        &mut self,
        at: usize,
        (color, shard): (Color, usize),
        records: Vec<Record>,
        condition: Option<Condition>,
        micros: u64,
    ) {
        let nth = self.applications[at].submitted.len();
        let mut submitted = Submitted {
            origin: (at, nth),
            instance: at,
            is_in_snapshot: false,
            color,
            shard,
            records,
            condition,
            tokens: Vec::new(),
            not_stored: Vec::new(),
            is_sent_outside_view: false,
            outcome: None,
        };
        if self.kind.clones {
            self.vary_among_twins(&mut submitted);
        }
        let application = &mut self.applications[at];
        if application.core.has_room(shard_id(submitted.shard), open_cost(&submitted.records)) {
            application.submitted.push(submitted);
            application.submit(nth, self.now, micros);
        }
    }

    /// Does for a core what the client's shell does: tells it the time, drops silent connections, and makes those that
    /// it wants.
    pub(crate) fn application_waits(&mut self, at: usize) -> Checked {
        if self.applications[at].state != State::Running {
            return Ok(());
        }
        let gateway = (0..self.machines.len()).find(|member| self.member(*member).is_some());
        let resolve = |address: &str| if address == GATEWAY { gateway } else { address.parse().ok() };
        let application = &mut self.applications[at];
        let now = application.clock(self.now);
        if application.core.next_deadline().is_some_and(|due| due <= now) {
            application.core.tick(now);
        }
        let silent = application.core.take_silent();
        let wanted = application.core.wanted_nodes().filter_map(|(node, address)| Some((node, resolve(address)?)));
        let wanted: BTreeMap<NodeId, usize> = wanted.collect();
        let is_over = |(node, connection): &(&NodeId, &Connection)| {
            connection.socket == Socket::Reset
                || !wanted.contains_key(node)
                || silent.contains(node) && connection.heard.after(SILENCE_MICROS) <= now
        };
        let over: Vec<ConnId> = application.connections.iter().filter(is_over).map(|(_, over)| over.conn).collect();
        over.into_iter().for_each(|conn| self.disconnect(conn));
        for (node, member) in wanted {
            if self.applications[at].connections.contains_key(&node) {
                continue;
            }
            if self.member(member).is_some() {
                let conn = self.connect(Owner::Application(at));
                self.applications[at]
                    .connections
                    .insert(node, Connection { socket: Socket::Open, conn, member, heard: now });
                self.applications[at].core.connected(node);
            } else {
                self.applications[at].core.unreachable(node);
            }
        }
        self.application_goes_on(at)
    }

    /// Applies the planted bugs that misread an answer.
    fn misread(&self, answer: &mut Answer) {
        use Answer::{AppendRefused, Appended, NotStored};
        match (self.config.bug, &mut *answer) {
            (Some(Bug::OneAnswerIsEnough), Appended(appended)) => appended.settled = true,
            (
                Some(Bug::ExpiredTakenForNotStored),
                &mut AppendRefused { token, member, why: AppendRefusal::SessionExpired },
            ) => *answer = NotStored { token, member },
            _ => {}
        }
    }

    pub(crate) fn application_hears(&mut self, at: usize, conn: ConnId, mut answer: Answer) -> Checked {
        self.misread(&mut answer);
        let application = &mut self.applications[at];
        match application.state {
            State::Running => {}
            State::Frozen(_) => {
                application.unread.push((conn, answer));
                return Ok(());
            }
            State::Vanished => return Ok(()),
        }
        if let Answer::NotStored { token, .. } = &answer {
            let open = application.submitted.iter_mut().filter(|one| one.outcome.is_none());
            open.filter(|one| one.tokens.contains(token)).for_each(|one| one.not_stored.push(*token));
        }
        let now = application.clock(self.now);
        if let Some((node, connection)) = application.connections.iter_mut().find(|(_, of)| of.conn == conn) {
            connection.heard = now;
            application.core.answer(now, *node, answer);
        }
        if self.config.faults && self.chooser.one_in(DEATHS) {
            self.application_dies(at);
        }
        self.application_goes_on(at)
    }

    /// Its process is gone, and another one takes its place that knows nothing of what was open.
    fn application_dies(&mut self, at: usize) {
        self.disconnect_all(|owner| owner == Owner::Application(at));
        let core = self.new_core();
        let application = &mut self.applications[at];
        application.core = core;
        application.abandon(&mut self.history);
    }

    /// Sends what the core has to send, and looks at what it has finished.
    pub(crate) fn application_goes_on(&mut self, at: usize) -> Checked {
        let (application, history) = (&mut self.applications[at], &mut self.history);
        let (mut woken, mut requests, mut done) = (Vec::new(), Vec::new(), Outcomes::default());
        application.core.take_woken(&mut woken);
        for node in woken {
            let now = application.clock(self.now);
            let Some(connection) = application.connections.get_mut(&node) else { continue };
            application.core.take_requests(now, node, &mut requests);
            if connection.socket == Socket::Inherited && !requests.is_empty() {
                connection.socket = Socket::Reset;
            }
            let Connection { socket, conn, member, .. } = *connection;
            for request in requests.drain(..) {
                application.sends(&request, history);
                if socket == Socket::Open {
                    self.net.push(Stream::Request { conn, member }, Packet::Request(request));
                }
            }
        }
        application.core.take_stopped(&mut Vec::new());
        application.core.take_outcomes(&mut done);
        for (nth, outcome) in done.appends {
            let is_unknown = outcome.as_ref().is_err_and(AppendFailure::is_outcome_unknown);
            if outcome.is_err() {
                application.submitted[nth].tokens.iter().for_each(|token| history.gives_up(*token));
            }
            if is_unknown && self.config.bug == Some(Bug::RepeatsWhatIsUnknown) {
                application.submit(nth, self.now, TIMEOUTS[2]);
                continue;
            }
            self.counts.outcomes += 1;
            self.counts.resent += u64::from(outcome.is_ok() && !application.submitted[nth].not_stored.is_empty());
            application.submitted[nth].outcome = Some(outcome);
            outcomes::told(history, &application.submitted[nth])?;
        }
        done.deliveries.into_iter().try_for_each(|((), delivery)| application.takes(delivery, history))
    }

    /// Has a member close the latest session of some application.
    pub(crate) fn end_session(&mut self) -> Checked {
        let living: Vec<usize> = self.living_applications().collect();
        let Some(&at) = living.get(self.chooser.index(living.len())) else { return Ok(()) };
        let latest = self.applications[at].submitted.iter().rev().find_map(|one| one.tokens.last());
        let Some(&Token { shard, session, .. }) = latest else { return Ok(()) };
        let member = self.chooser.pick(&self.history.shards[shard_of(shard)].view);
        self.at_member(member, |engine| engine.request(CONN, Request::CloseSession { shard, session }))
    }

    /// Applications lose their connections to a replica.
    pub(crate) fn reset_connections(&mut self, member: usize) {
        let all = self.applications.iter().flat_map(|application| application.connections.values());
        let conns: Vec<ConnId> = all.filter(|of| of.member == member).map(|of| of.conn).collect();
        conns.into_iter().for_each(|conn| self.disconnect(conn));
    }

    /// With the faults over, each application gets an append into every color, and reads on to the end of the one that
    /// it follows.
    pub(crate) fn finish_applications(&mut self) -> Checked {
        if self.applications.is_empty() {
            return Ok(());
        }
        if self.kind.clones {
            self.separate_instances()?;
        }
        self.until_applications_are_done()?;
        let living: Vec<usize> = self.living_applications().collect();
        for one in self.append_to_every_color(&living, 1)? {
            if outcomes::has_outdated_session_and_view(&self.history, &one) {
                // The faults have left it with both. Its next appends must succeed.
                self.serve_applications(&[one.instance], 1)?;
            } else {
                outcomes::is_served(&one)?;
            }
        }
        (0..self.machines.len()).for_each(|member| self.reset_connections(member));
        Ok(())
    }

    /// These applications pipeline `count` appends to every color, and all must succeed.
    fn serve_applications(&mut self, these: &[usize], count: usize) -> Checked {
        self.append_to_every_color(these, count)?.iter().try_for_each(outcomes::is_served)
    }

    /// Returns the new appends, once each has an outcome.
    fn append_to_every_color(&mut self, these: &[usize], count: usize) -> Checked<Vec<Submitted>> {
        let before: Vec<usize> = these.iter().map(|at| self.applications[*at].submitted.len()).collect();
        for &at in these {
            for (color, shards) in self.shape.colors.clone() {
                shards
                    .repeat(count)
                    .into_iter()
                    .for_each(|shard| self.application_appends(at, color, shard, TIMEOUTS[2]));
            }
        }
        self.until_applications_are_done()?;
        let appends = these.iter().zip(before).flat_map(|(at, before)| &self.applications[*at].submitted[before..]);
        Ok(appends.cloned().collect())
    }

    pub(crate) fn until_applications_are_done(&mut self) -> Checked {
        let mut waits = None;
        for round in 0.. {
            for _ in 0..2 {
                (0..self.applications.len()).try_for_each(|at| self.application_waits(at))?;
                self.rest()?;
            }
            let before = waits;
            waits = self.applications.iter().find_map(|application| self.waits_for(application));
            if waits.is_none() {
                return Ok(());
            }
            // A subscription gets only two windows of records in a round.
            if round >= ROUNDS && (waits == before || self.applications.iter().any(|it| it.open().next().is_some())) {
                break;
            }
            self.make_room(round);
            self.pass(if round < 5 { 60_000 } else { 1_000_000 })?;
        }
        Err(liveness::stuck(format!("an application waits for ever: {}", waits.unwrap_or_default())))
    }

    fn waits_for(&self, application: &Application) -> Option<String> {
        let is_behind = |(_, color, next): &(RequestId, Color, SeqNum)| {
            let last = self.history.colors.get(color).and_then(|truth| truth.records.keys().next_back());
            last.is_some_and(|last| last >= next)
        };
        let open = application.open().next().map(|one| format!("{one:?}"));
        open.or_else(|| application.follows.filter(is_behind).map(|follows| format!("its subscription {follows:?}")))
    }

    /// At the very end: all that applications were told is still so.
    pub(crate) fn judge_applications(&self) -> Checked {
        outcomes::once_per_instance(&self.history, self.applications.iter().flat_map(|it| &it.submitted))?;
        self.applications.iter().try_for_each(|application| outcomes::hold(&self.history, &application.submitted))
    }
}
