//! The state of a seed, and its clock: events happen one at a time, in the order of their times.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_cache_core::site::{Erasure, Input, Position};
use flexlog_cache_core::{Day, Millis};
use flexlog_testkit::simulation::{Dice, Due, Scheduler};

use crate::clients::{Client, Disk};
use crate::faults::Fault;
use crate::injection::Injection;
use crate::invariants::{Check, convergent, erased, k_safe, live, present};
use crate::log::Log;
use crate::model::Model;
use crate::network::{Packet, Socket};
use crate::plan::{FAULT_PHASE, Plan};
use crate::presence::Publication;
use crate::sites::{Process, Site};
use crate::{DriverBug, Outcome, Plant, Violation};

/// The timeout of each recovery stage. A cache may try several dead addresses, for up to 12 s each.
const RECOVERY_TIMEOUT: Millis = 120_000;

/// Sites, processes, clients and sockets are identified by their indexes in the [`World`].
pub(crate) enum Event {
    Start { site: usize },
    CreateMember { site: usize },
    Trim { site: usize, before: Position },
    Tick { process: usize },
    Read { process: usize, from: Position },
    Append { process: usize, tail: Position, records: Vec<Arc<[u8]>>, is_answered: bool },
    Snapshot { process: usize, mark: Position, bytes: Vec<u8> },
    Deliver { process: usize, inputs: Vec<Input> },
    Open { socket: usize },
    ToSite { socket: usize, frame: Option<Vec<u8>> },
    ToCache { socket: usize, packet: Packet },
    Boot { client: usize },
    Wake { client: usize },
    Store { client: usize, started_as: u32 },
    RestoreUser { client: usize },
    Work,
    ChangePresence,
    Misbehave,
    Fault(Fault),
}

pub(crate) struct World {
    pub(crate) now: Millis,
    pub(crate) today: Day,
    pub(crate) rng: Dice,
    pub(crate) plan: Plan,
    pub(crate) model: Model,
    pub(crate) sites: Vec<Site>,
    pub(crate) processes: Vec<Process>,
    pub(crate) clients: Vec<Client>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) sockets: Vec<Socket>,
    /// Partitions: the time until which the second site cannot read the first.
    pub(crate) cuts: BTreeMap<(usize, usize), Millis>,
    pub(crate) backup: Option<(usize, Log)>,
    pub(crate) losses: k_safe::Losses,
    pub(crate) hashes: convergent::Hashes,
    /// The number of commits that the workload may still create.
    pub(crate) budget: usize,
    /// The number of Yjs client ids assigned so far.
    pub(crate) yjs_clients: u16,
    pub(crate) injection: Injection,
    /// The erasure orders so far, each with the index of its name.
    pub(crate) orders: Vec<(Erasure, usize)>,
    pub(crate) publications: Vec<Publication>,
    plant: Option<Plant>,
    events: Scheduler<Event>,
    outcome: Outcome,
    is_traced: bool,
}

impl World {
    pub(crate) fn new(seed: u64, plant: Option<Plant>, is_traced: bool) -> Self {
        let mut rng = Dice::new(seed);
        let mut plan = Plan::draw(&mut rng);
        plan.add_features(seed, &mut rng);
        let budget = crate::commits::MAX_COMMITS - if plan.has_erasures { crate::erasure::MAX_ORDERS } else { 0 };
        Self {
            now: 1,
            today: Day(20_000),
            plan,
            rng,
            model: Model::default(),
            sites: Vec::new(),
            processes: Vec::new(),
            clients: Vec::new(),
            disks: Vec::new(),
            sockets: Vec::new(),
            cuts: BTreeMap::new(),
            backup: None,
            losses: k_safe::Losses::default(),
            hashes: convergent::Hashes::new(),
            budget,
            yjs_clients: 0,
            injection: Injection::new(plant),
            orders: Vec::new(),
            publications: Vec::new(),
            plant,
            events: Scheduler::default(),
            outcome: Outcome { violation: None, counts: BTreeMap::new(), fingerprint: 0, trace: Vec::new() },
            is_traced,
        }
    }

