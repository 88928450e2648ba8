//! The leader's state machine. Its state changes, locks are released and answers are sent only once the log has
//! acknowledged.
//!
//! It has one [`LogRequest`] to the log in flight: a batch, or a read that shows that nobody else has appended. Either
//! is a *proof* that it still led when the request was sent. An answer that appends nothing waits for a request that
//! was sent after its call arrived.

mod alarms;
mod calls;
mod expiry;
mod intents;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use self::alarms::Alarms;
use self::calls::Entry;
use self::expiry::Expiry;
use self::intents::Open;
use super::chain::Batch;
use super::host::{Connection, Event, Job, Notice, Output, RunId};
use super::locks::Locks;
use super::{Config, Maintenance, status};
use crate::alarm;
use crate::call::{CallId, Exec, Input};
use crate::data::{Data, Keys, Place, Versions};
use crate::message::{Answer, Call, Request, Then, Verdict};
use crate::record::{Body, Checkpoint, Number, Record, Term};
use crate::reserved::{FORMAT, FORMAT_2, millis};
use crate::run::Snapshot;
use crate::state::State;
use crate::system::CODE;
use crate::view::View;

/// The log is considered unreachable when a request has had no response for this long.
const LOG_TIMEOUT: Duration = Duration::from_millis(800);

/// A request to the log.
pub(super) enum LogRequest {
    Append(Batch),
    EndsBefore(String, Number),
}

/// The recipient of a call's answer.
#[derive(Debug, Clone, Copy)]
struct Requester {
    connection: Connection,
    copy: u32,
}

/// An answer that waits for its proof.
#[derive(Debug)]
enum Unproven {
    Welcome(Connection),
    Verdict(ReadVerdict),
}

/// The verdict on a call that appends nothing.
#[derive(Debug)]
struct ReadVerdict {
    exec: Exec,
    requester: Requester,
    verdict: Verdict,
    /// The bytes that the call adds to the load.
    bytes: usize,
    /// The number of expiry marks that must be in the log first.
    marks: u64,
}

/// The progress of checkpointing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Checkpointing {
    Idle,
    /// A checkpoint is being written, or its record is in flight.
    Begun,
    /// A checkpoint has committed, and the records that it makes obsolete may not be trimmed yet.
    Committed,
}

/// The calls that have no answer yet.
#[derive(Debug, Default)]
struct Load {
    calls: usize,
    bytes: usize,
}

