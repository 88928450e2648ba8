//! What a seed does: it draws its bounds, calls under faults, and then sees the domain recover.

use std::time::Duration;

use flexlog_edge::edge::{self, End};
use flexlog_edge::primary::{self, Event};
use flexlog_edge::record::Home;
use flexlog_edge::system::{SystemCall, once_key};
use flexlog_edge::{Input, Value};
use flexlog_testkit::simulation::Dice;

use crate::function::{KEYS, Program};
use crate::world::World;
use crate::{Checked, Time};

/// How long things go wrong.
const STORM: Time = 5000;
/// By then all that was late has come.
const AFTERMATH: Time = 3000;
const SITES: [&str; 3] = ["near", "near", "far"];

/// What happens to a domain that is set up.
pub(crate) type Plot = fn(&mut World) -> Checked;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
    Cut,
    Stall,
    HangUp,
    KillEdge,
    Move,
    Deploy,
}

/// What differs between seeds. Chances are in percent.
pub(crate) struct Setup {
    pub(crate) primaries: usize,
    pub(crate) primary: primary::Config,
    pub(crate) edge: edge::Config,
    pub(crate) takeover: Time,
    pub(crate) work: Time,
    pub(crate) log_delay: Time,
    pub(crate) log_faults: u64,
    pub(crate) stops_in_checkpoints: u64,
    /// A primary cannot run a function.
    pub(crate) unable: u64,
    pub(crate) lost_pushes: u64,
    keys: usize,
    calls: u64,
    writers: u64,
    idempotent: u64,
    faults: Vec<Fault>,
}

impl Setup {
    pub(crate) fn draw(dice: &mut Dice) -> Self {
        use Fault::{Cut, Deploy, Freeze, HangUp, Kill, KillEdge, Move, Stall};
        let (millis, takeover) = (Duration::from_millis, dice.pick(&[250, 500]));
        let home = Home { color: "home".to_owned(), site: SITES[0].to_owned() };
        let primary = primary::Config {
            beat: millis(takeover * 3 / 10),
            takeover: millis(takeover),
            takeover_from_afar: millis(2 * takeover),
            intent_timeout: millis(dice.pick(&[50, 500, 1500])),
            call_timeout: millis(if takeover == 250 { 600 } else { 2500 }),
            once_lifetime: millis(dice.pick(&[300, 1500, 1_000_000])),
            calls: dice.pick(&[3, 8, 1000, 1000, 1000, 1000]),
            call_bytes: dice.pick(&[2000, 1 << 20, 1 << 20, 1 << 20, 1 << 20]),
            commit_bytes: dice.pick(&[0, 1000, 5000, 1 << 20]),
            push_bytes: dice.pick(&[0, 0, 60, 1 << 20]),
            domain_bytes: dice.pick(&[900, 2000, 1 << 20, 1 << 20, 1 << 20, 1 << 20, 1 << 20]),
            checkpoint_bytes: dice.pick(&[0, 0, 4000, 1 << 20]),
            part_bytes: dice.pick(&[100, 400, 1 << 19]),
            ..primary::Config::new(home, String::new(), String::new())
        };
        let edge = edge::Config {
            cache_bytes: dice.pick(&[1500, 1 << 20, 1 << 20, 1 << 20]),
            calls: dice.pick(&[4, 1000, 1000, 1000, 1000, 1000]),
            leader_timeout: millis(1000),
            call_timeout: millis(2500),
        };
        // A seed has only some kinds of faults, so that those come often.
        let mut kinds = vec![Kill, Freeze, Cut, Stall, Stall, HangUp, HangUp, KillEdge, Move, Deploy];
        kinds.retain(|_| dice.percent(50));
        let count = if kinds.is_empty() { 0 } else { dice.pick(&[4, 10, 25]) };
        Self {
            primaries: dice.pick(&[2, 3]),
            primary,
            edge,
            takeover,
            work: dice.pick(&[3, 10, 20, 60]),
            log_delay: dice.pick(&[1, 3, 12]),
            log_faults: dice.pick(&[0, 1, 5]),
            stops_in_checkpoints: dice.pick(&[0, 0, 8]),
            unable: dice.pick(&[0, 0, 3, 30]),
            lost_pushes: dice.pick(&[0, 30]),
            keys: dice.pick(&[2, 4, 7, 12]),
            calls: dice.pick(&[60, 150, 300]),
            writers: dice.pick(&[25, 60, 90]),
            idempotent: dice.pick(&[0, 10, 40]),
            faults: (0..count).map(|_| dice.pick(&kinds)).collect(),
        }
    }

    pub(crate) fn of_primary(&self, at: usize) -> primary::Config {
        primary::Config { address: at.to_string(), site: SITES[at].to_owned(), ..self.primary.clone() }
    }
}

impl World {
    /// Sets the domain up, lets something happen to it, and judges what comes of that.
    pub(crate) fn play(&mut self, plot: Plot) -> Checked {
        (0..self.primaries.len()).try_for_each(|at| self.start(at))?;
        (0..self.sites.len()).for_each(|site| self.connect(site));
        self.tick()?;
        self.deploy();
        self.wait(STORM, Self::have_all_ended)?;
        plot(self)?;
        let recovery = self.recover();
        // What users saw says more than a domain that is stuck.
        self.judge.check(&self.calls).and(recovery)
    }

    fn have_all_ended(&self) -> bool {
        self.calls.iter().all(|call| call.end.is_some())
    }

