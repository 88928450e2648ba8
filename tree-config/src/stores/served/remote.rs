//! The client of served metadata.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_net::ConnectError;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::link::{Link, Lost};
use super::message::{Question, Reply};
use super::{AskingConnection, MAX_IN_FLIGHT, NEVER_REACHED};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, Event, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch, backoff};
use crate::transaction::Transaction;

/// The default timeout of a call on a [`Remote`], including retries.
pub const PATIENCE: Duration = Duration::from_secs(5);

/// Opens connections to the metadata server.
#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Opens a connection and completes its handshake. The caller drops the future on a timeout.
    ///
    /// # Errors
    /// Any [`ConnectError`]. All except `Refused` are retryable.
    async fn dial(&self) -> Result<AskingConnection, ConnectError>;

    /// The server's address, for messages.
    fn address(&self) -> String;

    /// A description of the store, for messages.
    fn what(&self) -> String {
        format!("the metadata kept by the process at {}", self.address())
    }

    /// The next step to suggest when the server does not respond.
    fn advice(&self) -> &'static str {
        "Check that this process runs (`flexlog sequencer` with the name of the root), and is not overloaded"
    }

    /// How long a connection may be silent before it is pinged. Set this if another process can take over.
    fn silence(&self) -> Option<Duration> {
        None
    }
}

/// A client of the metadata store that another process serves. It reconnects after a lost connection.
pub struct Remote {
    shared: Arc<Shared>,
}

struct Shared {
    dial: Arc<dyn Dial>,
    /// Identifies this `Remote` to the server.
    client: Uuid,
    patience: Duration,
    dialed: Mutex<Dialed>,
    /// Limits the number of in-flight requests.
    permits: Semaphore,
}

/// The current connection, and the number of connection attempts.
#[derive(Default)]
struct Dialed {
    dials: u64,
    link: Option<Arc<Link>>,
    /// A task of its own, or callers with short timeouts would restart a slow attempt forever.
    attempt: JoinSet<Result<Link, NoLink>>,
}

/// Why there is no connection.
enum NoLink {
    /// A permanent failure, whose message already includes a next step.
    Refused(String),
    Failed(String),
}

impl NoLink {
    fn late() -> Self {
        Self::Failed("it did not answer in time".to_owned())
    }
}

/// Opens the connection of `client` with this dial number.
async fn connect(dial: Arc<dyn Dial>, client: Uuid, number: u64, patience: Duration) -> Result<Link, NoLink> {
    let connection = dial.dial().await.map_err(|error| match error {
        // The address and the advice are added later.
        ConnectError::Unreachable { source, .. } => NoLink::Failed(source.to_string()),
        ConnectError::Refused { .. } => NoLink::Refused(error.to_string()),
        _ => NoLink::Failed(error.to_string()),
    })?;
    let silence = dial.silence().unwrap_or(patience);
    let link = timeout(2 * silence, Link::begin(connection, client, number, silence)).await;
    link.map_err(|_| NoLink::late())?.map_err(NoLink::Failed)
}

impl Remote {
    /// Creates a client of the server that `dial` connects to. It connects on first use. `patience` is the timeout of
    /// each call, including the time to connect. With [`Dial::silence`], a server that answers pings gets
    /// four times that.
    #[must_use]
    pub fn new(dial: impl Dial, patience: Duration) -> Self {
        let (dial, permits) = (Arc::new(dial), Semaphore::new(MAX_IN_FLIGHT));
        Self { shared: Arc::new(Shared { dial, client: Uuid::new_v4(), patience, dialed: Mutex::default(), permits }) }
    }
}

impl Shared {
    fn what(&self) -> String {
        self.dial.what()
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.patience
    }

    /// The deadline for the response to a request. A leader closes its connections when it makes no progress, so one
    /// that keeps them open and answers pings is only slow.
    fn response_deadline(&self, deadline: Instant) -> Instant {
        if self.dial.silence().is_some() { deadline + 3 * self.patience } else { deadline }
    }

    /// Builds an error from the cause and the dialer's advice.
    fn unavailable(&self, why: &str) -> ReadError {
        let why = format!("{why} (tried for {} ms). {}", self.patience.as_millis(), self.dial.advice());
        ReadError::Unavailable { what: self.what(), why }
    }

