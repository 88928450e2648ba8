//! Edges and their users' calls.
//!
//! A run takes time, and the cache changes meanwhile. So it is repeated for each of its steps: earlier reads are
//! replayed from a recording, one more read goes to the edge, and the next one pauses the run.

use std::time::Duration;

use flexlog_edge::admin::AdminCall;
use flexlog_edge::edge::{End, Output};
use flexlog_edge::message::{Answer, Request};
use flexlog_edge::run::{Outcome, Source};
use flexlog_edge::{CallId, Edge, Input, Key, Keys, Versioned, Versions};
use flexlog_testkit::simulation::Dice;

use crate::function::{Program, StackOverflow};
use crate::requests::RequestContent;
use crate::scenario::Setup;
use crate::world::World;
use crate::{Checked, Time};

const TICK: Time = 100;

pub(crate) struct EdgeNode {
    pub(crate) edge: Edge,
    pub(crate) link: Option<usize>,
    /// The time at which the edge last received a message, or connected.
    pub(crate) last_message_at: Time,
    /// The latency to the primaries.
    pub(crate) latency: Time,
    /// The edge disconnects after this long without a message.
    heartbeat_timeout: Time,
}

impl EdgeNode {
    pub(crate) fn new(setup: &Setup, rng: &mut Dice) -> Self {
        let latency = rng.pick(&[1, 5, 15, 40]);
        let heartbeat_timeout = rng.pick(&[setup.takeover + 50, 800, 3000]);
        Self { edge: Edge::new(setup.edge.clone()), link: None, last_message_at: 0, latency, heartbeat_timeout }
    }
}

pub(crate) struct UserCall {
    pub(crate) site: usize,
    pub(crate) input: Input,
    /// `None` unless it is a call of a function.
    pub(crate) content: Option<RequestContent>,
    pub(crate) program: Program,
    pub(crate) called: Time,
    /// A call whose edge was killed ends as unknown.
    pub(crate) end: Option<(Time, End)>,
    pub(crate) edge_run: Option<Outcome>,
    pub(crate) primary_runs: Vec<Outcome>,
    /// The call that its user makes after this one ends.
    pub(crate) next: Option<Input>,
}

impl UserCall {
    pub(crate) fn new(site: usize, input: Input, program: Program, called: Time) -> Self {
        let primary_runs = Vec::new();
        Self { site, input, content: None, program, called, end: None, edge_run: None, primary_runs, next: None }
    }
}

/// A run at an edge, between its steps.
struct PausedRun {
    call: usize,
    recording: Vec<Option<Versioned>>,
    trap: StackOverflow,
    has_module: bool,
}

struct Step<'a> {
    edge: &'a mut Edge,
    id: CallId,
    recording: &'a mut Vec<Option<Versioned>>,
    /// The number of reads in earlier steps, and the number so far in this step.
    recorded_count: usize,
    read_count: &'a mut usize,
}

impl Step<'_> {
    fn replay_or_read(&mut self, read: impl FnOnce(&mut Edge) -> Option<Versioned>) -> Option<Versioned> {
        if *self.read_count == self.recorded_count {
            self.recording.push(read(self.edge));
        }
        *self.read_count += 1;
        self.recording.get(*self.read_count - 1)?.clone()
    }
}

impl Source for Step<'_> {
    fn get(&mut self, key: &Key) -> Option<Versioned> {
        self.replay_or_read(|edge| edge.cached(key))
    }

    fn declare(&mut self, reads: &Versions, keys: &Keys) -> bool {
        let id = self.id;
        self.replay_or_read(|edge| edge.declared(id, reads, keys).then(Versioned::default)).is_some()
    }
}

impl World {
    /// The simulated duration of a function's work.
    pub(crate) fn work(&mut self) -> Time {
        let longest = if self.should_inject(10) { 10 * self.setup.work } else { self.setup.work };
        self.rng.within(0..longest)
    }

    /// A user calls a function. Returns the call's number.
    pub(crate) fn call_function(&mut self, site: usize, content: RequestContent, program: Program) -> usize {
        let input = self.input(content);
        self.call(UserCall { content: Some(content), ..UserCall::new(site, input, program, self.now) })
    }

    /// An operator makes a system call, and `next` after it.
    pub(crate) fn call_system(&mut self, site: usize, input: Input, next: Option<Input>) -> usize {
        self.call(UserCall { next, ..UserCall::new(site, input, Program::default(), self.now) })
    }

