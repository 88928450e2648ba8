//! Simulated workers whose functions interpret their input, and the scripts that drive them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flexlog_planted::plant;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::checker;
use crate::core::calling::NewCall;
use crate::core::context::TryError;
use crate::core::diagnosis::Diagnosis;
use crate::core::engine::{Config, Engine, Handler, Timing};
use crate::core::journal::Journal;
use crate::core::record::{Entry, Event, Id};
use crate::core::sim::{RequestKind, TIMING, World};
use crate::planted::Bug;
use crate::{CallError, Ctx, Either, Error, Mode, Outgoing, Retry, Table, Target, first};

const TABLE: Table<i64> = Table::new("t");

/// A function's program. It returns the numbers that it has read. Times are in milliseconds.
#[derive(Clone, Serialize, Deserialize)]
pub enum Do {
    Read(char),
    Write(char, i64),
    /// A write that is not awaited.
    UnawaitedWrite(char, i64),
    Delete(char),
    Add(char, i64),
    Sleep(u64),
    /// An effect that takes this long.
    Run(u64),
    Promise,
    /// Waits for the signal with this name.
    Signal(char),
    /// Sends the call with this key a signal: its name and value.
    Notify(char, char, i64),
    /// Takes the next message with this name.
    Receive(char),
    /// Takes this many, each in races with short sleeps. It gives up after about a minute.
    ReceiveRacing(char, usize),
    /// Holds a wait for a message while it sleeps this long, and then drops it.
    Abandon(char, u64),
    /// Sends the call with this key a message that it does not await.
    UnawaitedPost(char),
    /// A write that is too large. It is awaited if this is set.
    Oversized(bool),
    /// A random number.
    Random,
    /// Sends the call with this key a message: its name and value.
    Post(char, char, i64),
    Call(Option<char>, Box<Do>),
    Seq(Vec<Do>),
    Join(Vec<Do>),
    First(Box<(Do, Do)>),
    /// Races two programs, and keeps the loser while it runs the third.
    KeepsLoser(Box<(Do, Do, Do)>),
    /// `join_all`, which also waits after an error.
    Settle(Vec<Do>),
    /// `select_all`.
    Any(Vec<Do>),
    /// `select_ok`.
    AnyOk(Vec<Do>),
    /// `buffer_unordered` with this many at once. The numbers are in the order of completion.
    Unordered(usize, Vec<Do>),
    /// An effect with the first argument, and with the second in a replay.
    Fetch(i64, i64),
    /// Creates two effects with one name, and awaits the second first. If this is set, a replay awaits the other first.
    Pair(bool),
    /// As a handler does when its function has returned.
    StopRetries,
    /// Runs the second program if the first fails.
    Else(Box<(Do, Do)>),
    /// Runs the first program in version 1, and the second in other versions.
    Changed(Box<(Do, Do)>),
    Panic,
    /// Consults a handler, which times out after this long.
    Unanswered(u64),
    /// Consults a handler, which replies after this long.
    Consult(u64),
    Shield(Box<Do>),
    /// Runs the program while it holds a promise that it never awaits.
    BesidePromise(Box<Do>),
    /// An effect with this many tries, which all have this outcome.
    Tries(u32, Outcome),
    SleepUntil(u64),
    /// Appends the call's id and the place in its program to another color.
    Append,
    /// The values of all keys with this prefix, in pages of this size.
    Scan(String, u32),
    Put(String, i64),
    /// Writes an object whose members come in another order in each replay.
    WriteMap,
    /// Calls a function by its name.
    Named(String),
    Fail,
    /// Kills its worker, in this many attempts.
    Die(u32),
    /// Pauses its worker for this long, in the first attempt.
    Pause(u64),
    /// Delays the next read of the log by this long, in the first attempt.
    Slow(u64),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Outcome {
    Retry,
    Final,
    KillsWorker,
    /// The first five tries are not sent, and the next one succeeds.
    NotSent,
}

pub fn seq<const N: usize>(all: [Do; N]) -> Do {
    Do::Seq(all.into())
}

pub fn call(key: impl Into<Option<char>>, what: Do) -> Do {
    Do::Call(key.into(), what.into())
}

/// Moves money, and refunds it if the credit fails.
pub fn transfer(from: char, to: char, amount: i64) -> Do {
    let add = |account, amount| call(account, Do::Add(account, amount));
    seq([add(from, -amount), Do::Else((add(to, amount), add(from, amount)).into())])
}

fn function(key: Option<char>) -> (&'static str, Option<String>) {
    (if key.is_some() { "keyed.do" } else { "do" }, key.map(String::from))
}

pub type Ended = Result<Vec<i64>, Error>;
pub type Checked<T = ()> = Result<T, String>;

fn combine<'a>(how: &Do, parts: Vec<BoxFuture<'a, Ended>>) -> BoxFuture<'a, Ended> {
    fn concat(all: Vec<Ended>) -> Ended {
        Ok(all.into_iter().collect::<Result<Vec<_>, Error>>()?.concat())
    }
    match how {
        Do::Any(_) => futures::future::select_all(parts).map(|(ended, ..)| ended).boxed(),
        Do::AnyOk(_) => futures::future::select_ok(parts).map(|ended| ended.map(|(found, _)| found)).boxed(),
        Do::Unordered(limit, _) => {
            futures::stream::iter(parts).buffer_unordered(*limit).collect::<Vec<_>>().map(concat).boxed()
        }
        _ => futures::future::join_all(parts).map(concat).boxed(),
    }
}