    /// The error for a reply that does not answer its request.
    fn unexpected(&self, link: &Link, reply: &Reply) -> ReadError {
        link.close("it sent an unexpected response");
        let why = format!("it sent an unexpected response ({reply:?}): check that it runs the same version");
        ReadError::Unavailable { what: self.what(), why }
    }

    /// The connection in use, or a new one.
    async fn link(&self, deadline: Instant) -> Result<Arc<Link>, ReadError> {
        let mut last = "it did not answer in time".to_owned();
        for pause in (0..).map(backoff) {
            match timeout_at(deadline, self.link_once()).await {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(NoLink::Refused(why))) => return Err(ReadError::Unavailable { what: self.what(), why }),
                Ok(Err(NoLink::Failed(why))) => last = why,
                Err(_) => break,
            }
            if Instant::now() + pause >= deadline {
                break;
            }
            sleep(pause).await;
        }
        Err(self.unavailable(&last))
    }

    async fn link_once(&self) -> Result<Arc<Link>, NoLink> {
        // Hold the lock while dialing, so that all callers share one connection.
        let mut dialed = self.dialed.lock().await;
        if let Some(link) = dialed.link.as_ref().filter(|link| link.is_open()) {
            return Ok(Arc::clone(link));
        }
        dialed.link = None;
        // An attempt may have ended since its caller gave up. Its failure is outdated then.
        if let Some(Ok(Ok(link))) = dialed.attempt.try_join_next() {
            return Ok(Arc::clone(dialed.link.insert(Arc::new(link))));
        }
        if dialed.attempt.is_empty() {
            dialed.dials += 1;
            let attempt = connect(Arc::clone(&self.dial), self.client, dialed.dials, self.patience);
            let deadline = self.response_deadline(self.deadline());
            dialed.attempt.spawn(async move { timeout_at(deadline, attempt).await.map_err(|_| NoLink::late())? });
        }
        let ended = dialed.attempt.join_next().await.and_then(Result::ok);
        let link = Arc::new(ended.ok_or_else(|| NoLink::Failed("the attempt to connect was stopped".to_owned()))??);
        dialed.link = Some(Arc::clone(&link));
        Ok(link)
    }

    async fn permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, ReadError> {
        // The semaphore is never closed.
        let permit = timeout_at(deadline, self.permits.acquire()).await.ok().and_then(Result::ok);
        permit
            .ok_or_else(|| self.unavailable(&format!("{MAX_IN_FLIGHT} requests are in flight, and none was answered")))
    }

    /// Sends an idempotent request, retrying until the deadline. Returns the connection and request id with the reply.
    async fn ask(&self, question: Question) -> Result<(Arc<Link>, u64, Reply), ReadError> {
        let deadline = self.deadline();
        // Watches have a separate limit.
        let is_watch = matches!(question, Question::Watch { .. });
        let _permit = if is_watch { None } else { Some(self.permit(deadline).await?) };
        loop {
            let link = self.link(deadline).await?;
            let id = link.fresh_id();
            match link.call(id, question.clone(), self.response_deadline(deadline)).await {
                Ok(Reply::NotRead(error)) => return Err(error),
                Ok(reply) => return Ok((link, id, reply)),
                Err(Lost::NotSent(why) | Lost::InDoubt(why)) if Instant::now() >= deadline => {
                    if is_watch {
                        // The server may have started the watch anyway.
                        link.notify(Question::Leave { watch: id });
                    }
                    return Err(self.unavailable(&why));
                }
                // The link is closed, so the next iteration reconnects.
                Err(_) => {}
            }
        }
    }

    /// Starts a watch of the revisions after `after`.
    async fn watch(&self, after: Revision) -> Result<(Arc<Link>, u64), ReadError> {
        match self.ask(Question::Watch { after }).await? {
            (link, id, Reply::Watching) => Ok((link, id)),
            (link, _, other) => Err(self.unexpected(&link, &other)),
        }
    }
}

