//! What a function runtime does to applications: it takes snapshots, starts clones from them, freezes instances, and
//! discards them without closing their connections.

use flexlog_protocol::api::Answer;
use flexlog_protocol::limits::SESSION_IDLE_MICROS;
use flexlog_protocol::{Attributes, Condition, Record, SeqNum, Time, UnixNanos};
use flexlog_replica::ConnId;

use super::{Application, Socket, State, Submitted, TIMEOUTS};
use crate::faults::Fault;
use crate::finale::JOIN_MICROS;
use crate::invariants::Checked;
use crate::net::{Packet, Stream};
use crate::world::{Owner, World};

/// The most applications before the faults end, including those that have vanished.
const MAX_INSTANCES: usize = 40;
/// The most of them that have not.
const MAX_LIVING: usize = 4;

/// An application as it was at some time.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(super) application: Application,
    taken: Time,
}

/// Which of an instance's clocks advance while it does not run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clocks {
    Both,
    Wall,
    Neither,
}

impl Clocks {
    const ALL: [Self; 3] = [Self::Both, Self::Wall, Self::Neither];
}

impl Application {
    fn resume(&mut self, stopped_micros: u64, advanced: Clocks) {
        self.state = State::Running;
        if advanced != Clocks::Both {
            self.lag += stopped_micros;
        }
        if advanced == Clocks::Neither {
            self.wall_lag += stopped_micros;
        }
    }
}