    pub(crate) fn run(&mut self) -> Check {
        let plan = self.is_traced.then(|| format!("{:?}", self.plan));
        self.outcome.trace.extend(plan);
        self.create_group();
        (0..self.plan.clients).for_each(|_| self.add_client());
        for (at, fault) in self.plan.faults.clone() {
            self.after(at.min(FAULT_PHASE - 2), Event::Fault(fault));
        }
        self.after(0, Event::Work);
        if self.plan.has_byzantine_client {
            self.after(0, Event::Misbehave);
        }
        if self.plan.has_presence {
            self.after(0, Event::ChangePresence);
        }
        self.run_until(FAULT_PHASE)?;
        self.end_faults()?;
        if self.losses.is_single_tolerable_loss() {
            self.count("tolerated losses");
            self.run_to_goal(live::SERVED)?;
        }
        self.run_to_goal(live::SETTLED)?;
        if self.plan.has_erasures {
            self.run_to_goal(erased::TRIMMED)?;
        }
        if self.plan.has_presence {
            self.run_to_goal(present::PEERS_CURRENT)?;
        }
        k_safe::check_end(self)
    }

    /// Runs until the goal is reached. The operator removes lost sites only if the goal requires it.
    fn run_to_goal(&mut self, goal: live::Goal) -> Check {
        let start = self.now;
        self.clients.iter_mut().for_each(|client| client.needs_final_read = true);
        loop {
            if goal.needs_operator && (self.now - start).is_multiple_of(5000) {
                self.clean_up()?;
            }
            (0..self.clients.len()).try_for_each(|client| self.read_all(client))?;
            self.run_until(self.now + 500)?;
            match (goal.unmet)(self) {
                None => return Ok(()),
                Some(what) if self.now > start + RECOVERY_TIMEOUT => return goal.invariant.broken(what),
                Some(_) => {}
            }
        }
    }

    fn run_until(&mut self, end: Millis) -> Check {
        while let Some(Due { at, order, event }) = self.events.pop_until(end) {
            self.now = at;
            self.mix(&(at << 32 | order).to_le_bytes());
            self.step(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn step(&mut self, event: Event) -> Check {
        match event {
            Event::Start { site } => self.start(site),
            Event::CreateMember { site } => self.create_member(site),
            Event::Trim { site, before } => {
                self.sites[site].log.trim(before);
                self.count("trims");
                Ok(())
            }
            Event::Tick { process } => self.tick(process),
            Event::Read { process, from } => self.read(process, from),
            Event::Append { process, tail, records, is_answered } => {
                self.try_append(process, tail, records, is_answered)
            }
            Event::Snapshot { process, mark, bytes } => self.store_snapshot(process, mark, bytes),
            Event::Deliver { process, inputs } => self.deliver(process, inputs),
            Event::Open { socket } => self.open(socket),
            Event::ToSite { socket, frame } => self.reach_site(socket, frame),
            Event::ToCache { socket, packet } => self.reach_cache(socket, packet),
            Event::Boot { client } => self.boot(client, false),
            Event::Wake { client } => self.wake(client),
            Event::Store { client, started_as } => self.store(client, started_as),
            Event::RestoreUser { client } => self.sign_in(client, self.clients[client].user),
            Event::Work => self.work(),
            Event::ChangePresence => self.change_presence(),
            Event::Misbehave => self.misbehave(),
            Event::Fault(fault) => self.inject(fault),
        }
    }

    pub(crate) fn after(&mut self, delay: Millis, event: Event) {
        self.events.schedule(self.now + delay, event);
    }

    /// Schedules an event within a delay.
    pub(crate) fn within(&mut self, longest: Millis, event: Event) {
        let delay = self.rng.within(1..longest + 1);
        self.after(delay, event);
    }

    pub(crate) fn is_fault_phase(&self) -> bool {
        self.now < FAULT_PHASE
    }

    pub(crate) fn is_planted(&self, bug: DriverBug) -> bool {
        self.plant == Some(Plant::Driver(bug))
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.outcome.counts.entry(what).or_default() += 1;
    }

    pub(crate) fn trace(&mut self, line: impl FnOnce() -> String) {
        if self.is_traced {
            self.outcome.trace.push(format!("{:6} {}", self.now, line()));
        }
    }

    /// Adds bytes to the fingerprint, by FNV-1a.
    pub(crate) fn mix(&mut self, bytes: &[u8]) {
        let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        self.outcome.fingerprint = bytes.iter().fold(self.outcome.fingerprint, mix);
    }

    pub(crate) fn outcome(self, violation: Option<Violation>) -> Outcome {
        Outcome { violation, ..self.outcome }
    }
}
