//! The client of served metadata.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_protocol::net::ConnectError;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::link::{Link, Lost};
use super::message::{Question, Reply};
use super::{AskingConnection, MAX_IN_FLIGHT, NEVER_REACHED};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, Event, MAX_PAGE, Metadata, Page, ReadError, Revision, Versioned, Watch};
use crate::transaction::Transaction;

/// How long a [`Remote`] tries to get an answer unless it is told otherwise.
pub const PATIENCE: Duration = Duration::from_secs(5);
/// How long it waits after a dial that failed: this long at first, twice as long each time, never longer than the other.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Connects to the process that keeps the metadata, as often as asked.
#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// A new connection, its handshake done. The caller drops this when it takes too long.
    ///
    /// # Errors
    /// [`ConnectError`]; all but `Refused` may go well later.
    async fn dial(&self) -> Result<AskingConnection, ConnectError>;

    /// Where it connects to, human-readable.
    fn address(&self) -> String;
}

/// The metadata that another process keeps. See the module.
pub struct Remote {
    shared: Arc<Shared>,
}

struct Shared {
    dial: Box<dyn Dial>,
    /// Names this `Remote` to the server.
    client: Uuid,
    patience: Duration,
    dialed: Mutex<Dialed>,
    /// One for each request that may be under way.
    permits: Semaphore,
}

/// The connection in use, and how often one was made.
#[derive(Default)]
struct Dialed {
    dials: u64,
    link: Option<Arc<Link>>,
}

/// There is no connection.
struct NoLink {
    why: String,
    /// Trying again would not help.
    is_final: bool,
}

impl Remote {
    /// Asks the process that `dial` connects to. The first connection is made when something is asked. An answer may
    /// take `patience`, connecting included.
    #[must_use]
    pub fn new(dial: impl Dial, patience: Duration) -> Self {
        Self {
            shared: Arc::new(Shared {
                dial: Box::new(dial),
                client: Uuid::new_v4(),
                patience,
                dialed: Mutex::default(),
                permits: Semaphore::new(MAX_IN_FLIGHT),
            }),
        }
    }
}

impl Shared {
    fn what(&self) -> String {
        format!("the metadata kept by the process at {}", self.dial.address())
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.patience
    }

    /// The reason, with the next step.
    fn advice(&self, why: &str) -> String {
        format!(
            "{why} (tried for {} ms). See that this process runs (`flexlog sequencer` with the name of the root), and is not \
             overloaded",
            self.patience.as_millis(),
        )
    }

    fn unavailable(&self, why: &str) -> ReadError {
        ReadError::Unavailable { what: self.what(), why: self.advice(why) }
    }

    /// As [`Shared::unavailable`], where there is no connection. A refusal brings its own advice.
    fn unreachable(&self, NoLink { why, is_final }: NoLink) -> ReadError {
        if is_final { ReadError::Unavailable { what: self.what(), why } } else { self.unavailable(&why) }
    }

    /// The error for a reply that does not answer its request.
    fn unexpected(&self, link: &Link, reply: &Reply) -> ReadError {
        link.close("it answered something else than was asked");
        let why = format!("it answered something else than was asked ({reply:?}): is it of the same version?");
        ReadError::Unavailable { what: self.what(), why }
    }

