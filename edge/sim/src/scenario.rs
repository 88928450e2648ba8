//! The scenario of a seed: it chooses its limits, makes calls under faults, and then checks that the domain recovers.

use std::time::Duration;

use flexlog_edge::admin::AdminCall;
use flexlog_edge::edge::{self, End};
use flexlog_edge::primary::{self, Event};
use flexlog_edge::record::Home;
use flexlog_edge::system::{SystemCall, deployments};
use flexlog_testkit::simulation::Dice;

use crate::function::{ALARMS, KEYS, Program, Workload};
use crate::requests::{RequestContent, named_callers};
use crate::world::World;
use crate::{Checked, Time};

/// How long faults are injected.
const FAULT_PERIOD: Time = 5000;
/// After this time all delayed messages have arrived.
const SETTLE_TIME: Time = 3000;
/// Enough for a chain of alarms that each use up their attempts in a full domain.
const TIMERS_TIMEOUT: Time = 400_000;
const SITES: [&str; 3] = ["near", "near", "far"];

/// The scenario that runs once a domain is set up.
pub(crate) type Scenario = fn(&mut World) -> Checked;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
    Partition,
    Stall,
    Disconnect,
    KillEdge,
    Move,
    Deploy,
    HandOver,
}

/// The parameters that vary between seeds. Probabilities are in percent.
pub(crate) struct Setup {
    pub(crate) primaries: usize,
    pub(crate) primary: primary::Config,
    pub(crate) edge: edge::Config,
    pub(crate) takeover: Time,
    pub(crate) work: Time,
    pub(crate) log_delay: Time,
    pub(crate) log_faults: u64,
    pub(crate) stops_in_checkpoints: u64,
    /// The probability that a primary cannot run a function.
    pub(crate) run_failures: u64,
    pub(crate) lost_pushes: u64,
    pub(crate) workload: Workload,
    calls: u64,
    idempotent: u64,
    faults: Vec<Fault>,
}

impl Setup {
    pub(crate) fn generate(rng: &mut Dice, uses_format_3: bool) -> Self {
        use Fault::{Deploy, Disconnect, Freeze, HandOver, Kill, KillEdge, Move, Partition, Stall};
        let millis = Duration::from_millis;
        let takeover = rng.pick(&[250, 500]);
        let home = Home { color: "home".to_owned(), site: SITES[0].to_owned() };
        let primary = primary::Config {
            beat: millis(takeover * 3 / 10),
            takeover: millis(takeover),
            takeover_from_afar: millis(2 * takeover),
            intent_timeout: millis(rng.pick(&[50, 500, 1500])),
            call_timeout: millis(if takeover == 250 { 600 } else { 2500 }),
            once_lifetime: millis(rng.pick(&[300, 1500, 1_000_000])),
            calls: rng.pick(&[3, 8, 1000, 1000, 1000, 1000]),
            call_bytes: rng.pick(&[2000, 1 << 20, 1 << 20, 1 << 20, 1 << 20]),
            commit_bytes: rng.pick(&[0, 1000, 5000, 1 << 20]),
            push_bytes: rng.pick(&[0, 0, 60, 1 << 20]),
            domain_bytes: rng.pick(&[1100, 2500, 1 << 20, 1 << 20, 1 << 20, 1 << 20, 1 << 20]),
            checkpoint_bytes: rng.pick(&[0, 0, 4000, 1 << 20]),
            part_bytes: rng.pick(&[100, 400, 1 << 19]),
            ..primary::Config::new(home, String::new(), String::new())
        };
        let edge = edge::Config {
            cache_bytes: rng.pick(&[1500, 1 << 20, 1 << 20, 1 << 20]),
            calls: rng.pick(&[4, 1000, 1000, 1000, 1000, 1000]),
            leader_timeout: millis(1000),
            call_timeout: millis(2500),
        };
        // A seed has only some kinds of faults, so that those are frequent.
        let mut kinds =
            vec![Kill, Freeze, Partition, Stall, Stall, Disconnect, Disconnect, KillEdge, Move, Deploy, HandOver];
        kinds.retain(|_| rng.percent(50));
        let count = if kinds.is_empty() { 0 } else { rng.pick(&[4, 10, 25]) };
        Self {
            primaries: rng.pick(&[2, 3]),
            primary,
            edge,
            takeover,
            work: rng.pick(&[3, 10, 20, 60]),
            log_delay: rng.pick(&[1, 3, 12]),
            log_faults: rng.pick(&[0, 1, 5]),
            stops_in_checkpoints: rng.pick(&[0, 0, 8]),
            run_failures: rng.pick(&[0, 0, 3, 30]),
            lost_pushes: rng.pick(&[0, 30]),
            workload: Workload {
                keys: rng.pick(&[2, 4, 7, 12]),
                writers: rng.pick(&[25, 60, 90]),
                listings: rng.pick(&[0, 15, 50]),
                expiries: rng.pick(&[0, 0, 30]),
                alarms: rng.pick(&[0, 0, 15]),
                uses_format_3,
            },
            calls: rng.pick(&[60, 150, 300]),
            idempotent: rng.pick(&[0, 10, 40]),
            faults: (0..count).map(|_| rng.pick(&kinds)).collect(),
        }
    }