    fn call(&mut self, mut user: UserCall) -> usize {
        let call = self.calls.len();
        let id = CallId(call as u128);
        let site = user.site;
        self.trace_event(format_args!("call {call} at edge {site}: {:?}", user.program));
        user.input.time = Duration::from_millis(user.called);
        let has_begun = self.edges[site].edge.begin(user.input.time, id, user.input.clone());
        if AdminCall::of(&user.input).is_some() {
            self.edges[site].edge.ended(id, Outcome::incomplete());
        } else if has_begun {
            let run = PausedRun {
                call,
                recording: Vec::new(),
                trap: StackOverflow::generate(&mut self.rng),
                has_module: !self.should_inject(3),
            };
            self.after(0, |world| world.step(run));
        }
        self.calls.push(user);
        self.drain(site);
        call
    }

    fn step(&mut self, mut run: PausedRun) -> Checked {
        let call = &mut self.calls[run.call];
        let id = CallId(run.call as u128);
        if call.end.is_some() {
            return Ok(());
        }
        let site = call.site;
        let recorded_count = run.recording.len();
        let mut read_count = 0;
        let edge = &mut self.edges[site].edge;
        let step = Step { edge, id, recording: &mut run.recording, recorded_count, read_count: &mut read_count };
        let step = self.injector.source(step, &call.input, None);
        let outcome = call.program.execute(step, &call.input, run.trap, |_| run.has_module);
        if read_count == recorded_count {
            call.edge_run = Some(outcome.clone());
            self.injector.before_run_ends(edge, &outcome);
            edge.ended(id, outcome);
        } else {
            let time = if read_count == run.recording.len() || self.rng.percent(15) { self.work() } else { 0 };
            self.after(time, |world| world.step(run));
        }
        self.drain(site);
        Ok(())
    }

    pub(crate) fn deliver(&mut self, site: usize, answer: Answer) -> Checked {
        self.trace_event(format_args!("edge {site} receives {answer:?}"));
        self.edges[site].last_message_at = self.now;
        let answer = self.injector.tamper_with_received_answer(&mut self.edges[site].edge, answer);
        self.edges[site].edge.received(answer);
        self.drain(site);
        Ok(())
    }

    pub(crate) fn tick(&mut self) -> Checked {
        for site in 0..self.edges.len() {
            if self.now > self.edges[site].last_message_at + self.edges[site].heartbeat_timeout {
                self.disconnect(site);
            }
            self.edges[site].edge.tick(Duration::from_millis(self.now));
            self.drain(site);
        }
        self.after(TICK, Self::tick);
        Ok(())
    }

    pub(crate) fn restart_edge(&mut self, site: usize) {
        self.disconnect(site);
        self.edges[site].edge = Edge::new(self.setup.edge.clone());
        for call in self.calls.iter_mut().filter(|call| call.site == site) {
            call.end.get_or_insert((self.now, End::Unknown));
        }
    }

    fn drain(&mut self, site: usize) {
        for output in self.edges[site].edge.outputs() {
            match output {
                // The user has left, or the edge was frozen.
                Output::Send(Request::Call(call)) if call.copy > 1 && self.rng.percent(10) => {
                    self.count("calls abandoned");
                    self.edges[site].edge.abandon(call.exec.id);
                    self.drain(site);
                }
                Output::Send(request) => self.request(site, request),
                Output::End(id, end) => self.end(id.0 as usize, self.injector.tamper_with_end(id, end)),
            }
        }
    }

    fn end(&mut self, call: usize, end: End) {
        self.trace_event(format_args!("call {call} ends: {end:?}"));
        self.count(match &end {
            End::Ran(reply) if reply.status == 507 => "calls to a full domain",
            End::Valid(reply) | End::Ran(reply) if reply.status == 422 => "reused keys",
            End::Ran(reply) if reply.is_refusal() => "calls timed out in the queue",
            End::Valid(_) => "calls valid",
            End::Ran(_) => "calls run by a primary",
            End::Busy | End::NoLeader => "calls refused",
            End::Unknown => "calls unknown",
        });
        let has_listed =
            self.calls[call].edge_run.iter().flat_map(|run| run.reads.keys()).any(|key| key.starts_with("~range/"));
        if has_listed && matches!(end, End::Valid(_)) {
            self.count("listings valid");
        }
        self.calls[call].end = Some((self.now, end));
        if let Some(next) = self.calls[call].next.take() {
            self.call_system(self.calls[call].site, next, None);
        }
    }
}
