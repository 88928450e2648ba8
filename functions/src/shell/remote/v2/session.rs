//! The state of one request: which replies are due, and who waits for them. It does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::messages::{self, Action, AttemptId, Ending, Reply, Stuck};
use crate::core::context::Reporter;
use crate::core::order::{Order, Verdict};
use crate::shell::remote::endpoint::Fault;
use crate::shell::remote::outage::Outcome;

const MAX_TURN_BYTES: usize = 64 << 20;
const MAX_TURN_WARNINGS: usize = 8;

/// A turn that lies in the call's past.
pub(super) struct Exchange {
    pub message: Arc<str>,
    /// The handler's lines, each with its line break.
    pub replies: Box<str>,
}

/// The handler's replies to a `start`, an `answer` or a `describe`.
pub(super) struct Turn {
    pub replies: String,
    pub actions: Vec<Action>,
    /// The attempts that the handler has started eagerly, in the order of their actions.
    pub started: VecDeque<RunningAttempt>,
    pub warnings: Vec<String>,
    pub ending: Ending,
}

pub(super) enum Command {
    /// Has the handler take a turn for each message. The reply has at least the first turn.
    Turns {
        messages: Vec<Arc<str>>,
        reply: oneshot::Sender<Result<Vec<Turn>, Fault>>,
    },
    Attempt {
        id: AttemptId,
        message: Arc<str>,
        reply: oneshot::Sender<Outcome>,
    },
    Abort(AttemptId),
}

/// An attempt at the handler. It keeps its request open, and is aborted when it is dropped.
pub(super) struct RunningAttempt {
    id: AttemptId,
    outcome: oneshot::Receiver<Outcome>,
    /// `None` once there is nothing to abort.
    commands: Option<mpsc::UnboundedSender<Command>>,
}

impl RunningAttempt {
    pub fn new(id: AttemptId, commands: Option<mpsc::UnboundedSender<Command>>) -> (oneshot::Sender<Outcome>, Self) {
        let (reply, outcome) = oneshot::channel();
        (reply, Self { id, outcome, commands })
    }

    /// `None`: the stream was suspended before it took the attempt.
    pub async fn outcome(mut self) -> Option<Outcome> {
        let outcome = (&mut self.outcome).await.ok();
        self.commands = None;
        outcome
    }
}

impl Drop for RunningAttempt {
    fn drop(&mut self) {
        if let Some(commands) = &self.commands {
            // The request may have ended.
            _ = commands.send(Command::Abort(self.id));
        }
    }
}

/// Turns that were requested, and have not all ended.
struct DueTurns {
    count: usize,
    is_eager: bool,
    ended: Vec<Turn>,
    reply: oneshot::Sender<Result<Vec<Turn>, Fault>>,
}

/// The replies of a turn that has not ended.
#[derive(Default)]
struct OpenTurn {
    replies: String,
    actions: Vec<Action>,
    started: VecDeque<RunningAttempt>,
    warnings: Vec<String>,
}

pub(super) struct Session {
    is_streaming: bool,
    commands: mpsc::WeakUnboundedSender<Command>,
    /// Messages to send.
    pub outbox: Vec<Arc<str>>,
    /// The turns that the handler has yet to repeat, and the number of bytes of the first that it has repeated.
    replay: VecDeque<Arc<Exchange>>,
    replayed_bytes: usize,
    due: Option<DueTurns>,
    turn: OpenTurn,
    attempts: BTreeMap<AttemptId, oneshot::Sender<Outcome>>,
    /// Attempts that wait until the replay has shown that the code is the same.
    held: BTreeMap<AttemptId, Arc<str>>,
    /// The function has ended, or is stuck.
    pub is_over: bool,
    /// See [`Reply::Stopping`].
    is_stopping: bool,
    /// `None` outside a call.
    reporter: Option<Reporter>,
    order: Order,
}

