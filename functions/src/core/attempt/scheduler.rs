//! The half of an attempt that does I/O: it runs new operations, and collects their records for the journal.
//!
//! ```text
//!        ┌─▶ unlogged ──run_unlogged──▶ an answer that is delivered directly
//! Start ─┤
//!        └─▶ pending ──start──▶ running ──poll──▶ outgoing ──take_batch──▶ the journal
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};

use super::SUSPECT_AFTER;
use super::replay::{Command, Operation};
use super::task::{Recording, Task};
use crate::Error;
use crate::core::calling::NewCall;
use crate::core::effect::Tries;
use crate::core::engine::Engine;
use crate::core::inbox::RETURN;
use crate::core::journal::{BARRIER, Journal, Stop};
use crate::core::lanes::append_once;
use crate::core::millis;
use crate::core::modes::{Mode, Modes};
use crate::core::outside::{Cell, Foreign};
use crate::core::record::{Answer, Caller, Entry, Event, Id, Init, Message, Progress, Route, Signature, hash};
use crate::core::request::Request;
use crate::core::scan::ScanCache;
use crate::core::signals::{Sent, send_once};
use crate::core::status::{Activity, Status};
use crate::core::trace::Trace;
use crate::core::triggers::dead_letter::Policy;

/// The most requests of one attempt that are in flight at the store.
const MAX_IN_FLIGHT: usize = 64;
/// A shorter sleep is not recorded, so a takeover begins it again.
const RECORDED_SLEEP: Duration = Duration::from_secs(1);

/// An operation's position, signature and answer.
type Outcome = (u32, Signature, Answer);

/// The records of one append.
#[derive(Default)]
pub(super) struct Batch {
    pub entries: Vec<Entry>,
    /// For each of the scheduler's entries, the task that waits for it.
    waiters: Vec<Option<oneshot::Sender<()>>>,
}

impl Batch {
    /// Whether three large records fit into the same append.
    fn is_small(&self) -> bool {
        self.entries.iter().map(|entry| 1024 + entry.encoded_len()).sum::<usize>() < MAX_TOKEN_BYTES / 8
    }

    fn returns_message(&self) -> bool {
        let is_return = |event: &Event| matches!(event, Event::Step { signature, .. } if signature.what == RETURN);
        self.entries.iter().any(|entry| is_return(&entry.event))
    }

    /// Whether the call's end can be in the same append. A refusal must first be delivered, to see if it is awaited.
    pub fn may_precede_end(&self, result: &Answer, journal: &Journal) -> bool {
        let has_failure = self.entries.iter().any(|entry| matches!(entry.event, Event::Step { answer: Err(_), .. }));
        let has_space = journal.body.inbox.count == 0 && (result.is_ok() || self.is_small());
        self.entries.is_empty() || has_space && !has_failure && !self.returns_message()
    }

    /// Whether the same append can begin by taking a message.
    pub fn may_follow_message(&self) -> bool {
        self.is_small() && !self.returns_message()
    }

    pub fn acknowledge(self) {
        // A task that was dropped no longer waits.
        self.waiters.into_iter().flatten().for_each(|waiter| _ = waiter.send(()));
    }
}

struct Running {
    /// Dropping it stops the task.
    stop: Option<oneshot::Sender<()>>,
    is_effect: bool,
}

impl Running {
    fn stop_retries(&mut self) {
        if self.is_effect
            && let Some(stop) = self.stop.take()
        {
            // The task may have ended.
            _ = stop.send(());
        }
    }
}

pub(super) struct Scheduler {
    engine: Arc<Engine>,
    id: Id,
    trace: Option<Trace>,
    status: Status,
    modes: Arc<Modes>,
    /// Nothing is written.
    pub is_dry: bool,
    /// Operations that the replay of a legacy journal made may have begun at an earlier attempt.
    resumes_legacy: bool,
    unlogged: BTreeMap<u32, Operation>,
    pending: BTreeMap<u32, Operation>,
    /// The tasks whose answers the function wants.
    running: HashMap<u32, Running>,
    tasks: FuturesUnordered<BoxFuture<'static, Result<Outcome, Stop>>>,
    /// See [`Task::executing`].
    executing: Arc<AtomicUsize>,
    /// See [`Command::StopRetries`].
    stops_retries: bool,
    /// The waits for signals that the journal lacks, each with the name.
    signal_waits: BTreeMap<u32, (String, Signature)>,
    /// The same for messages.
    message_waits: BTreeMap<u32, (String, Signature)>,
    /// Appends to other colors, signals and messages run one at a time, so that they keep their order.
    appending: Option<u32>,
    queued_appends: VecDeque<(u32, Operation)>,
    /// The positions whose callees are to be cancelled, even if the function has dropped them since.
    cancelled_calls: BTreeSet<u32>,
    recent_writes: Arc<ScanCache>,
    recorder: mpsc::UnboundedSender<Recording>,
    recordings: mpsc::UnboundedReceiver<Recording>,
    outgoing: VecDeque<(Entry, Option<oneshot::Sender<()>>)>,
}