#[derive(Clone)]
struct Code {
    world: World,
    version: u32,
    /// How often each call has reached each place in its program.
    visits: Arc<Mutex<BTreeMap<(Id, String), u32>>>,
}

impl Code {
    fn visit(&self, id: Id, place: &str) -> u32 {
        *self.visits.lock().entry((id, place.to_owned())).and_modify(|visits| *visits += 1).or_insert(1)
    }

    fn run<'a>(&'a self, ctx: &'a Ctx, what: &'a Do, place: String) -> BoxFuture<'a, Ended> {
        async move {
            let ended = self.step(ctx, what, &place).await;
            checker::observe(ctx.id(), &place, (&ended, ctx.now(), ctx.random()));
            ended
        }
        .boxed()
    }

    async fn step(&self, ctx: &Ctx, what: &Do, place: &str) -> Ended {
        let part = |nth: usize, what| self.run(ctx, what, format!("{place}/{nth}"));
        let read = async |key: char| ctx.read(&TABLE, &key.to_string()).await.map(Option::unwrap_or_default);
        let mut found = Vec::new();
        match what {
            Do::Read(key) => found.push(read(*key).await?),
            Do::Write(key, value) => ctx.write(&TABLE, &key.to_string(), value).await?,
            Do::UnawaitedWrite(key, value) => drop(ctx.write(&TABLE, &key.to_string(), value)),
            Do::Delete(key) => ctx.delete(&TABLE, &key.to_string()).await?,
            Do::Add(key, amount) => ctx.write(&TABLE, &key.to_string(), &(read(*key).await? + amount)).await?,
            Do::Sleep(millis) => ctx.sleep(Duration::from_millis(*millis)).await?,
            &Do::Run(millis) => {
                let (code, id) = (self.clone(), ctx.id());
                let effect = move |once| {
                    code.visit(id, &format!("key {once}"));
                    code.visit(id, "effects");
                    let code = code.clone();
                    async move {
                        code.world.sleep(1000 * millis).await;
                        code.visit(id, "finished");
                        Ok::<_, String>(())
                    }
                };
                ctx.run("effect", effect).await?;
            }
            Do::Promise => found.push(ctx.promise().1.await?),
            Do::Signal(name) => found.push(ctx.signal(&name.to_string()).await?),
            Do::Notify(key, name, value) => {
                let (function, key) = function(Some(*key));
                ctx.send_signal(Target::<(), ()>::named(function, key), &name.to_string(), value).await?;
            }
            Do::Receive(name) => found.push(ctx.receive(&name.to_string()).await?),
            Do::ReceiveRacing(name, count) => {
                for millis in [0, 300].into_iter().cycle().take(400) {
                    let timeout = ctx.sleep(Duration::from_millis(millis));
                    if let Either::Second(value) = first(timeout, ctx.receive::<i64>(&name.to_string())).await {
                        found.push(value?);
                    }
                    if found.len() == *count {
                        break;
                    }
                }
            }
            Do::Abandon(name, millis) => {
                let _wait = ctx.receive::<i64>(&name.to_string());
                ctx.sleep(Duration::from_millis(*millis)).await?;
            }
            Do::UnawaitedPost(key) => {
                let (function, key) = function(Some(*key));
                drop(ctx.send_message(Target::<(), ()>::named(function, key), "a", &0));
            }
            Do::Oversized(is_awaited) => {
                let write = ctx.write(&TABLE, &"k".repeat(1 << 20), &0);
                if *is_awaited {
                    write.await?;
                }
            }
            Do::Random => found.push(ctx.random().cast_signed()),
            Do::Post(key, name, value) => {
                let (function, key) = function(Some(*key));
                ctx.send_message(Target::<(), ()>::named(function, key), &name.to_string(), value).await?;
            }
            Do::Call(key, what) => {
                let (function, key) = function(*key);
                found = ctx.call(Target::named(function, key), what).await?;
            }
            Do::Seq(all) => {
                for (nth, what) in all.iter().enumerate() {
                    found.extend(part(nth, what).await?);
                }
            }
            Do::Join(all) => {
                let parts: Vec<_> = all.iter().enumerate().map(|(nth, what)| part(nth, what)).collect();
                found = futures::future::try_join_all(parts).await?.concat();
            }
            Do::First(two) => {
                let (Either::First(ended) | Either::Second(ended)) = first(part(0, &two.0), part(1, &two.1)).await;
                found = ended?;
            }
            Do::KeepsLoser(three) => {
                let (ended, _loser) = futures::future::select(part(0, &three.0), part(1, &three.1)).await.into_inner();
                found = [ended?, part(2, &three.2).await?].concat();
            }
            Do::Settle(all) | Do::Any(all) | Do::AnyOk(all) | Do::Unordered(_, all) => {
                let parts: Vec<_> = all.iter().enumerate().map(|(nth, what)| part(nth, what)).collect();
                found = combine(what, parts).await?;
            }
            &Do::Fetch(at_first, later) => {
                let customer = if self.visits.lock()[&(ctx.id(), "begun".to_owned())] == 1 { at_first } else { later };
                found.push(ctx.run("fetch", move |_| ready(Ok::<_, String>(customer))).arguments(&customer).await?);
            }
            Do::Pair(swaps) => {
                let mut pair = [1_i64, 2].map(|nth| ctx.run("fetch", move |_| ready(Ok::<_, String>(nth))));
                if !*swaps || self.visit(ctx.id(), place) == 1 {
                    pair.reverse();
                }
                for effect in pair {
                    found.push(effect.await?);
                }
            }
            Do::StopRetries => ctx.stop_retries(),
            Do::Else(two) => match part(0, &two.0).await {
                Ok(ended) => found = ended,
                Err(_) => found = part(1, &two.1).await?,
            },
            Do::Changed(two) => found = part(0, if self.version == 1 { &two.0 } else { &two.1 }).await?,
            &Do::Unanswered(millis) => {
                let world = self.world.clone();
                ctx.consult(
                    async move { world.sleep(1000 * millis).await }.map(|()| Err::<(), _>("silence".to_owned())),
                )
                .await;
            }
            &Do::Consult(millis) => {
                let world = self.world.clone();
                ctx.consult(async move { world.sleep(1000 * millis).await }.map(Ok)).await;
            }
            Do::Shield(what) => found = self.run(&ctx.shielded(), what, format!("{place}/0")).await?,
            Do::BesidePromise(what) => {
                let _promise = ctx.promise::<i64>();
                found = part(0, what).await?;
            }
            &Do::Tries(tries, outcome) => {
                let (code, id) = (self.clone(), ctx.id());
                let effect = move |_| {
                    let nth = code.visit(id, "effects");
                    let retry =
                        TryError::Retry { why: "busy".to_owned(), after: None, stack: Some("at send".to_owned()) };
                    ready(match outcome {
                        Outcome::Retry => Err(retry),
                        Outcome::Final => Err(TryError::Final { why: "declined".to_owned(), stack: None }),
                        Outcome::KillsWorker => {
                            code.world.kill(code.world.current());
                            Err(retry)
                        }
                        Outcome::NotSent if nth <= 5 => Err(TryError::NotSent("refused".to_owned())),
                        Outcome::NotSent => Ok("null".to_owned()),
                    })
                    .boxed()
                };
                ctx.run_raw("effect", Arc::new(effect), Retry { tries, ..Retry::default() }).await?;
            }
            Do::SleepUntil(millis) => ctx.sleep_until(SystemTime::UNIX_EPOCH + Duration::from_millis(*millis)).await?,
            Do::Append => ctx.append("other", [Outgoing::new(format!("{} {place}", ctx.id()))]).await?,
            Do::Scan(prefix, limit) => {
                let mut after = None;
                loop {
                    let page = ctx.scan(&TABLE, prefix, after.as_deref(), *limit).await?;
                    found.extend(page.entries.iter().map(|(_, value)| value));
                    after = page.next;
                    if after.is_none() {
                        break;
                    }
                }
            }
            Do::Put(key, value) => ctx.write(&TABLE, key, value).await?,
            Do::WriteMap => {
                let json = [r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#][self.visit(ctx.id(), place) as usize % 2];
                ctx.write(&Table::new("maps"), "", &RawValue::from_string(json.to_owned()).unwrap()).await?;
            }
            Do::Named(function) => found = ctx.call(Target::named(function, None), &()).await?,
            Do::Fail => return Err(Error::failed("a scripted failure")),
            Do::Panic => std::panic::resume_unwind(Box::new("a scripted failure")),
            Do::Die(times) if self.visit(ctx.id(), place) <= *times => self.world.kill(self.world.current()),
            Do::Pause(millis) if self.visit(ctx.id(), place) == 1 => {
                self.world.pause(self.world.current(), 1000 * millis)
            }
            Do::Slow(millis) if self.visit(ctx.id(), place) == 1 => {
                self.world.delay_next(RequestKind::Last, 1000 * millis)
            }
            Do::Die(_) | Do::Pause(_) | Do::Slow(_) => {}
        }
        Ok(found)
    }
}