    pub(crate) fn of_primary(&self, at: usize) -> primary::Config {
        primary::Config { address: at.to_string(), site: SITES[at].to_owned(), ..self.primary.clone() }
    }
}

impl World {
    /// Sets the domain up, runs the scenario, and checks the result.
    pub(crate) fn run_scenario(&mut self, scenario: Scenario) -> Checked {
        (0..self.primaries.len()).try_for_each(|at| self.start(at))?;
        (0..self.edges.len()).for_each(|site| self.connect(site));
        self.tick()?;
        self.deploy();
        self.wait(FAULT_PERIOD, Self::have_all_ended)?;
        scenario(self)?;
        let recovery = self.recover();
        // A wrong answer is more informative than a stuck domain.
        self.checker.check(&self.calls, &self.internal_calls).and(recovery)
    }

    fn have_all_ended(&self) -> bool {
        self.calls.iter().all(|call| call.end.is_some())
    }

    pub(crate) fn plan_calls(&mut self) {
        for _ in 0..self.setup.calls {
            let time = self.rng.within(0..FAULT_PERIOD);
            self.after(time, Self::make_random_call);
        }
    }

    pub(crate) fn run_with_faults(&mut self) -> Checked {
        self.is_fault_free = false;
        self.plan_calls();
        for fault in std::mem::take(&mut self.setup.faults) {
            let time = self.rng.within(0..FAULT_PERIOD);
            self.after(time, move |world| world.inject(fault));
        }
        self.wait(FAULT_PERIOD, |_| false)?;
        self.is_fault_free = true;
        Ok(())
    }

    fn make_random_call(&mut self) -> Checked {
        let site = self.rng.below(self.edges.len());
        if self.rng.percent(6) {
            let key = KEYS[self.rng.below(self.setup.workload.keys)].into();
            let value = self.rng.percent(70).then(|| self.calls.len().to_string().into_bytes().into());
            let input = match self.rng.below(6) {
                0 if self.setup.workload.uses_format_3 => {
                    AdminCall::RetryAlarms(ALARMS.map(str::to_owned).into()).input()
                }
                0 | 1 => SystemCall::Get(key).input(),
                2 | 3 => SystemCall::Put(key, value).input(),
                4 => AdminCall::List { prefix: String::new(), after: None }.input(),
                _ => AdminCall::Snapshot.input(),
            };
            self.call_system(site, input, None);
            return Ok(());
        }
        let is_idempotent = self.rng.percent(self.setup.idempotent);
        let content = RequestContent::new(is_idempotent.then_some(self.calls.len()));
        let program = Program::generate(&mut self.rng, self.setup.workload);
        for _ in 0..if is_idempotent { self.rng.below(3) } else { 0 } {
            let retry = content.generate_retry(&mut self.rng);
            let program = program.clone();
            let site = self.rng.below(self.edges.len());
            let longest = self.rng.pick(&[20, 400]);
            let pause = self.rng.within(0..longest);
            self.after(pause, move |world| {
                world.count("retries");
                world.call_function(site, retry, program);
                Ok(())
            });
        }
        self.call_function(site, content, program);
        Ok(())
    }

    /// Deploys a new module, or rolls back to the oldest that is kept.
    fn deploy(&mut self) {
        let mut module = self.rng.number().to_le_bytes().to_vec();
        if self.setup.workload.uses_format_3 {
            named_callers().append_to(&mut module);
        }
        let site = self.rng.below(self.edges.len());
        if let Some(oldest) = deployments(self.checker.data()).last().filter(|_| self.rng.percent(30)) {
            let mut code = oldest.code;
            let input = if self.setup.workload.uses_format_3 {
                code.fuel = self.rng.pick(&[1, 2]);
                AdminCall::DeployDroppingCallers(code).input()
            } else {
                SystemCall::Deploy(code).input()
            };
            self.call_system(site, input, None);
        } else if let [part, deploy] = &SystemCall::deployment(&module, 1)[..] {
            self.call_system(site, part.input(), Some(deploy.input()));
        }
    }

