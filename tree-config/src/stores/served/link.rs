//! One client connection to a metadata server, which matches responses to requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flexlog_net::{Connection, NetError};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::message::{MetadataAnswer, MetadataRequest, Question, Reply};
use super::{AskingConnection, MAX_IN_FLIGHT, MAX_WATCHES};
use crate::metadata::ReadError;

/// The capacity of the send queue: all in-flight requests, plus a start, a next and a leave request for each watch.
const MAX_WAITING: usize = MAX_IN_FLIGHT + 3 * MAX_WATCHES;
/// The request id reserved for pings.
pub(crate) const PING: u64 = 0;

/// Why a request has no response.
#[derive(Debug)]
pub(crate) enum Lost {
    /// The request was not sent, and never will be.
    NotSent(String),
    /// The request may have been sent.
    InDoubt(String),
}

/// The client's handle to a connection. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Link {
    outbox: mpsc::Sender<MetadataRequest>,
    shared: Arc<Shared>,
    next_id: AtomicU64,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Signals the connection's task to exit.
    end: Notify,
}

#[derive(Debug)]
enum State {
    /// The callers waiting for a response, by request id.
    Open(HashMap<u64, oneshot::Sender<Reply>>),
    /// The reason why the connection was closed.
    Closed(String),
}

impl Shared {
    /// Closes the connection and fails all waiting callers. Only the first reason is kept.
    fn close(&self, why: String) {
        let mut state = self.state.lock();
        if matches!(*state, State::Open(_)) {
            *state = State::Closed(why);
        }
        drop(state);
        self.end.notify_one();
    }

    fn complete(&self, answer: MetadataAnswer) {
        if let State::Open(waiting) = &mut *self.state.lock()
            && let Some(caller) = waiting.remove(&answer.id)
        {
            // Fails only if the caller has stopped waiting.
            let _ = caller.send(answer.reply);
        }
    }

    fn is_waited_for(&self) -> bool {
        matches!(&*self.state.lock(), State::Open(waiting) if !waiting.is_empty())
    }

    fn why(&self) -> String {
        match &*self.state.lock() {
            State::Open(_) => "the connection is being closed".to_owned(),
            State::Closed(why) => why.clone(),
        }
    }
}

impl Link {
    /// Sends `Begin` on a new connection and waits for the response. After that, no commit from an earlier connection
    /// of the same `client` can be applied.
    ///
    /// The connection is considered broken if a caller is waiting and nothing arrives for twice `silence`.
    pub(crate) async fn begin(
        mut connection: AskingConnection,
        client: Uuid,
        dial: u64,
        silence: Duration,
    ) -> Result<Self, String> {
        let first = MetadataRequest { id: PING, question: Question::Begin { client, dial } };
        connection.sender.send(&mut vec![first]).await.map_err(|error| error.to_string())?;
        let mut answers = Vec::new();
        if !connection.receiver.recv(&mut answers).await.map_err(|error| error.to_string())? {
            return Err(NetError::Closed { peer: connection.peer }.to_string());
        }
        // No other request was sent, so this is the response to `Begin`.
        match answers.pop().map(|answer| answer.reply) {
            Some(Reply::NotRead(ReadError::Unavailable { why, .. })) => Err(why),
            _ => Ok(Self::open(connection, silence)),
        }
    }

    /// Wraps a connection that has completed `Begin`, or does not need it.
    pub(crate) fn open(connection: AskingConnection, silence: Duration) -> Self {
        let (outbox, waiting) = mpsc::channel(MAX_WAITING);
        let shared = Arc::new(Shared { state: Mutex::new(State::Open(HashMap::new())), end: Notify::new() });
        tokio::spawn(run(connection, waiting, outbox.downgrade(), Arc::clone(&shared), silence));
        Self { outbox, shared, next_id: AtomicU64::new(PING + 1) }
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(*self.shared.state.lock(), State::Open(_))
    }