/// A worker's process, and its engine.
pub type Worker = (u64, Arc<Engine>);

pub struct Rig {
    pub world: World,
    /// Serves nothing and is never killed: the script calls through it.
    pub client: Worker,
    pub workers: Vec<Worker>,
    /// The number of workers that are kept running, and their version.
    pub wanted: usize,
    pub version: u32,
    pub repaired: Vec<Id>,
    timing: Timing,
    code: Code,
    ids: u128,
}

impl Rig {
    pub fn new(world: World, timing: Timing) -> Self {
        let code = Code { world: world.clone(), version: 1, visits: Arc::default() };
        let client = world.worker(Config::default(), timing);
        Self { world, client, workers: Vec::new(), wanted: 1, version: 1, repaired: Vec::new(), timing, code, ids: 0 }
    }

    pub fn step(&mut self) {
        self.workers.retain(|(process, _)| self.world.is_alive(*process));
        while self.workers.len() < self.wanted {
            let handlers = [None, Some('a')].map(|key| {
                let code = Code { version: self.version, ..self.code.clone() };
                let start = move |ctx: Ctx, input: String| {
                    code.visit(ctx.id(), "begun");
                    let (code, what) = (code.clone(), serde_json::from_str(&input).unwrap());
                    async move { Ok(format!("{:?}", code.run(&ctx, &what, String::new()).await?)) }.boxed()
                };
                let handler = Handler {
                    is_keyed: key.is_some(),
                    is_replaced: false,
                    knows_seeds: true,
                    check: |_| Ok(()),
                    start: Arc::new(start),
                };
                (function(key).0.to_owned(), [(self.version, handler)].into())
            });
            self.workers
                .push(self.world.worker(Config { handlers: handlers.into(), ..Config::default() }, self.timing));
        }
        self.world.step();
    }

