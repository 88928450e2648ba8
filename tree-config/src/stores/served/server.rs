//! The metadata server.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use flexlog_net::{Connection, NetError, Receiver};
use flexlog_protocol::ClusterId;
use parking_lot::Mutex;
use tokio::sync::{RwLock, Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use uuid::Uuid;

use super::message::{MetadataAnswer, MetadataRequest, Question, Reply};
use super::{MAX_IN_FLIGHT, MAX_WATCHES, NEVER_REACHED, PAGE_BYTES, ServingConnection};
use crate::key::{Key, Kind};
use crate::metadata::{CommitError, Event, MAX_PAGE, Metadata, Page, ReadError, Watch};

/// Why serving a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The connection broke, or a message could not be decoded.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The client violated the protocol.
    #[error("{peer} {what}: check that it runs the same version")]
    Protocol {
        /// The client's address.
        peer: String,
        /// The violation.
        what: &'static str,
    },
    /// A newer connection from the same client has replaced this one.
    #[error("{peer} has reconnected, which replaces this connection")]
    Replaced {
        /// The client's address.
        peer: String,
    },
}

/// A client's report that it has seen newer data than the store holds. See [`Metadata::dispute`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dispute {
    /// The client's address.
    pub peer: String,
    /// Whether the client claims to belong to the store's cluster.
    pub is_ours: bool,
}

/// The dial number of a client's newest connection. Commits hold the read lock, so a new connection waits for them.
type DialFence = Arc<RwLock<u64>>;

/// Serves a store to other processes.
pub struct Server {
    metadata: Arc<dyn Metadata>,
    /// The fences of the clients that have a connection or a commit in flight.
    fences: Mutex<BTreeMap<Uuid, Weak<RwLock<u64>>>>,
    dispute: watch::Sender<Option<Dispute>>,
}

impl Server {
    /// Creates a server for `metadata`. Use one server for all connections, so that it can fence a client's older
    /// connections.
    #[must_use]
    pub fn new(metadata: Arc<dyn Metadata>) -> Self {
        Self { metadata, fences: Mutex::default(), dispute: watch::Sender::new(None) }
    }

    /// Subscribes to the most recent report that the store has lost data.
    #[must_use]
    pub fn disputes(&self) -> watch::Receiver<Option<Dispute>> {
        self.dispute.subscribe()
    }

    /// Serves one connection until the client closes it. May run on any thread of a tokio runtime.
    ///
    /// In-flight commits run to completion even if this future returns or is dropped.
    ///
    /// # Errors
    /// Any [`ServeError`]. Other connections are unaffected.
    pub async fn serve(&self, connection: ServingConnection) -> Result<(), ServeError> {
        self.serve_from(connection, Vec::new()).await
    }

    /// As [`Server::serve`], for a connection from which the `first` requests were received already.
    pub(crate) async fn serve_from(
        &self,
        connection: ServingConnection,
        first: Vec<MetadataRequest>,
    ) -> Result<(), ServeError> {
        let Connection { mut sender, mut receiver, peer, hello } = connection;
        let (answers, mut outbox) = mpsc::channel(MAX_IN_FLIGHT);
        let write = async {
            let mut batch = Vec::new();
            while outbox.recv_many(&mut batch, MAX_IN_FLIGHT).await > 0 {
                sender.send(&mut batch).await?;
            }
            sender.finish().await
        };
        let served = ServedConnection {
            server: self,
            peer,
            is_ours: hello.cluster != ClusterId::default(),
            fence: None,
            answers,
            permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            tasks: JoinSet::new(),
            watches: HashMap::new(),
        };
        tokio::select! {
            heard = served.run(&mut *receiver, first) => heard,
            written = write => Ok(written?),
        }
    }

    fn fence(&self, client: Uuid) -> DialFence {
        let mut fences = self.fences.lock();
        if let Some(fence) = fences.get(&client).and_then(Weak::upgrade) {
            return fence;
        }
        fences.retain(|_, fence| fence.strong_count() > 0);
        let fence = DialFence::default();
        fences.insert(client, Arc::downgrade(&fence));
        fence
    }
}

