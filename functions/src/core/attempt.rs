//! An attempt: one worker's run of one call, from its beginning.
//!
//! ```text
//!  Journal ──answers──▶ Replay ──commands──▶ Scheduler ──records──▶ Journal
//!                       polls the function   runs its operations
//! ```
//!
//! The function receives one answer at a time, and is polled until it blocks. Unlogged answers come first, by position;
//! then the journal's, by number. New operations start only when all of those were delivered. So each replay sees what
//! the first run saw. Unlogged reads and writes take place at the *read point*, the highest number that was delivered.

mod admission;
mod cancellation;
mod function;
mod parking;
mod replay;
mod scheduler;
mod signal_loops;
mod task;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use futures::channel::mpsc;
use futures::{FutureExt, StreamExt};

use self::function::Turn;
use self::replay::Replay;
use self::scheduler::Scheduler;
pub(super) use self::task::Task;
use super::context::Ctx;
use super::engine::Engine;
use super::journal::{BARRIER, Journal, Stop};
use super::json::value_hash;
use super::record::{Answer, Entry, Event, WorkerId, preview};
use super::status::Activity;
pub(super) use super::status::Status;
use super::triggers::dead_letter::Policy;
use crate::Error;

/// After this many unlogged answers in a row a barrier is logged, so that the call can be pinned.
const MAX_UNLOGGED: usize = 1000;
/// After this many takeovers without progress, a call that only waits logs that it is harmless.
const SUSPECT_AFTER: u32 = 3;
/// Two entries of a `HashSet` keep their order in all of this many replays once in 65,536 calls.
const VERIFYING_REPLAYS: usize = 16;

/// A worker's message to one of its attempts.
pub(super) enum WorkerEvent {
    /// The journal has this record.
    Record(SeqNum, Box<Entry>),
    /// The call has its key.
    Turn,
    /// The call has moved up at a gate.
    Gate,
    /// A switch of modes began with this record, and waits for pins.
    Switch(SeqNum),
}

/// The journal, and the events that extend it.
struct Feed {
    journal: Journal,
    events: mpsc::UnboundedReceiver<WorkerEvent>,
    got_turn: bool,
    /// The time of the attempt's start or last pin. `None`: a pin is due.
    pinned_at: Option<u64>,
}

impl Feed {
    /// Applies all waiting events. Returns whether there were any.
    fn poll(&mut self, context: &mut Context<'_>) -> Result<bool, Stop> {
        let mut has_events = false;
        while let Poll::Ready(event) = self.events.poll_next_unpin(context) {
            has_events = true;
            let journal = &mut self.journal;
            match event.ok_or(Stop::Taken)? {
                WorkerEvent::Record(number, entry) => journal.on_record(number, *entry)?,
                WorkerEvent::Turn => self.got_turn = true,
                WorkerEvent::Switch(number) if journal.anchor < number || !journal.is_pinned() => self.pinned_at = None,
                WorkerEvent::Switch(_) | WorkerEvent::Gate => {}
            }
        }
        Ok(has_events)
    }

    /// Awaits I/O, unless the call is killed or taken over first.
    async fn during<T>(&mut self, io: impl Future<Output = Result<T, Stop>>) -> Result<T, Stop> {
        let mut io = std::pin::pin!(io);
        poll_fn(|context| {
            self.poll(context)?;
            io.as_mut().poll(context)
        })
        .await
    }
}

/// Drives a [`Replay`] and a [`Scheduler`] against a journal.
pub(super) struct Attempt {
    engine: Arc<Engine>,
    feed: Feed,
    status: Status,
    replay: Replay,
    scheduler: Scheduler,
    began: u64,
    /// How long the function's code has run in this attempt, as an estimate of the next replay.
    code_millis: u64,
    /// The last record of the journal when the call was found unable to park.
    unable_to_park: Option<u64>,
}