    pub fn advance(&mut self, millis: u64) {
        let until = self.world.now() + 1000 * millis;
        while self.world.now() < until {
            self.step();
        }
    }

    pub fn kill_workers(&mut self) {
        self.workers.drain(..).for_each(|(process, _)| self.world.kill(process));
    }

    /// Runs a task at a worker, and waits for its result.
    pub fn ask_of<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &mut self,
        (process, engine): Worker,
        ask: impl FnOnce(Arc<Engine>) -> F,
    ) -> Checked<T> {
        let ((tell, mut told), until) = (futures::channel::oneshot::channel(), self.world.now() + 300_000_000);
        self.world.on(process, ask(engine).map(|answer| _ = tell.send(answer)));
        while self.world.now() < until && self.world.violation().is_none() {
            if let Some(answer) = told.try_recv().map_err(|_| "the worker has stopped")? {
                return Ok(answer);
            }
            self.step();
        }
        Err("no answer in five minutes".to_owned())
    }

    pub fn ask<T: Send + 'static, F: Future<Output = Result<T, CallError>> + Send + 'static>(
        &mut self,
        ask: impl FnOnce(Arc<Engine>) -> F,
    ) -> Checked<T> {
        self.ask_of(self.client.clone(), ask)?.map_err(|error| error.to_string())
    }

    /// Starts a call through `engine`, as soon as it knows a worker that serves the function.
    pub async fn begin(
        engine: Arc<Engine>,
        id: Id,
        key: Option<char>,
        what: Do,
        after: Option<Duration>,
    ) -> Result<bool, CallError> {
        let ((function, key), input) = (function(key), serde_json::to_string(&what).unwrap());
        loop {
            let call =
                NewCall { id, function: function.to_owned(), key: key.clone(), input: input.clone(), trace: None };
            match engine.call(call, false, after).await {
                Err(CallError::NoFunction(_)) => engine.host.sleep(Duration::from_millis(10)).await,
                started => return started.map(|started| started.is_now),
            }
        }
    }

    pub fn start(&mut self, key: impl Into<Option<char>>, what: Do) -> Checked<Id> {
        self.ids += 1;
        let (id, key) = (Id(self.ids), key.into());
        self.ask(|engine| Self::begin(engine, id, key, what, None)).map(|_| id)
    }

    pub fn end(&mut self, id: Id) -> Checked<Ended> {
        match self.ask_of(self.client.clone(), |engine| engine.listen(id).end())? {
            Ok(json) => Ok(Ok(serde_json::from_str(&json).unwrap())),
            Err(CallError::Ended(error)) => Ok(Err(error)),
            Err(error) => Err(error.to_string()),
        }
    }

    pub fn ends(&mut self, id: Id, with: &[i64]) -> Checked {
        same(self.end(id)?, Ok(with.to_vec()))
    }

    pub fn returns(&mut self, what: Do, numbers: &[i64]) -> Checked {
        let id = self.start(None, what)?;
        self.ends(id, numbers)
    }

    pub fn switch(&mut self, mode: Mode) -> Checked {
        self.ask(async move |engine| engine.switch("t", mode).await)
    }

    pub fn signal(&mut self, id: Id, event: Event) -> Checked<bool> {
        self.ask(async move |engine| engine.signal(id, event).await)
    }

    /// From the journal while the call is unfinished, and then from the history.
    pub fn diagnosis(&mut self, id: Id) -> Checked<Diagnosis> {
        self.ask(async move |engine| match engine.ended_call(id).await? {
            Some(ended) => Ok(ended.diagnosis),
            None => Journal::load(&engine, id).await.map(|journal| journal.diagnosis()).ok_or(CallError::NoCall(id)),
        })
    }

    pub fn effects(&self, id: Id) -> u32 {
        self.code.visits.lock().get(&(id, "effects".to_owned())).copied().unwrap_or_default()
    }

    /// How often a call has reached a place in its program, or has `"begun"`, or has `"finished"` an effect.
    pub fn visits(&self, id: Id, place: &str) -> u32 {
        self.code.visits.lock().get(&(id, place.to_owned())).copied().unwrap_or_default()
    }

    /// The different idempotency keys that a call's effects have received.
    pub fn keys_of_effects(&self, id: Id) -> Vec<String> {
        let visits = self.code.visits.lock();
        let places = visits.keys().filter(|(of, _)| *of == id);
        places.filter_map(|(_, place)| Some(place.strip_prefix("key ")?.to_owned())).collect()
    }

    /// Checks that a call is stuck within two seconds, for a reason that has this text.
    pub fn gets_stuck(&mut self, id: Id, text: &str) -> Checked {
        self.repaired.push(id);
        self.advance(2000);
        let why = self.ask(async move |engine| Ok(Journal::load(&engine, id).await.and_then(|it| it.head.stuck)))?;
        if why.as_ref().is_some_and(|why| why.contains(text)) { Ok(()) } else { Err(format!("{id} is stuck: {why:?}")) }
    }

    /// Drains a worker, and then stops it.
    pub fn drain(&self, (process, engine): Worker) {
        let stop = async move {
            engine.drain(Duration::from_secs(25)).await;
            engine.stop("it was drained".to_owned());
        };
        self.world.on(process, stop);
    }

    /// Checks that the current records are trimmed within this time.
    pub fn is_trimmed_in(&mut self, millis: u64) -> Checked {
        let (_, end) = self.world.extent();
        self.advance(millis);
        same(self.world.extent().0.min(end), end)
    }

    /// Runs a script, and checks the invariants of the whole run.
    pub fn check(mut self, script: fn(&mut Self) -> Checked) -> Checked {
        let outcome = script(&mut self);
        self.world.end();
        let outcome = checker::check(&self.world, &self.repaired).and(outcome);
        if outcome.is_err() && std::env::var_os("SEED").is_some() {
            self.world.log().iter().for_each(|(number, payload)| eprintln!("{number} {:?}", Entry::of(payload)));
        }
        outcome
    }
}