pub(super) struct Leader<'a> {
    config: &'a Config,
    term: Term,
    state: State,
    locks: Locks,
    calls: BTreeMap<Exec, Entry>,
    intents: BTreeMap<Exec, Open>,
    /// The times at which the leader finishes intents itself, the earliest first.
    deadlines: VecDeque<(Duration, Exec)>,
    load: Load,
    /// The records that are decided, and not sent to the log yet.
    queue: VecDeque<Body>,
    /// The sequence numbers of the last log request that was sent, and of the last that has proven leadership.
    last_sent: u64,
    last_proven: u64,
    /// The time at which the last log request was sent.
    last_sent_at: Duration,
    /// The answers that wait for a proof, by the sequence number of the log request that provides it.
    unproven: BTreeMap<u64, Vec<Unproven>>,
    checkpointing: Checkpointing,
    expiry: Expiry,
    alarms: Alarms,
    has_invited_takeover: bool,
    /// The number of ids generated for runs and internal calls.
    generated_ids: u128,
    /// The monotonic time of the last tick.
    now: Duration,
    /// The date in milliseconds since 1970. It never decreases, so a key that has expired stays absent.
    date: u64,
    next_heartbeat: Duration,
    /// Whether a batch was sent since the last heartbeat was due.
    has_appended: bool,
    next_alive: Duration,
    /// The bytes that may be pushed until the next heartbeat.
    push_budget: usize,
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
            load: Load::default(),
            queue: VecDeque::new(),
            last_sent: 0,
            last_proven: 0,
            last_sent_at: now,
            unproven: BTreeMap::new(),
            // Its predecessor may not have trimmed.
            checkpointing: Checkpointing::Committed,
            expiry: Expiry::default(),
            alarms: Alarms::default(),
            has_invited_takeover: false,
            generated_ids: 0,
            now,
            date: 0,
            next_heartbeat: now + config.beat,
            has_appended: false,
            next_alive: now,
            push_budget: config.push_bytes,
            outputs: Vec::new(),
        };
        leader.inherit_intents(now);
        leader.report(now);
        leader
    }

    pub(super) fn into_state(self) -> State {
        self.state
    }

    pub(super) fn data(&self) -> &Data {
        &self.state.data
    }

    fn view(&self) -> View<'_> {
        View { data: &self.state.data, date: self.date }
    }

    pub(super) fn set_date(&mut self, date: Duration) {
        self.date = self.date.max(millis(date));
    }

    /// Lets a standby take over without waiting for its timeout.
    pub(super) fn invite_takeover(&mut self) {
        if !std::mem::replace(&mut self.has_invited_takeover, true) {
            self.queue.push_back(Body::Lead(String::new()));
        }
    }

    pub(super) fn outputs(&mut self) -> impl Iterator<Item = Output> {
        self.outputs.drain(..)
    }

    pub(super) fn on_event(&mut self, event: Event) {
        match event {
            Event::Connected(connection) => self.after_proof(self.last_sent + 1, Unproven::Welcome(connection)),
            Event::Request(connection, Request::Call(call)) => self.on_call(Some(connection), call),
            Event::Request(connection, Request::Done { exec, writes }) => self.on_done(connection, exec, writes),
            Event::Request(connection, Request::Finish { exec, copy }) => {
                self.on_finish(exec, Requester { connection, copy })
            }
            Event::Ran(id, outcome) if self.intents.contains_key(&id.exec) => self.on_intent_run_ended(id, &outcome),
            Event::Ran(id, outcome) => self.on_run_ended(id, outcome),
            Event::Move(to) => self.queue.push_back(Body::Moved(to)),
        }
        self.start_calls();
    }

    pub(super) fn wake_at(&self) -> Duration {
        let intent = self.deadlines.front().map(|(deadline, _)| *deadline);
        let log = self.log_deadline().filter(|deadline| *deadline > self.now);
        [intent, log, self.next_alarm()].into_iter().flatten().fold(self.next_heartbeat, Duration::min)
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.now = now;
        while let Some((_, exec)) = self.deadlines.pop_front_if(|(deadline, _)| *deadline <= now) {
            self.run_intent(exec);
        }
        let is_heartbeat = now >= self.next_heartbeat;
        if is_heartbeat {
            self.next_heartbeat = now + self.config.beat;
            self.push_budget = self.config.push_bytes;
            if !std::mem::take(&mut self.has_appended) && self.queue.is_empty() {
                self.queue.push_back(Body::Beat);
            }
        }
        self.expire(is_heartbeat);
        self.fire_alarms(is_heartbeat);
        self.start_calls();
        if self.log_deadline().is_some_and(|deadline| deadline <= now) {
            self.refuse_unproven();
        }
    }

    fn log_deadline(&self) -> Option<Duration> {
        (self.last_sent > self.last_proven).then(|| self.last_sent_at + LOG_TIMEOUT)
    }

    /// Refuses the calls that wait only for a proof. They wrote nothing, and their users can be told so if the log
    /// stays unreachable. Closing the connections keeps edges from sending more until the next proof.
    fn refuse_unproven(&mut self) {
        let is_verdict = |answer: &mut Unproven| matches!(answer, Unproven::Verdict(..));
        let mut refused = Vec::new();
        self.unproven.values_mut().for_each(|answers| refused.extend(answers.extract_if(.., is_verdict)));
        let mut connections = BTreeSet::new();
        for answer in refused {
            if let Unproven::Verdict(read) = answer {
                debug_assert!(read.requester.copy <= 1, "later copies always get a commit");
                connections.insert(read.requester.connection);
                self.release(Unproven::Verdict(ReadVerdict { verdict: Verdict::Old, marks: 0, ..read }));
            }
        }
        self.outputs.extend(connections.into_iter().map(Output::Close));
    }

    /// The next request to the log. Call it only after the previous request has completed.
    pub(super) fn next_log_request(&mut self) -> Option<LogRequest> {
        if self.queue.is_empty() && self.unproven.is_empty() {
            return None;
        }
        self.last_sent += 1;
        self.last_sent_at = self.now;
        if self.queue.is_empty() {
            return Some(LogRequest::EndsBefore(
                self.state.head.home.color.clone(),
                Number::after(self.state.head.last),
            ));
        }
        let mut batch = Batch::new(&self.state, self.term);
        while let Some(body) = self.queue.pop_front_if(|_| batch.has_space()) {
            let is_last = matches!(body, Body::Moved(_));
            self.has_appended |= body != Body::Beat;
            batch.push(body);
            if is_last {
                break;
            }
        }
        Some(LogRequest::Append(batch))
    }

    /// Handles a proof of leadership, and applies the records that its request appended. Returns whether this primary
    /// still leads.
    pub(super) fn on_proof(&mut self, now: Duration, records: impl Iterator<Item = (Number, Record, usize)>) -> bool {
        self.last_proven = self.last_sent;
        let mut written = Keys::new();
        for (number, record, bytes) in records {
            let place = record.place;
            let body = &record.body;
            let (intent, commit) = match body {
                Body::Intent(intent) => (Some(intent.exec), None),
                Body::Commit(commit) if commit.expiry_mark().is_some() => {
                    self.expiry.mark_committed();
                    (None, None)
                }
                Body::Commit(commit) => {
                    written.extend(commit.writes.keys().cloned());
                    (None, Some(commit.exec))
                }
                _ => (None, None),
            };
            if matches!(body, Body::Checkpoint(_)) {
                self.checkpointing = Checkpointing::Committed;
                self.notice(Notice::Checkpoint);
            }
            self.state.apply(number, record, bytes);
            match (intent, commit) {
                (Some(exec), _) => self.on_intent_logged(now, exec, place),
                (_, Some(exec)) if self.intents.contains_key(&exec) => self.on_intent_committed(exec),
                (_, Some(exec)) => self.on_committed(exec, place),
                (None, None) => {}
            }
        }
        while let Some(due) = self.unproven.first_entry().filter(|due| *due.key() <= self.last_proven) {
            due.remove().into_iter().for_each(|answer| self.release(answer));
        }
        if written.contains(CODE) {
            // The status shows a deployment at once.
            self.next_alive = now;
        }
        self.report_failed_alarms(&written);
        self.push(written);
        let has_moved = self.state.head.last.is_none();
        if !has_moved {
            self.start_calls();
            self.report(now);
        }
        !has_moved
    }

    /// Sends edges the written values, so that their next runs are not stale. Reserved keys other than alarms are
    /// large, or useful to one edge only.
    fn push(&mut self, keys: Keys) {
        let keys = keys.into_iter().filter(|key| !key.starts_with('~') || alarm::name(key).is_some());
        let values = View { data: &self.state.data, date: self.date }.within(keys, &mut self.push_budget);
        if !values.is_empty() {
            self.outputs.push(Output::Broadcast(Answer::Written(self.state.place(), values)));
        }
    }

    /// The next background task, once the previous one has ended.
    pub(super) fn maintenance(&mut self) -> Option<Maintenance> {
        let head = &self.state.head;
        match self.checkpointing {
            Checkpointing::Committed => {
                self.checkpointing = Checkpointing::Idle;
                Some(Maintenance::Trim(head.home.clone(), head.former.clone()))
            }
            Checkpointing::Idle if head.log_bytes > self.config.checkpoint_bytes.max(self.state.data.bytes()) => {
                self.checkpointing = Checkpointing::Begun;
                Some(Maintenance::Checkpoint(Box::new(self.state.clone())))
            }
            Checkpointing::Idle | Checkpointing::Begun => None,
        }
    }

    pub(super) fn on_maintenance_done(&mut self, written: Option<Checkpoint>) {
        self.queue.extend(written.map(Body::Checkpoint));
    }

    /// Heartbeats are sent only after a proof, so edges leave a leader that is partitioned from the log.
    fn report(&mut self, now: Duration) {
        if now >= self.next_alive {
            self.next_alive = now + self.config.beat / 2;
            self.outputs.push(Output::Status(status(&self.state, true, self.calls.len())));
            self.outputs.push(Output::Broadcast(Answer::Alive(self.state.place())));
        }
    }

    fn after_proof(&mut self, request_number: u64, answer: Unproven) {
        if request_number <= self.last_proven {
            self.release(answer);
        } else {
            self.unproven.entry(request_number).or_default().push(answer);
        }
    }

    fn release(&mut self, answer: Unproven) {
        match answer {
            Unproven::Welcome(connection) => {
                // An edge of the previous release leaves the origin out of its calls unless it gets this.
                let format = Answer::Written(Place::default(), vec![(FORMAT.into(), FORMAT_2)]);
                self.outputs.push(Output::Send(connection, format));
                self.outputs.push(Output::Send(connection, Answer::Welcome(self.state.lineage())));
            }
            Unproven::Verdict(read) if read.marks > self.expiry.committed_marks => {
                self.after_proof(self.last_proven + 1, Unproven::Verdict(read));
            }
            Unproven::Verdict(ReadVerdict { exec, requester, verdict, bytes, .. }) => {
                self.release_load(bytes);
                self.answer(exec, Some(requester), verdict);
            }
        }
    }

    fn release_load(&mut self, bytes: usize) {
        self.load.calls -= 1;
        self.load.bytes -= bytes;
    }

    fn answer(&mut self, exec: Exec, requester: Option<Requester>, verdict: Verdict) {
        if let Some(Requester { connection, copy }) = requester {
            let place = self.state.place();
            self.outputs.push(Output::Send(connection, Answer::Verdict { exec, copy, place, verdict }));
        }
    }

    fn notice(&mut self, notice: Notice) {
        self.outputs.push(Output::Notice(notice));
    }

    /// An id that is unique among all leaders.
    fn next_unique_id(&mut self) -> u128 {
        self.generated_ids += 1;
        self.term.0.wrapping_add(self.generated_ids)
    }

    /// Queues an internal call, which is expected to write `keys`.
    fn submit_internal_call(&mut self, input: Input, keys: Keys) -> Exec {
        let exec = Exec { place: self.state.place(), id: CallId(self.next_unique_id()) };
        self.on_call(None, Call { exec, copy: 1, input, reads: Versions::new(), then: Then::Unknown(keys) });
        exec
    }

    fn start_run(&mut self, exec: Exec, input: Input, snapshot: Snapshot, is_finish: bool) -> RunId {
        let id = RunId { exec, nth: self.next_unique_id() };
        self.outputs.push(Output::Run(Job { id, input, snapshot, is_finish }));
        id
    }
}
