//! The leader's state machine. Its state changes, keys are free and answers leave only once the log has acknowledged.
//!
//! It has one [`Question`] to the log under way: a batch, or a read that shows that nobody else has appended. Either is a *proof*
//! that it still led when the question was asked, and an answer that appends nothing waits for one that was asked after its call came.

mod calls;
mod expiry;
mod intents;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use self::calls::Entry;
use self::expiry::Expiry;
use self::intents::Open;
use super::chain::Batch;
use super::host::{Connection, Event, Job, Notice, Output, RunId};
use super::locks::Locks;
use super::{Config, Upkeep, status};
use crate::call::{Exec, Input};
use crate::data::Keys;
use crate::message::{Answer, Request, Verdict};
use crate::record::{Body, Checkpoint, Number, Record, Term};
use crate::run::Snapshot;
use crate::state::State;
use crate::system::CODE;

/// What the log is asked.
pub(super) enum Question {
    Append(Batch),
    EndsBefore(String, Number),
}

/// Who gets a call's answer.
#[derive(Debug, Clone, Copy)]
struct Asker {
    connection: Connection,
    copy: u32,
}

/// An answer that waits for its proof.
#[derive(Debug)]
enum Unproven {
    Welcome(Connection),
    Verdict(Exec, Asker, Verdict, usize),
}

/// Where checkpoints stand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Checkpointing {
    Idle,
    /// One is being written, or its record is on its way.
    Begun,
    /// One counts, and what it makes needless may not be trimmed yet.
    Counted,
}

pub(super) struct Leader<'a> {
    config: &'a Config,
    term: Term,
    state: State,
    locks: Locks,
    calls: BTreeMap<Exec, Entry>,
    intents: BTreeMap<Exec, Open>,
    /// The intents that are left to their edges until a time, the earliest first.
    deadlines: VecDeque<(Duration, Exec)>,
    /// The count and the bytes of calls that have no answer yet.
    load: (usize, usize),
    /// Decided, and not sent to the log yet.
    queue: VecDeque<Body>,
    /// Questions are counted. The last that was asked, and the last that was answered.
    asked: u64,
    proven: u64,
    /// By the question that proves them.
    unproven: BTreeMap<u64, Vec<Unproven>>,
    checkpointing: Checkpointing,
    expiry: Expiry,
    /// Runs and calls of its own so far.
    count: u128,
    /// As of the last tick.
    now: Duration,
    next_beat: Duration,
    /// Whether a batch has gone out since the last beat was due.
    has_appended: bool,
    next_alive: Duration,
    /// The bytes that may be pushed until the next beat.
    push_room: usize,
    outputs: Vec<Output>,
}

impl<'a> Leader<'a> {
    pub(super) fn new(config: &'a Config, state: State, term: Term, now: Duration) -> Self {
        let mut leader = Self {
            config,
            term,
            state,
            locks: Locks::default(),
            calls: BTreeMap::new(),
            intents: BTreeMap::new(),
            deadlines: VecDeque::new(),
            load: (0, 0),
            queue: VecDeque::new(),
            asked: 0,
            proven: 0,
            unproven: BTreeMap::new(),
            // Its predecessor may not have come to trim.
            checkpointing: Checkpointing::Counted,
            expiry: Expiry::default(),
            count: 0,
            now,
            next_beat: now + config.beat,
            has_appended: false,
            next_alive: now,
            push_room: config.push_bytes,
            outputs: Vec::new(),
        };
        leader.inherit_intents(now);
        leader.report(now);
        leader
    }

    pub(super) fn into_state(self) -> State {
        self.state
    }

    pub(super) fn outputs(&mut self) -> impl Iterator<Item = Output> {
        self.outputs.drain(..)
    }

    pub(super) fn take(&mut self, event: Event) {
        match event {
            Event::Connected(connection) => self.after_proof(self.asked + 1, Unproven::Welcome(connection)),
            Event::Request(connection, Request::Call(call)) => self.called(Some(connection), call),
            Event::Request(connection, Request::Done { exec, writes }) => self.done(connection, exec, writes),
            Event::Request(connection, Request::Finish { exec, copy }) => self.finish(exec, Asker { connection, copy }),
            Event::Ran(id, outcome) if self.intents.contains_key(&id.exec) => self.finished(id, &outcome),
            Event::Ran(id, outcome) => self.ran(id, outcome),
            Event::Move(to) => self.queue.push_back(Body::Moved(to)),
        }
        self.start_calls();
    }

    pub(super) fn wake_at(&self) -> Duration {
        self.deadlines.front().map_or(self.next_beat, |(deadline, _)| self.next_beat.min(*deadline))
    }

    pub(super) fn tick(&mut self, now: Duration, date: Duration) {
        self.now = now;
        while let Some((_, exec)) = self.deadlines.pop_front_if(|(deadline, _)| *deadline <= now) {
            self.run_intent(exec);
        }
        let is_beat = now >= self.next_beat;
        if is_beat {
            (self.next_beat, self.push_room) = (now + self.config.beat, self.config.push_bytes);
            if !std::mem::take(&mut self.has_appended) && self.queue.is_empty() {
                self.queue.push_back(Body::Beat);
            }
        }
        self.expire(date, is_beat);
        self.start_calls();
    }

