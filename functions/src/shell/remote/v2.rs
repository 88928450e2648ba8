//! Version 2 of the handler protocol: runs one call at a handler.
//!
//! ```text
//! core ── answers ──► Call ── commands ──► connection task ──► handler
//!      ◄─ operations ─     ◄── turns ─────  (a `Session`)  ◄──
//! ```
//!
//! The call keeps every turn. A new request replays them, and its replies must be the same.

mod connection;
mod lines;
mod messages;
mod session;
mod silence;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;

use self::connection::Connection;
use self::messages::{Action, AttemptId, Ending};
use self::session::{Exchange, RunningAttempt, Turn};
use self::silence::Remark;
use super::endpoint::{Endpoint, Fault};
use super::fields::Json;
use super::outage::{EffectOutage, Outage, Outcome};
use crate::Ctx;
use crate::core::context::{Delivery, Effect, Reporter, Request, Try};
use crate::core::record::Answer;

/// The revision of the protocol. It has added the `salt` of a call.
pub(in crate::shell) const REVISION: u32 = 3;
/// How long a handler that has just answered may take to answer within a stream.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A function of a deployment.
pub(in crate::shell) struct Function {
    pub endpoint: Arc<Endpoint>,
    pub name: String,
    pub version: u32,
    pub is_streaming: bool,
}

/// What a call shares with its effects.
struct Shared {
    function: Arc<Function>,
    traceparent: Option<String>,
    remark: Remark,
    reporter: Reporter,
    state: Mutex<State>,
}

struct State {
    history: Vec<Arc<Exchange>>,
    is_streaming: bool,
    stream: Option<Stream>,
}

impl State {
    /// A proxy may stall a stream although it passed the probe: nginx does so once a request fills its buffers.
    fn stop_streaming_if_stalled(&mut self) {
        if self.stream.take_if(|stream| stream.connection.has_stalled()).is_some() {
            self.is_streaming = false;
        }
    }
}

struct Stream {
    connection: Connection,
    /// The number of turns that were sent.
    turns: usize,
}

struct Call {
    ctx: Ctx,
    shared: Arc<Shared>,
    operations: u32,
    /// Turns that the handler took ahead, for answers that are likely to come next.
    ahead: VecDeque<(Arc<str>, Turn)>,
    may_look_ahead: bool,
}

impl Function {
    pub async fn run(self: Arc<Self>, ctx: Ctx, input: String) -> Answer {
        let mut message: Arc<str> = messages::start(&ctx, &self.name, self.version, &input).into();
        drop(input);
        let state = Mutex::new(State { history: Vec::new(), is_streaming: self.is_streaming, stream: None });
        let shared = Arc::new(Shared {
            function: self,
            traceparent: ctx.traceparent(),
            remark: Arc::new(ctx.remark_setter()),
            reporter: ctx.reporter(),
            state,
        });
        let mut call = Call { ctx, shared, operations: 0, ahead: VecDeque::new(), may_look_ahead: true };
        loop {
            let turn = call.take_turn(&message).await;
            match call.apply(message, turn) {
                Ok(Some(answer)) => return answer,
                Ok(None) => {
                    let delivery = call.ctx.next_delivery().await;
                    message = call.answer(&delivery);
                }
                Err(why) => return super::get_stuck(&call.ctx, why).await,
            }
        }
    }
}

impl Call {
    fn answer(&self, delivery: &Delivery) -> Arc<str> {
        messages::answer(delivery, &self.ctx.memo(delivery.position)).into()
    }

    async fn take_turn(&mut self, message: &Arc<str>) -> Turn {
        if let Some((guess, turn)) = self.ahead.pop_front() {
            if guess == *message {
                return turn;
            }
            self.ahead.clear();
            let mut state = self.shared.state.lock();
            // A wrong guess costs a stream a replay. Repeated, that would make the cost quadratic.
            self.may_look_ahead = !state.is_streaming;
            state.stream = None;
        }
        let mut messages = vec![Arc::clone(message)];
        if self.may_look_ahead && !self.ctx.is_live() {
            let upcoming = self.ctx.upcoming().await;
            messages.extend(upcoming.iter().map(|delivery| self.answer(delivery)));
        }
        let (first, rest) = self.ctx.consult(self.request_turns(&messages)).await;
        self.ahead = messages.into_iter().skip(1).zip(rest).collect();
        first
    }