/// The state of one connection.
struct ServedConnection<'a> {
    server: &'a Server,
    peer: String,
    /// Whether the client named the cluster in its handshake.
    is_ours: bool,
    /// The client's fence and this connection's dial number; `None` before `Begin`.
    fence: Option<(DialFence, u64)>,
    answers: mpsc::Sender<MetadataAnswer>,
    /// Limits the number of in-flight requests.
    permits: Arc<Semaphore>,
    /// Read and watch tasks, aborted when the connection ends.
    tasks: JoinSet<()>,
    watches: HashMap<u64, Watching>,
}

/// A watch task, and the channel that requests its next event.
struct Watching {
    wanted: mpsc::Sender<u64>,
    task: AbortHandle,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ServedConnection<'_> {
    async fn run(
        mut self,
        receiver: &mut dyn Receiver<MetadataRequest>,
        mut batch: Vec<MetadataRequest>,
    ) -> Result<(), ServeError> {
        while !batch.is_empty() || receiver.recv(&mut batch).await? {
            for MetadataRequest { id, question } in batch.drain(..) {
                self.handle(id, question).await?;
            }
            while self.tasks.try_join_next().is_some() {}
        }
        Ok(())
    }

    fn violation<T>(&self, what: &'static str) -> Result<T, ServeError> {
        Err(ServeError::Protocol { peer: self.peer.clone(), what })
    }

    async fn answer(&self, id: u64, reply: Reply) {
        // Fails only if the writer has exited, which also ends the connection.
        let _ = self.answers.send(MetadataAnswer { id, reply }).await;
    }

    async fn handle(&mut self, id: u64, question: Question) -> Result<(), ServeError> {
        let Some((fence, dial)) = &self.fence else {
            return match question {
                Question::Begin { client, dial } => self.begin(id, client, dial).await,
                _ => self.violation("sent a request before identifying itself"),
            };
        };
        match question {
            Question::Begin { .. } => return self.violation("identifies itself twice"),
            Question::Raft(_) => return self.violation("sends a Raft call on a client connection"),
            Question::Ping => self.answer(id, Reply::Pong).await,
            Question::Commit(transaction) => {
                let (fence, dial) = (Arc::clone(fence), *dial);
                let metadata = Arc::clone(&self.server.metadata);
                let Some(permit) = self.permit().await else { return Ok(()) };
                let current = fence.read_owned().await;
                if *current != dial {
                    return Err(ServeError::Replaced { peer: self.peer.clone() });
                }
                let answers = self.answers.clone();
                // Not in `tasks`: a commit must run to completion, so that the next connection can wait for its
                // outcome.
                tokio::spawn(async move {
                    let reply = match metadata.commit(transaction).await {
                        Ok(revision) => Reply::Committed(revision),
                        // The client validates before sending, so it must be running another version.
                        Err(CommitError::Invalid(rule)) => Reply::NotCommitted(CommitError::Refused {
                            what: metadata.describe(),
                            why: format!("{rule}. Do both processes run the same version of the program?"),
                        }),
                        Err(error) => Reply::NotCommitted(error),
                    };
                    drop((current, metadata));
                    let _ = answers.send(MetadataAnswer { id, reply }).await;
                    drop(permit);
                });
            }
            Question::Get(_) | Question::List { .. } => {
                let Some(permit) = self.permit().await else { return Ok(()) };
                let (metadata, answers) = (Arc::clone(&self.server.metadata), self.answers.clone());
                self.tasks.spawn(async move {
                    let reply = read(&*metadata, question).await.unwrap_or_else(Reply::NotRead);
                    drop(metadata);
                    let _ = answers.send(MetadataAnswer { id, reply }).await;
                    drop(permit);
                });
            }
            Question::Watch { after } => {
                if after == NEVER_REACHED {
                    let dispute = Dispute { peer: self.peer.clone(), is_ours: self.is_ours };
                    self.server.dispute.send_replace(Some(dispute));
                }
                if self.watches.contains_key(&id) {
                    return self.violation("starts two watches with the same id");
                }
                let reply = if self.watches.len() >= MAX_WATCHES {
                    let what = format!("a connection to {}", self.server.metadata.describe());
                    Reply::NotRead(ReadError::TooManyWatchers { what, limit: MAX_WATCHES })
                } else {
                    match self.server.metadata.watch(after).await {
                        Ok(watch) => {
                            let (wanted, wants) = mpsc::channel(1);
                            let task = self.tasks.spawn(send_events(watch, wants, self.answers.clone()));
                            self.watches.insert(id, Watching { wanted, task });
                            Reply::Watching
                        }
                        Err(error) => Reply::NotRead(error),
                    }
                };
                self.answer(id, reply).await;
            }
            Question::Next { watch } => match self.watches.get(&watch) {
                None => return self.violation("polls a watch that does not exist"),
                Some(watching) => match watching.wanted.try_send(id) {
                    Ok(()) => {}
                    Err(mpsc::error::TrySendError::Full(_)) => {
                        return self.violation("polls a watch that it is already polling");
                    }
                    Err(mpsc::error::TrySendError::Closed(_)) => {
                        let what = self.server.metadata.describe();
                        let why = "the watch has ended: start another".to_owned();
                        self.answer(id, Reply::NotRead(ReadError::Unavailable { what, why })).await;
                    }
                },
            },
            Question::Leave { watch } => drop(self.watches.remove(&watch)),
        }
        Ok(())
    }

