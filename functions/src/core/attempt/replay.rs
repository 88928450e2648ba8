//! The deterministic half of an attempt: it feeds the journal to the function, and compares each operation with it.
//!
//! It does no I/O and reads no clock. Operations that the journal lacks become [`Command`]s for the scheduler.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::task::Waker;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::cancellation::{Branches, Cancellation};
use super::function::{Function, Turn};
use super::signal_loops::SignalLoops;
use crate::Error;
use crate::core::context::{Ctx, Delivery, Requested};
use crate::core::journal::{Input, Journal, Snapshot, Step, Stop, TURN};
use crate::core::order::{Order, Verdict};
use crate::core::record::{Answer, Progress, Signature, Waiting, hash, preview};
use crate::core::request::Request;

/// The most answers that a handler is offered in advance.
const MAX_UPCOMING: usize = 4096;
/// The most waits that one turn of a cancelled function tests for being polled.
const MAX_PROBED: usize = 64;

/// An operation that has no answer in the journal.
pub(super) struct Operation {
    pub request: Request,
    pub signature: Signature,
    /// The function's time when it made the operation.
    pub at: u64,
    /// The idempotency key of an effect, or what the id of a callee or the key of a message follows from.
    pub once: String,
}

#[expect(clippy::large_enum_variant, reason = "most commands are of the large variant")]
pub(super) enum Command {
    Start(u32, Operation),
    /// The function needs no answer to this wait any more.
    Drop(u32),
    /// This effect or call is cancelled. Its answer still comes through the journal.
    Cancel(u32),
    /// An answer to this promise would be ignored from now on.
    ClosePromise(u32),
    /// The function has dropped this answered operation unread. If that has taken a message, another wait gets it.
    ReturnMessage(u32),
    /// The function has returned, so its effects get no retries.
    StopRetries,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitKind {
    Sleep,
    Promise,
    Signal,
    Message,
    Effect,
    Call,
}

/// An operation that the function can drop, and that a cancellation can end.
struct Wait {
    kind: WaitKind,
    is_shielded: bool,
    what: String,
    since: u64,
}

pub(super) struct Replay {
    ctx: Ctx,
    function: Function,
    is_legacy: bool,
    /// The number of operations that the function has made.
    next_position: u32,
    /// The positions that needed no start when the attempt began: they had an answer or a callee.
    settled: HashSet<u32>,
    /// One above the highest position that the journal had then.
    horizon: u32,
    /// How many steps of [`Snapshot::delivered`] this attempt has delivered.
    delivered: usize,
    unlogged_in_a_row: usize,
    read_point: SeqNum,
    /// The time of the record at the read point.
    read_time: u64,
    waits: BTreeMap<u32, Wait>,
    /// How many of them are calls.
    calls: usize,
    cancellation: Cancellation,
    branches: Branches,
    /// Set by each answer after a cancellation, so that a replay probes at the same points.
    is_probe_due: bool,
    /// The number of effects so far, by the hash of their name.
    effects: HashMap<u32, u32>,
    /// The number of callees so far, by the hash of their function and key.
    callees: HashMap<u128, u32>,
    /// Tells this call from all others. An idempotency key may give a later call the same id.
    origin: String,
    order: Order,
    signal_loops: SignalLoops,
    /// The open waits for messages, by [`Wait::what`].
    receivers: HashMap<String, usize>,
    commands: Vec<Command>,
}

fn mismatch(how: std::fmt::Arguments<'_>) -> Stop {
    Stop::Stuck(format!("its code does not match its journal: {how}"))
}

pub(super) fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811C_9DC5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

impl Replay {
    pub fn new(journal: &Journal, ctx: Ctx) -> Self {
        let body = &journal.body;
        let answered = body.steps().filter_map(|step| match step.input {
            Input::Answer(position, _) => Some(position),
            _ => None,
        });
        let settled: HashSet<u32> = answered.chain(body.callees.keys().copied()).collect();
        let positions = settled.iter().chain(body.signatures.keys()).filter(|position| **position != TURN);
        // An answered effect gets no memo afterwards, so that its answer is the same when it is sent ahead.
        let mut memos = body.memos.clone();
        for position in &settled {
            memos.entry(*position).or_default();
        }
        ctx.mailbox().memos = memos;
        let init = &journal.head.init;
        // These calls begin at another time after a restore.
        let is_derived = init.options.is_triggered || init.caller.is_some();
        let origin = format!("{} {}", journal.id, if is_derived { 0 } else { journal.head.at });
        Self {
            ctx,
            function: Function::default(),
            is_legacy: journal.head.init.options.is_legacy,
            next_position: 0,
            horizon: positions.max().map_or(0, |position| position + 1),
            settled,
            delivered: 0,
            unlogged_in_a_row: 0,
            read_point: SeqNum::MIN,
            read_time: journal.head.at,
            waits: BTreeMap::new(),
            calls: 0,
            cancellation: Cancellation::NotAsked,
            branches: Branches::default(),
            is_probe_due: false,
            effects: HashMap::new(),
            callees: HashMap::new(),
            origin,
            order: Order::default(),
            signal_loops: SignalLoops::default(),
            receivers: HashMap::new(),
            commands: Vec::new(),
        }
    }