#[track_caller]
pub fn same<T: PartialEq + std::fmt::Debug>(found: T, expected: T) -> Checked {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{}: {found:?}, not {expected:?}", std::panic::Location::caller()))
    }
}

/// Checks that a script passes with this many seeds, or those of `SEEDS` or `SEED`, and finds each planted bug.
pub fn holds(rig: impl Fn(u64) -> Rig, seeds: u64, without: &[Bug], script: fn(&mut Rig) -> Checked) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = flexlog_testkit::first_seed();
    for seed in number("SEED").map_or(first..first + number("SEEDS").unwrap_or(seeds), |seed| seed..seed + 1) {
        assert_eq!(rig(seed).check(script), Ok(()), "SEED={seed}");
    }
    for bug in without {
        plant(Some(*bug));
        let found = (0..300).find_map(|seed| rig(seed).check(script).err());
        plant(None::<Bug>);
        eprintln!("{bug:?}: {}", found.unwrap_or_else(|| panic!("{bug:?} makes no difference")));
    }
}

/// As [`holds`], with lost answers as the only random fault.
pub fn scripted(without: &[Bug], script: fn(&mut Rig) -> Checked) {
    holds(|seed| Rig::new(World::new(seed).reliable(), TIMING), 10, without, script);
}

/// As [`scripted`], but the log is never trimmed.
pub fn untrimmed(without: &[Bug], script: fn(&mut Rig) -> Checked) {
    holds(
        |seed| Rig::new(World::new(seed).reliable(), Timing { retention: Duration::from_secs(600), ..TIMING }),
        10,
        without,
        script,
    );
}