impl World {
    /// Now and then, does something to an instance.
    pub(super) fn runtime_acts(&mut self, at: usize) -> Checked {
        if self.applications[at].state != State::Running {
            let clocks = self.chooser.pick(&Clocks::ALL);
            return if self.chooser.one_in(12) { self.thaw(at, clocks) } else { Ok(()) };
        }
        match self.chooser.below(80) {
            0..=2 if self.applications.len() < MAX_INSTANCES => {
                let snapshot = self.take_snapshot(at);
                for _ in 0..self.chooser.below(3) {
                    self.start_busy_clone(snapshot.clone())?;
                }
                self.snapshots.push(snapshot);
            }
            3 => self.start_recent_clone()?,
            4 => {
                self.freeze(at);
                let may_idle = self.config.faults && self.kind.faults.iter().any(|(it, _)| *it == Fault::LongIdle);
                if may_idle && self.chooser.one_in(3) {
                    self.fault(Fault::LongIdle)?;
                }
            }
            5 | 6 if self.living_applications().count() > 1 => self.vanish(at),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn living_applications(&self) -> impl Iterator<Item = usize> {
        (0..self.applications.len()).filter(|at| self.applications[*at].state != State::Vanished)
    }

    pub(crate) fn take_snapshot(&mut self, at: usize) -> Snapshot {
        let application = &mut self.applications[at];
        application.family.get_or_insert(at);
        for one in application.submitted.iter_mut().filter(|one| one.outcome.is_none()) {
            one.is_in_snapshot = true;
            for token in &one.tokens {
                self.history.sent.entry(*token).and_modify(|sent| sent.is_resent = true);
            }
        }
        Snapshot { application: application.clone(), taken: self.now }
    }

    /// Returns the clone's index.
    pub(crate) fn start_clone(&mut self, Snapshot { mut application, taken }: Snapshot) -> usize {
        let at = self.applications.len();
        application.resume(self.now.0 - taken.0, self.chooser.pick(&Clocks::ALL));
        application.core.reseed(self.chooser.uuid());
        for connection in application.connections.values_mut() {
            connection.conn = self.connect(Owner::Application(at));
            connection.socket = if self.chooser.one_in(6) { Socket::Silent } else { Socket::Inherited };
        }
        for one in application.submitted.iter_mut().filter(|one| one.outcome.is_none()) {
            one.instance = at;
            for token in &one.tokens {
                self.history.sent.entry(*token).and_modify(|sent| _ = sent.instances.insert(at));
            }
        }
        self.applications.push(application);
        self.counts.clones += 1;
        at
    }

    /// Starts a clone from one of the last snapshots, if there are any.
    pub(crate) fn start_recent_clone(&mut self) -> Checked {
        let snapshot = self.snapshots.iter().nth_back(self.chooser.index(self.snapshots.len().min(4))).cloned();
        snapshot.map_or(Ok(()), |snapshot| self.start_busy_clone(snapshot))
    }

    /// Starts a clone that pipelines a few appends before it learns anything about its connections.
    fn start_busy_clone(&mut self, snapshot: Snapshot) -> Checked {
        if self.applications.len() >= MAX_INSTANCES {
            return Ok(());
        }
        let living: Vec<usize> = self.living_applications().collect();
        if living.len() >= MAX_LIVING {
            let discarded = self.chooser.pick(&living);
            self.vanish(discarded);
        }
        let at = self.start_clone(snapshot);
        let (color, member) = self.outside().color_and_replica();
        for _ in 0..self.chooser.below(4) {
            self.application_appends(at, color, self.history.home(member), self.applications[at].timeout);
        }
        self.application_goes_on(at)
    }

    /// Gives a new append a unique time, and sometimes the bytes of a twin's append at the same index.
    pub(super) fn vary_among_twins(&mut self, one: &mut Submitted) {
        let (at, nth) = one.origin;
        if !self.kind.is_upgrading && self.chooser.one_in(2) {
            let mut others = self.twins(at).filter_map(|twin| twin.submitted.get(nth));
            let is_in_use =
                |other: &Submitted| self.config.faults && self.shape.shards[other.shard].colors.contains(&other.color);
            if let Some(other) =
                others.find(|other| (other.color, other.shard) == (one.color, one.shard) || is_in_use(other))
            {
                one.color = other.color;
                one.shard = other.shard;
                one.records.clone_from(&other.records);
                one.condition.clone_from(&other.condition);
            }
        }
        let time = UnixNanos::from_raw(((at as u64 + 1) << 32) + nth as u64);
        one.records[0] = one.records[0].clone().with_attributes(Attributes { time, trace: None });
    }

    /// The other instances that descend from the same application.
    fn twins(&self, at: usize) -> impl Iterator<Item = &Application> {
        let family = self.applications[at].family;
        let others = self.applications.iter().enumerate().filter(move |(other, _)| *other != at);
        others.map(|(_, other)| other).filter(move |other| family.is_some() && other.family == family)
    }

    /// A planted bug: a member's acknowledgement also goes to the twins of its addressee.
    pub(crate) fn forward_to_twins(&mut self, member: usize, conn: ConnId, answer: &Answer) {
        let (Some(&Owner::Application(at)), Answer::Appended(_)) = (self.conns.get(&conn), answer) else { return };
        let all = self.twins(at).flat_map(|twin| twin.connections.values());
        let conns: Vec<ConnId> = all.filter(|of| of.member == member).map(|of| of.conn).collect();
        for conn in conns {
            self.push(Stream::Answer { member, conn }, Packet::Answer(answer.clone()));
        }
    }

    pub(crate) fn freeze(&mut self, at: usize) {
        self.applications[at].state = State::Frozen(self.now);
        self.counts.frozen += 1;
    }

    fn thaw(&mut self, at: usize, advanced: Clocks) -> Checked {
        let application = &mut self.applications[at];
        let State::Frozen(since) = application.state else { return Ok(()) };
        application.resume(self.now.0 - since.0, advanced);
        let unread = std::mem::take(&mut application.unread);
        unread.into_iter().try_for_each(|(conn, answer)| self.application_hears(at, conn, answer))
    }

    /// Members get a prefix of what the instance has written, and no disconnection.
    pub(crate) fn vanish(&mut self, at: usize) {
        let application = &mut self.applications[at];
        application.state = State::Vanished;
        application.abandon(&mut self.history);
        let all = application.connections.values();
        let streams: Vec<Stream> = all.map(|of| Stream::Request { conn: of.conn, member: of.member }).collect();
        streams.into_iter().for_each(|stream| self.cut_anywhere(stream));
        self.counts.vanished += 1;
    }

    /// Thaws all instances, and has clones leave their shared sessions. These appends may still fail, since a fault may
    /// have made the members forget those sessions.
    pub(super) fn separate_instances(&mut self) -> Checked {
        let mut clones = Vec::new();
        for at in self.living_applications().collect::<Vec<_>>() {
            self.thaw(at, Clocks::Both)?;
            if self.applications[at].family.is_some() {
                clones.push(at);
            }
        }
        self.disconnect_all(|owner| matches!(owner, Owner::Application(at) if clones.contains(&at)));
        self.until_applications_are_done()?;
        for at in clones {
            for (color, shards) in self.shape.colors.clone() {
                shards.into_iter().for_each(|shard| self.application_appends(at, color, shard, TIMEOUTS[2]));
            }
        }
        Ok(())
    }

    /// An instance appends and is frozen. Its records are moved or trimmed, and the cluster restarts. Then it goes on,
    /// or a clone makes the same call, and members have little left to tell a retry from a new append.
    fn return_after_restart(&mut self, at: usize) -> Checked {
        let (color, member) = self.outside().color_and_replica();
        let shard = self.history.home(member);
        let condition = (!color.is_wide() && self.chooser.one_in(2)).then_some(Condition::Tail(SeqNum::MIN));
        let call = |world: &mut Self, at: usize| {
            let records = Vec::from_iter(Record::new(format!("{at}:last")));
            world.application_submits(at, (color, shard), records, condition.clone(), TIMEOUTS[2]);
            world.application_waits(at)
        };
        let snapshot = self.take_snapshot(at);
        self.postpone_checkpoints(true);
        call(self, at)?;
        self.freeze(at);
        self.move_records(shard, color)?;
        if self.chooser.one_in(2) {
            self.trim_everything();
        }
        self.rest()?;
        self.wait(JOIN_MICROS)?;
        self.power_cut();
        self.resolve()?;
        if self.chooser.one_in(3) {
            self.thaw(at, Clocks::Both)?;
        } else {
            self.vanish(at);
            let clone = self.start_clone(snapshot);
            call(self, clone)?;
        }
        self.until_applications_are_done()
    }

    /// Without faults, every append of an idle application's clones succeeds, and so does that of a thawed one.
    pub(crate) fn finish_instances(&mut self) -> Checked {
        self.living_applications().collect::<Vec<_>>().into_iter().for_each(|at| self.vanish(at));
        let original = self.applications.len();
        self.add_application();
        self.serve_applications(&[original], 1)?;

        let snapshot = self.take_snapshot(original);
        let mut together = vec![self.start_clone(snapshot.clone()), self.start_clone(snapshot.clone())];
        match self.chooser.below(3) {
            0 => self.vanish(original),
            1 => together.push(original),
            // The original's low mark passes the clones' next seq.
            _ => (0..2).try_for_each(|_| self.serve_applications(&[original], 1))?,
        }
        self.serve_applications(&together, 2)?;
        let late = self.start_clone(snapshot);
        self.serve_applications(&[late], 1)?;

        // A jump of the clock is a fault for a cluster of nodes.
        if !self.config.nodes {
            self.freeze(late);
            (0..3).try_for_each(|_| self.wait(SESSION_IDLE_MICROS / 2))?;
            self.join()?;
            if self.chooser.one_in(2) {
                self.applications[late].connections.values_mut().for_each(|of| of.socket = Socket::Inherited);
            }
            let clocks = self.chooser.pick(&[Clocks::Both, Clocks::Wall]);
            self.thaw(late, clocks)?;
            self.serve_applications(&[late], 2)?;
            self.return_after_restart(late)?;
        }
        (0..self.machines.len()).for_each(|member| self.reset_connections(member));
        Ok(())
    }
}