fn null() -> Answer {
    Ok("null".to_owned())
}

impl Scheduler {
    pub fn new(journal: &Journal, trace: Option<Trace>, status: Status) -> Self {
        let (recorder, recordings) = mpsc::unbounded();
        Self {
            engine: Arc::clone(&journal.engine),
            id: journal.id,
            trace,
            status,
            modes: Arc::default(),
            is_dry: false,
            resumes_legacy: journal.head.init.options.is_legacy,
            unlogged: BTreeMap::new(),
            pending: BTreeMap::new(),
            running: HashMap::new(),
            tasks: FuturesUnordered::new(),
            executing: Arc::default(),
            stops_retries: false,
            signal_waits: BTreeMap::new(),
            message_waits: BTreeMap::new(),
            appending: None,
            queued_appends: VecDeque::new(),
            cancelled_calls: BTreeSet::new(),
            recent_writes: Arc::default(),
            recorder,
            recordings,
            outgoing: VecDeque::new(),
        }
    }

    /// Checks the invariants that hold between steps, against the replay's state.
    pub fn validate(&self, next_position: u32, is_waiting: impl Fn(u32) -> bool) {
        for (position, operation) in self.unlogged.iter().chain(&self.pending) {
            debug_assert!(*position < next_position, "only the function makes operations");
            debug_assert!(!self.running.contains_key(position), "an operation starts once");
            debug_assert!(!operation.request.is_wait() || is_waiting(*position), "a dropped wait never starts");
        }
        debug_assert!(self.unlogged.values().all(|operation| !self.is_logged(&operation.request)));
        debug_assert!(self.running.len() <= self.tasks.len(), "each running operation has a task");
        debug_assert!(self.appending.is_none_or(|position| self.running.contains_key(&position)));
    }

    pub fn has_unlogged(&self) -> bool {
        !self.unlogged.is_empty()
    }