impl Attempt {
    pub fn new(journal: Journal, events: mpsc::UnboundedReceiver<WorkerEvent>, status: Status) -> Self {
        let engine = Arc::clone(&journal.engine);
        let ctx = Ctx::new(&journal, status.clone());
        let scheduler = Scheduler::new(&journal, ctx.trace(), status.clone());
        let replay = Replay::new(&journal, ctx);
        let feed = Feed { journal, events, got_turn: false, pinned_at: Some(engine.host.now()) };
        Self { began: engine.host.now(), engine, feed, status, replay, scheduler, code_millis: 0, unable_to_park: None }
    }

    /// Replays a journal without any effect, to check that the code matches it. Returns the function's result.
    pub async fn check(journal: Journal) -> Result<Option<Answer>, Stop> {
        let (_sender, events) = mpsc::unbounded();
        let mut attempt = Self::new(journal, events, Status::default());
        attempt.scheduler.is_dry = true;
        attempt.load_modes().await?;
        attempt.replay.deliver_turn(&mut attempt.feed.journal.body)?;
        attempt.deliver_all().await?;
        attempt.check_complete()?;
        Ok(attempt.replay.result().cloned())
    }

    /// Checks that replays of a journal end with this result.
    async fn verify(journal: Journal, result: Answer) -> Result<(), Stop> {
        for _ in 0..VERIFYING_REPLAYS {
            let replayed = Self::check(journal.clone()).await?;
            if replayed.is_none_or(|other| other.as_deref().map(value_hash) != result.as_deref().map(value_hash)) {
                let why = "a replay has another result: loop in a fixed order, give inputs no generated defaults, and \
                           move clocks and randomness into `ctx.run`";
                return Err(Stop::Stuck(why.to_owned()));
            }
        }
        Ok(())
    }

    /// Runs the function until its end is in the journal, it is stuck, or another attempt has taken over.
    pub async fn run(mut self) -> Stop {
        let Err(stop) = self.run_steps().await;
        if self.replay.result().is_some() && matches!(stop, Stop::Ended(_)) {
            self.scheduler.finish_tries();
        }
        let Stop::Stuck(why) = stop else { return stop };
        let why = preview(&why, 1000);
        loop {
            match self.give_up(&why).await {
                Ok(true) => return Stop::Stuck(why),
                Ok(false) => {}
                Err(stop) => return stop,
            }
        }
    }

    /// Makes the call stuck. It fails instead if its code has crashed on a record that can become a dead letter.
    async fn give_up(&mut self, why: &str) -> Result<bool, Stop> {
        let journal = &mut self.feed.journal;
        journal.head.stack = self.status.stack();
        // The snapshot or the end keeps the warnings that have no record yet.
        for text in self.status.warnings(|_| true) {
            journal.body.add_warning(text);
        }
        // If the record has passed this point before, the fault is that of the code which replays it.
        let is_replay_fault = self.replay.is_behind(&journal.body);
        planted_bug!(ReplayCrashFails => let is_replay_fault = false);
        if self.status.has_crashed() && !is_replay_fault && Policy::of(journal)?.is_some() {
            let ending = journal.ending(Err(Error::failed(why))).await?;
            return journal.append(&ending).await;
        }
        journal.pin(WorkerId::NOBODY, Some(why.to_owned())).await
    }

    async fn run_steps(&mut self) -> Result<!, Stop> {
        self.load_modes().await?;
        self.admit().await?;
        self.replay.deliver_turn(&mut self.feed.journal.body)?;
        self.deliver_all().await?;
        self.check_complete()?;
        loop {
            self.validate();
            // Here no attempt gets further without another record, which is what a pin requires.
            if !self.scheduler.has_outgoing() && self.replay.result().is_none() && self.is_pin_due() {
                self.pin().await?;
            } else {
                // Without an operation, the function may not have run.
                if self.engine.config.verifies_replays && self.replay.next_position() > 0 {
                    let result = self.replay.result().cloned();
                    if let Some(result) = result {
                        Self::verify(self.feed.journal.clone(), result).boxed().await?;
                    }
                }
                self.start_operations().await?;
                self.append_or_wait().await?;
            }
            poll_fn(|context| Poll::Ready(self.feed.poll(context))).await?;
            self.deliver_all().await?;
        }
    }

