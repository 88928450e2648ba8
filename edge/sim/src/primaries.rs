//! The processes of primaries. Their futures are polled by hand, and reach the log over an unreliable connection.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use flexlog_edge::admin::AdminCall;
use flexlog_edge::alarm;
use flexlog_edge::message::Answer;
use flexlog_edge::primary::{self, Appended, Event, Job, LogError, Notice, Output, Status};
use flexlog_edge::run::Outcome;
use flexlog_edge::system::Code;

use crate::edges::UserCall;
use crate::function::{Program, StackOverflow};
use crate::host::{LogRequest, SimHost, Slot};
use crate::log::{Operation, Response};
use crate::world::World;
use crate::{Checked, Time};

struct Process {
    sim_host: Rc<SimHost>,
    future: Pin<Box<dyn Future<Output = !>>>,
    /// The last time for which a poll is scheduled.
    wake_at: Option<Time>,
}

#[derive(Default)]
pub(crate) struct Primary {
    process: Option<Process>,
    /// Incremented at each start of a process.
    pub(crate) incarnation: u64,
    pub(crate) frozen_until: Time,
    /// The primary cannot reach the log until this time.
    pub(crate) partitioned_until: Time,
    pub(crate) status: Option<Status>,
}

impl Primary {
    pub(crate) fn is_alive(&self, incarnation: u64) -> bool {
        self.incarnation == incarnation && self.process.is_some()
    }
}

impl World {
    pub(crate) fn start(&mut self, at: usize) -> Checked {
        if self.primaries[at].process.is_some() {
            return Ok(());
        }
        self.trace_event(format_args!("primary {at} starts"));
        let sim_host = Rc::new(SimHost::new(self.rng.number(), self.injector.bug()));
        let config = self.injector.tamper_with_config(self.setup.of_primary(at));
        let host = sim_host.clone();
        let future = Box::pin(async move { primary::run(&*host, &config).await });
        let process = Some(Process { sim_host, future, wake_at: None });
        let incarnation = self.primaries[at].incarnation + 1;
        self.primaries[at] = Primary { process, incarnation, ..Primary::default() };
        self.poll(at)
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.trace_event(format_args!("primary {at} is killed"));
        self.primaries[at].process = None;
        self.primaries[at].status = None;
        self.close_all(at);
    }

    #[cfg(test)]
    pub(crate) fn set_clock_lag(&mut self, at: usize, lag: Time) {
        self.primaries[at].process.iter().for_each(|process| process.sim_host.clock_lag.set(lag));
    }

    /// Begins a planned stop.
    pub(crate) fn hand_over(&mut self, at: usize) -> Checked {
        self.count("handovers");
        self.primaries[at].process.iter().for_each(|process| process.sim_host.is_stopping.set(true));
        self.poll(at)
    }

    pub(crate) fn freeze(&mut self, at: usize, time: Time) {
        self.trace_event(format_args!("primary {at} is frozen for {time}"));
        self.count("freezes");
        self.primaries[at].frozen_until = self.now + time;
        self.after(time, move |world| world.poll(at));
    }

    pub(crate) fn send_event(&mut self, at: usize, incarnation: u64, event: Event) -> Checked {
        let primary = &self.primaries[at];
        let Some(process) = primary.process.as_ref().filter(|_| primary.incarnation == incarnation) else {
            return Ok(());
        };
        process.sim_host.events.borrow_mut().push_back(event);
        self.poll(at)
    }

    fn poll(&mut self, at: usize) -> Checked {
        let now = self.now;
        let primary = &mut self.primaries[at];
        let Some(process) = primary.process.as_mut().filter(|_| primary.frozen_until <= now) else { return Ok(()) };
        let sim_host = process.sim_host.clone();
        sim_host.now.set(now);
        let Poll::Pending = process.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Some(wake_at) =
            sim_host.wake_at.take().filter(|wake_at| process.wake_at.replace(*wake_at) != Some(*wake_at))
        {
            self.after(wake_at - now, move |world| world.poll(at));
        }
        sim_host.log_requests.take().into_iter().for_each(|request| self.send_to_log(at, request));
        sim_host.outputs.take().into_iter().try_for_each(|output| self.handle_output(at, output))
    }

    fn handle_output(&mut self, at: usize, output: Output) -> Checked {
        match output {
            Output::Send(connection, answer) => {
                if let Some(answer) = self.tamper_with_sent_answer(at, connection, answer) {
                    self.answer(connection.0 as usize, answer);
                }
            }
            Output::Broadcast(Answer::Written(..)) if self.rng.percent(self.setup.lost_pushes) => {}
            Output::Broadcast(answer) => self.answer_all(at, &answer),
            Output::Close(connection) => self.close(connection.0 as usize),
            Output::Deposed => {
                self.trace_event(format_args!("primary {at} is deposed"));
                self.count("deposed");
                self.close_all(at);
            }
            Output::Run(job) => return self.run_job(at, job),
            // A run may end before it is cancelled.
            Output::Cancel(_) => self.count("runs cancelled"),
            Output::Status(status) => self.primaries[at].status = Some(status),
            Output::Notice(Notice::Differs(exec)) => return Err(format!("N6: two runs of {exec:?} differ")),
            Output::Notice(Notice::Trouble(why)) => {
                self.trace_event(format_args!("primary {at}: {why}"));
                if why.starts_with("the alarm") {
                    self.count("alarms failed");
                }
            }
            Output::Notice(Notice::Done) => self.count("intents done"),
            Output::Notice(Notice::Finished) => self.count("intents finished"),
            Output::Notice(Notice::Again) => self.count("calls requeued"),
            Output::Notice(Notice::Checkpoint) => self.count("checkpoints"),
        }
        Ok(())
    }