    /// Checks the invariants that hold once everything was delivered.
    pub fn validate(&self, body: &Snapshot) {
        debug_assert_eq!(self.delivered, body.delivered.len(), "the whole journal was replayed");
        debug_assert!(self.commands.is_empty(), "the scheduler has all commands");
        debug_assert!(self.read_point.to_raw() <= body.last, "the read point is in the journal");
        let last_wait = self.waits.last_key_value();
        debug_assert!(last_wait.is_none_or(|(position, _)| *position < self.next_position), "waits were made");
    }

    pub fn result(&self) -> Option<&Answer> {
        self.function.result()
    }

    /// Ends the call without running the function.
    pub fn finish(&mut self, answer: Answer) {
        self.function.finish(answer);
    }

    pub fn next_position(&self) -> u32 {
        self.next_position
    }

    pub fn read_point(&self) -> SeqNum {
        self.read_point
    }

    pub fn read_time(&self) -> u64 {
        self.read_time
    }

    /// The kind of the oldest wait, and the number of waits.
    pub fn first_wait(&self) -> Option<(WaitKind, usize)> {
        self.waits.values().next().map(|wait| (wait.kind, self.waits.len()))
    }

    pub fn awaits_calls(&self) -> bool {
        self.calls > 0
    }

    pub fn unload_above(&self) -> usize {
        self.ctx.mailbox().unload_above
    }

    /// Until when only a record can make the function continue. `None`: a wait needs this attempt.
    pub fn parked_until(&self, body: &Snapshot) -> Option<u64> {
        let mut first = u64::MAX;
        for (position, wait) in &self.waits {
            match (wait.kind, body.progress.get(position)) {
                (WaitKind::Sleep, Some(Progress::Sleep { until })) => first = first.min(*until),
                (WaitKind::Sleep | WaitKind::Effect, _) => return None,
                _ => {}
            }
        }
        Some(first)
    }

    pub fn unlogged_in_a_row(&self) -> usize {
        self.unlogged_in_a_row
    }

    pub fn is_waiting(&self, position: u32) -> bool {
        self.waits.contains_key(&position)
    }

    /// Whether steps are left whose order is already fixed.
    pub fn is_replaying(&self, body: &Snapshot) -> bool {
        self.delivered < body.delivered.len()
    }

    /// Whether the journal shows that an earlier attempt has got further than this one.
    pub fn is_behind(&self, body: &Snapshot) -> bool {
        self.is_replaying(body) || self.next_position < self.horizon
    }

    pub fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    /// Describes the first few waits; `None` if there are none.
    pub fn describe_waits(&self) -> Option<Waiting> {
        let since = self.waits.values().next()?.since;
        let first: Vec<_> = self.waits.values().take(4).map(|wait| &*wait.what).collect();
        Some(Waiting {
            only_calls: self.waits.len() == self.calls,
            ..Waiting::new(preview(&first.join(", "), 300), since)
        })
    }