    /// Checks the invariants that hold between steps.
    fn validate(&self) {
        if cfg!(debug_assertions) {
            self.replay.validate(&self.feed.journal.body);
            self.scheduler.validate(self.replay.next_position(), |position| self.replay.is_waiting(position));
        }
    }

    /// Runs the function as far as it gets without another record.
    async fn deliver_all(&mut self) -> Result<(), Stop> {
        loop {
            let began = self.engine.host.now();
            self.run_function().await?;
            self.code_millis += self.engine.host.now().saturating_sub(began);
            let has_delivered = self.replay.take_requests(&self.feed.journal.body)?;
            self.scheduler.apply(self.replay.take_commands(), &self.feed.journal);
            if has_delivered {
                continue;
            }
            planted_bug!(BeginsEarly => {
                self.start_operations().await?;
                poll_fn(|context| Poll::Ready(self.scheduler.poll(context))).await?
            });
            let journal = &mut self.feed.journal;
            let is_replaying = self.replay.is_replaying(&journal.body);
            planted_bug!(LoggedFirst => let is_replaying = is_replaying || !journal.body.undelivered.is_empty());
            let is_below_limit = self.replay.unlogged_in_a_row() < MAX_UNLOGGED;
            planted_bug!(NoBarrier => let is_below_limit = true);
            match journal.base {
                Some(base) if self.scheduler.has_unlogged() && !is_replaying && is_below_limit => {
                    self.status.set(Activity::Working, "the store", self.engine.host.now());
                    let unlogged = self.scheduler.run_unlogged(self.replay.read_point().max(base));
                    for (position, signature, answer) in self.feed.during(unlogged).await? {
                        self.feed.journal.body.push_unlogged(position, signature, answer);
                    }
                }
                _ if self.replay.deliver_next(&mut journal.body)? => {}
                _ => return Ok(()),
            }
        }
    }

    /// Polls the function until it blocks on its operations, or ends.
    async fn run_function(&mut self) -> Result<(), Stop> {
        let may_start_effects = !self.scheduler.is_dry && !self.engine.heartbeat.is_draining();
        let mut is_consulting = false;
        poll_fn(|context| {
            loop {
                match self.replay.poll(&self.feed.journal, may_start_effects, context.waker())? {
                    Turn::Blocked => return Poll::Ready(Ok(())),
                    Turn::WantsUpcoming => {
                        self.feed.poll(context)?;
                        self.replay.offer_upcoming(&self.feed.journal.body);
                    }
                    Turn::Consulting => {
                        if !std::mem::replace(&mut is_consulting, true) {
                            self.status.set(Activity::Consulting, "its code's URL", self.engine.host.now());
                        }
                        self.feed.poll(context)?;
                        return Poll::Pending;
                    }
                }
            }
        })
        .await
        .inspect(|()| self.status.resume())
    }

    /// After a whole replay, the function must also have made the operations that are open in the journal.
    fn check_complete(&self) -> Result<(), Stop> {
        if self.scheduler.has_unlogged() { Ok(()) } else { self.replay.check_open(&self.feed.journal.body) }
    }

    async fn start_operations(&mut self) -> Result<(), Stop> {
        self.scheduler.start(&self.feed.journal, self.replay.result().is_some()).await
    }