    pub(crate) fn plan_calls(&mut self) {
        for _ in 0..self.setup.calls {
            let time = self.dice.within(0..STORM);
            self.after(time, Self::use_it);
        }
    }

    pub(crate) fn storm(&mut self) -> Checked {
        self.is_calm = false;
        self.plan_calls();
        for fault in std::mem::take(&mut self.setup.faults) {
            let time = self.dice.within(0..STORM);
            self.after(time, move |world| world.strike(fault));
        }
        self.wait(STORM, |_| false)?;
        self.is_calm = true;
        Ok(())
    }

    pub(crate) fn input(&mut self, is_idempotent: bool) -> Input {
        let bytes = Value::from(self.calls.len().to_string().into_bytes());
        let once = is_idempotent.then(|| once_key([&*bytes]));
        Input { function: "function".into(), once, time: Duration::ZERO, bytes }
    }

    fn use_it(&mut self) -> Checked {
        let site = self.dice.below(self.sites.len());
        if self.dice.percent(5) {
            let key = KEYS[self.dice.below(self.setup.keys)].into();
            let value = self.dice.percent(70).then(|| self.calls.len().to_string().into_bytes().into());
            let call = if self.dice.percent(50) { SystemCall::Get(key) } else { SystemCall::Put(key, value) };
            self.call(site, call.input(), Program::default(), None);
            return Ok(());
        }
        let is_idempotent = self.dice.percent(self.setup.idempotent);
        let input = self.input(is_idempotent);
        let program = Program::draw(&mut self.dice, self.setup.keys, self.setup.writers);
        for _ in 0..if is_idempotent { self.dice.below(3) } else { 0 } {
            let (input, program, site) = (input.clone(), program.clone(), self.dice.below(self.sites.len()));
            let longest = self.dice.pick(&[20, 400]);
            let pause = self.dice.within(0..longest);
            self.after(pause, move |world| {
                world.count("retries");
                world.call(site, input, program, None);
                Ok(())
            });
        }
        self.call(site, input, program, None);
        Ok(())
    }

    fn deploy(&mut self) {
        let (module, site) = (self.dice.number().to_le_bytes(), self.dice.below(self.sites.len()));
        if let [part, deploy] = &SystemCall::deployment(&module, 1)[..] {
            self.call(site, part.input(), Program::default(), Some(deploy.input()));
        }
    }

    fn strike(&mut self, fault: Fault) -> Checked {
        let at = if self.dice.percent(70) { self.judge.leader } else { self.dice.below(self.primaries.len()) };
        let (site, time) = (self.dice.below(self.sites.len()), self.dice.within(1..5 * self.setup.takeover));
        match fault {
            Fault::Kill => {
                self.count("kills");
                self.kill(at);
                let pause = self.dice.pick(&[10, time]);
                self.after(pause, move |world| world.start(at));
            }
            Fault::Freeze => self.freeze(at, time),
            Fault::Cut => self.primaries[at].cut_until = self.now + time,
            Fault::Stall => self.stall(site),
            Fault::HangUp => self.hang_up(site),
            Fault::KillEdge => self.restart_edge(site),
            Fault::Move => {
                self.count("moves asked for");
                let home = Home { color: format!("{:x}", self.dice.number()), site: self.dice.pick(&SITES).to_owned() };
                return self.tell(at, self.primaries[at].life, Event::Move(home));
            }
            Fault::Deploy => self.deploy(),
        }
        Ok(())
    }

    fn recover(&mut self) -> Checked {
        self.wait(AFTERMATH, |_| false)?;
        let is_idle = |world: &Self| {
            let status = world.primaries[world.judge.leader].status.as_ref();
            status.is_some_and(|status| status.is_leading && status.calls + status.intents == 0)
                && world.judge.has_no_intents()
                && world.have_all_ended()
        };
        if !self.wait(4 * STORM, is_idle)? {
            return Err("N8: calls or intents do not end, or nobody leads".to_owned());
        }
        let do_replies_expire = self.setup.primary.once_lifetime < Duration::from_millis(STORM);
        if do_replies_expire && !self.wait(4 * STORM, |world| world.judge.has_no_replies())? {
            return Err("N8: old replies to retries are kept for ever".to_owned());
        }
        for site in 0..self.sites.len() {
            self.sites[site].edge.resize_cache(1 << 20);
            self.read_all(site)?;
            if !self.read_all(site)? {
                return Err(format!("healing: the cache of edge {site} stays stale"));
            }
        }
        let place = |world: &Self, at: usize| world.primaries[at].status.as_ref().map(|status| status.place);
        let reached = place(self, self.judge.leader);
        if !self.wait(STORM, |world| (0..world.primaries.len()).all(|at| place(world, at) >= reached))? {
            return Err("N8: a primary follows the log no more".to_owned());
        }
        (0..self.primaries.len()).for_each(|at| self.kill(at));
        let heir = self.dice.below(self.primaries.len());
        self.start(heir)?;
        self.restart_edge(0);
        self.read_all(0)?;
        self.audit()
    }

    /// Returns whether the edge's run counted.
    pub(crate) fn read_all(&mut self, site: usize) -> Checked<bool> {
        for _ in 0..5 {
            let input = self.input(false);
            let call = self.call(site, input, Program::reading_all(self.setup.keys), None);
            self.wait(STORM, |world| world.calls[call].end.is_some())?;
            match self.calls[call].end {
                Some((_, End::Valid(_))) => return Ok(true),
                Some((_, End::Ran(_))) => return Ok(false),
                _ => {}
            }
        }
        Err(format!("N8: edge {site} gets no answers though all is calm"))
    }
}