    pub fn poll(&mut self, journal: &Journal, may_start_effects: bool, task: &Waker) -> Result<Turn, Stop> {
        let is_exhausted = !self.is_replaying(&journal.body) && journal.body.undelivered.is_empty();
        self.ctx.mailbox().is_live = may_start_effects
            && is_exhausted
            && self.next_position >= self.horizon
            && !self.order.is_in_doubt()
            && !self.signal_loops.is_in_doubt()
            && self.cancellation != Cancellation::Pending;
        let turn = self.function.poll(journal, &self.ctx, task)?;
        if matches!(turn, Turn::Blocked) && std::mem::take(&mut self.is_probe_due) {
            return self.probe_losers(journal, task);
        }
        Ok(turn)
    }

    /// Finds the losers of a race that the function keeps: they are woken, and yet not polled.
    fn probe_losers(&mut self, journal: &Journal, task: &Waker) -> Result<Turn, Stop> {
        let mut probed = Vec::new();
        for (position, wait) in self.waits.iter().rev().take(MAX_PROBED) {
            let is_ending = !wait.is_shielded && !self.branches.is_after_error(*position);
            let waker = self.ctx.mailbox().take_waker(*position);
            if let Some(waker) = waker {
                waker.wake();
                probed.push((*position, is_ending));
            }
        }
        if probed.is_empty() {
            return Ok(Turn::Blocked);
        }
        let turn = self.function.poll(journal, &self.ctx, task)?;
        if matches!(turn, Turn::Blocked) {
            let mut mailbox = self.ctx.mailbox();
            probed.retain(|(position, _)| mailbox.is_unpolled(*position));
            for (position, is_ending) in probed {
                if !is_ending {
                    mailbox.losers.push(position);
                } else if self.branches.is_unaware_turn() {
                    mailbox.set_aside.insert(position);
                }
            }
        }
        Ok(turn)
    }

    /// Shows a handler the answers that would come next if it made no unlogged operation.
    pub fn offer_upcoming(&self, body: &Snapshot) {
        let mut mailbox = self.ctx.mailbox();
        let mut upcoming: Vec<Delivery> = mailbox.deliveries.iter().cloned().collect();
        let mut now = mailbox.now;
        let steps = body.delivered[self.delivered..].iter().chain(body.undelivered.values());
        for step in steps.take(if self.cancellation == Cancellation::Pending { 0 } else { MAX_UPCOMING }) {
            match &step.input {
                Input::Cancel => break,
                Input::Barrier | Input::Answer(TURN, _) => {}
                Input::Answer(position, answer) | Input::Promised(position, answer) => {
                    now = step.logged.map_or(now, |(_, at)| at);
                    if mailbox.expects(*position) {
                        let answer = answer.clone();
                        upcoming.push(Delivery { position: *position, answer, now, is_cancellation: false });
                    }
                }
            }
        }
        mailbox.upcoming = Some(upcoming);
    }

    /// Compares the function's new operations with the journal. Returns whether one was answered at once.
    pub fn take_requests(&mut self, body: &Snapshot) -> Result<bool, Stop> {
        let mut mailbox = self.ctx.mailbox();
        let requested = std::mem::take(&mut mailbox.requested);
        let dropped = std::mem::take(&mut mailbox.dropped);
        let losers = std::mem::take(&mut mailbox.losers);
        let saw_error = std::mem::take(&mut mailbox.saw_cancellation);
        if saw_error {
            mailbox.set_aside.clear();
        }
        if std::mem::take(&mut mailbox.has_returned) {
            self.commands.push(Command::StopRetries);
        }
        self.commands.extend(std::mem::take(&mut mailbox.unread).into_iter().rev().map(Command::ReturnMessage));
        // A function that fails claims no success, and drops operations that it would have awaited.
        if !matches!(self.function.result(), Some(Err(_)))
            && let Some(why) = mailbox.unseen_refusal(self.function.result().is_some())
        {
            return Err(Stop::Stuck(why));
        }
        drop(mailbox);
        let made = self.next_position..self.next_position + requested.len() as u32;
        let is_lost = self.branches.end_turn(made, &losers, saw_error);
        planted_bug!(LoserKeepsCancel => let is_lost = false);
        match self.cancellation {
            Cancellation::Pending if saw_error => {
                self.cancellation = Cancellation::Observed;
                self.branches = Branches::new(self.next_position);
            }
            Cancellation::Observed if is_lost => self.cancellation = Cancellation::Pending,
            _ => {}
        }
        self.check_receivers(&requested, &dropped);
        let mut has_delivered = false;
        for requested in requested {
            has_delivered |= self.register(requested, body)?;
        }
        for position in dropped {
            if self.end_wait(position).is_some_and(|wait| wait.kind == WaitKind::Promise) {
                self.commands.push(Command::ClosePromise(position));
            }
        }
        Ok(has_delivered)
    }