    /// Repeats the request until the handler has taken at least the first turn.
    fn request_turns<'a>(
        &self,
        messages: &'a [Arc<str>],
    ) -> impl Future<Output = Result<(Turn, std::vec::IntoIter<Turn>), String>> + use<'a> {
        let (ctx, shared) = (self.ctx.clone(), Arc::clone(&self.shared));
        async move {
            let mut outage = Outage::default();
            loop {
                match shared.turns(messages, ctx.is_live()).await {
                    Some(Ok(turns)) => {
                        let mut turns = turns.into_iter();
                        if let Some(first) = turns.next() {
                            outage.end(&ctx);
                            return Ok((first, turns));
                        }
                    }
                    Some(Err(fault)) => outage.wait(&ctx, &shared.function.endpoint.name, &fault).await?,
                    None => {}
                }
            }
        }
    }

    /// Hands the turn's operations to the core. Returns the function's result, if it has ended.
    fn apply(&mut self, message: Arc<str>, turn: Turn) -> Result<Option<Answer>, String> {
        let Turn { replies, actions, mut started, warnings, ending } = turn;
        // Warnings count even if the turn ends in `stuck`.
        for text in warnings {
            self.shared.reporter.warn(&text);
        }
        let result = match ending {
            Ending::Idle { has_returned } => {
                if has_returned {
                    self.ctx.stop_retries();
                }
                None
            }
            Ending::End(answer) => Some(answer),
            Ending::Stuck(stuck) => {
                if stuck.has_crashed() {
                    self.ctx.mark_crashed();
                }
                self.shared.reporter.set_stack(stuck.stack.as_deref());
                return Err(stuck.message);
            }
            Ending::Manifest(_) => return Err(self.violation("it sent its manifest within a call")),
        };
        let turns = {
            let history = &mut self.shared.state.lock().history;
            if result.is_none() {
                history.push(Arc::new(Exchange { message, replies: replies.into() }));
            }
            history.len()
        };
        for action in actions {
            match action {
                Action::Submit { op, request, is_shielded } => self.submit(op, request, is_shielded)?,
                Action::Effect { op, name, retry, is_shielded, is_started, fingerprint, memo } => {
                    self.ctx.keep_memo(op, memo);
                    let started = if is_started { started.pop_front() } else { None };
                    let effect = RemoteEffect {
                        shared: Arc::clone(&self.shared),
                        op,
                        name: name.clone(),
                        memo: self.ctx.memo(op),
                        turns,
                        started: Mutex::new(started),
                        outage: EffectOutage::new(&self.ctx, &self.shared.function.endpoint.name, &retry),
                    };
                    let request = Request::Run { name, effect: effect.into(), retry, is_started, fingerprint };
                    self.submit(op, request, is_shielded)?;
                }
                Action::Drop(op) if op < self.operations => self.ctx.abandon(op),
                Action::Drop(op) => return Err(self.violation(&format!("it dropped the unknown operation {op}"))),
                Action::Observed => self.ctx.observe_cancellation(),
                Action::Unaware => self.ctx.mark_unaware(self.operations),
            }
        }
        Ok(result)
    }

    fn submit(&mut self, op: u32, request: Request, is_shielded: bool) -> Result<(), String> {
        if op != self.operations {
            return Err(self.violation(&format!("it gave operation {} the number {op}", self.operations)));
        }
        let position = self.ctx.submit(request, is_shielded);
        debug_assert_eq!(position, op, "only the handler's operations take positions");
        self.operations += 1;
        Ok(())
    }

    fn violation(&self, what: &str) -> String {
        format!("the handler at {}: {what}", self.shared.function.endpoint.name)
    }
}

impl Shared {
    fn open(&self, request: connection::Unopened) {
        request.open(&self.function.endpoint, self.traceparent.as_deref(), Some(Arc::clone(&self.remark)));
    }

    /// Sends messages that follow the history, on the open stream if there is one.
    fn turns(
        &self,
        messages: &[Arc<str>],
        is_live: bool,
    ) -> impl Future<Output = Option<Result<Vec<Turn>, Fault>>> + use<> {
        let state = &mut *self.state.lock();
        state.stop_streaming_if_stalled();
        let past = state.history.len();
        let stream = state.stream.take().filter(|stream| stream.turns == past && stream.connection.is_open());
        // An effect must not start before a replay has shown that the code is the same.
        let is_eager = is_live && state.is_streaming && (stream.is_some() || past == 0);
        let messages = match messages {
            [message] if is_eager => vec![messages::eager(message).into()],
            _ => messages.to_vec(),
        };
        let (connection, unopened) = match stream {
            Some(stream) => (stream.connection, None),
            None => {
                let (connection, unopened) =
                    Connection::new(state.is_streaming, &state.history, Some(self.reporter.clone()));
                (connection, Some(unopened))
            }
        };
        let sent = past + messages.len();
        let turns = connection.turns(messages);
        if let Some(unopened) = unopened {
            self.open(unopened);
        }
        state.stream = state.is_streaming.then_some(Stream { connection, turns: sent });
        turns
    }

