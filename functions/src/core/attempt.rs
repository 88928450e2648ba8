//! An attempt: one worker runs one invocation, from its start or from where its journal ends.
//!
//! The function is given one answer at a time, then polled until it does not wake itself. Unlogged answers come first,
//! by position; then the journal's, by number; and new operations start only when all of those were given. So each
//! replay sees what the first run saw. The *cursor* is the highest number that was given: unlogged reads and writes
//! take place as of the cursor.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::context::{Ctx, Request};
use super::effect::{said, try_it};
use super::engine::Engine;
use super::journal::{BARRIER, Given, Journal, Step, Stop, TURN};
use super::modes::{Mode, Modes};
use super::outside::Cell;
use super::record::{Answer, Asked, Caller, Entry, Event, Id, Init, Waiting, WorkerId, bounded};
use crate::Error;

/// After so many answers in a row that are not logged the next one is: else there would be no place for a pin.
const MAX_UNLOGGED: usize = 1000;
/// The most requests of one attempt that are under way at the store.
const AT_ONCE: usize = 64;

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

/// What the function waits for and may let go of.
enum Wait {
    Sleep,
    Promise,
    /// An effect: it ends its try first.
    Run(Option<oneshot::Sender<()>>),
    Call,
}

/// Something that was asked for, and when.
struct Operation {
    request: Request,
    asked: Asked,
    at: u64,
}

type Done = (u32, Asked, Answer);

/// What an attempt hears from its worker.
pub(super) enum News {
    /// The journal has this record.
    Record(SeqNum, Box<Entry>),
    /// It has its key.
    Turn,
    /// A switch began with this record, and waits for pins.
    Switch(SeqNum),
}

/// What an attempt waits for, and whether the other workers were told.
pub(super) type Status = Arc<Mutex<(Waiting, bool)>>;

/// See the module.
pub(super) struct Attempt {
    engine: Arc<Engine>,
    journal: Journal,
    news: mpsc::UnboundedReceiver<News>,
    status: Status,
    modes: Arc<Modes>,
    has_turn: bool,
    /// An older one with its key ended behind its anchor.
    queued: bool,
    /// The highest number that was given, and its time.
    cursor: SeqNum,
    at: u64,
    ctx: Ctx,
    function: Option<BoxFuture<'static, Answer>>,
    woken: Arc<Woken>,
    result: Option<Answer>,
    /// How many positions there are.
    made: u32,
    /// Those that had an answer when it began.
    answered: HashSet<u32>,
    /// How many steps of the journal's past were given, and how many of the last were not logged.
    given: usize,
    unlogged: usize,
    /// Asked for and not begun: what is not logged, and the rest.
    free: BTreeMap<u32, Operation>,
    later: BTreeMap<u32, Operation>,
    waits: BTreeMap<u32, (Wait, Waiting)>,
    /// Once it is cancelled: whether the function has yet to hear of that.
    cancelled: Option<bool>,
    /// Positions whose callees are to be cancelled.
    cancels: Vec<u32>,
    effects: FuturesUnordered<BoxFuture<'static, Done>>,
    /// What is to be appended.
    outgoing: VecDeque<Entry>,
    /// When it began or was pinned last; `None`: a pin is due.
    pinned_at: Option<u64>,
    /// It only checks that the code fits the journal, and changes nothing.
    is_dry: bool,
}

fn null() -> Answer {
    Ok("null".to_owned())
}

fn misfit(how: std::fmt::Arguments<'_>) -> Stop {
    Stop::Stuck(format!("its code is another one than when it began: {how}"))
}

impl Attempt {
    pub fn new(journal: Journal, news: mpsc::UnboundedReceiver<News>, status: Status) -> Self {
        let position = |step: &Step| if let Given::Answer(position, _) = step.given { Some(position) } else { None };
        Self {
            modes: Arc::default(),
            has_turn: false,
            queued: false,
            cursor: SeqNum::MIN,
            at: journal.head.at,
            ctx: Ctx::new(journal.id, journal.head.init.key.as_deref(), journal.head.at),
            function: None,
            woken: Arc::default(),
            result: None,
            made: 0,
            answered: journal.body.steps().filter_map(position).collect(),
            given: 0,
            unlogged: 0,
            free: BTreeMap::new(),
            later: BTreeMap::new(),
            waits: BTreeMap::new(),
            cancelled: None,
            cancels: Vec::new(),
            effects: FuturesUnordered::new(),
            outgoing: VecDeque::new(),
            pinned_at: Some(journal.engine.host.now()),
            is_dry: false,
            engine: Arc::clone(&journal.engine),
            journal,
            news,
            status,
        }
    }