    pub fn has_outgoing(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub fn has_effects(&self) -> bool {
        self.running.values().any(|running| running.is_effect)
    }

    /// Whether ending the attempt would interrupt nothing but timers. The try of a dropped effect still has a task.
    pub fn only_sleeps(&self) -> bool {
        self.is_finished() && !self.has_effects() && self.tasks.len() == self.running.len()
    }

    /// Lets the tries that are executing when the call ends run to their end, without retries.
    pub fn finish_tries(&mut self) {
        planted_bug!(CutsTries => return);
        if self.executing.load(Ordering::Relaxed) == 0 {
            return;
        }
        self.running.clear();
        let mut tasks = std::mem::take(&mut self.tasks);
        let executing = Arc::clone(&self.executing);
        let finished = poll_fn(move |context| {
            while let Poll::Ready(Some(_)) = tasks.poll_next_unpin(context) {}
            if executing.load(Ordering::Relaxed) == 0 { Poll::Ready(()) } else { Poll::Pending }
        });
        self.engine.host.spawn(finished.boxed());
    }

    /// Whether everything that must precede the call's end has been taken for the journal.
    pub fn is_finished(&self) -> bool {
        self.outgoing.is_empty() && self.appending.is_none() && self.queued_appends.is_empty()
    }

    /// Sets the tables' modes, and sorts the operations that have not started by them.
    pub fn set_modes(&mut self, modes: Arc<Modes>) {
        self.modes = modes;
        self.recent_writes = Arc::default();
        for (position, operation) in
            std::mem::take(&mut self.unlogged).into_iter().chain(std::mem::take(&mut self.pending))
        {
            self.enqueue(position, operation);
        }
    }

    fn is_logged(&self, request: &Request) -> bool {
        match request {
            Request::Read { table, .. } => self.modes.of(table).logs(Mode::LogReads),
            Request::Write { table, .. } => self.modes.of(table).logs(Mode::LogWrites),
            Request::Ask | Request::Invalid(_) => false,
            _ => true,
        }
    }

    fn enqueue(&mut self, position: u32, operation: Operation) {
        let queue = if self.is_logged(&operation.request) { &mut self.pending } else { &mut self.unlogged };
        queue.insert(position, operation);
    }

    pub fn apply(&mut self, commands: Vec<Command>, journal: &Journal) {
        for command in commands {
            match command {
                // It already runs, so a cancellation must wait for its outcome.
                Command::Start(
                    position,
                    operation @ Operation { request: Request::Run { is_started: true, .. }, .. },
                ) => {
                    self.spawn(position, operation, journal);
                }
                Command::Start(position, operation) => self.enqueue(position, operation),
                Command::Drop(position) => {
                    self.pending.remove(&position);
                    self.message_waits.remove(&position);
                    self.signal_waits.remove(&position);
                    self.running.remove(&position);
                }
                Command::Cancel(position) => self.cancel(position),
                Command::ClosePromise(position) => self.close_promise(position, journal),
                Command::ReturnMessage(position) if journal.body.inbox.has_taken(position) => {
                    planted_bug!(KeepsAbandoned => continue);
                    let (signature, answer) = (Signature::of_runtime(RETURN), Ok(position.to_string()));
                    self.log(Event::Step { position: BARRIER, signature, answer });
                }
                Command::ReturnMessage(_) => {}
                Command::StopRetries if self.stops_retries => {}
                Command::StopRetries => {
                    self.stops_retries = true;
                    for running in self.running.values_mut() {
                        running.stop_retries();
                    }
                }
            }
        }
    }

    fn close_promise(&mut self, position: u32, journal: &Journal) {
        if let Some(signature) = journal.body.signatures.get(&position).cloned()
            && !journal.body.dropped.contains(&position)
        {
            self.log(Event::Progress { position, signature, progress: Progress::Promise, is_dropped: true });
        }
    }

    fn cancel(&mut self, position: u32) {
        if let Some(Operation { signature, .. }) = self.pending.remove(&position) {
            // If the journal has an answer further on, the replay drops this task before it is polled.
            self.running.insert(position, Running { stop: None, is_effect: false });
            self.tasks.push(ready(Ok((position, signature, Err(Error::Cancelled)))).boxed());
        } else if let Some(running) = self.running.get_mut(&position) {
            running.stop = None;
        } else {
            self.cancelled_calls.insert(position);
        }
    }

    /// Runs the unlogged operations at a read point. The outcomes are in the order of their positions.
    pub fn run_unlogged(&mut self, read_point: SeqNum) -> BoxFuture<'static, Result<Vec<Outcome>, Stop>> {
        let mut outcomes = Vec::new();
        for (position, Operation { request, signature, .. }) in std::mem::take(&mut self.unlogged) {
            let engine = Arc::clone(&self.engine);
            let answer = match request {
                Request::Read { table, key } => {
                    engine.heartbeat.count_use(&table, 1, 0);
                    let from = SeqNum::from_raw(self.modes.of(&table).from);
                    async move {
                        let value = engine.tables.read_at(&table, &key, read_point, from).await?;
                        #[cfg(test)]
                        crate::core::tests::checker::read(&table, &key, read_point, value.as_deref());
                        Ok(value.map_or_else(null, Ok))
                    }
                    .boxed()
                }
                Request::Write { table, key, value } if !self.is_dry => {
                    engine.heartbeat.count_use(&table, 0, 1);
                    let cell = Cell { value, version: (read_point, position + 1), expires: 0 };
                    #[cfg(test)]
                    crate::core::tests::checker::write(self.id, position, cell.version);
                    async move { engine.tables.put(&table, &key, cell).await }.map(|()| Ok(null())).boxed()
                }
                Request::Invalid(error) => ready(Ok(Err(error))).boxed(),
                _ => ready(Ok(null())).boxed(),
            };
            outcomes.push(answer.map_ok(move |answer| (position, signature, answer)).boxed());
        }
        in_order(outcomes)
    }