    fn inject(&mut self, fault: Fault) -> Checked {
        let at = if self.rng.percent(70) { self.checker.leader } else { self.rng.below(self.primaries.len()) };
        let site = self.rng.below(self.edges.len());
        let time = self.rng.within(1..5 * self.setup.takeover);
        match fault {
            Fault::Kill => {
                self.count("kills");
                self.kill(at);
                let pause = self.rng.pick(&[10, time]);
                self.after(pause, move |world| world.start(at));
            }
            Fault::Freeze => self.freeze(at, time),
            Fault::Partition => self.primaries[at].partitioned_until = self.now + time,
            Fault::Stall => self.stall(site),
            Fault::Disconnect => self.disconnect(site),
            Fault::KillEdge => self.restart_edge(site),
            Fault::Move => {
                self.count("moves requested");
                let home = Home { color: format!("{:x}", self.rng.number()), site: self.rng.pick(&SITES).to_owned() };
                return self.send_event(at, self.primaries[at].incarnation, Event::Move(home));
            }
            Fault::Deploy => self.deploy(),
            Fault::HandOver => {
                self.after(time.min(300), move |world| {
                    world.kill(at);
                    world.start(at)
                });
                return self.hand_over(at);
            }
        }
        Ok(())
    }

    fn recover(&mut self) -> Checked {
        self.wait(SETTLE_TIME, |_| false)?;
        // The checker is queried only once a second, since that is costly.
        let deadline = self.now + TIMERS_TIMEOUT;
        while !(self.checker.has_no_timers() && self.checker.has_no_intents() && self.have_all_ended()) {
            if self.now > deadline {
                return Err("N8: alarms, expiring keys, intents or calls are left".to_owned());
            }
            self.wait(1000, |_| false)?;
        }
        let is_idle = |world: &Self| {
            let status = world.primaries[world.checker.leader].status.as_ref();
            status.is_some_and(|status| status.is_leading && status.calls + status.intents == 0)
                && world.checker.has_no_intents()
                && world.have_all_ended()
        };
        if !self.wait(4 * FAULT_PERIOD, is_idle)? {
            return Err("N8: calls or intents do not end, or nobody leads".to_owned());
        }
        let do_replies_expire = self.setup.primary.once_lifetime < Duration::from_millis(FAULT_PERIOD);
        if do_replies_expire && !self.wait(4 * FAULT_PERIOD, |world| world.checker.has_no_replies())? {
            return Err("N8: old replies to retries are never deleted".to_owned());
        }
        for site in 0..self.edges.len() {
            self.edges[site].edge.resize_cache(1 << 20);
            self.read_all(site)?;
            if !self.read_all(site)? {
                return Err(format!("stale cache: the cache of edge {site} stays stale"));
            }
        }
        let place = |world: &Self, at: usize| world.primaries[at].status.as_ref().map(|status| status.place);
        let reached = place(self, self.checker.leader);
        if !self.wait(FAULT_PERIOD, |world| (0..world.primaries.len()).all(|at| place(world, at) >= reached))? {
            return Err("N8: a primary no longer follows the log".to_owned());
        }
        (0..self.primaries.len()).for_each(|at| self.kill(at));
        let successor = self.rng.below(self.primaries.len());
        self.start(successor)?;
        self.restart_edge(0);
        self.read_all(0)?;
        self.check_stored_state()
    }

    /// Returns whether the edge's run was valid.
    pub(crate) fn read_all(&mut self, site: usize) -> Checked<bool> {
        for _ in 0..5 {
            let call = self.call_function(site, RequestContent::new(None), Program::reading_all(self.setup.workload));
            self.wait(FAULT_PERIOD, |world| world.calls[call].end.is_some())?;
            match self.calls[call].end {
                Some((_, End::Valid(_))) => return Ok(true),
                Some((_, End::Ran(_))) => return Ok(false),
                _ => {}
            }
        }
        Err(format!("N8: edge {site} gets no answers although the faults have ended"))
    }
}