    /// Warns of a wait for a message that may have lost a race without being dropped.
    fn check_receivers(&self, requested: &[Requested], dropped: &[u32]) {
        for requested in requested {
            let Request::Receive(name) = &requested.request else { continue };
            let what = requested.request.signature().what;
            let is_alike = |position: &&u32| self.waits.get(position).is_some_and(|wait| wait.what == what);
            if self.receivers.get(&what).is_some_and(|open| *open > dropped.iter().filter(is_alike).count()) {
                self.ctx.reporter().warn(&format!(
                    "it waits for a message '{name}' while an earlier wait for one is open, which takes the next: if \
                     that has lost a race, drop it"
                ));
            }
        }
    }

    /// Compares an effect's arguments with the journal's.
    fn check_order(&mut self, position: u32, name: &str, fingerprint: u32, body: &Snapshot) -> Result<(), Stop> {
        planted_bug!(ComparesNames => return Ok(()));
        let verdict = if position < self.horizon {
            self.order.compare(name, body.fingerprints.get(&position).copied().unwrap_or_default(), fingerprint)
        } else {
            self.order.check_new(name, fingerprint)
        };
        match verdict {
            Verdict::Same => Ok(()),
            Verdict::Changed(why) => self.ctx.suspect(why).map_err(Stop::Stuck),
            Verdict::Swapped(why) => Err(mismatch(format_args!("{why}"))),
        }
    }

    fn register(
        &mut self,
        Requested { position, request, is_shielded }: Requested,
        body: &Snapshot,
    ) -> Result<bool, Stop> {
        debug_assert_eq!(position, self.next_position, "positions have no gaps");
        self.next_position += 1;
        let mut signature = request.signature();
        if matches!(request, Request::Run { .. }) {
            signature.memo = self.ctx.memo(position);
        }
        let journaled = body.signatures.get(&position);
        if let Some(journaled) = journaled
            && (journaled.name() != signature.name() || journaled.arguments != signature.arguments)
            && *journaled != request.legacy_signature()
        {
            let how = if journaled.name() == signature.name() { " with other arguments" } else { "" };
            return Err(mismatch(format_args!(
                "its operation {position} was '{}', and is '{}' now{how}",
                journaled.name(),
                signature.what
            )));
        }
        if let Some(name) = self.signal_loops.add(&request, &signature.what)
            && position >= self.horizon
        {
            return Err(Stop::Stuck(format!(
                "it waits in a loop for the signal '{name}', which has only one value: take each value with `receive`, \
                 or keep the one in a variable. Then retry it on that version with `--from`, or kill it"
            )));
        }
        let once = match &request {
            Request::Run { name, .. } => {
                self.check_order(position, name, signature.fingerprint, body)?;
                self.idempotency_key(name, position)
            }
            Request::Call { function, key, .. } => self.callee_key(function, key.as_deref(), body),
            Request::SendMessage { .. } => format!("{} {position} {}", self.origin, signature.arguments),
            _ => String::new(),
        };
        if request.is_wait() {
            planted_bug!(NoShield => let is_shielded = false);
            let is_cancelled = match self.cancellation {
                Cancellation::NotAsked => false,
                Cancellation::Pending => true,
                Cancellation::Observed => self.ctx.mailbox().unaware.remove(&position),
            };
            if is_cancelled && !is_shielded {
                if journaled.is_none() {
                    self.hand_over(position, Err(Error::Cancelled), None, true);
                    return Ok(true);
                }
                // Formats 1 and 2 cancelled fewer waits. Otherwise an older release took the error as observed.
                if !self.is_legacy {
                    self.cancellation = Cancellation::Observed;
                }
            }
            if self.cancellation == Cancellation::Observed && !is_shielded && journaled.is_none() {
                self.check_cancellation_is_known()?;
            }
            let (kind, what) = match &request {
                Request::Sleep(duration) => (WaitKind::Sleep, format!("sleep {duration:?}")),
                Request::SleepUntil(time) => (WaitKind::Sleep, format!("sleep until {}", timestamp(*time))),
                Request::Promise => (WaitKind::Promise, format!("promise {}-{position}", self.ctx.id())),
                Request::Signal(name) => {
                    self.check_signal_is_new(name, &signature.what);
                    (WaitKind::Signal, signature.what.clone())
                }
                Request::Receive(_) => {
                    *self.receivers.entry(signature.what.clone()).or_default() += 1;
                    (WaitKind::Message, signature.what.clone())
                }
                Request::Run { .. } => (WaitKind::Effect, signature.what.clone()),
                _ => (WaitKind::Call, signature.what.clone()),
            };
            self.calls += usize::from(kind == WaitKind::Call);
            self.waits.insert(position, Wait { kind, is_shielded, what, since: self.read_time });
        }
        if !self.settled.remove(&position) {
            self.commands.push(Command::Start(position, Operation { request, signature, at: self.read_time, once }));
        }
        Ok(false)
    }