    /// Starts the pending operations. The whole journal must have been delivered.
    pub async fn start(&mut self, journal: &Journal, has_returned: bool) -> Result<(), Stop> {
        let mut to_cancel = self.take_cancelled_callees(journal);
        let mut reads = Vec::new();
        let mut calls = 0;
        for (position, operation) in std::mem::take(&mut self.pending) {
            let engine = Arc::clone(&self.engine);
            let signature = operation.signature.clone();
            match operation.request {
                Request::Read { table, key } => {
                    engine.heartbeat.count_use(&table, 1, 0);
                    let read = async move { engine.tables.read_now(&table, &key).await };
                    reads.push(read.map_ok(move |value| (position, signature, value.map_or_else(null, Ok))).boxed());
                }
                Request::Scan { table, prefix, after, limit } => {
                    let recent = Arc::clone(&self.recent_writes);
                    let scan = async move { engine.scan(&table, &prefix, after, limit as usize, &recent).await };
                    reads.push(scan.map_ok(move |page| (position, signature, page)).boxed());
                }
                Request::Write { table, key, value } => {
                    engine.heartbeat.count_use(&table, 0, 1);
                    self.log(Event::Write { position, signature, table: table.into_owned(), key, value });
                }
                Request::Call { function, key, input, after, waits } => {
                    let id = callee_id(&engine, &operation.once);
                    let call = NewCall { id, function, key, input, trace: self.trace };
                    let caller = Some(Caller { id: self.id, position, waits, signature });
                    let init = Init { caller, ..engine.init(call, after, calls > 0) };
                    calls += 1;
                    self.outgoing.push_back((Entry { id, ..journal.entry(Event::Init(init)) }, None));
                }
                Request::Cancel(other) => {
                    to_cancel.push(other);
                    self.log(Event::Step { position, signature, answer: null() });
                }
                Request::Sync => self.log(Event::Step { position, signature, answer: null() }),
                Request::Signal(name) if !has_returned => {
                    if !journal.body.signals.contains_key(&name) {
                        self.log_wait(position, signature.clone(), journal);
                    }
                    self.signal_waits.insert(position, (name, signature));
                }
                Request::Receive(name) if !has_returned => {
                    if !self.message_waits.is_empty() || journal.body.inbox.oldest(&name).is_none() {
                        self.log_wait(position, signature.clone(), journal);
                    }
                    self.message_waits.insert(position, (name, signature));
                }
                Request::Append { .. } | Request::SendSignal { .. } | Request::SendMessage { .. } => {
                    self.queued_appends.push_back((position, operation))
                }
                Request::Sleep(_) | Request::SleepUntil(_) | Request::Run { .. } if !has_returned => {
                    self.spawn(position, operation, journal);
                }
                Request::Promise if !has_returned => self.log_wait(position, signature, journal),
                _ => {}
            }
        }
        self.resumes_legacy = false;
        self.answer_signal_waits(journal);
        if self.appending.is_none()
            && !self.would_signal_overtake_call()
            && let Some((position, operation)) = self.queued_appends.pop_front()
        {
            self.appending = Some(position);
            self.spawn(position, operation, journal);
        }
        if !reads.is_empty() {
            self.status.set(Activity::Working, "the store", self.engine.host.now());
            for (position, signature, answer) in in_order(reads).await? {
                self.log(Event::Step { position, signature, answer });
            }
        }
        // Only a call's first cancellation counts, so a replay may append another.
        for id in to_cancel {
            let cancel = [Entry { id, ..journal.entry(Event::Cancel) }];
            self.engine.append(&cancel, None, false).await.map_err(|error| Stop::Stuck(error.to_string()))?;
        }
        Ok(())
    }

    /// Records that the function waits for a value from outside, unless the journal says so.
    fn log_wait(&mut self, position: u32, signature: Signature, journal: &Journal) {
        if !journal.body.progress.contains_key(&position) {
            self.log(Event::Progress { position, signature, progress: Progress::Promise, is_dropped: false });
        }
    }

    /// A handler's function that has returned leaves its waits open.
    pub fn awaits_messages(&self) -> bool {
        !self.message_waits.is_empty() && !self.stops_retries
    }