    /// What to ask the log, once the question before has its answer.
    pub(super) fn question(&mut self) -> Option<Question> {
        if self.queue.is_empty() && self.unproven.is_empty() {
            return None;
        }
        self.asked += 1;
        if self.queue.is_empty() {
            return Some(Question::EndsBefore(
                self.state.head.home.color.clone(),
                Number::behind(self.state.head.last),
            ));
        }
        let mut batch = Batch::new(&self.state, self.term);
        while let Some(body) = self.queue.pop_front_if(|_| batch.has_room()) {
            let is_last = matches!(body, Body::Moved(_));
            self.has_appended |= body != Body::Beat;
            batch.push(body);
            if is_last {
                break;
            }
        }
        Some(Question::Append(batch))
    }

    /// The question has shown that it leads, and has appended these. Returns whether it goes on leading.
    pub(super) fn proven(&mut self, now: Duration, records: impl Iterator<Item = (Number, Record, usize)>) -> bool {
        self.proven = self.asked;
        let mut written = Keys::new();
        for (number, record, bytes) in records {
            let (place, body) = (record.place, &record.body);
            let (intent, commit) = match body {
                Body::Intent(intent) => (Some(intent.exec), None),
                Body::Commit(commit) => {
                    written.extend(commit.writes.keys().cloned());
                    (None, Some(commit.exec))
                }
                _ => (None, None),
            };
            if matches!(body, Body::Checkpoint(_)) {
                self.checkpointing = Checkpointing::Counted;
                self.notice(Notice::Checkpoint);
            }
            self.state.apply(number, record, bytes);
            match (intent, commit) {
                (Some(exec), _) => self.intended(now, exec, place),
                (_, Some(exec)) if self.intents.contains_key(&exec) => self.closed(exec),
                (_, Some(exec)) => self.committed(exec, place),
                (None, None) => {}
            }
        }
        while let Some(due) = self.unproven.first_entry().filter(|due| *due.key() <= self.proven) {
            due.remove().into_iter().for_each(|answer| self.release(answer));
        }
        if written.contains(CODE) {
            // The status shows a deployment at once.
            self.next_alive = now;
        }
        self.push(written);
        let has_moved = self.state.head.last.is_none();
        if !has_moved {
            self.start_calls();
            self.report(now);
        }
        !has_moved
    }

    /// Tells edges of values, so that their next runs are not stale. The system's keys are large, or of use to one edge.
    fn push(&mut self, keys: Keys) {
        let values = self.state.data.within(keys.into_iter().filter(|key| !key.starts_with('~')), &mut self.push_room);
        if !values.is_empty() {
            self.outputs.push(Output::Broadcast(Answer::Written(self.state.place(), values)));
        }
    }

    /// What to do beside, once what was done before is over.
    pub(super) fn upkeep(&mut self) -> Option<Upkeep> {
        let head = &self.state.head;
        match self.checkpointing {
            Checkpointing::Counted => {
                self.checkpointing = Checkpointing::Idle;
                Some(Upkeep::Trim(head.home.clone(), head.former.clone()))
            }
            Checkpointing::Idle if head.log_bytes > self.config.checkpoint_bytes.max(self.state.data.bytes()) => {
                self.checkpointing = Checkpointing::Begun;
                Some(Upkeep::Checkpoint(Box::new(self.state.clone())))
            }
            Checkpointing::Idle | Checkpointing::Begun => None,
        }
    }

    pub(super) fn kept_up(&mut self, written: Option<Checkpoint>) {
        self.queue.extend(written.map(Body::Checkpoint));
    }

    /// Edges hear of it only after a proof, so they leave a leader that is cut off from the log.
    fn report(&mut self, now: Duration) {
        if now >= self.next_alive {
            self.next_alive = now + self.config.beat / 2;
            self.outputs.push(Output::Status(status(&self.state, true, self.calls.len())));
            self.outputs.push(Output::Broadcast(Answer::Alive(self.state.place())));
        }
    }

    fn after_proof(&mut self, question: u64, answer: Unproven) {
        if question <= self.proven {
            self.release(answer);
        } else {
            self.unproven.entry(question).or_default().push(answer);
        }
    }

    fn release(&mut self, answer: Unproven) {
        match answer {
            Unproven::Welcome(connection) => {
                self.outputs.push(Output::Send(connection, Answer::Welcome(self.state.lineage())));
            }
            Unproven::Verdict(exec, asker, verdict, bytes) => {
                self.unload(bytes);
                self.answer(exec, Some(asker), verdict);
            }
        }
    }

    fn unload(&mut self, bytes: usize) {
        self.load = (self.load.0 - 1, self.load.1 - bytes);
    }

    fn answer(&mut self, exec: Exec, asker: Option<Asker>, verdict: Verdict) {
        if let Some(Asker { connection, copy }) = asker {
            let place = self.state.place();
            self.outputs.push(Output::Send(connection, Answer::Verdict { exec, copy, place, verdict }));
        }
    }

    fn notice(&mut self, notice: Notice) {
        self.outputs.push(Output::Notice(notice));
    }

    /// A number that no other leader has either.
    fn unique(&mut self) -> u128 {
        self.count += 1;
        self.term.0.wrapping_add(self.count)
    }

    fn start_run(&mut self, exec: Exec, input: Input, snapshot: Snapshot, is_finish: bool) -> RunId {
        let id = RunId { exec, nth: self.unique() };
        self.outputs.push(Output::Run(Job { id, input, snapshot, is_finish }));
        id
    }
}
