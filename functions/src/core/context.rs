//! What a function sees of the runtime: [`Ctx`], and futures for what it asks for.
//!
//! A function is polled only by its [attempt](super::attempt), and is given one answer at a time. So its operations and
//! their order follow from its input and the answers alone, and each operation has a *position*: its index among them,
//! from 0.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use futures::future::{self, BoxFuture};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::{Answer, Asked, Id, check_size, hash};
use crate::{Error, Table, Target};

/// How often, and how long apart, an effect is tried.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Retry {
    /// The first pause.
    pub first: Duration,
    /// How many times as long each next one is.
    pub factor: f32,
    /// The longest.
    pub longest: Duration,
    /// How many tries there are.
    pub tries: u32,
    /// How long a try may take.
    pub timeout: Duration,
}

impl Default for Retry {
    fn default() -> Self {
        let (first, longest, timeout) = (Duration::from_millis(100), Duration::from_secs(60), Duration::from_secs(600));
        Self { first, factor: 2.0, longest, tries: u32::MAX, timeout }
    }
}

/// Names a promise: a value that a function waits for until it is answered from outside.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PromiseId {
    pub(crate) id: Id,
    pub(crate) position: u32,
}

impl std::fmt::Display for PromiseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.id, self.position)
    }
}

impl std::str::FromStr for PromiseId {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('-').and_then(|(id, at)| Some((id.parse().ok()?, at.parse().ok()?)));
        let (id, position) = parts.ok_or_else(|| format!("'{text}' is no id of a promise"))?;
        Ok(Self { id, position })
    }
}

/// A question whose answer follows from what the function has been given, as that of code elsewhere. It is not logged, but asked
/// again in a repeat. Where it fails, the function is stuck.
pub(crate) type Question = BoxFuture<'static, Answer>;
pub(crate) type Effect = Arc<dyn Fn(String) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// What a function asks for.
pub(crate) enum Request {
    Read { table: &'static str, key: String },
    Ask(Question),
    Write { table: &'static str, key: String, value: Option<String> },
    Run { name: String, effect: Effect, retry: Retry },
    Call { function: String, key: Option<String>, input: String, after: Option<Duration>, waits: bool },
    Sleep(Duration),
    Promise,
    Cancel(Id),
    Sync,
}

impl Request {
    /// Whether the log and the store can take it.
    fn check(self) -> Result<Self, Error> {
        match &self {
            Self::Read { table, .. } | Self::Write { table, .. } if table.starts_with("flexlog.") => {
                Err(Error::Failed(format!("table names that begin with 'flexlog.' are reserved: rename '{table}'")))
            }
            Self::Write { table, key, value } => {
                check_size("a value with its key", 2 * table.len() + key.len() + value.as_ref().map_or(0, String::len))
            }
            Self::Call { function, key, input, .. } => {
                check_size("a call's input", 2 * function.len() + key.as_ref().map_or(0, String::len) + input.len())
            }
            _ => Ok(()),
        }
        .map(|()| self)
    }

    /// What of it must be the same in a repeat.
    pub fn asked(&self) -> Asked {
        let (what, arguments) = match self {
            Self::Read { table, key } => (format!("read {table}"), hash(&[key])),
            Self::Ask(_) => ("ask".to_owned(), 0),
            Self::Write { table, key, value: Some(value) } => (format!("write {table}"), hash(&[key, value])),
            Self::Write { table, key, value: None } => (format!("delete {table}"), hash(&[key])),
            Self::Run { name, .. } => (format!("run {name}"), 0),
            Self::Call { function, key, input, after, waits } => {
                let kind = if *waits { "call" } else { "send" };
                let after = format!("{after:?}");
                (format!("{kind} {function}"), hash(&[key.as_deref().unwrap_or_default(), input, &after]))
            }
            Self::Sleep(duration) => ("sleep".to_owned(), duration.as_millis()),
            Self::Promise => ("promise".to_owned(), 0),
            Self::Cancel(id) => ("cancel".to_owned(), id.0),
            Self::Sync => ("sync".to_owned(), 0),
        };
        Asked { what, arguments: arguments as u32 }
    }
}

#[derive(Default)]
struct State {
    next: u32,
    /// The requests that were made since the last poll.
    made: Vec<(u32, Request)>,
    answers: HashMap<u32, Answer>,
    waiting: HashMap<u32, Waker>,
    /// What the function has let go of while it waited for it.
    dropped: Vec<u32>,
    /// The time of the last answer, in milliseconds since 1970.
    now: u64,
    draws: u64,
}

/// What a function has of the runtime. Clone it freely.
#[derive(Clone)]
pub struct Ctx {
    id: Id,
    key: Option<Arc<str>>,
    state: Arc<Mutex<State>>,
}

impl std::fmt::Debug for Ctx {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ctx").field("id", &self.id).field("key", &self.key).finish_non_exhaustive()
    }
}

fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    serde_json::to_string(value)
        .map_err(|error| Error::Failed(format!("this value cannot be written as JSON: {error}")))
}