    /// The records that give the oldest wanted message to the first wait for it. They hold only directly after the
    /// journal's last record, since any other may end that wait.
    pub async fn take_message(&mut self, journal: &mut Journal) -> Result<Vec<Entry>, Stop> {
        let mut names = BTreeSet::new();
        let mut oldest: Option<(u64, u32, &Signature, Message)> = None;
        for (position, (name, signature)) in &self.message_waits {
            if names.insert(name)
                && let Some((number, message)) = journal.next_message(name).await?
                && oldest.as_ref().is_none_or(|(known, ..)| number < *known)
            {
                oldest = Some((number, *position, signature, message));
            }
        }
        let Some((_, position, signature, message)) = oldest else { return Ok(Vec::new()) };
        let step = Event::Step { position, signature: signature.clone(), answer: Ok(message.value.clone()) };
        let mut entries = if message.route == Route::Held { journal.adopt(message)? } else { Vec::new() };
        entries.push(journal.entry(step));
        Ok(entries)
    }

    /// Whether the queue begins with a signal or a message, and the log still lacks an earlier callee, which may be its
    /// recipient.
    fn would_signal_overtake_call(&self) -> bool {
        let Some((position, Operation { request: Request::SendSignal { .. } | Request::SendMessage { .. }, .. })) =
            self.queued_appends.front()
        else {
            return false;
        };
        self.outgoing.iter().any(|(entry, _)| {
            matches!(&entry.event, Event::Init(Init { caller: Some(caller), .. }) if caller.position < *position)
        })
    }

    /// Answers the waits whose signals have come, in the order of those.
    fn answer_signal_waits(&mut self, journal: &Journal) {
        let mut answered = BTreeMap::new();
        for (position, (name, signature)) in &self.signal_waits {
            if let Some(signal) = journal.body.signals.get(name) {
                answered.insert((signal.number, *position), (signature.clone(), signal.value.clone()));
            }
        }
        for ((_, position), (signature, value)) in answered {
            self.signal_waits.remove(&position);
            self.log(Event::Step { position, signature, answer: Ok(value) });
        }
    }

    /// Returns the cancelled callees that have begun. Those whose first record is still outgoing never begin.
    fn take_cancelled_callees(&mut self, journal: &Journal) -> Vec<Id> {
        let positions = std::mem::take(&mut self.cancelled_calls);
        if positions.is_empty() {
            return Vec::new();
        }
        for (entry, _) in &mut self.outgoing {
            if let Event::Init(Init { caller: Some(Caller { position, signature, .. }), .. }) = &entry.event
                && positions.contains(position)
            {
                let (position, signature) = (*position, signature.clone());
                *entry = journal.entry(Event::Step { position, signature, answer: Err(Error::Cancelled) });
            }
        }
        positions.iter().filter_map(|position| journal.body.callees.get(position).copied()).collect()
    }

    fn spawn(&mut self, position: u32, Operation { request, signature, at, once }: Operation, journal: &Journal) {
        let (stop, stopped) = oneshot::channel();
        let mut task = Task {
            engine: Arc::clone(&self.engine),
            status: self.status.clone(),
            progress: journal.body.progress.get(&position).cloned(),
            position,
            signature: signature.clone(),
            recorder: self.recorder.clone(),
            stopped,
            has_returned: self.stops_retries,
            executing: Arc::clone(&self.executing),
        };
        let answer = match request {
            Request::Run { effect, retry, is_started, .. } => {
                let is_suspect = journal.takeovers >= SUSPECT_AFTER;
                let default_limit = Policy::of(journal).ok().flatten().map_or(u32::MAX, |policy| policy.attempts);
                let tries = Tries { effect, retry, once, is_started, is_suspect, default_limit };
                task.signature.failure = journal.body.failures.get(&position).cloned().map(Box::new);
                // The task's signature has its last failure.
                let outcome =
                    async move { tries.run(&mut task).await.map(|answer| (position, task.signature, answer)) };
                self.running.insert(position, Running { stop: Some(stop), is_effect: true });
                self.tasks.push(outcome.boxed());
                return;
            }
            Request::Append { color, records } => {
                append_once(task, Foreign { color, records, trace: self.trace }).map(Ok).boxed()
            }
            Request::SendSignal { to, name, value } => send_once(task, to, Sent::Signal { name, value }).boxed(),
            Request::SendMessage { to, name, value } => {
                let message = Message { name, value, key: hash(&[&once]) as u64, receipt: None, route: to.route() };
                let since =
                    SeqNum::from_raw(if task.progress.is_some() { journal.head.number } else { journal.body.last });
                send_once(task, to, Sent::Message { message, since }).boxed()
            }
            Request::SleepUntil(until) => self.sleep(task, until).boxed(),
            Request::Sleep(duration) => {
                let counts_from_last_record = self.resumes_legacy;
                planted_bug!(SleepsFromRecord => let counts_from_last_record = true);
                // The clock is rounded down, so one more millisecond keeps the sleep from being short.
                let rounding = u64::from(!duration.is_zero());
                let from = if counts_from_last_record { at } else { self.engine.host.now() + rounding };
                self.sleep(task, from.saturating_add(millis(duration))).boxed()
            }
            _ => return,
        };
        self.running.insert(position, Running { stop: Some(stop), is_effect: false });
        self.tasks.push(answer.map_ok(move |answer| (position, signature, answer)).boxed());
    }