    /// Runs the function until its end is in the journal, or something is in the way.
    pub async fn run(mut self) -> Stop {
        let Err(stop) = self.steps().await;
        let Stop::Stuck(why) = stop else { return stop };
        let why = format!("{why:.1000}");
        loop {
            match self.journal.pin(WorkerId::NOBODY, Some(why.clone())).await {
                Ok(true) => return Stop::Stuck(why),
                Ok(false) => {}
                Err(stop) => return stop,
            }
        }
    }

    /// Gives the function all that the journal has, without any effect.
    pub async fn check(mut self) -> Result<(), Stop> {
        self.is_dry = true;
        self.learn_modes().await?;
        self.give_turn()?;
        self.give_all().await?;
        self.check_asked()
    }

    async fn steps(&mut self) -> Result<Infallible, Stop> {
        self.learn_modes().await?;
        self.start().await?;
        self.give_all().await?;
        self.check_asked()?;
        loop {
            // No attempt gets further than this without another record.
            if self.outgoing.is_empty() && self.result.is_none() && self.pin_due() <= self.engine.host.now() {
                self.pin().await?;
            } else {
                self.begin().await?;
                self.progress().await?;
            }
            while let Ok(news) = self.news.try_recv() {
                self.hear(news)?;
            }
            self.give_all().await?;
        }
    }

    /// Waits until the function may begin, or finds that it need not.
    async fn start(&mut self) -> Result<(), Stop> {
        let (id, head, body) = (self.journal.id, &self.journal.head, &self.journal.body);
        if self.journal.is_lost {
            return Err(Stop::Stuck("the store has lost the snapshot of its journal: kill it".to_owned()));
        }
        if !body.asked.is_empty() || !body.past.is_empty() {
            self.has_turn = true;
            return self.give_turn();
        }
        // Its first record counts again once the journal is trimmed: also that of a new id, if its append was repeated for long.
        let is_recent = self.engine.host.now() < head.at + self.engine.pace.fold.as_millis() as u64;
        if head.init.caller.is_none() && !(head.init.is_new && is_recent) {
            self.result = self.engine.result(id).await;
        }
        let place = self
            .engine
            .with_whole_index(|index| Some((index.has_turn(id), index.call(id)?.queued, index.is_circle(id))));
        let is_circle;
        (self.has_turn, self.queued, is_circle) = place.flatten().ok_or(Stop::Taken)?;
        while !self.has_turn && self.result.is_none() {
            if is_circle {
                self.result = Some(Err(Error::Circle));
            } else if self.journal.body.steps().any(|step| matches!(step.given, Given::Cancel)) {
                self.result = Some(Err(Error::Cancelled));
            } else if self.pin_due() <= self.engine.host.now() {
                self.pin().await?;
            } else {
                self.wait().await?;
            }
        }
        // What the one before it wrote is behind its anchor, so it reads as of a record of its own.
        if self.queued && self.result.is_none() {
            planted_bug!(NoTurn => return self.give_turn());
            while !self.journal.append(&[self.marker(TURN, "turn")]).await? {}
        }
        self.give_turn()
    }

    fn marker(&self, position: u32, what: &str) -> Entry {
        let asked = Asked { what: what.to_owned(), arguments: 0 };
        self.journal.entry(Event::Step { position, asked, answer: null() })
    }

    fn give_turn(&mut self) -> Result<(), Stop> {
        while self.journal.body.asked.contains_key(&TURN)
            && let Some(step) = self.known()
        {
            let is_turn = matches!(step.given, Given::Answer(TURN, _));
            self.give(step)?;
            if is_turn {
                break;
            }
        }
        Ok(())
    }

