//! One request to a handler, in a task of its own.
//!
//! The core polls a function only when it has an answer for it. So a task reads the reports of effects, sends
//! keep-alive lines, suspends an idle stream, and reads the response to its end, which returns the connection to the
//! pool.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::{header, request};
use bytes::Bytes;
use flexlog_service::http::client::error_chain;
use futures::{Stream, StreamExt, TryFutureExt, TryStreamExt};
use http_body_util::BodyExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::lines::{self, Splitter};
use super::messages::AttemptId;
use super::session::{Command, Exchange, RunningAttempt, Session, Turn};
use super::silence::{Remark, Silence};
use crate::core::context::Reporter;
use crate::shell::host;
use crate::shell::remote::endpoint::{Endpoint, Fault};
use crate::shell::remote::signature::{self, LineSigner};
use crate::shell::remote::slots::Slot;

const CONTENT_TYPE: &str = "application/vnd.flexlog.functions.v2";
/// An idle stream is suspended after one second for each so many bytes that reopening it would repeat, within the
/// bounds below. So a call with a long history is not replayed for each slow answer.
const BYTES_PER_IDLE_SECOND: usize = 16 << 10;
const SHORTEST_IDLE: Duration = Duration::from_secs(1);
const LONGEST_IDLE: Duration = Duration::from_secs(30);
/// A stream with more bytes gives its slot to a waiting request only after [`SHORTEST_IDLE`]. A stream is also idle
/// during each append, and replaying it for each would make the cost quadratic.
const CHEAP_REPLAY_BYTES: usize = 64 << 10;
/// Proxies commonly close a stream that is silent for 30 or 60 s.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// A request that fails after this much silence in a turn has stalled, whether the worker or a proxy has timed it out.
const STALL: Duration = Duration::from_secs(10);
/// How long the handler has to end its response before the connection is closed instead of reused.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to a request. The request ends at the latest when all handles and attempts are dropped.
#[derive(Clone)]
pub(super) struct Connection {
    /// Holds at most one command for turns, and two for each attempt.
    commands: mpsc::UnboundedSender<Command>,
    has_stalled: Arc<AtomicBool>,
}

/// A request that has not begun. Without streaming it carries only the commands that precede [`Unopened::open`].
pub(super) struct Unopened {
    commands: mpsc::UnboundedReceiver<Command>,
    session: Session,
    is_streaming: bool,
    has_stalled: Arc<AtomicBool>,
}

impl Connection {
    /// Prepares a request that first replays `history`.
    pub fn new(is_streaming: bool, history: &[Arc<Exchange>], reporter: Option<Reporter>) -> (Self, Unopened) {
        let (sender, commands) = mpsc::unbounded_channel();
        let session = Session::new(is_streaming, history, sender.downgrade(), reporter);
        let has_stalled = Arc::default();
        let connection = Self { commands: sender, has_stalled: Arc::clone(&has_stalled) };
        (connection, Unopened { commands, session, is_streaming, has_stalled })
    }

    /// Whether the request has failed after a long silence in a turn.
    pub fn has_stalled(&self) -> bool {
        self.has_stalled.load(Ordering::Acquire)
    }

    pub fn is_open(&self) -> bool {
        !self.commands.is_closed()
    }

    /// Sends the messages at once. The result is `None` if the stream was suspended before it took them.
    pub fn turns(&self, messages: Vec<Arc<str>>) -> impl Future<Output = Option<Result<Vec<Turn>, Fault>>> + use<> {
        let (reply, turns) = oneshot::channel();
        _ = self.commands.send(Command::Turns { messages, reply });
        let keeps_open = self.clone();
        async move {
            let turns = turns.await.ok();
            drop(keeps_open);
            turns
        }
    }

    pub fn attempt(&self, id: AttemptId, message: Arc<str>) -> RunningAttempt {
        let (reply, attempt) = RunningAttempt::new(id, Some(self.commands.clone()));
        _ = self.commands.send(Command::Attempt { id, message, reply });
        attempt
    }
}

impl Unopened {
    pub fn open(self, endpoint: &Arc<Endpoint>, traceparent: Option<&str>, remark: Option<Remark>) {
        let request = endpoint.post(CONTENT_TYPE, traceparent);
        tokio::spawn(self.run(Arc::clone(endpoint), request, remark));
    }

    async fn run(mut self, endpoint: Arc<Endpoint>, mut request: request::Builder, remark: Option<Remark>) {
        let mut acquire = pin!(endpoint.slot());
        let mut slot = loop {
            tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(command) => self.session.on_command(command),
                    None => return,
                },
                slot = &mut acquire => break slot,
            }
        };
        let mut signer = None;
        if let Some(key) = endpoint.signing_key() {
            let (signature, line_signer) = key.sign_lines(host::now() / 1000, rand::random());
            request = request.header(signature::HEADER, signature);
            signer = Some(line_signer);
        }
        let Self { commands, mut session, is_streaming, has_stalled } = self;
        let (body, writer) = if is_streaming {
            let (writer, chunks) = futures::channel::mpsc::unbounded();
            (Body::from_stream(chunks), Some(writer))
        } else {
            (Body::from(lines::encode(&std::mem::take(&mut session.outbox), &mut signer)), None)
        };
        let mut chunks = pin!(respond(&endpoint, request, body).try_flatten_stream().fuse());
        let now = Instant::now();
        let silence = Silence::new(Arc::clone(&endpoint), remark);
        let mut open = Open {
            commands,
            session,
            silence,
            has_stalled,
            writer,
            signer,
            bytes: 0,
            last_progress: now,
            last_write: now,
        };
        let ended = open.exchange(&mut chunks, &mut slot).await;
        let is_reusable = ended.is_ok();
        open.close(ended);
        if is_reusable {
            _ = timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = chunks.next().await {} }).await;
        }
    }
}