fn from_json<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    serde_json::from_str(json)
        .map_err(|error| Error::Failed(format!("{json:.200} is not what is asked for here: {error}")))
}

impl Ctx {
    pub(crate) fn new(id: Id, key: Option<&str>, now: u64) -> Self {
        Self { id, key: key.map(Arc::from), state: Arc::new(Mutex::new(State { now, ..State::default() })) }
    }

    /// What was asked for since the last time.
    pub(crate) fn take_made(&self) -> (Vec<(u32, Request)>, Vec<u32>) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.made), std::mem::take(&mut state.dropped))
    }

    /// Gives an answer; `now` is its time.
    pub(crate) fn give(&self, position: u32, answer: Answer, now: Option<u64>) {
        let waker = {
            let mut state = self.state.lock();
            state.now = now.unwrap_or(state.now);
            state.answers.insert(position, answer);
            state.waiting.remove(&position)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn ask(&self, request: Request) -> u32 {
        let mut state = self.state.lock();
        let position = state.next;
        state.next += 1;
        state.made.push((position, request));
        position
    }

    fn op<T>(&self, request: Result<Request, Error>, read: fn(&str) -> Result<T, Error>) -> Op<T> {
        let state = match request.and_then(Request::check) {
            Ok(request) => Begun::At(self.ask(request)),
            Err(error) => Begun::Failed(error),
        };
        Op { ctx: self.clone(), state, read }
    }

    /// The value of a key in shared state.
    pub fn read<T: DeserializeOwned>(&self, table: &Table<T>, key: &str) -> Op<Option<T>> {
        self.op(Ok(Request::Read { table: table.name, key: key.to_owned() }), from_json)
    }

    /// Sets the value of a key in shared state. It is done, whether it is awaited or not, before the function ends.
    pub fn write<T: Serialize>(&self, table: &Table<T>, key: &str, value: &T) -> Op<()> {
        let write = |value| Request::Write { table: table.name, key: key.to_owned(), value: Some(value) };
        self.op(to_json(value).map(write), nothing)
    }

    /// Removes a key from shared state.
    pub fn delete<T>(&self, table: &Table<T>, key: &str) -> Op<()> {
        self.op(Ok(Request::Write { table: table.name, key: key.to_owned(), value: None }), nothing)
    }

    /// Does something outside, until it succeeds or is out of tries: it may be done more than once. `effect` is given a text that is
    /// the same each time, so that the other side can tell that it was done before.
    pub fn run<T, E, R>(&self, name: &str, effect: impl Fn(String) -> R + Send + Sync + 'static) -> Run<T>
    where
        T: Serialize + DeserializeOwned,
        E: std::fmt::Display,
        R: Future<Output = Result<T, E>> + Send + 'static,
    {
        let effect: Effect = Arc::new(move |once| {
            let done = effect(once);
            Box::pin(async move {
                match done.await {
                    Ok(value) => to_json(&value).map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                }
            })
        });
        Run { name: name.to_owned(), effect, retry: Retry::default(), ctx: self.clone(), begun: None }
    }

    /// Calls another function. What is awaited is its result.
    pub fn call<I: Serialize, O: DeserializeOwned>(&self, target: impl Into<Target<I, O>>, input: &I) -> Call<O> {
        let target = target.into();
        let (function, key) = (target.function.into_owned(), target.key);
        Call { function, key, input: to_json(input), after: None, ctx: self.clone(), begun: None }
    }

    /// Waits; for months, if need be.
    pub fn sleep(&self, duration: Duration) -> Op<()> {
        self.op(Ok(Request::Sleep(duration)), nothing)
    }

    /// A value that will be supplied from outside, see [`Functions::answer`](crate::Functions::answer).
    pub fn promise<T: DeserializeOwned>(&self) -> (PromiseId, Op<T>) {
        let position = self.ask(Request::Promise);
        (PromiseId { id: self.id, position }, Op { ctx: self.clone(), state: Begun::At(position), read: from_json })
    }

    /// Has another invocation end early.
    pub fn cancel(&self, id: Id) -> Op<()> {
        self.op(Ok(Request::Cancel(id)), nothing)
    }

    /// Afterwards reads see all that was written before this was called.
    pub fn sync(&self) -> Op<()> {
        self.op(Ok(Request::Sync), nothing)
    }

    /// Asks code elsewhere. Its answer is JSON.
    pub(crate) fn ask_elsewhere(&self, question: Question) -> Op<String> {
        self.op(Ok(Request::Ask(question)), |json| Ok(json.to_owned()))
    }

    /// This invocation.
    #[must_use]
    pub fn id(&self) -> Id {
        self.id
    }

    /// The key that it runs for; empty where it has none.
    #[must_use]
    pub fn key(&self) -> &str {
        self.key.as_deref().unwrap_or_default()
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// The time of the last answer, the same in a repeat.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.state.lock().now)
    }

    /// Any number, the same in a repeat.
    #[must_use]
    pub fn random(&self) -> u64 {
        let mut state = self.state.lock();
        state.draws += 1;
        hash(&["random", &self.id.to_string(), &state.draws.to_string()]) as u64
    }
}

fn nothing(_: &str) -> Result<(), Error> {
    Ok(())
}

enum Begun {
    At(u32),
    Failed(Error),
    Over,
}

/// Something that has begun. It need not be awaited.
#[must_use = "it goes on by itself, but what became of it is not known"]
pub struct Op<T> {
    ctx: Ctx,
    state: Begun,
    read: fn(&str) -> Result<T, Error>,
}

impl<T> Future for Op<T> {
    type Output = Result<T, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let position = match &self.state {
            Begun::At(position) => *position,
            Begun::Failed(error) => return Poll::Ready(Err(error.clone())),
            Begun::Over => return Poll::Pending,
        };
        let mut state = self.ctx.state.lock();
        let Some(answer) = state.answers.remove(&position) else {
            state.waiting.insert(position, context.waker().clone());
            return Poll::Pending;
        };
        drop(state);
        self.state = Begun::Over;
        Poll::Ready(answer.and_then(|json| (self.read)(&json)))
    }
}

impl<T> Drop for Op<T> {
    fn drop(&mut self) {
        if let Begun::At(position) = self.state {
            let mut state = self.ctx.state.lock();
            state.waiting.remove(&position);
            state.answers.remove(&position);
            state.dropped.push(position);
        }
    }
}

/// An effect outside, which begins when it is awaited.
#[must_use = "it does nothing until it is awaited"]
pub struct Run<T> {
    name: String,
    effect: Effect,
    retry: Retry,
    ctx: Ctx,
    begun: Option<Op<T>>,
}

impl<T> Run<T> {
    /// How often it is tried, and when.
    pub fn retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }
}