#[async_trait]
impl Metadata for Remote {
    fn describe(&self) -> String {
        self.shared.what()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        match self.shared.ask(Question::Get(key.clone())).await? {
            (.., Reply::Found(found)) => Ok(found),
            (link, _, other) => Err(self.shared.unexpected(&link, &other)),
        }
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        let question = Question::List { kind, after: after.cloned(), limit: limit.min(MAX_PAGE) };
        match self.shared.ask(question).await? {
            (.., Reply::Page(page)) => Ok(page),
            (link, _, other) => Err(self.shared.unexpected(&link, &other)),
        }
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let shared = &self.shared;
        let unknown = |why: String| CommitError::Unknown {
            what: shared.what(),
            why: format!("{why}. Check whether the change was applied once {} answers again", shared.dial.address()),
        };
        let deadline = shared.deadline();
        let _permit = shared.permit(deadline).await.map_err(ReadError::of_commit)?;
        loop {
            let link = shared.link(deadline).await.map_err(ReadError::of_commit)?;
            match link
                .call(link.fresh_id(), Question::Commit(transaction.clone()), shared.response_deadline(deadline))
                .await
            {
                Ok(Reply::Committed(revision)) => return Ok(revision),
                Ok(Reply::NotCommitted(error)) => return Err(error),
                Ok(reply) => return Err(unknown(shared.unexpected(&link, &reply).to_string())),
                Err(Lost::NotSent(why)) if Instant::now() >= deadline => {
                    return Err(shared.unavailable(&why).of_commit());
                }
                Err(Lost::NotSent(_)) => {}
                Err(Lost::InDoubt(why)) => {
                    // Force later reads onto a new connection, whose `Begin` resolves this commit.
                    link.close("a commit was not answered");
                    return Err(unknown(why));
                }
            }
        }
    }

    async fn watch(&self, after: Revision) -> Result<Box<dyn Watch>, ReadError> {
        let (link, id) = self.shared.watch(after).await?;
        Ok(Box::new(RemoteWatch { shared: Arc::clone(&self.shared), seen: after, at: Some((link, id)), asked: None }))
    }

    async fn dispute(&self) {
        // Send once, and only on the current connection. A disputed server exits, and its successor at that address may
        // have the newest copy.
        let Some(link) = self.shared.dialed.try_lock().ok().and_then(|dialed| dialed.link.clone()) else { return };
        let watch = link.fresh_id();
        if link.call(watch, Question::Watch { after: NEVER_REACHED }, self.shared.deadline()).await.is_ok() {
            link.notify(Question::Leave { watch });
        }
    }
}

/// Reports over a new connection that the server's store belongs to another cluster or has lost data. Consumes the
/// connection.
pub async fn dispute(connection: AskingConnection) {
    if let Ok(link) = Link::begin(connection, Uuid::new_v4(), 1, PATIENCE).await {
        // The response is irrelevant.
        let _ = link.call(link.fresh_id(), Question::Watch { after: NEVER_REACHED }, Instant::now() + PATIENCE).await;
    }
}

/// A watch that resumes from its last revision after a reconnect.
struct RemoteWatch {
    shared: Arc<Shared>,
    /// The last revision delivered.
    seen: Revision,
    /// The current connection and the watch's id on it; `None` after a disconnect.
    at: Option<(Arc<Link>, u64)>,
    /// The pending response for the next event, saved in case the caller drops the future.
    asked: Option<oneshot::Receiver<Reply>>,
}

#[async_trait]
impl Watch for RemoteWatch {
    async fn next(&mut self) -> Result<Event, ReadError> {
        loop {
            let (link, watch) = match &self.at {
                Some(at) => at,
                None => &*self.at.insert(self.shared.watch(self.seen).await?),
            };
            if self.asked.is_none() {
                self.asked = link.ask(link.fresh_id(), Question::Next { watch: *watch }).await.ok();
            }
            let reply = match &mut self.asked {
                Some(asked) => asked.await.ok(),
                None => None,
            };
            self.asked = None;
            let (seen, event) = match reply {
                Some(Reply::Changes(changes)) => (changes.revision, Event::Changes(Arc::new(changes))),
                Some(Reply::Lagged { revision }) => (revision, Event::Lagged { revision }),
                Some(Reply::NotRead(error)) => return Err(error),
                Some(reply) => return Err(self.shared.unexpected(link, &reply)),
                None => {
                    self.at = None;
                    continue;
                }
            };
            self.seen = seen;
            return Ok(event);
        }
    }
}

impl Drop for RemoteWatch {
    fn drop(&mut self) {
        if let Some((link, id)) = &self.at {
            link.notify(Question::Leave { watch: *id });
        }
    }
}