impl Session {
    pub fn new(
        is_streaming: bool,
        history: &[Arc<Exchange>],
        commands: mpsc::WeakUnboundedSender<Command>,
        reporter: Option<Reporter>,
    ) -> Self {
        Self {
            is_streaming,
            commands,
            outbox: history.iter().map(|exchange| Arc::clone(&exchange.message)).collect(),
            replay: history.iter().cloned().collect(),
            replayed_bytes: 0,
            due: None,
            turn: OpenTurn::default(),
            attempts: BTreeMap::new(),
            held: BTreeMap::new(),
            is_over: false,
            is_stopping: false,
            reporter,
            order: Order::default(),
        }
    }

    /// Whether a reply is due that needs no effect. Without streaming, a replay's replies may come with the attempt's.
    pub fn expects_turn(&self) -> bool {
        self.due.is_some() || self.is_streaming && !self.replay.is_empty()
    }

    /// Whether the handler was told to make an attempt, and has not reported it.
    pub fn has_attempts(&self) -> bool {
        self.attempts.len() > self.held.len()
    }

    /// Whether the handler may start effects in the turn that is due.
    pub fn is_eager(&self) -> bool {
        self.due.as_ref().is_some_and(|due| due.is_eager)
    }

    pub fn is_idle(&self) -> bool {
        self.due.is_none() && self.attempts.is_empty()
    }

    pub fn on_command(&mut self, command: Command) {
        match command {
            Command::Turns { mut messages, reply } => {
                if self.order.is_in_doubt() {
                    messages = messages.iter().map(|message| messages::without_eager(message).into()).collect();
                }
                debug_assert!(self.due.is_none(), "a function waits for its turns before it requests more");
                let is_eager = messages.first().is_some_and(|message| messages::is_eager(message));
                self.due = Some(DueTurns { count: messages.len(), is_eager, ended: Vec::new(), reply });
                self.outbox.extend(messages);
            }
            Command::Attempt { id, message, reply } => {
                self.attempts.insert(id, reply);
                if self.is_streaming && !self.replay.is_empty() {
                    self.held.insert(id, message);
                } else {
                    self.outbox.push(message);
                }
            }
            Command::Abort(id) => {
                if self.attempts.remove(&id).is_some() && self.held.remove(&id).is_none() && self.is_streaming {
                    self.outbox.push(messages::abort(id).into());
                }
            }
        }
    }

    /// Takes in a line that is not empty. An error makes the call stuck.
    pub fn on_line(&mut self, line: &str) -> Result<(), String> {
        if let Some(exchange) = self.replay.front().cloned() {
            let before = exchange.replies[self.replayed_bytes..].split('\n').next().unwrap_or_default();
            if !messages::is_repeated(before, line) {
                match Reply::parse(line)? {
                    Reply::Action(Action::Observed | Action::Unaware) => {}
                    Reply::Stopping => self.is_stopping = true,
                    Reply::Warning(text) => self.warn(&text),
                    Reply::Ending(Ending::Stuck(stuck)) => return Err(self.report(stuck)),
                    _ => {
                        return Err(format!(
                            "its code has changed, or is not deterministic: a replay sent {line:.200} in place of \
                             {before:.200}"
                        ));
                    }
                }
                return Ok(());
            }
            if before != line
                && let Some(((name, recorded), (_, replayed))) =
                    messages::effect_in(before).zip(messages::effect_in(line))
            {
                let verdict = self.order.compare(&name, recorded, replayed);
                self.follow(verdict)?;
            }
            self.replayed_bytes += before.len() + 1;
            if self.replayed_bytes >= exchange.replies.len() {
                self.end_replayed_turn();
            }
            return Ok(());
        }
        match Reply::parse(line)? {
            Reply::Attempted(id, outcome) => {
                // An attempt that was aborted may still report.
                if let Some(reply) = self.attempts.remove(&id) {
                    _ = reply.send(Ok(outcome));
                }
            }
            Reply::Stopping => self.is_stopping = true,
            Reply::Warning(text) if self.due.is_none() => self.warn(&text),
            // The turn may follow a wrong guess, and be discarded.
            Reply::Warning(text) if self.turn.warnings.len() < MAX_TURN_WARNINGS => self.turn.warnings.push(text),
            Reply::Warning(_) => {}
            Reply::Ending(Ending::Stuck(stuck)) if self.due.is_none() => return Err(self.report(stuck)),
            _ if self.due.is_none() => {
                return Err(format!("it sent {line:.200} outside a turn: a function may only await its context"));
            }
            // Releases of the SDKs differ in when they send these, so they are not compared in replays.
            Reply::Action(Action::Observed)
                if matches!(self.turn.actions.last(), Some(Action::Observed | Action::Unaware)) => {}
            Reply::Action(Action::Observed) => self.turn.actions.push(Action::Observed),
            Reply::Action(Action::Unaware) if matches!(self.turn.actions.last(), Some(Action::Unaware)) => {}
            Reply::Action(Action::Unaware) => self.turn.actions.push(Action::Unaware),
            Reply::Action(action) => {
                self.record(line)?;
                if let Action::Effect { name, fingerprint, .. } = &action {
                    self.follow(self.order.check_new(name, *fingerprint))?;
                }
                if let Action::Effect { op, is_started: true, .. } = action {
                    let id = AttemptId { op, number: 1 };
                    let (reply, attempt) = RunningAttempt::new(id, self.commands.upgrade());
                    self.attempts.insert(id, reply);
                    self.turn.started.push_back(attempt);
                }
                self.turn.actions.push(action);
            }
            Reply::Ending(ending) => {
                if matches!(ending, Ending::Idle { .. }) {
                    self.record(line)?;
                }
                self.end_turn(ending);
            }
        }
        Ok(())
    }

