//! The processes of primaries. Their futures are polled by hand, and reach the log over an unreliable connection.

use std::convert::Infallible;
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
use crate::function::{Program, Trap};
use crate::host::{Asked, Slot, Trays};
use crate::log::{Operation, Response};
use crate::world::World;
use crate::{Checked, Time};

struct Process {
    trays: Rc<Trays>,
    future: Pin<Box<dyn Future<Output = Infallible>>>,
    /// The last time for which a poll is scheduled.
    alarm: Option<Time>,
}

#[derive(Default)]
pub(crate) struct Primary {
    process: Option<Process>,
    /// Counts its processes.
    pub(crate) life: u64,
    pub(crate) frozen_until: Time,
    /// The primary cannot reach the log until this time.
    pub(crate) cut_until: Time,
    pub(crate) status: Option<Status>,
}

impl Primary {
    pub(crate) fn is_alive(&self, life: u64) -> bool {
        self.life == life && self.process.is_some()
    }
}

impl World {
    pub(crate) fn start(&mut self, at: usize) -> Checked {
        if self.primaries[at].process.is_some() {
            return Ok(());
        }
        self.note(format_args!("primary {at} starts"));
        let trays = Rc::new(Trays::new(self.dice.number(), self.forgery.bug()));
        let config = self.forgery.forge_config(self.setup.of_primary(at));
        let host = trays.clone();
        let future = Box::pin(async move { primary::run(&*host, &config).await });
        let (process, life) = (Some(Process { trays, future, alarm: None }), self.primaries[at].life + 1);
        self.primaries[at] = Primary { process, life, ..Primary::default() };
        self.poll(at)
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.note(format_args!("primary {at} is killed"));
        self.primaries[at].process = None;
        self.primaries[at].status = None;
        self.close_all(at);
    }

    #[cfg(test)]
    pub(crate) fn set_clock_lag(&mut self, at: usize, lag: Time) {
        self.primaries[at].process.iter().for_each(|process| process.trays.clock_lag.set(lag));
    }

    /// Begins a planned stop.
    pub(crate) fn hand_over(&mut self, at: usize) -> Checked {
        self.count("handovers");
        self.primaries[at].process.iter().for_each(|process| process.trays.is_stopping.set(true));
        self.poll(at)
    }

    pub(crate) fn freeze(&mut self, at: usize, time: Time) {
        self.note(format_args!("primary {at} is frozen for {time}"));
        self.count("freezes");
        self.primaries[at].frozen_until = self.now + time;
        self.after(time, move |world| world.poll(at));
    }

    pub(crate) fn send_event(&mut self, at: usize, life: u64, event: Event) -> Checked {
        let primary = &self.primaries[at];
        let Some(process) = primary.process.as_ref().filter(|_| primary.life == life) else { return Ok(()) };
        process.trays.events.borrow_mut().push_back(event);
        self.poll(at)
    }

    fn poll(&mut self, at: usize) -> Checked {
        let (now, primary) = (self.now, &mut self.primaries[at]);
        let Some(process) = primary.process.as_mut().filter(|_| primary.frozen_until <= now) else { return Ok(()) };
        let trays = process.trays.clone();
        trays.now.set(now);
        let Poll::Pending = process.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Some(alarm) = trays.alarm.take().filter(|alarm| process.alarm.replace(*alarm) != Some(*alarm)) {
            self.after(alarm - now, move |world| world.poll(at));
        }
        trays.asked.take().into_iter().for_each(|asked| self.ask_log(at, asked));
        trays.outputs.take().into_iter().try_for_each(|output| self.carry_out(at, output))
    }

    fn carry_out(&mut self, at: usize, output: Output) -> Checked {
        match output {
            Output::Send(connection, answer) => {
                if let Some(answer) = self.forge_sent_answer(at, connection, answer) {
                    self.answer(connection.0 as usize, answer);
                }
            }
            Output::Broadcast(Answer::Written(..)) if self.dice.percent(self.setup.lost_pushes) => {}
            Output::Broadcast(answer) => self.answer_all(at, &answer),
            Output::Close(connection) => self.close(connection.0 as usize),
            Output::Deposed => {
                self.note(format_args!("primary {at} is deposed"));
                self.count("deposed");
                self.close_all(at);
            }
            Output::Run(job) => return self.run_job(at, job),
            // A run may end before it is cancelled.
            Output::Cancel(_) => self.count("runs cancelled"),
            Output::Status(status) => self.primaries[at].status = Some(status),
            Output::Notice(Notice::Differs(exec)) => return Err(format!("N6: two runs of {exec:?} differ")),
            Output::Notice(Notice::Trouble(why)) => {
                self.note(format_args!("primary {at}: {why}"));
                if why.starts_with("the alarm") {
                    self.count("alarms failed");
                }
            }
            Output::Notice(Notice::Done) => self.count("intents done"),
            Output::Notice(Notice::Finished) => self.count("intents finished"),
            Output::Notice(Notice::Again) => self.count("joined again"),
            Output::Notice(Notice::Checkpoint) => self.count("checkpoints"),
        }
        Ok(())
    }