    /// Runs the function as far as it gets without another record.
    async fn give_all(&mut self) -> Result<(), Stop> {
        loop {
            self.poll()?;
            if self.sort()? {
                continue;
            }
            planted_bug!(BeginsEarly => {
                self.begin().await?;
                self.take_done()
            });
            let body = &self.journal.body;
            let is_repeated = self.given < body.past.len();
            planted_bug!(LoggedFirst => let is_repeated = is_repeated || !body.known.is_empty());
            let may_go_on = self.unlogged < MAX_UNLOGGED;
            planted_bug!(NoBarrier => let may_go_on = true);
            if let Some(base) = self.journal.base.filter(|_| !is_repeated && may_go_on && !self.free.is_empty()) {
                self.run_free(self.cursor.max(base)).await?;
            } else if let Some(step) = self.known() {
                self.give(step)?;
            } else {
                return Ok(());
            }
        }
    }

    /// All that the journal has was given: the function has asked for what is open there, too.
    fn check_asked(&self) -> Result<(), Stop> {
        let open = self.journal.body.callees.keys().filter(|position| **position >= self.made).min();
        open.filter(|_| self.free.is_empty()).map_or(Ok(()), |position| Err(self.not_asked(*position)))
    }

    fn not_asked(&self, position: u32) -> Stop {
        let asked = self.journal.body.asked.get(&position).map_or("an answer", |asked| &*asked.what);
        misfit(format_args!("it does not make its operation {position} any more, which was '{asked}'"))
    }

    /// What comes next of all that the function was given before, and then of what the journal has behind that.
    fn known(&mut self) -> Option<Step> {
        let body = &mut self.journal.body;
        if self.given == body.past.len() {
            body.past.push(body.known.pop_first()?.1);
        }
        self.given += 1;
        body.past.get(self.given - 1).cloned()
    }

    fn poll(&mut self) -> Result<(), Stop> {
        if self.result.is_some() {
            return Ok(());
        }
        let function = match &mut self.function {
            Some(function) => function,
            none => {
                none.insert(self.engine.start(&self.journal.head.init, &self.journal.body.input, self.ctx.clone())?)
            }
        };
        let waker = Waker::from(Arc::clone(&self.woken));
        loop {
            self.woken.0.store(false, Ordering::Release);
            match std::panic::catch_unwind(AssertUnwindSafe(|| function.poll_unpin(&mut Context::from_waker(&waker)))) {
                Ok(Poll::Ready(answer)) => {
                    (self.result, self.function) = (Some(bounded("its result", answer)), None);
                    return Ok(());
                }
                Ok(Poll::Pending) if self.woken.0.load(Ordering::Acquire) => {}
                Ok(Poll::Pending) => return Ok(()),
                Err(panic) => return Err(Stop::Stuck(format!("it panicked: {}", said(&*panic)))),
            }
        }
    }

    /// Looks at what the function has asked for. Returns whether some of it was answered on the spot.
    fn sort(&mut self) -> Result<bool, Stop> {
        let ((made, dropped), mut is_answered) = (self.ctx.take_made(), false);
        for (position, request) in made {
            self.made = position + 1;
            let (asked, known) = (request.asked(), self.journal.body.asked.get(&position));
            if let Some(known) = known.filter(|known| **known != asked) {
                let how = if known.what == asked.what { " with other arguments" } else { "" };
                return Err(misfit(format_args!(
                    "its operation {position} was '{}', and is '{}' now{how}",
                    known.what, asked.what
                )));
            }
            let is_known = known.is_some() || self.answered.contains(&position);
            let wait = match &request {
                Request::Sleep(duration) => Some((Wait::Sleep, format!("sleep {duration:?}"))),
                Request::Promise => Some((Wait::Promise, format!("promise {}-{position}", self.journal.id))),
                Request::Run { .. } => Some((Wait::Run(None), asked.what.clone())),
                Request::Call { waits: true, .. } => Some((Wait::Call, asked.what.clone())),
                _ => None,
            };
            if let Some((wait, what)) = wait {
                if self.cancelled == Some(true) {
                    (self.cancelled, is_answered) = (Some(false), true);
                    self.ctx.give(position, Err(Error::Cancelled), None);
                    continue;
                }
                self.waits.insert(position, (wait, Waiting { what, since: self.at }));
            }
            if !is_known {
                self.enqueue(position, Operation { request, asked, at: self.at });
            }
        }
        for position in dropped {
            if self.waits.remove(&position).is_some() {
                self.later.remove(&position);
            }
        }
        Ok(is_answered)
    }