    /// Sleeps until the time that the journal has, or else until this one.
    fn sleep(&mut self, mut task: Task, mut until: u64) -> impl Future<Output = Result<Answer, Stop>> + use<> {
        if let Some(Progress::Sleep { until: recorded }) = task.progress {
            until = recorded;
        } else if until >= self.engine.host.now() + millis(RECORDED_SLEEP) {
            let (position, signature) = (task.position, task.signature.clone());
            self.log(Event::Progress { position, signature, progress: Progress::Sleep { until }, is_dropped: false });
        }
        async move {
            // Timers do not follow the wall clock, so a long sleep checks it every hour.
            while let rest @ 1.. = until.saturating_sub(task.engine.host.now()) {
                if !task.sleep(Duration::from_millis(rest.min(3_600_000))).await {
                    return Ok(Err(Error::Cancelled));
                }
            }
            Ok(null())
        }
    }

    fn log(&mut self, event: Event) {
        self.outgoing.push_back((Entry { at: self.engine.host.now(), id: self.id, event }, None));
    }

    /// Collects the records of the tasks. Returns whether there are new ones.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Result<bool, Stop> {
        let before = self.outgoing.len();
        while let Poll::Ready(Some(outcome)) = self.tasks.poll_next_unpin(context) {
            let (position, signature, answer) = outcome?;
            self.appending.take_if(|appending| *appending == position);
            if self.running.remove(&position).is_some() {
                self.log(Event::Step { position, signature: signature.for_answer(&answer), answer });
            }
        }
        while let Poll::Ready(Some((event, waiter))) = self.recordings.poll_next_unpin(context) {
            self.outgoing.push_back((Entry { at: self.engine.host.now(), id: self.id, event }, Some(waiter)));
        }
        Ok(self.outgoing.len() > before)
    }

    /// Takes records up to half of an append's size, and one more. That leaves space for the call's end.
    pub fn take_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while bytes < MAX_TOKEN_BYTES / 2
            && let Some((entry, waiter)) = self.outgoing.pop_front()
        {
            bytes += 1024 + entry.encoded_len();
            batch.entries.push(entry);
            batch.waiters.push(waiter);
        }
        batch
    }

    /// Returns the records of a batch that was not appended, without those that the attempt added.
    pub fn put_back(&mut self, batch: Batch) {
        for record in batch.entries.into_iter().zip(batch.waiters).rev() {
            self.outgoing.push_front(record);
        }
    }
}

/// The id that follows from a callee's key. A record that is read twice may have left an unfinished callee with it.
fn callee_id(engine: &Engine, key: &str) -> Id {
    let id = Id(engine.secret_hash("callee", key));
    if engine.with_index(|index| index.call(id).is_some()) { Id(engine.host.random()) } else { id }
}

fn in_order(
    mut requests: Vec<BoxFuture<'static, Result<Outcome, Stop>>>,
) -> BoxFuture<'static, Result<Vec<Outcome>, Stop>> {
    if requests.len() == 1
        && let Some(request) = requests.pop()
    {
        return request.map_ok(|outcome| vec![outcome]).boxed();
    }
    futures::stream::iter(requests).buffered(MAX_IN_FLIGHT).try_collect().boxed()
}