    fn run_job(&mut self, at: usize, job: Job) -> Checked {
        let Job { id, input, snapshot, is_finish } = self.tamper_with_job(job);
        let data = snapshot.data.clone();
        if Code::in_data(&data).is_some_and(|code| code.module(&data).is_none()) {
            return Err(format!("N6: the snapshot of {id:?} lacks its module"));
        }
        if AdminCall::of(&input) == Some(AdminCall::Snapshot) {
            self.checker.check_export(at, &data)?;
        }
        if alarm::fired_by(&input).is_some() {
            self.count("alarm runs");
        }
        let trap = if is_finish { StackOverflow::Never } else { StackOverflow::generate(&mut self.rng) };
        let cannot_run = self.should_inject(self.setup.run_failures);
        let mut source = self.injector.source(snapshot, &input, is_finish.then(|| self.checker.data()));
        source.tamper_with_expiry(self.injector.planted, data, is_finish);
        let own = || UserCall::new(0, input.clone(), Program::of_leader(self.setup.workload), self.now);
        let call = match usize::try_from(id.exec().id.0).ok().and_then(|call| self.calls.get_mut(call)) {
            Some(call) => call,
            None => self.internal_calls.entry(id.exec().id).or_insert_with(own),
        };
        let mut outcome = Outcome::incomplete();
        if !cannot_run {
            outcome = call.program.execute(source, &input, trap, |_| true);
            self.injector.tamper_with_run(&input, &mut outcome);
            call.primary_runs.push(outcome.clone());
        }
        self.trace_event(format_args!("primary {at} runs {:?}: {outcome:?}", id.exec()));
        let outcome = self.tamper_with_outcome(outcome, is_finish);
        let incarnation = self.primaries[at].incarnation;
        let time = self.work();
        self.after(time, move |world| world.send_event(at, incarnation, Event::Ran(id, outcome)));
        Ok(())
    }

    fn log_delay(&mut self) -> Time {
        let longest = if self.should_inject(self.setup.log_faults) { 200 } else { self.setup.log_delay };
        self.rng.within(1..longest + 1)
    }

    fn send_to_log(&mut self, at: usize, LogRequest { color, operation, slot }: LogRequest) {
        let operation = self.injector.tamper_with_operation(operation);
        let is_partitioned = self.primaries[at].partitioned_until > self.now;
        let mut request_delay = self.log_delay();
        let mut slot = Some(slot);
        if is_partitioned || self.should_inject(self.setup.log_faults) {
            let timeout = self.rng.within(5..150);
            self.respond(at, timeout, slot.take(), Err(LogError("the log does not answer".to_owned())));
            match self.rng.below(if is_partitioned { 12 } else { 3 }) {
                0 => request_delay += self.rng.within(0..1500),
                1 if !is_partitioned => {}
                _ => return,
            }
        }
        // A leader that stops in the middle of a checkpoint continues it concurrently with its successor.
        if matches!(operation, Operation::Put(_)) && self.should_inject(self.setup.stops_in_checkpoints) {
            let time = self.setup.takeover + self.rng.within(50..400);
            self.freeze(at, time);
        }
        self.after(request_delay, move |world| {
            let response = world.apply_to_log(at, &color, &operation)?;
            let response_delay = world.log_delay();
            world.respond(at, response_delay, slot, Ok(response));
            Ok(())
        });
    }

    fn respond(&mut self, at: usize, delay: Time, slot: Option<Slot>, response: Result<Response, LogError>) {
        let Some(slot) = slot else { return };
        self.after(delay, move |world| {
            slot.set(Some(response));
            world.poll(at)
        });
    }

    fn apply_to_log(&mut self, at: usize, color: &str, operation: &Operation) -> Checked<Response> {
        let limit = if self.should_inject(20) { self.rng.below(8) + 1 } else { usize::MAX };
        let response = self.log.apply(color, operation, limit);
        match (operation, &response) {
            (Operation::Append(_, records), Response::Appended(Appended::Upto(_))) => {
                for encoded in records {
                    let record =
                        flexlog_edge::record::decode(&encoded.bytes).map_err(|why| format!("a record {why}"))?;
                    self.trace_event(format_args!("primary {at} appends to {color}: {record:?}"));
                    self.checker.on_append(self.now, color, record)?;
                }
            }
            (Operation::Put(_), _) => self.count("parts"),
            (_, Response::Trimmed(true)) => {
                self.trace_event(format_args!("primary {at} in {color}: {operation:?}"));
                self.check_stored_state()?;
            }
            _ => {}
        }
        Ok(self.injector.tamper_with_response(color, operation, response))
    }

    /// Checks that a primary that started now would load the result of all records, trimmed or not.
    pub(crate) fn check_stored_state(&mut self) -> Checked {
        let sim_host = SimHost::new(0, self.injector.bug());
        let mut reading = pin!(primary::read_state(&sim_host, &self.setup.primary));
        loop {
            if let Poll::Ready(state) = reading.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return self
                    .checker
                    .check_loaded(&state.map_err(|why| format!("N7: the state cannot be loaded: {why}"))?);
            }
            for LogRequest { color, operation, slot } in sim_host.log_requests.take() {
                slot.set(Some(Ok(self.log.apply(&color, &operation, usize::MAX))));
            }
        }
    }
}