    fn enqueue(&mut self, position: u32, operation: Operation) {
        let is_logged = match operation.request {
            Request::Read { table, .. } => self.modes.of(table).logs(Mode::LogReads),
            Request::Write { table, .. } => self.modes.of(table).logs(Mode::LogWrites),
            Request::Ask(_) => false,
            _ => true,
        };
        if is_logged { &mut self.later } else { &mut self.free }.insert(position, operation);
    }

    /// Does what is not logged, as of `cursor`. The answers are the next to be given.
    async fn run_free(&mut self, cursor: SeqNum) -> Result<(), Stop> {
        let (engine, mut made, mut answers) = (&*Arc::clone(&self.engine), Vec::new(), Vec::new());
        let mut what = "the store";
        for (position, Operation { request, asked, .. }) in std::mem::take(&mut self.free) {
            made.push((position, asked));
            answers.push(match request {
                Request::Read { table, key } => {
                    let from = SeqNum::from_raw(self.modes.of(table).from);
                    async move {
                        let value = engine.read_at(table, &key, cursor, from).await?;
                        #[cfg(test)]
                        super::tests::checker::read(table, &key, cursor, value.as_deref());
                        Ok(value.map_or_else(null, Ok))
                    }
                    .boxed()
                }
                Request::Write { table, key, value } if !self.is_dry => {
                    let cell = Cell { value, version: (cursor, position + 1), expires: 0 };
                    #[cfg(test)]
                    super::tests::checker::write(self.journal.id, position, cell.version);
                    async move { engine.put(table, &key, cell).await }.map(|()| Ok(null())).boxed()
                }
                Request::Ask(question) => {
                    what = "its code's URL";
                    question.map(|answer| answer.map(Ok).map_err(|error| Stop::Stuck(error.to_string()))).boxed()
                }
                _ => ready(Ok(null())).boxed(),
            });
        }
        self.show(what.to_owned(), engine.host.now());
        let mut answers = all_of(answers);
        // It may be killed or taken over meanwhile.
        let answers = std::future::poll_fn(|context| {
            while let Poll::Ready(Some(news)) = self.news.poll_next_unpin(context) {
                self.hear(news)?;
            }
            answers.poll_unpin(context)
        })
        .await?;
        for ((position, asked), answer) in made.into_iter().zip(answers) {
            self.journal.body.asked.insert(position, asked);
            self.journal.body.past.push(Step { logged: None, given: Given::Answer(position, answer) });
        }
        Ok(())
    }

    fn give(&mut self, step: Step) -> Result<(), Stop> {
        self.unlogged += 1;
        let now = step.logged.map(|(number, at)| {
            (self.cursor, self.at, self.unlogged) = (SeqNum::from_raw(number), at, 0);
            at
        });
        match step.given {
            Given::Nothing | Given::Answer(TURN, _) => {}
            Given::Answer(position, _) if position >= self.made => return Err(self.not_asked(position)),
            Given::Answer(position, answer) => {
                // What follows a failure undoes, and must work.
                if self.waits.remove(&position).is_some() && answer.is_err() {
                    self.cancelled = self.cancelled.and(Some(false));
                }
                self.ctx.give(position, answer, now);
            }
            Given::Promised(position, answer) => {
                if matches!(self.waits.get(&position), Some((Wait::Promise, _))) {
                    self.waits.remove(&position);
                    self.ctx.give(position, answer, now);
                }
            }
            Given::Cancel if self.cancelled.is_none() => self.cancel(),
            Given::Cancel => {}
        }
        Ok(())
    }