    async fn begin(&mut self, id: u64, client: Uuid, dial: u64) -> Result<(), ServeError> {
        let fence = self.server.fence(client);
        {
            // The write lock waits for in-flight commits. The new dial number then fences those that have not started.
            let mut current = fence.write().await;
            if dial <= *current {
                return Err(ServeError::Replaced { peer: self.peer.clone() });
            }
            *current = dial;
        }
        self.fence = Some((fence, dial));
        self.answer(id, Reply::Begun).await;
        Ok(())
    }

    /// Waits for a permit for one in-flight request.
    async fn permit(&self) -> Option<tokio::sync::OwnedSemaphorePermit> {
        // Cannot fail: the semaphore is never closed.
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }
}

async fn read(metadata: &dyn Metadata, question: Question) -> Result<Reply, ReadError> {
    match question {
        Question::Get(key) => metadata.get(&key).await.map(Reply::Found),
        Question::List { kind, after, limit } => page(metadata, kind, after.as_ref(), limit).await.map(Reply::Page),
        _ => Ok(Reply::Pong),
    }
}

/// Reads a page and truncates it to the size limit. Any prefix of a page is a valid page.
async fn page(metadata: &dyn Metadata, kind: Kind, after: Option<&Key>, limit: usize) -> Result<Page, ReadError> {
    let mut page = metadata.list(kind, after, limit.min(MAX_PAGE)).await?;
    let mut bytes = 0;
    let fits = page.entries.iter().take_while(|entry| {
        bytes += serde_json::to_vec(entry).map_or(PAGE_BYTES, |json| json.len());
        bytes <= PAGE_BYTES
    });
    // Keep at least one entry, whatever its size, because an empty page ends the listing.
    let fits = fits.count().max(1);
    page.entries.truncate(fits);
    Ok(page)
}

/// Sends the next event whenever the client asks for it.
async fn send_events(mut watch: Box<dyn Watch>, mut wants: mpsc::Receiver<u64>, answers: mpsc::Sender<MetadataAnswer>) {
    while let Some(id) = wants.recv().await {
        let event = watch.next().await;
        let over = event.is_err();
        let reply = match event {
            Ok(Event::Changes(changes)) => Reply::Changes(Arc::unwrap_or_clone(changes)),
            Ok(Event::Lagged { revision }) => Reply::Lagged { revision },
            Err(error) => Reply::NotRead(error),
        };
        if answers.send(MetadataAnswer { id, reply }).await.is_err() || over {
            return;
        }
    }
}