    fn run_job(&mut self, at: usize, job: Job) -> Checked {
        let Job { id, input, snapshot, is_finish } = self.forge_job(job);
        let data = snapshot.data.clone();
        if Code::in_data(&data).is_some_and(|code| code.module(&data).is_none()) {
            return Err(format!("N6: the snapshot of {id:?} lacks its module"));
        }
        if AdminCall::of(&input) == Some(AdminCall::Snapshot) {
            self.judge.check_export(at, &data)?;
        }
        if alarm::fired_by(&input).is_some() {
            self.count("alarm runs");
        }
        let trap = if is_finish { Trap::Never } else { Trap::draw(&mut self.dice) };
        let is_unable = self.fails(self.setup.unable);
        let mut source = self.forgery.source(snapshot, &input, is_finish.then(|| self.judge.data()));
        source.forge_expiry(self.forgery.planted, data, is_finish);
        let own = || UserCall::new(0, input.clone(), Program::of_leader(self.setup.workload), self.now);
        let call = match usize::try_from(id.exec().id.0).ok().and_then(|call| self.calls.get_mut(call)) {
            Some(call) => call,
            None => self.own_calls.entry(id.exec().id).or_insert_with(own),
        };
        let mut outcome = Outcome::incomplete();
        if !is_unable {
            outcome = call.program.execute(source, &input, trap, |_| true);
            self.forgery.forge_run(&input, &mut outcome);
            call.primary_runs.push(outcome.clone());
        }
        self.note(format_args!("primary {at} runs {:?}: {outcome:?}", id.exec()));
        let outcome = self.forge_outcome(outcome, is_finish);
        let (life, time) = (self.primaries[at].life, self.work());
        self.after(time, move |world| world.send_event(at, life, Event::Ran(id, outcome)));
        Ok(())
    }

    fn log_delay(&mut self) -> Time {
        let longest = if self.fails(self.setup.log_faults) { 200 } else { self.setup.log_delay };
        self.dice.within(1..longest + 1)
    }

    fn ask_log(&mut self, at: usize, Asked { color, operation, slot }: Asked) {
        let operation = self.forgery.forge_operation(operation);
        let is_cut = self.primaries[at].cut_until > self.now;
        let (mut there, mut slot) = (self.log_delay(), Some(slot));
        if is_cut || self.fails(self.setup.log_faults) {
            let timeout = self.dice.within(5..150);
            self.respond(at, timeout, slot.take(), Err(LogError("the log does not answer".to_owned())));
            match self.dice.below(if is_cut { 12 } else { 3 }) {
                0 => there += self.dice.within(0..1500),
                1 if !is_cut => {}
                _ => return,
            }
        }
        // A leader that stops in the middle of a checkpoint continues it concurrently with its successor.
        if matches!(operation, Operation::Put(_)) && self.fails(self.setup.stops_in_checkpoints) {
            let time = self.setup.takeover + self.dice.within(50..400);
            self.freeze(at, time);
        }
        self.after(there, move |world| {
            let response = world.reach_log(at, &color, &operation)?;
            let back = world.log_delay();
            world.respond(at, back, slot, Ok(response));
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

    fn reach_log(&mut self, at: usize, color: &str, operation: &Operation) -> Checked<Response> {
        let most = if self.fails(20) { self.dice.below(8) + 1 } else { usize::MAX };
        let response = self.log.apply(color, operation, most);
        match (operation, &response) {
            (Operation::Append(_, records), Response::Appended(Appended::Upto(_))) => {
                for encoded in records {
                    let record =
                        flexlog_edge::record::decode(&encoded.bytes).map_err(|why| format!("a record {why}"))?;
                    self.note(format_args!("primary {at} appends to {color}: {record:?}"));
                    self.judge.appended(self.now, color, record)?;
                }
            }
            (Operation::Put(_), _) => self.count("parts"),
            (_, Response::Trimmed(true)) => {
                self.note(format_args!("primary {at} in {color}: {operation:?}"));
                self.audit()?;
            }
            _ => {}
        }
        Ok(self.forgery.forge_response(color, operation, response))
    }

    /// Checks that a primary that started now would load the result of all records, trimmed or not.
    pub(crate) fn audit(&mut self) -> Checked {
        let trays = Trays::new(0, self.forgery.bug());
        let mut reading = pin!(primary::read_state(&trays, &self.setup.primary));
        loop {
            if let Poll::Ready(state) = reading.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return self.judge.loaded(&state.map_err(|why| format!("N7: the state cannot be loaded: {why}"))?);
            }
            for Asked { color, operation, slot } in trays.asked.take() {
                slot.set(Some(Ok(self.log.apply(&color, &operation, usize::MAX))));
            }
        }
    }
}