    fn check_signal_is_new(&self, name: &str, what: &str) {
        if self.signal_loops.has_delivered(what) {
            self.ctx.reporter().warn(&format!(
                "it waits again for the signal '{name}', and gets the same value: to take each value once, use \
                 `receive`, and send messages"
            ));
        }
    }

    /// Warns if the cancellation's error may lie in a kept loser. See [`Branches`].
    fn check_cancellation_is_known(&self) -> Result<(), Stop> {
        let set_aside = self.ctx.mailbox().set_aside.first().copied();
        let Some(position) = set_aside.filter(|_| self.result().is_none()) else { return Ok(()) };
        let why = format!(
            "it goes on after its cancellation, whose error may be held by the future that waits for operation \
             {position} and is no longer polled: drop the loser of a race, or compensate through `ctx.shielded()`"
        );
        self.ctx.suspect(why).map_err(Stop::Stuck)
    }

    /// As with an effect's key, a callee gets the same id when its caller runs again after a restore. After an
    /// operator has removed operations, it gets a new one, since the earlier callee exists.
    fn callee_key(&mut self, function: &str, key: Option<&str>, body: &Snapshot) -> String {
        let target = hash(&[function, key.unwrap_or_default()]);
        let count = self.callees.entry(target).or_default();
        *count += 1;
        format!("{} {} {target:x} {count}", self.origin, body.rewound.unwrap_or_default())
    }

    /// An effect that was running when its worker died has no record. Its key does not depend on its position, so the
    /// other side recognizes it even if changed code has moved it.
    fn idempotency_key(&mut self, name: &str, position: u32) -> String {
        let by_position = self.is_legacy;
        planted_bug!(KeysByPosition => let by_position = true);
        if by_position {
            return format!("{}-{position}", self.ctx.id());
        }
        let hash = fnv1a(name) ^ self.ctx.salt().unwrap_or_default();
        let count = self.effects.entry(hash).or_default();
        *count += 1;
        format!("{}-{hash:08x}-{}", self.ctx.id(), *count - 1)
    }

    /// Fails if the journal has an open operation that the function has not made.
    pub fn check_open(&self, body: &Snapshot) -> Result<(), Stop> {
        let open = body.callees.keys().chain(body.progress.keys());
        open.filter(|position| **position >= self.next_position).min().map_or(Ok(()), |at| Err(not_made(*at, body)))
    }

    /// Delivers the steps up to the one at which the call got its turn, before the function begins.
    pub fn deliver_turn(&mut self, body: &mut Snapshot) -> Result<(), Stop> {
        let is_turn = |step: &Step| matches!(step.input, Input::Answer(TURN, _));
        while body.signatures.contains_key(&TURN) && self.deliver_next(body)? {
            if body.delivered.get(self.delivered - 1).is_some_and(is_turn) {
                break;
            }
        }
        Ok(())
    }