impl<T: DeserializeOwned> Future for Run<T> {
    type Output = Result<T, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let op = this.begun.get_or_insert_with(|| {
            let request = Request::Run { name: this.name.clone(), effect: Arc::clone(&this.effect), retry: this.retry };
            this.ctx.op(Ok(request), from_json)
        });
        Pin::new(op).poll(context)
    }
}

/// A call of another function, which begins when it is awaited, or [sent](Call::send).
#[must_use = "it does nothing until it is awaited"]
pub struct Call<O> {
    function: String,
    key: Option<String>,
    input: Result<String, Error>,
    after: Option<Duration>,
    ctx: Ctx,
    begun: Option<Op<O>>,
}

impl<O: DeserializeOwned> Call<O> {
    /// Begins after this time only.
    pub fn after(self, after: Duration) -> Self {
        Self { after: Some(after), ..self }
    }

    fn request(&self, waits: bool) -> Result<Request, Error> {
        let (function, key) = (self.function.clone(), self.key.clone());
        self.input.clone().map(|input| Request::Call { function, key, input, after: self.after, waits })
    }

    /// Begins it, and does not wait for its end.
    pub fn send(self) -> Op<Id> {
        self.ctx.op(self.request(false), |id| from_json::<String>(id)?.parse().map_err(Error::of))
    }
}

impl<O: DeserializeOwned> Future for Call<O> {
    type Output = Result<O, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let op = self.begun.take().unwrap_or_else(|| self.ctx.op(self.request(true), from_json));
        Pin::new(self.begun.insert(op)).poll(context)
    }
}

/// What ended first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Either<A, B> {
    /// The first of the two.
    First(A),
    /// The second.
    Second(B),
}

/// Waits for either, and lets go of the other. Where both are there it is `a`, always: what ends by chance, as `select!` does, may
/// end otherwise in a repeat.
pub async fn first<A: Future, B: Future>(a: A, b: B) -> Either<A::Output, B::Output> {
    let (a, b) = (std::pin::pin!(a), std::pin::pin!(b));
    match future::select(a, b).await {
        future::Either::Left((output, _)) => Either::First(output),
        future::Either::Right((output, _)) => Either::Second(output),
    }
}