    /// The connection in use, or a new one.
    async fn link(&self, deadline: Instant) -> Result<Arc<Link>, NoLink> {
        let mut backoff = MIN_BACKOFF;
        let mut last = NoLink { why: "it did not answer in time".to_owned(), is_final: false };
        loop {
            match timeout_at(deadline, self.link_once()).await {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(refused @ NoLink { is_final: true, .. })) => return Err(refused),
                Ok(Err(failed)) => last = failed,
                Err(_) => return Err(last),
            }
            if Instant::now() + backoff >= deadline {
                return Err(last);
            }
            sleep(backoff).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    async fn link_once(&self) -> Result<Arc<Link>, NoLink> {
        // Held while it dials: one connection for all callers.
        let mut dialed = self.dialed.lock().await;
        if let Some(link) = dialed.link.as_ref().filter(|link| link.is_open()) {
            return Ok(Arc::clone(link));
        }
        dialed.link = None;
        dialed.dials += 1;
        let connection = self.dial.dial().await.map_err(|error| NoLink {
            // The address and the advice are added later.
            why: match &error {
                ConnectError::Unreachable { source, .. } => source.to_string(),
                error => error.to_string(),
            },
            is_final: matches!(error, ConnectError::Refused { .. }),
        })?;
        let link = Link::begin(connection, self.client, dialed.dials, self.patience).await;
        let link = Arc::new(link.map_err(|error| NoLink { why: error.to_string(), is_final: false })?);
        dialed.link = Some(Arc::clone(&link));
        Ok(link)
    }

    async fn permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, String> {
        match timeout_at(deadline, self.permits.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            // It is never closed.
            Ok(Err(_)) | Err(_) => Err(format!("{MAX_IN_FLIGHT} requests are under way, and none was answered")),
        }
    }

    /// Asks until there is an answer: for what may be asked twice.
    async fn read(&self, question: Question) -> Result<(Arc<Link>, Reply), ReadError> {
        let deadline = self.deadline();
        let _permit = self.permit(deadline).await.map_err(|why| self.unavailable(&why))?;
        loop {
            let link = self.link(deadline).await.map_err(|failed| self.unreachable(failed))?;
            match link.call(link.fresh_id(), question.clone(), deadline).await {
                Ok(Reply::NotRead(error)) => return Err(error),
                Ok(reply) => return Ok((link, reply)),
                Err(lost) if Instant::now() >= deadline => return Err(self.unavailable(&lost.why())),
                // The link is closed, so the next turn dials.
                Err(_) => {}
            }
        }
    }

    /// Starts a watch behind `after`.
    async fn watch(&self, after: Revision) -> Result<(Arc<Link>, u64), ReadError> {
        let deadline = self.deadline();
        loop {
            let link = self.link(deadline).await.map_err(|failed| self.unreachable(failed))?;
            let id = link.fresh_id();
            match link.call(id, Question::Watch { after }, deadline).await {
                Ok(Reply::Watching) => return Ok((link, id)),
                Ok(Reply::NotRead(error)) => return Err(error),
                Ok(reply) => return Err(self.unexpected(&link, &reply)),
                Err(lost) if Instant::now() >= deadline => {
                    // It may have been started all the same.
                    link.notify(Question::Leave { watch: id });
                    return Err(self.unavailable(&lost.why()));
                }
                Err(_) => {}
            }
        }
    }
}

#[async_trait]
impl Metadata for Remote {
    fn describe(&self) -> String {
        self.shared.what()
    }

    async fn get(&self, key: &Key) -> Result<Option<Versioned>, ReadError> {
        match self.shared.read(Question::Get(key.clone())).await? {
            (_, Reply::Found(found)) => Ok(found),
            (link, other) => Err(self.shared.unexpected(&link, &other)),
        }
    }

    async fn list(&self, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
        let question = Question::List { kind, after: after.cloned(), limit: limit.min(MAX_PAGE) };
        match self.shared.read(question).await? {
            (_, Reply::Page(page)) => Ok(page),
            (link, other) => Err(self.shared.unexpected(&link, &other)),
        }
    }

    async fn commit(&self, transaction: Transaction) -> Result<Revision, CommitError> {
        transaction.check()?;
        let shared = &self.shared;
        let unavailable = |why: &str| CommitError::Unavailable { what: shared.what(), why: shared.advice(why) };
        let unknown = |why: String| CommitError::Unknown {
            what: shared.what(),
            why: format!("{why}. Read what it was to change once {} answers again", shared.dial.address()),
        };
        let deadline = shared.deadline();
        let _permit = shared.permit(deadline).await.map_err(|why| unavailable(&why))?;
        loop {
            let link = shared.link(deadline).await.map_err(|failed| shared.unreachable(failed).of_commit())?;
            match link.call(link.fresh_id(), Question::Commit(transaction.clone()), deadline).await {
                Ok(Reply::Committed(revision)) => return Ok(revision),
                Ok(Reply::NotCommitted(error)) => return Err(error),
                Ok(reply) => return Err(unknown(shared.unexpected(&link, &reply).to_string())),
                Err(Lost::NotSent(why)) if Instant::now() >= deadline => return Err(unavailable(&why)),
                Err(Lost::NotSent(_)) => {}
                Err(Lost::InDoubt(why)) => {
                    // Reads go by a connection that is made later, which begins behind this commit.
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
        // Once, on the connection in use. A process that hears it ends, and the next one at its address may have the newest copy.
        let Some(link) = self.shared.dialed.try_lock().ok().and_then(|dialed| dialed.link.clone()) else { return };
        let watch = link.fresh_id();
        if link.call(watch, Question::Watch { after: NEVER_REACHED }, self.shared.deadline()).await.is_ok() {
            link.notify(Question::Leave { watch });
        }
    }
}

/// Tells the process at the other end of a new connection that its store is not the metadata of the caller's cluster, or knows
/// less than it did. Nothing more can be asked over the connection.
pub async fn dispute(connection: AskingConnection) {
    if let Ok(link) = Link::begin(connection, Uuid::new_v4(), 1, PATIENCE).await {
        // Whatever it says.
        let _ = link.call(link.fresh_id(), Question::Watch { after: NEVER_REACHED }, Instant::now() + PATIENCE).await;
    }
}

/// A watch that is started again after a break, from where it was.
struct RemoteWatch {
    shared: Arc<Shared>,
    /// The revision told last.
    seen: Revision,
    /// The watch of the connection in use; `None` after a break.
    at: Option<(Arc<Link>, u64)>,
    /// Where the next event comes, once it was asked for. Kept when the caller stops waiting.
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
                Some(asked) => link.answer(asked).await.ok(),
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