    async fn append_or_wait(&mut self) -> Result<(), Stop> {
        poll_fn(|context| Poll::Ready(self.scheduler.poll(context))).await?;
        planted_bug!(ForgetsAtTheEnd => if self.replay.result().is_some() { drop(self.scheduler.take_batch()) });
        let mut batch = self.scheduler.take_batch();
        let journal = &mut self.feed.journal;
        let mut warnings = self.status.warnings(|text| journal.body.takes_warning(text));
        let mut taking = Vec::new();
        let result = self.replay.result().cloned();
        if self.scheduler.has_unlogged() {
            batch.entries.push(journal.marker(BARRIER, "barrier"));
        } else if let Some(result) = result {
            if self.scheduler.is_finished() && batch.may_precede_end(&result, journal) {
                batch.entries.extend(warnings.iter().map(|text| journal.warning(text.clone())));
                batch.entries.extend(journal.ending_with(result, std::mem::take(&mut warnings)).await?);
            }
        } else if self.scheduler.awaits_messages() && batch.may_follow_message() {
            taking = self.scheduler.take_message(journal).boxed().await?;
        }
        let message_at = 0;
        planted_bug!(MessageFollowsOthers => let message_at = batch.entries.len());
        let taken = message_at..message_at + taking.len();
        batch.entries.splice(message_at..message_at, taking);
        // While an effect runs, a warning waits for its record, and so costs no append.
        if !batch.entries.is_empty() || !self.scheduler.has_effects() {
            batch.entries.extend(warnings.into_iter().map(|text| journal.warning(text)));
        }
        if batch.entries.is_empty() {
            return self.wait_for_operations().await;
        }
        self.status.set(Activity::Working, "the log", self.engine.host.now());
        if journal.append(&batch.entries).await? {
            batch.acknowledge();
        } else {
            batch.entries.drain(taken);
            // The function first receives the records that came in between.
            self.scheduler.put_back(batch);
        }
        Ok(())
    }

    async fn wait_for_operations(&mut self) -> Result<(), Stop> {
        if !self.scheduler.is_finished() {
            self.status.set(Activity::Working, "an append to another color, or a signal", self.engine.host.now());
            return self.wait(None).await;
        }
        let Some(waiting) = self.replay.describe_waits() else {
            let why = "it awaits something other than its context's operations: move external work into `ctx.run`";
            return Err(Stop::Stuck(why.to_owned()));
        };
        let park_at = self.park_due();
        if park_at.is_some_and(|time| time <= self.engine.host.now()) {
            return self.park(waiting).boxed().await;
        }
        self.status.set_waiting(Activity::Waiting, waiting);
        self.wait(park_at).await
    }

    /// Waits for a task, an event, the next pin, or until this time.
    async fn wait(&mut self, until: Option<u64>) -> Result<(), Stop> {
        let journal = &mut self.feed.journal;
        let is_suspect = journal.takeovers >= SUSPECT_AFTER;
        planted_bug!(BlamesSleepers => let is_suspect = false);
        if is_suspect && !self.scheduler.has_effects() {
            return journal.append(&[journal.entry(Event::Idle)]).await.map(|_| ());
        }
        let pin_due = if self.replay.result().is_none() { self.pin_due() } else { u64::MAX };
        let due = until.map_or(pin_due, |until| until.min(pin_due));
        let longest = self.engine.timing.pin_again;
        let mut timer =
            self.engine.host.sleep(longest.min(Duration::from_millis(due.saturating_sub(self.engine.host.now()))));
        poll_fn(|context| {
            let has_news = self.scheduler.poll(context)? | self.feed.poll(context)?;
            if has_news { Poll::Ready(Ok(())) } else { timer.poll_unpin(context).map(Ok) }
        })
        .await
        .inspect(|()| self.status.resume())
    }

    fn pin_due(&self) -> u64 {
        let timing = if self.feed.journal.is_pinned() { self.engine.timing.pin_again } else { self.engine.timing.pin };
        self.feed.pinned_at.map_or(0, |at| at + super::millis(timing))
    }

    fn is_pin_due(&self) -> bool {
        self.pin_due() <= self.engine.host.now()
    }

    async fn pin(&mut self) -> Result<(), Stop> {
        self.status.set(Activity::Working, "the store", self.engine.host.now());
        if self.feed.journal.pin(self.engine.me, None).await? {
            self.load_modes().await?;
        }
        // Also if another record came first, so that pins cannot starve the operations.
        self.feed.pinned_at = Some(self.engine.host.now());
        Ok(())
    }

    async fn load_modes(&mut self) -> Result<(), Stop> {
        let journal = &self.feed.journal;
        self.scheduler.set_modes(self.engine.modes_at(journal.id, journal.anchor).await.ok_or(Stop::Taken)?);
        Ok(())
    }
}