    /// Completes when the connection's task has ended.
    #[cfg(feature = "raft")]
    pub(crate) async fn closed(&self) {
        self.outbox.closed().await;
    }

    /// Closes the connection. No further responses are delivered.
    pub(crate) fn close(&self, why: &str) {
        self.shared.close(why.to_owned());
    }

    /// An id that no other request of this connection has.
    pub(crate) fn fresh_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Queues a request. The returned receiver fails if the connection breaks. Dropping the future early sends nothing.
    pub(crate) async fn ask(&self, id: u64, question: Question) -> Result<oneshot::Receiver<Reply>, Lost> {
        let permit = self.outbox.reserve().await.map_err(|_| Lost::NotSent(self.shared.why()))?;
        let (caller, answer) = oneshot::channel();
        match &mut *self.shared.state.lock() {
            State::Closed(why) => return Err(Lost::NotSent(why.clone())),
            State::Open(waiting) => waiting.insert(id, caller),
        };
        permit.send(MetadataRequest { id, question });
        Ok(answer)
    }

    /// Sends a request and waits for its answer.
    pub(crate) async fn call(&self, id: u64, question: Question, deadline: Instant) -> Result<Reply, Lost> {
        let late = || "it did not answer in time".to_owned();
        let asked = timeout_at(deadline, self.ask(id, question)).await;
        let answer = asked.unwrap_or_else(|_| Err(Lost::NotSent(late())))?;
        let Ok(answered) = timeout_at(deadline, answer).await else {
            if let State::Open(waiting) = &mut *self.shared.state.lock() {
                waiting.remove(&id);
            }
            return Err(Lost::InDoubt(late()));
        };
        answered.map_err(|_| Lost::InDoubt(self.shared.why()))
    }

    /// Sends a request without waiting for a response, if the connection is open.
    pub(crate) fn notify(&self, question: Question) {
        // The queue is sized for all allowed requests, so it is full only if the server has stopped reading.
        let _ = self.outbox.try_send(MetadataRequest { id: self.fresh_id(), question });
    }
}

/// Closes the link however its task exits, so that no caller waits forever.
struct Closing(Arc<Shared>);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close("the task of the connection was stopped".to_owned());
    }
}

async fn run(
    connection: AskingConnection,
    mut outbox: mpsc::Receiver<MetadataRequest>,
    to_outbox: mpsc::WeakSender<MetadataRequest>,
    shared: Arc<Shared>,
    silence: Duration,
) {
    let closing = Closing(Arc::clone(&shared));
    let Connection { mut sender, mut receiver, peer, .. } = connection;
    let write = async {
        let mut batch = Vec::new();
        while outbox.recv_many(&mut batch, MAX_WAITING).await > 0 {
            if let Err(error) = sender.send(&mut batch).await {
                return error.to_string();
            }
        }
        let _ = sender.finish().await;
        "the connection is no longer in use".to_owned()
    };
    let read = async {
        let mut answers = Vec::new();
        let mut pinged = false;
        loop {
            match timeout(silence, receiver.recv(&mut answers)).await {
                Ok(Ok(true)) => {
                    pinged = false;
                    answers.drain(..).for_each(|answer| shared.complete(answer));
                }
                Ok(Ok(false)) => return format!("the connection to {peer} was closed"),
                Ok(Err(error)) => return error.to_string(),
                Err(_) if !shared.is_waited_for() => pinged = false,
                Err(_) if pinged => return format!("{peer} has been silent for {} ms", 2 * silence.as_millis()),
                Err(_) => {
                    pinged = true;
                    if let Some(outbox) = to_outbox.upgrade() {
                        // A full queue means that the server has stopped reading, which the next timeout detects.
                        let _ = outbox.try_send(MetadataRequest { id: PING, question: Question::Ping });
                    }
                }
            }
        }
    };
    let why = tokio::select! {
        why = read => why,
        why = write => why,
        () = shared.end.notified() => return,
    };
    closing.0.close(why);
}