    /// What the function waits for ends; or else what it waits for next.
    fn cancel(&mut self) {
        self.cancelled = Some(true);
        self.waits.retain(|&position, (wait, _)| {
            // An effect ends its try first, and a call as it does. When that was is for the journal to say; so it is of what never
            // began.
            match (wait, self.later.remove(&position)) {
                (Wait::Run(_) | Wait::Call, Some(Operation { asked, .. })) => {
                    self.effects.push(ready((position, asked, Err(Error::Cancelled))).boxed());
                }
                (Wait::Run(stop), None) => *stop = None,
                (Wait::Call, None) => {
                    planted_bug!(CancelsAtOnce => {
                        self.cancelled = Some(false);
                        self.ctx.give(position, Err(Error::Cancelled), None);
                        return false
                    });
                    self.cancels.push(position);
                }
                _ => {
                    self.cancelled = Some(false);
                    self.ctx.give(position, Err(Error::Cancelled), None);
                    return false;
                }
            }
            true
        });
    }

    /// All that the journal has was given: what was asked for begins.
    async fn begin(&mut self) -> Result<(), Stop> {
        let (engine, id) = (&*Arc::clone(&self.engine), self.journal.id);
        let callees = &self.journal.body.callees;
        let called = self.cancels.extract_if(.., |position| callees.contains_key(position));
        let awaited = called.filter(|position| self.waits.contains_key(position));
        let mut cancelled: Vec<Id> = awaited.filter_map(|position| callees.get(&position).copied()).collect();
        let mut reads = Vec::new();
        for (position, Operation { request, asked, at }) in std::mem::take(&mut self.later) {
            match request {
                Request::Read { table, key } => {
                    let step = async move {
                        let answer = engine.read_now(table, &key).await?.map_or_else(null, Ok);
                        Ok(Event::Step { position, asked, answer })
                    };
                    reads.push(step.boxed());
                }
                Request::Write { table, key, value } => {
                    self.log(Event::Write { position, asked, table: table.to_owned(), key, value })
                }
                Request::Call { function, key, input, after, waits } => {
                    let (caller, id) = (Some(Caller { id, position, waits, asked }), Id(engine.host.random()));
                    let init = Init { caller, ..engine.init(id, (function, key, input), after) };
                    self.outgoing.push_back(Entry { id, ..self.journal.entry(Event::Init(init)) });
                }
                Request::Cancel(other) => {
                    cancelled.push(other);
                    self.log(Event::Step { position, asked, answer: null() });
                }
                Request::Sync => self.log(Event::Step { position, asked, answer: null() }),
                Request::Sleep(duration) => {
                    let rest = duration.saturating_sub(Duration::from_millis(engine.host.now().saturating_sub(at)));
                    self.effects.push(engine.host.sleep(rest).map(move |()| (position, asked, null())).boxed());
                }
                Request::Run { effect, retry, .. } => {
                    let (stop, stopped) = oneshot::channel();
                    self.waits.entry(position).and_modify(|(wait, _)| *wait = Wait::Run(Some(stop)));
                    let done = try_it(Arc::clone(&self.engine), effect, retry, format!("{id}-{position}"), stopped);
                    self.effects
                        .push(done.map(move |answer| (position, asked, bounded("an effect's result", answer))).boxed());
                }
                Request::Promise | Request::Ask(_) => {}
            }
        }
        if !reads.is_empty() {
            self.show("the store".to_owned(), engine.host.now());
            all_of(reads).await?.into_iter().for_each(|step| self.log(step));
        }
        // Only the first counts, so a repeat may append another.
        for id in cancelled {
            let cancel = Entry { id, ..self.journal.entry(Event::Cancel) };
            engine.append(&[cancel], None, false).await.map_err(|error| Stop::Stuck(error.to_string()))?;
        }
        Ok(())
    }

    fn log(&mut self, event: Event) {
        self.outgoing.push_back(self.journal.entry(event));
    }

    /// Effects that are done by now go into the next append.
    fn take_done(&mut self) {
        while let Some(Some(done)) = self.effects.next().now_or_never() {
            self.done(done);
        }
    }

    fn done(&mut self, (position, asked, answer): Done) {
        if self.waits.contains_key(&position) {
            self.log(Event::Step { position, asked, answer });
        }
    }