    /// Delivers the next step: first those that an earlier attempt delivered, then new records. Returns whether there
    /// was one.
    pub fn deliver_next(&mut self, body: &mut Snapshot) -> Result<bool, Stop> {
        if !self.is_replaying(body) {
            body.delivered.extend(body.undelivered.pop_first().map(|(_, step)| step));
        }
        let Some(Step { logged, input }) = body.delivered.get(self.delivered).cloned() else { return Ok(false) };
        self.delivered += 1;
        self.unlogged_in_a_row += 1;
        if let Some((number, at)) = logged {
            self.read_point = SeqNum::from_raw(number);
            self.read_time = at;
            self.unlogged_in_a_row = 0;
        }
        let now = logged.map(|(_, at)| at);
        match input {
            Input::Barrier | Input::Answer(TURN, _) => {}
            Input::Answer(position, _) if position >= self.next_position => return Err(not_made(position, body)),
            Input::Answer(position, answer) => self.answer(position, answer, now),
            Input::Promised(position, answer) => {
                if self.waits.get(&position).is_some_and(|wait| wait.kind == WaitKind::Promise) {
                    if self.result().is_some() {
                        self.commands.push(Command::ClosePromise(position));
                    }
                    self.answer(position, answer, now);
                }
            }
            Input::Cancel if self.cancellation == Cancellation::NotAsked => self.cancel(),
            Input::Cancel => {}
        }
        Ok(true)
    }

    fn end_wait(&mut self, position: u32) -> Option<Wait> {
        let wait = self.waits.remove(&position)?;
        self.calls -= usize::from(wait.kind == WaitKind::Call);
        if wait.kind == WaitKind::Message
            && let Some(open) = self.receivers.get_mut(&wait.what)
        {
            *open -= 1;
        }
        self.commands.push(Command::Drop(position));
        Some(wait)
    }

    fn answer(&mut self, position: u32, answer: Answer, now: Option<u64>) {
        let wait = self.end_wait(position);
        if let Some(Wait { kind: WaitKind::Signal, what, .. }) = &wait
            && answer.is_ok()
        {
            self.signal_loops.on_signal(position, what);
        }
        self.branches.on_answer(position, answer.is_ok());
        // Any failure stands for the cancellation, since the compensation that follows it must work.
        let is_cancellation =
            self.cancellation == Cancellation::Pending && answer.is_err() && wait.is_some_and(|wait| !wait.is_shielded);
        self.hand_over(position, answer, now, is_cancellation);
    }

    fn hand_over(&mut self, position: u32, answer: Answer, now: Option<u64>, is_cancellation: bool) {
        self.signal_loops.begin_turn(position);
        let mut mailbox = self.ctx.mailbox();
        planted_bug!(CancelIsLost => mailbox.saw_cancellation |= is_cancellation);
        self.is_probe_due = self.cancellation != Cancellation::NotAsked && mailbox.forwarded_cancellations.is_none();
        let now = now.unwrap_or(mailbox.now);
        let waker = mailbox.deliver(Delivery { position, answer, now, is_cancellation });
        drop(mailbox);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn cancel(&mut self) {
        self.cancellation = Cancellation::Pending;
        let exposed = self.waits.iter().filter(|(_, wait)| !wait.is_shielded);
        for (position, kind) in exposed.map(|(position, wait)| (*position, wait.kind)).collect::<Vec<_>>() {
            if kind == WaitKind::Promise {
                self.commands.push(Command::ClosePromise(position));
            }
            // An effect finishes its try first, and a callee its compensation.
            let ends_later = matches!(kind, WaitKind::Effect | WaitKind::Call);
            planted_bug!(CancelsAtOnce => let ends_later = kind == WaitKind::Effect);
            if ends_later {
                self.commands.push(Command::Cancel(position));
            } else {
                self.answer(position, Err(Error::Cancelled), None);
            }
        }
    }
}

fn not_made(position: u32, body: &Snapshot) -> Stop {
    let what = body.signatures.get(&position).map_or("an answer", Signature::name);
    mismatch(format_args!("it no longer makes its operation {position}, which was '{what}'"))
}

fn timestamp(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    time.map_or_else(|| format!("{millis} ms after 1970"), |time| time.to_string())
}
