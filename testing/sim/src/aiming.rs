//! Decides when faults strike: at random events, and shortly after marks, mostly at the replica that reached them.

use std::collections::BTreeMap;

use crate::faults::Fault;
use crate::net::Endpoint;
use crate::probes;
use crate::schedule::Chooser;
use crate::world::{Action, Owner, World};

/// A mark that a run first reaches after this many events is probably rare, and gets more faults.
const WARM_EVENTS: u64 = 1500;

/// A fault that will strike.
#[derive(Clone, Copy)]
pub(crate) struct Planned {
    pub(crate) event: u64,
    pub(crate) fault: Fault,
    /// The replica that it is aimed at.
    pub(crate) victim: Option<usize>,
}

/// The schedule of a run's faults. It has its own stream, so a skipped fault does not move the random ones.
pub(crate) struct Aiming {
    chooser: Chooser,
    next_random: Option<u64>,
    pub(crate) planned: Vec<Planned>,
    /// The victim of the fault that strikes now.
    pub(crate) victim: Option<usize>,
    /// How often each mark was reached.
    pub(crate) marks: BTreeMap<&'static str, u64>,
}

impl Aiming {
    pub(crate) fn new(chooser: Chooser) -> Self {
        Self { chooser, next_random: None, planned: Vec::new(), victim: None, marks: BTreeMap::new() }
    }

    pub(crate) fn due(&self, event: u64) -> Option<usize> {
        self.planned.iter().position(|planned| planned.event <= event)
    }
}

impl World {
    /// The fault that strikes now, if any.
    pub(crate) fn take_due_fault(&mut self) -> Option<Fault> {
        let Self { aiming, kind, history, .. } = self;
        aiming.victim = None;
        if let Some(at) = aiming.due(history.event) {
            let planned = aiming.planned.remove(at);
            aiming.victim = planned.victim;
            return Some(planned.fault);
        }
        aiming.next_random.get_or_insert_with(|| history.event + aiming.chooser.below(2 * kind.fault_every));
        aiming.next_random.take_if(|event| *event <= history.event)?;
        aiming.chooser.weighted(&kind.faults)
    }

    /// The replica that the current fault is aimed at, or else any.
    pub(crate) fn victim(&mut self) -> usize {
        self.aiming.victim.take().unwrap_or_else(|| self.chooser.index(self.machines.len()))
    }

    /// Counts the marks that an action has reached, and aims faults and reads at some.
    pub(crate) fn follow_marks(&mut self, action: Action) {
        while let Some(mark) = probes::take_mark() {
            self.record(|| format!("         mark: {mark}"));
            let count = self.aiming.marks.entry(mark).or_default();
            *count += 1;
            let is_rare = *count == 1 && self.history.event > WARM_EVENTS;
            // The chance falls with each visit, so that frequent marks do not stop all progress.
            if !self.config.faults || !self.chooser.one_in(*count) {
                continue;
            }
            let replica = replica_of(action);
            if let Some(replica) = replica
                && self.chooser.one_in(8)
            {
                self.read_at_once(replica);
            }
            let percent = self.kind.aimed_percent * if is_rare { 5 } else { 1 };
            if self.chooser.stream(mark).below(100) < percent
                && let Some(fault) = self.chooser.weighted(&self.kind.faults)
            {
                let longest = self.chooser.pick(&[1, 10, 60]);
                let event = self.history.event + self.chooser.below(longest);
                let victim = if self.chooser.one_in(3) { None } else { replica };
                self.aiming.planned.push(Planned { event, fault, victim });
            }
        }
    }

    /// Has a reader query a replica that is in a passing state.
    pub(crate) fn read_at_once(&mut self, replica: usize) {
        if self.readers[0].conn.is_none() {
            self.connect(Owner::Reader(0));
        }
        self.reader(0, |reader, outside| reader.sample(replica, outside));
    }
}

/// The replica in whose process an action runs.
fn replica_of(action: Action) -> Option<usize> {
    use Action::{Deliver, FinishFence, Idle, Open, Read, Scrub, Step, TickMember, Work};
    match action {
        FinishFence(at) | Idle(at) | Open(at) | Read(at) | Scrub(at) | Step(at) | TickMember(at) | Work(at) => Some(at),
        Deliver(stream) => match stream.receiver()? {
            Endpoint::Replica(at) => Some(at),
            Endpoint::Position(_) => None,
        },
        _ => None,
    }
}