    fn warn(&self, text: &str) {
        if let Some(reporter) = &self.reporter {
            reporter.warn(text);
        }
    }

    /// Returns the reason why the call is stuck.
    fn report(&self, stuck: Stuck) -> String {
        if let Some(reporter) = &self.reporter {
            reporter.set_stack(stuck.stack.as_deref());
        }
        stuck.message
    }

    fn follow(&self, verdict: Verdict) -> Result<(), String> {
        match verdict {
            Verdict::Same => {}
            Verdict::Changed(text) => self.warn(&text),
            Verdict::Swapped(why) => return Err(why),
        }
        Ok(())
    }

    fn end_replayed_turn(&mut self) {
        self.replay.pop_front();
        self.replayed_bytes = 0;
        if self.replay.is_empty() {
            self.outbox.extend(std::mem::take(&mut self.held).into_values());
        }
    }

    fn record(&mut self, line: &str) -> Result<(), String> {
        if self.turn.replies.len() + line.len() > MAX_TURN_BYTES {
            return Err(format!(
                "it made more than {MAX_TURN_BYTES} bytes of operations in one turn: await some before making more"
            ));
        }
        self.turn.replies.push_str(line);
        self.turn.replies.push('\n');
        Ok(())
    }

    fn end_turn(&mut self, ending: Ending) {
        self.is_over = matches!(ending, Ending::End(_) | Ending::Stuck(_));
        let OpenTurn { replies, actions, started, warnings } = std::mem::take(&mut self.turn);
        if let Some(due) = &mut self.due {
            due.ended.push(Turn { replies, actions, started, warnings, ending });
        }
        if let Some(due) = self.due.take_if(|due| self.is_over || due.ended.len() == due.count) {
            _ = due.reply.send(Ok(due.ended));
        }
    }

    /// Tells everyone who still waits that the request has ended.
    pub fn fail(self, fault: &Fault) {
        if let Some(due) = self.due {
            _ = due.reply.send(if due.ended.is_empty() { Err(fault.clone()) } else { Ok(due.ended) });
        }
        for (id, reply) in self.attempts {
            let is_unread = self.is_stopping
                || matches!(fault, Fault::Rejected { is_unread: true, .. } | Fault::Busy { is_unread: true, .. });
            let fault =
                if is_unread || self.held.contains_key(&id) { fault.clone().before_attempt() } else { fault.clone() };
            _ = reply.send(Err(fault));
        }
    }
}