    /// Appends what there is to append, or waits until something happens.
    async fn progress(&mut self) -> Result<(), Stop> {
        self.take_done();
        planted_bug!(ForgetsAtTheEnd => if self.result.is_some() { self.outgoing.clear() });
        // Half of what an append takes, and one more: the end fits behind that.
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let before = bytes;
            bytes += 1024 + entry.encoded_len();
            before < MAX_TOKEN_BYTES / 2
        };
        let count = self.outgoing.iter().take_while(fits).count();
        let mut batch: Vec<Entry> = self.outgoing.drain(..count).collect();
        if !self.free.is_empty() {
            batch.push(self.marker(BARRIER, "barrier"));
        } else if self.outgoing.is_empty() {
            batch.extend(self.result.clone().map(|answer| self.journal.end(answer)));
        }
        if batch.is_empty() {
            let oldest = self.waits.values().next().map(|(_, waiting)| waiting.since).ok_or_else(|| {
                Stop::Stuck(
                    "it waits for something that is none of its context's: what is done outside belongs into `ctx.run`"
                        .to_owned(),
                )
            })?;
            let some: Vec<_> = self.waits.values().take(4).map(|(_, waiting)| &*waiting.what).collect();
            self.show(format!("{:.300}", some.join(", ")), oldest);
            return self.wait().await;
        }
        self.show("the log".to_owned(), self.engine.host.now());
        if !self.journal.append(&batch).await? {
            // The function hears first what came in between.
            batch.drain(..count).rev().for_each(|entry| self.outgoing.push_front(entry));
        }
        Ok(())
    }

    fn show(&self, what: String, since: u64) {
        *self.status.lock() = (Waiting { what, since }, false);
    }

    /// Waits for an effect, for news, or until a pin is due.
    async fn wait(&mut self) -> Result<(), Stop> {
        let mut pin =
            self.engine.host.sleep(Duration::from_millis(self.pin_due().saturating_sub(self.engine.host.now())));
        std::future::poll_fn(|context| {
            if let Poll::Ready(Some(done)) = self.effects.poll_next_unpin(context) {
                self.done(done);
                return Poll::Ready(Ok(()));
            }
            if let Poll::Ready(news) = self.news.poll_next_unpin(context) {
                return Poll::Ready(self.hear(news.ok_or(Stop::Taken)?));
            }
            pin.poll_unpin(context).map(Ok)
        })
        .await
    }

    fn hear(&mut self, news: News) -> Result<(), Stop> {
        match news {
            News::Record(number, entry) => self.journal.hear(number, *entry)?,
            News::Turn => (self.has_turn, self.queued) = (true, true),
            News::Switch(number) if self.journal.anchor < number || !self.journal.is_pinned() => self.pinned_at = None,
            News::Switch(_) => {}
        }
        Ok(())
    }

    fn pin_due(&self) -> u64 {
        let pace = if self.journal.is_pinned() { self.engine.pace.pin_again } else { self.engine.pace.pin };
        self.pinned_at.map_or(0, |at| at + pace.as_millis() as u64)
    }

    async fn pin(&mut self) -> Result<(), Stop> {
        self.show("the store".to_owned(), self.engine.host.now());
        if self.journal.pin(self.engine.me, None).await? {
            self.learn_modes().await?;
            for (position, operation) in
                std::mem::take(&mut self.free).into_iter().chain(std::mem::take(&mut self.later))
            {
                self.enqueue(position, operation);
            }
        }
        // Also where the journal went on first: what was asked for must not starve.
        self.pinned_at = Some(self.engine.host.now());
        Ok(())
    }

    async fn learn_modes(&mut self) -> Result<(), Stop> {
        self.modes = self.engine.modes_at(self.journal.id, self.journal.anchor).await.ok_or(Stop::Taken)?;
        Ok(())
    }
}

/// The answers to requests, in their order.
fn all_of<'a, T: Send + 'a>(requests: Vec<BoxFuture<'a, Result<T, Stop>>>) -> BoxFuture<'a, Result<Vec<T>, Stop>> {
    futures::stream::iter(requests).buffered(AT_ONCE).try_collect().boxed()
}
