//! The futures of operations.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Ctx, Effect, Request, Retry};
use crate::Error;
use crate::core::hazards::{Finding, Hazards};
use crate::core::json::{decode, encode, value_hash};
use crate::core::record::Id;

type Decode<T> = fn(&str) -> Result<T, Error>;

enum State {
    Requested(u32),
    Invalid(Error),
    Finished,
}

/// An operation that has begun. It need not be awaited, but its refusal then makes the call stuck.
#[must_use = "the operation has begun, but its outcome is unknown until it is awaited"]
pub struct Op<T> {
    ctx: Ctx,
    state: State,
    decode: Decode<T>,
    audit: fn(&Hazards, &str) -> Finding,
}

impl<T> Op<T> {
    /// An invalid request takes no position.
    pub(super) fn new(ctx: &Ctx, request: Result<Request, Error>, decode: Decode<T>) -> Self {
        let state = match request.and_then(|request| request.check().map(|()| request)) {
            Ok(request) => State::Requested(ctx.mailbox().request(request, ctx.is_shielded)),
            Err(error) => State::Invalid(error),
        };
        Self { ctx: ctx.clone(), state, decode, audit: |_, _| Ok(None) }
    }

    pub(super) fn at(ctx: &Ctx, position: u32, decode: Decode<T>) -> Self {
        Self { ctx: ctx.clone(), state: State::Requested(position), decode, audit: |_, _| Ok(None) }
    }

    /// Has the worker check how the answer is read.
    pub(super) fn audited(mut self) -> Self
    where
        T: DeserializeOwned,
    {
        self.audit = Hazards::check_read::<T>;
        self
    }
}

impl<T> Future for Op<T> {
    type Output = Result<T, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = match &self.state {
            State::Requested(position) => ready!(self.ctx.mailbox().poll(*position, context.waker())),
            State::Invalid(error) => Err(error.clone()),
            State::Finished => return Poll::Pending,
        };
        self.state = State::Finished;
        if let Ok(json) = &answer {
            ready!(self.ctx.verify(|hazards| (self.audit)(hazards, json)));
        }
        Poll::Ready(answer.and_then(|json| (self.decode)(&json)))
    }
}

impl<T> Drop for Op<T> {
    fn drop(&mut self) {
        match &self.state {
            State::Requested(position) => self.ctx.mailbox().abandon(*position),
            State::Invalid(error) => self.ctx.mailbox().dropped_refusal = Some(error.clone()),
            State::Finished => {}
        }
    }
}

/// An external effect, which begins when it is awaited.
#[must_use = "it does nothing until it is awaited"]
pub struct Run<T> {
    name: String,
    /// Its place among the effects of its name, in the order of their creation.
    number: u32,
    effect: Effect,
    retry: Retry,
    fingerprint: Result<u32, Error>,
    ctx: Ctx,
    begun: Option<Op<T>>,
}

impl<T> Run<T> {
    pub(super) fn new(ctx: &Ctx, name: &str, effect: Effect, retry: Retry) -> Self {
        let number = ctx.mailbox().create_effect(name);
        Self { name: name.to_owned(), number, effect, retry, fingerprint: Ok(0), ctx: ctx.clone(), begun: None }
    }

    /// Names the values that tell this effect from others of its name, since a replay cannot see what a closure has
    /// captured. A replay with other values gets a warning, and is stuck if it shows that the effects have changed
    /// places.
    pub fn arguments(self, arguments: &(impl Serialize + ?Sized)) -> Self {
        Self { fingerprint: encode(arguments).map(|json| (value_hash(&json) as u32).max(1)), ..self }
    }

    /// Sets the retry policy.
    pub fn retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }
}

impl<T: DeserializeOwned> Future for Run<T> {
    type Output = Result<T, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { name, number, effect, retry, fingerprint, ctx, begun } = &mut *self;
        let op = begun.get_or_insert_with(|| {
            let name = std::mem::take(name);
            let is_concurrent = ctx.mailbox().begin_effect(&name, *number);
            if matches!(fingerprint, Ok(0)) {
                // A closure without a size has captured nothing.
                let is_ambiguous = size_of_val(&**effect) > 0 && ctx.mailbox().add_opaque_effect(&name);
                if is_ambiguous {
                    // The new operation blocks the function.
                    _ = ctx.verify(|hazards| hazards.report_effects(&name));
                }
                // `select!` creates its effects in a fixed order, and begins them in a random one.
                if is_concurrent {
                    *fingerprint = Ok(*number);
                }
            }
            let request = |fingerprint| Request::Run {
                name,
                effect: Arc::clone(effect),
                retry: *retry,
                is_started: false,
                fingerprint,
            };
            Op::new(ctx, fingerprint.clone().map(request), decode).audited()
        });
        Pin::new(op).poll(context)
    }
}

/// A call of another function, which begins when it is awaited or [sent](Call::send).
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
    pub(super) fn new(ctx: &Ctx, function: String, key: Option<String>, input: Result<String, Error>) -> Self {
        Self { function, key, input, after: None, ctx: ctx.clone(), begun: None }
    }

    /// Delays the call by this time.
    pub fn after(self, after: Duration) -> Self {
        Self { after: Some(after), ..self }
    }

    fn request(&self, waits: bool) -> Result<Request, Error> {
        let input = self.input.clone()?;
        Ok(Request::Call { function: self.function.clone(), key: self.key.clone(), input, after: self.after, waits })
    }

    /// Starts the call, and returns its id without waiting for its result.
    pub fn send(self) -> Op<Id> {
        Op::new(&self.ctx, self.request(false), |id| decode::<String>(id)?.parse().map_err(Error::of))
    }
}

impl<O: DeserializeOwned> Future for Call<O> {
    type Output = Result<O, Error>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let op = self.begun.take().unwrap_or_else(|| Op::new(&self.ctx, self.request(true), decode).audited());
        Pin::new(self.begun.insert(op)).poll(context)
    }
}

/// The winner of [`first`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Either<A, B> {
    /// The first argument.
    First(A),
    /// The second argument.
    Second(B),
}

/// Waits for either future, and drops the other. If both are ready, `a` wins. `select!` chooses at random, so a replay
/// could differ.
pub async fn first<A: Future, B: Future>(a: A, b: B) -> Either<A::Output, B::Output> {
    match future::select(std::pin::pin!(a), std::pin::pin!(b)).await {
        future::Either::Left((output, _)) => Either::First(output),
        future::Either::Right((output, _)) => Either::Second(output),
    }
}