    /// Starts an attempt of an effect that was made within the first `turns` turns.
    fn attempt(&self, id: AttemptId, message: Arc<str>, turns: usize) -> RunningAttempt {
        let state = &mut *self.state.lock();
        state.stop_streaming_if_stalled();
        // A stream that was opened for an earlier effect lacks the turns that another request has taken ahead.
        let knows_effect = |stream: &&Stream| stream.turns >= turns && stream.connection.is_open();
        if let Some(stream) = state.stream.as_ref().filter(knows_effect) {
            return stream.connection.attempt(id, message);
        }
        let turns = if state.is_streaming { state.history.len() } else { turns };
        let (connection, unopened) =
            Connection::new(state.is_streaming, &state.history[..turns], Some(self.reporter.clone()));
        let attempt = connection.attempt(id, message);
        self.open(unopened);
        state.stream = state.is_streaming.then_some(Stream { connection, turns });
        attempt
    }
}

struct RemoteEffect {
    shared: Arc<Shared>,
    op: u32,
    name: String,
    memo: Box<str>,
    /// The length of the history when the function made it.
    turns: usize,
    /// The first attempt, if the handler has started it eagerly.
    started: Mutex<Option<RunningAttempt>>,
    outage: EffectOutage,
}

impl RemoteEffect {
    /// After a fault, tests whether the handler is up.
    async fn probe(&self) -> Result<(), Fault> {
        if self.outage.has_begun() {
            describe(&self.shared.function.endpoint).await?;
        }
        Ok(())
    }

    async fn attempt(&self, this_try: Try) -> Outcome {
        let id = AttemptId { op: self.op, number: this_try.number };
        let mut started = self.started.lock().take();
        loop {
            let attempt = started.take().unwrap_or_else(|| {
                self.shared.attempt(
                    id,
                    messages::attempt(self.op, &self.name, &self.memo, &this_try).into(),
                    self.turns,
                )
            });
            if let Some(outcome) = attempt.outcome().await {
                return outcome;
            }
        }
    }
}

impl From<RemoteEffect> for Effect {
    fn from(effect: RemoteEffect) -> Self {
        let effect = Arc::new(effect);
        Arc::new(move |this_try| {
            let effect = Arc::clone(&effect);
            async move { effect.outage.attempt(effect.probe(), effect.attempt(this_try)).await }.boxed()
        })
    }
}

async fn manifest_from(turns: impl Future<Output = Option<Result<Vec<Turn>, Fault>>>) -> Result<Json, Fault> {
    let turns = turns.await.ok_or_else(|| Fault::Interrupted("the request was closed".to_owned()))??;
    match turns.into_iter().next().map(|turn| turn.ending) {
        Some(Ending::Manifest(manifest)) => Ok(manifest),
        Some(Ending::Stuck(stuck)) => Err(Fault::Invalid(stuck.message)),
        _ => Err(Fault::Invalid("it did not reply with a manifest".to_owned())),
    }
}

/// Requests the handler's manifest.
pub(in crate::shell) async fn describe(endpoint: &Arc<Endpoint>) -> Result<Json, Fault> {
    let (connection, unopened) = Connection::new(false, &[], None);
    let turns = connection.turns(vec![messages::DESCRIBE.into()]);
    unopened.open(endpoint, None, None);
    manifest_from(turns).await
}

/// Tests whether messages pass in both directions while the request is open. A proxy may buffer either body.
pub(in crate::shell) async fn can_stream(endpoint: &Arc<Endpoint>) -> bool {
    let (connection, unopened) = Connection::new(true, &[], None);
    let describe = || manifest_from(connection.turns(vec![messages::DESCRIBE.into()]));
    let first = describe();
    unopened.open(endpoint, None, None);
    // Some proxies stop forwarding the request once the response has begun.
    let both = async { first.await.is_ok() && describe().await.is_ok() };
    tokio::time::timeout(PROBE_TIMEOUT, both).await.unwrap_or(false)
}
