//! The open operations of a call, at the positions that released journals have.
//!
//! Each request takes a position before its reply's operations. Of these, awaited calls and effects come last. An
//! invalid operation takes none.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::task::JoinSet;

use super::messages::{self, Operation, Reply, Written};
use super::transcript::{Point, Question, Transcript};
use crate::core::context::{Effect, Request, Try, TryError};
use crate::core::record::Answer;
use crate::shell::remote::endpoint::Fault;
use crate::shell::remote::fields::{Json, json_text, quoted};
use crate::shell::remote::outage::{EffectOutage, Outcome};
use crate::{Ctx, Error, Op};

/// An answer, with its operation's number and position.
type Answered = (u32, Option<u32>, Answer);

pub(super) struct Operations {
    ctx: Ctx,
    next_position: u32,
    open: FuturesUnordered<BoxFuture<'static, Answered>>,
    /// The open operations by position, and whether each is a read.
    positions: HashMap<u32, (u32, bool)>,
    open_reads: usize,
    /// Promises that nothing awaits yet, by id, with their positions.
    promises: HashMap<String, (u32, Op<Json>)>,
}

impl Operations {
    pub fn new(ctx: Ctx) -> Self {
        ctx.forward_cancellations();
        let (open, positions, promises) = Default::default();
        Self { ctx, next_position: 0, open, positions, open_reads: 0, promises }
    }

    fn take_position(&mut self) -> u32 {
        self.next_position += 1;
        self.next_position - 1
    }

    /// Takes the position of a request, whether that was sent or not.
    pub async fn mark_request(&mut self) -> Result<(), Error> {
        self.take_position();
        self.ctx.ask_marker().await
    }

    /// The number of the open operation at a position.
    pub fn at(&self, position: u32) -> Option<u32> {
        self.positions.get(&position).map(|(op, _)| *op)
    }

    /// Begins the new operations of the reply to the request at the transcript's end.
    pub fn begin(&mut self, mut operations: Vec<(u32, Written)>, transcript: &Arc<Transcript>) {
        operations.sort_by_key(|(_, written)| {
            matches!(written.operation, Operation::Run { .. } | Operation::Request(Request::Call { waits: true, .. }))
        });
        for (op, Written { operation, is_shielded, .. }) in operations {
            let ctx = if is_shielded { self.ctx.shielded() } else { self.ctx.clone() };
            match operation {
                Operation::Request(request) => self.request(&ctx, op, request),
                Operation::Run { name, retry } => {
                    let outage = EffectOutage::new(&ctx, &transcript.endpoint.name, &retry);
                    let effect = RemoteEffect::new(transcript, op, &name, outage).into();
                    self.request(&ctx, op, Request::Run { name, effect, retry, is_started: false, fingerprint: 0 });
                }
                Operation::Promise => {
                    let (id, value) = ctx.promise();
                    let position = self.take_position();
                    self.promises.insert(id.to_string(), (position, value));
                    self.answer_now(op, Ok(quoted(&id.to_string())));
                }
                Operation::Await(id) => match self.promises.remove(&id) {
                    Some((position, value)) => self.add(op, position, value, false),
                    None => {
                        let why = format!("cannot await '{id:.100}': await each of this call's promises once");
                        self.answer_now(op, Err(Error::Failed(why)));
                    }
                },
            }
        }
    }

    fn request(&mut self, ctx: &Ctx, op: u32, request: Request) {
        if let Err(error) = request.check() {
            return self.answer_now(op, Err(error));
        }
        let is_read = matches!(request, Request::Read { .. });
        let position = self.take_position();
        self.add(op, position, ctx.op_raw(request), is_read);
    }

    fn add(&mut self, op: u32, position: u32, answer: Op<Json>, is_read: bool) {
        self.positions.insert(position, (op, is_read));
        self.open_reads += usize::from(is_read);
        self.open.push(answer.map(move |answer| (op, Some(position), answer.map(Some).map(json_text))).boxed());
    }

    fn answer_now(&mut self, op: u32, answer: Answer) {
        self.open.push(ready((op, None, answer)).boxed());
    }

    /// Waits for the answers of the next request. Those of all open reads are among them. Each has its
    /// operation, and whether it stands for the call's cancellation.
    pub async fn next_answers(&mut self) -> Vec<(u32, Answer, bool)> {
        let mut answers = Vec::new();
        poll_fn(|context| {
            let earlier = answers.len();
            while let Poll::Ready(Some((op, position, answer))) = self.open.poll_next_unpin(context) {
                if let Some((_, true)) = position.and_then(|position| self.positions.remove(&position)) {
                    self.open_reads -= 1;
                }
                let is_cancellation = position.is_some_and(|position| self.ctx.take_forwarded_cancellation(position));
                answers.push((op, answer, is_cancellation));
            }
            answers[earlier..].sort_by_key(|(op, ..)| *op);
            if answers.is_empty() || self.open_reads > 0 { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        answers
    }
}

struct RemoteEffect {
    transcript: Arc<Transcript>,
    point: Point,
    op: u32,
    name: String,
    outage: EffectOutage,
    was_attempted: AtomicBool,
}

impl RemoteEffect {
    fn new(transcript: &Arc<Transcript>, op: u32, name: &str, outage: EffectOutage) -> Self {
        let (transcript, point) = (Arc::clone(transcript), transcript.end());
        Self { transcript, point, op, name: name.to_owned(), outage, was_attempted: AtomicBool::new(false) }
    }

    async fn attempt(self: Arc<Self>, once: String) -> Result<String, TryError> {
        self.outage.attempt(self.probe(), self.send(&once)).await
    }

    /// Before a retry, tests that the handler is up and still makes this effect. New code might run another in its
    /// place.
    async fn probe(&self) -> Result<(), Fault> {
        if !self.was_attempted.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let body = self.transcript.post(self.point, Question::Next(&[])).await?;
        let what = format!("run {}", self.name);
        match Reply::parse(&body).map_err(Fault::Invalid)? {
            Reply::Do(listed) if listed.iter().flat_map(|json| Written::parse(json)).any(|one| one.what == what) => {
                Ok(())
            }
            _ => Err(Fault::Invalid(format!(
                "its code has changed, or is not deterministic: it made '{what:.200}', and now replies {body:.200}"
            ))),
        }
    }

    async fn send(&self, once: &str) -> Outcome {
        let reply = self.transcript.post(self.point, Question::Run { op: self.op, name: &self.name, once }).await;
        let outcome = reply.and_then(|reply| messages::parse_attempt(&reply).map_err(Fault::Invalid));
        outcome.map_err(|fault| match fault {
            Fault::Invalid(why) => {
                Fault::Invalid(format!("it may have run the effect '{:.100}', but {why}", self.name))
            }
            fault => fault,
        })
    }
}

impl From<RemoteEffect> for Effect {
    fn from(effect: RemoteEffect) -> Self {
        let effect = Arc::new(effect);
        Arc::new(move |Try { once, .. }| {
            // The core does not poll effects while their function waits for its handler. Without a task of their own
            // they would keep the connection that it waits for. Dropping the set aborts the task.
            let mut task = JoinSet::new();
            task.spawn(Arc::clone(&effect).attempt(once));
            async move {
                let outcome = task.join_next().await.and_then(Result::ok);
                outcome.unwrap_or_else(|| {
                    Err(TryError::Retry { why: "the worker is stopping".to_owned(), after: None, stack: None })
                })
            }
            .boxed()
        })
    }
}