/// Sends the request, and returns the chunks of the response.
async fn respond(
    endpoint: &Endpoint,
    request: request::Builder,
    body: Body,
) -> Result<impl Stream<Item = Result<Bytes, Fault>> + use<>, Fault> {
    let response = endpoint.send(request, body).await?;
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if !content_type.is_some_and(|content_type| content_type.starts_with(CONTENT_TYPE)) {
        let found = content_type.unwrap_or("missing");
        return Err(Fault::broken_response(format!(
            "the type of its response is {found:.100}, and not {CONTENT_TYPE}"
        )));
    }
    Ok(response.into_body().into_data_stream().map_err(|error| Fault::Interrupted(error_chain(&error))))
}

/// A request in flight.
struct Open {
    commands: mpsc::UnboundedReceiver<Command>,
    session: Session,
    has_stalled: Arc<AtomicBool>,
    silence: Silence,
    /// The body of a streaming request. It holds no more than the call's history.
    writer: Option<futures::channel::mpsc::UnboundedSender<Result<Bytes, !>>>,
    signer: Option<LineSigner>,
    /// Sent and received so far.
    bytes: usize,
    /// When the last message was sent or received.
    last_progress: Instant,
    last_write: Instant,
}

impl Open {
    /// Runs until the request is no longer needed, or fails.
    async fn exchange(
        &mut self,
        chunks: &mut (impl Stream<Item = Result<Bytes, Fault>> + Unpin),
        slot: &mut Slot<'_>,
    ) -> Result<(), Fault> {
        let mut splitter = Splitter::default();
        // One coarse timer serves all deadlines, so that a message costs no timer operation.
        let mut tick = pin!(sleep_until(self.last_progress + SHORTEST_IDLE));
        loop {
            self.flush();
            let is_idle = self.session.is_idle();
            if self.session.is_over || is_idle && self.writer.is_none() {
                return Ok(());
            }
            tokio::select! {
                biased;
                command = self.commands.recv() => {
                    let Some(command) = command else { return Ok(()) };
                    self.session.on_command(command);
                    while let Ok(command) = self.commands.try_recv() {
                        self.session.on_command(command);
                    }
                }
                chunk = chunks.next() => match chunk {
                    Some(Ok(chunk)) => self.on_chunk(&mut splitter, &chunk).map_err(Fault::Invalid)?,
                    _ if is_idle => return Ok(()),
                    Some(Err(fault)) => return Err(fault),
                    None => return Err(Fault::Interrupted("it ended its response before it had replied".to_owned())),
                },
                () = &mut tick => match self.on_tick()? {
                    Some(next) => tick.as_mut().reset(next),
                    None => return Ok(()),
                },
                () = slot.wanted(), if is_idle && self.may_give_way() => return Ok(()),
            }
        }
    }

    fn may_give_way(&self) -> bool {
        self.bytes <= CHEAP_REPLAY_BYTES || self.last_progress.elapsed() >= SHORTEST_IDLE
    }

    fn flush(&mut self) {
        if !self.session.outbox.is_empty() {
            let lines = lines::encode(&self.session.outbox, &mut self.signer);
            self.session.outbox.clear();
            self.bytes += lines.len();
            self.write(lines.into());
            self.last_progress = self.last_write;
        }
    }

    fn write(&mut self, bytes: Bytes) {
        if let Some(writer) = &self.writer {
            // If the connection has failed, the response reports why.
            _ = writer.unbounded_send(Ok(bytes));
        }
        self.last_write = Instant::now();
    }

    fn on_chunk(&mut self, splitter: &mut Splitter, mut chunk: &[u8]) -> Result<(), String> {
        // A process that was blocked answers the keep-alive lines first, and needs time for the turn behind them.
        let was_blocked = self.silence.end();
        let bytes_before = self.bytes;
        while !self.session.is_over
            && let Some(line) = splitter.next_line(&mut chunk)?
        {
            if !line.is_empty() {
                self.bytes += line.len();
                self.session.on_line(line)?;
            }
        }
        if was_blocked || self.bytes > bytes_before {
            self.last_progress = Instant::now();
        }
        Ok(())
    }

    /// Returns the time of the next tick, or `None` to suspend the call.
    fn on_tick(&mut self) -> Result<Option<Instant>, Fault> {
        let now = Instant::now();
        let mut next = now + SHORTEST_IDLE;
        if self.session.is_idle() {
            let seconds = (self.bytes / BYTES_PER_IDLE_SECOND) as u64;
            let suspend_at = self.last_progress + Duration::from_secs(seconds).clamp(SHORTEST_IDLE, LONGEST_IDLE);
            if suspend_at <= now {
                return Ok(None);
            }
            next = next.min(suspend_at);
        } else if self.session.expects_turn() && self.silence.has_timed_out(&self.session, now - self.last_progress) {
            return Err(Fault::timed_out());
        }
        if self.writer.is_some() && now >= self.last_write + KEEP_ALIVE {
            self.silence.on_keep_alive(now);
            self.write(Bytes::from_static(b"\n"));
        }
        Ok(Some(next))
    }

    /// Ends the request's body. Commands that were not taken are dropped, so their senders open another request.
    fn close(self, ended: Result<(), Fault>) {
        let was_silent = self.session.expects_turn() && self.last_progress.elapsed() >= STALL;
        self.has_stalled.store(was_silent && matches!(ended, Err(Fault::Interrupted(_))), Ordering::Release);
        drop(self.commands);
        let fault = ended.err().unwrap_or_else(|| Fault::Interrupted("the function has ended".to_owned()));
        self.session.fail(&fault);
    }
}
