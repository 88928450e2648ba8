//! The state of a seed, and the order of its events.

use std::collections::BTreeMap;
use std::fmt::Arguments;

use flexlog_edge::CallId;
use flexlog_testkit::simulation::{Dice, Due, Scheduler};

use crate::checker::Checker;
use crate::edges::{EdgeNode, UserCall};
use crate::injector::Injector;
use crate::log::Log;
use crate::network::Link;
use crate::primaries::Primary;
use crate::scenario::Setup;
use crate::{Checked, Time};

type Action = Box<dyn FnOnce(&mut World) -> Checked>;

pub(crate) struct World {
    pub(crate) rng: Dice,
    pub(crate) setup: Setup,
    pub(crate) now: Time,
    /// Whether fault injection is turned off.
    pub(crate) is_fault_free: bool,
    pub(crate) log: Log,
    pub(crate) primaries: Vec<Primary>,
    pub(crate) edges: Vec<EdgeNode>,
    pub(crate) links: Vec<Link>,
    /// The users' calls, indexed by their `CallId`.
    pub(crate) calls: Vec<UserCall>,
    /// The calls that leaders have made themselves.
    pub(crate) internal_calls: BTreeMap<CallId, UserCall>,
    pub(crate) checker: Checker,
    pub(crate) injector: Injector,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) trace: Option<Vec<String>>,
    actions: Scheduler<Action>,
}

impl World {
    pub(crate) fn new(seed: u64, is_traced: bool) -> Self {
        let mut rng = Dice::new(seed);
        let setup = Setup::generate(&mut rng, seed % 10 == 9);
        Self {
            now: 0,
            is_fault_free: true,
            log: Log::default(),
            primaries: (0..setup.primaries).map(|_| Primary::default()).collect(),
            edges: (0..3).map(|_| EdgeNode::new(&setup, &mut rng)).collect(),
            links: Vec::new(),
            calls: Vec::new(),
            internal_calls: BTreeMap::new(),
            checker: Checker::new(&setup.primary),
            injector: Injector::default(),
            counts: BTreeMap::new(),
            trace: is_traced.then(Vec::new),
            actions: Scheduler::default(),
            rng,
            setup,
        }
    }

    /// Schedules an action. Actions for the same time run in the order in which they were scheduled.
    pub(crate) fn after(&mut self, delay: Time, action: impl FnOnce(&mut Self) -> Checked + 'static) {
        self.actions.schedule(self.now + delay, Box::new(action));
    }

    /// Advances time until a condition holds, and returns whether it does.
    pub(crate) fn wait(&mut self, timeout: Time, holds: impl Fn(&Self) -> bool) -> Checked<bool> {
        let end = self.now + timeout;
        while !holds(self) {
            let Some(Due { at, event: action, .. }) = self.actions.pop_until(end) else {
                self.now = end;
                return Ok(false);
            };
            self.now = at;
            action(self)?;
        }
        Ok(true)
    }

    /// Whether to inject a fault that has this probability.
    pub(crate) fn should_inject(&mut self, percent: u64) -> bool {
        !self.is_fault_free && self.rng.percent(percent)
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    pub(crate) fn trace_event(&mut self, what: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:6} {what}", self.now));
        }
    }
}
