//! A caller stands for all requests with one token, or without any. They share its clients of the log.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flexlog_client::{Client, Log};
use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;
use flexlog_service::clients::{Clients, TokenKey};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::idempotency::Keys;
use crate::names::{Names, SHARED_NAMES};
use crate::problem::{Code, Problem};
use crate::share::{Pool, Share};
use crate::{Limits, Node};

/// The number of cached callers. Each has two clients of the log, and more for many followers.
const MAX_CALLERS: usize = 128;
/// The most requests in progress other than followers, which bounds the memory of small bodies and appends.
pub(crate) const MAX_REQUESTS: usize = 1024;
/// The followers of one client. With the streamed scans, they stay within a connection's subscriptions.
const FOLLOWERS_PER_CLIENT: usize = MAX_SUBSCRIPTIONS_PER_CONNECTION - MAX_STREAMED_SCANS - 2;
/// A caller's concurrent reads of many records or colors.
const MAX_SCANS: usize = 16;
/// Those of them that may subscribe.
const MAX_STREAMED_SCANS: usize = 4;
/// Followers of all callers that open at once. Each may read a few large records before it has reserved memory.
const MAX_OPENINGS: usize = 32;
/// An opening that takes longer stops counting, so that an unreachable shard does not block other followers.
const OPENING_TERM: Duration = Duration::from_secs(1);
/// An append of up to this size never waits for larger ones.
const SMALL_APPEND_BYTES: usize = 32 << 10;
/// A caller's bytes of larger appends in flight. Together with all small ones, this stays below the 32 MiB at which the
/// client applies backpressure without ordering.
const LARGE_APPENDS_BYTES: usize = 12 << 20;
/// A caller's concurrent atomic appends with keys. Each waits for those before it, and readers abort a slow one.
const MAX_KEYED_ATOMIC_APPENDS: usize = 8;
/// How long a request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The owner of a set of [`Shares`].
#[derive(PartialEq, Eq, Hash)]
enum Tenant {
    Principal(String),
    /// For a node without principals.
    Token(TokenKey),
}

/// One principal's part of the port's resources.
pub(crate) struct Shares {
    /// Requests in progress. Their connections cannot be evicted, so one principal must not hold them all.
    pub(crate) requests: Share,
    pub(crate) followers: Share,
    pub(crate) follower_bytes: Share,
    pub(crate) large_windows: Share,
    pub(crate) bodies: Share,
    pub(crate) answers: Share,
    names: Share,
}

pub(crate) struct Callers {
    node: Arc<dyn Node>,
    known: Cache<TokenKey, Arc<Caller>>,
    /// These outlive the eviction of a caller, which therefore cannot get a second share.
    shares: Mutex<HashMap<Tenant, Arc<Shares>>>,
    openings: Arc<Semaphore>,
    requests: Pool,
    followers: Pool,
    follower_bytes: Pool,
    large_windows: Pool,
    bodies: Pool,
    answers: Pool,
    names: Pool,
}

impl Callers {
    pub(crate) fn new(node: Arc<dyn Node>, limits: &Limits) -> Self {
        Self {
            node,
            known: Cache::new(MAX_CALLERS),
            shares: Mutex::default(),
            openings: Arc::new(Semaphore::new(MAX_OPENINGS)),
            requests: Pool::new("requests", limits.connections.min(MAX_REQUESTS)),
            followers: Pool::new("followers", limits.followers),
            follower_bytes: Pool::new("bytes of followers' backlogs", limits.buffered_bytes / 2),
            large_windows: Pool::new("bytes of followers' windows", limits.buffered_bytes / 8),
            bodies: Pool::new("bytes of large bodies", limits.buffered_bytes),
            answers: Pool::new("bytes of large answers", limits.buffered_bytes),
            names: Pool::new("cached names", SHARED_NAMES),
        }
    }

    /// Finds or connects the caller. A token that the node refuses is not cached.
    pub(crate) async fn get(&self, token: Option<&str>) -> Result<Arc<Caller>, Problem> {
        let new = async {
            let client = self.node.connect(token).await?;
            let shares = self.shares_of(token);
            Ok(Arc::new(Caller {
                reader: Arc::new(Logs::new(client, &shares)),
                clients: Clients::new(FOLLOWERS_PER_CLIENT),
                waiting_followers: AtomicUsize::new(0),
                node: Arc::clone(&self.node),
                token: token.map(str::to_owned),
                is_used: AtomicBool::new(true),
                keys: Keys::default(),
                announcing: tokio::sync::Mutex::default(),
                shares,
                openings: Arc::clone(&self.openings),
                scans: Semaphore::new(MAX_SCANS),
                streamed_scans: Semaphore::new(MAX_STREAMED_SCANS),
                large_appends: Semaphore::new(LARGE_APPENDS_BYTES),
                keyed_atomic_appends: Semaphore::new(MAX_KEYED_ATOMIC_APPENDS),
            }))
        };
        let caller =
            tokio::time::timeout(QUEUE_TIMEOUT, self.known.get_or_insert_async(&TokenKey::new(token), new)).await;
        let caller = caller.map_err(|_| Problem::unavailable("the port has no connection to its node"))?;
        caller.inspect(|caller| caller.is_used.store(true, Ordering::Relaxed))
    }

    fn shares_of(&self, token: Option<&str>) -> Arc<Shares> {
        let tenant = self.node.principal(token).map_or_else(|| Tenant::Token(TokenKey::new(token)), Tenant::Principal);
        let new = || {
            Arc::new(Shares {
                requests: self.requests.share(),
                followers: self.followers.share(),
                follower_bytes: self.follower_bytes.share(),
                large_windows: self.large_windows.share(),
                bodies: self.bodies.share(),
                answers: self.answers.share(),
                names: self.names.share(),
            })
        };
        let mut all = self.shares.lock();
        // A response may still be in memory after its caller is gone.
        all.retain(|_, shares| Arc::strong_count(shares) > 1 || shares.answers.is_in_use());
        Arc::clone(all.entry(tenant).or_insert_with(new))
    }

    /// Disconnects callers that have been idle since the last call, because a principal's connections are limited.
    pub(crate) fn close_unused(&self) {
        self.known.retain(|_, caller| {
            caller.clients.close_unused(|_| {});
            let is_busy = Arc::strong_count(caller) > 1;
            let stays = caller.is_used.swap(is_busy, Ordering::Relaxed) || is_busy;
            if let Some(writer) = caller.clients.connected_writer().filter(|_| !stays) {
                tokio::spawn(writer.client.clone().close());
            }
            stays
        });
    }

    /// Evicts a caller, so that its next request reconnects.
    pub(crate) fn forget(&self, caller: &Caller) {
        self.known.remove(&TokenKey::new(caller.token.as_deref()));
    }

    /// Closes the sessions of all callers.
    pub(crate) async fn close(&self) {
        let writers =
            self.known.drain().filter_map(|(_, caller)| Some(caller.clients.connected_writer()?.client.clone()));
        futures::future::join_all(writers.map(Client::close)).await;
    }
}

pub(crate) struct Caller {
    /// The client for everything except appends.
    pub(crate) reader: Arc<Logs>,
    /// The writer, and the clients of the followers that `reader` has no space for.
    clients: Clients<Logs>,
    /// The followers whose colors do not exist yet.
    pub(crate) waiting_followers: AtomicUsize,
    pub(crate) node: Arc<dyn Node>,
    pub(crate) token: Option<String>,
    is_used: AtomicBool,
    pub(crate) keys: Keys,
    /// Held while the parts of an atomic append are announced.
    pub(crate) announcing: tokio::sync::Mutex<()>,
    pub(crate) shares: Arc<Shares>,
    /// Shared by all callers.
    openings: Arc<Semaphore>,
    scans: Semaphore,
    pub(crate) streamed_scans: Semaphore,
    large_appends: Semaphore,
    keyed_atomic_appends: Semaphore,
}

impl Caller {
    pub(crate) async fn writer(&self) -> Result<&Logs, Problem> {
        self.clients.writer(self.connect()).await
    }

    async fn connect(&self) -> Result<Logs, Problem> {
        Ok(Logs::new(self.node.connect(self.token.as_deref()).await?, &self.shares))
    }

    /// A client with space for one more follower, which must keep it while it runs.
    pub(crate) async fn reader_for_follower(&self) -> Result<Arc<Logs>, Problem> {
        if Arc::strong_count(&self.reader) <= FOLLOWERS_PER_CLIENT {
            return Ok(Arc::clone(&self.reader));
        }
        self.clients.reader(self.connect()).await
    }

    pub(crate) fn admits_append(&self, color: &str) -> Result<(), Problem> {
        self.node.admits_append(self.token.as_deref(), color)
    }

    pub(crate) async fn status(&self) -> Result<serde_json::Value, Problem> {
        let _turn = self.turn_to_scan().await?;
        self.node.status(&self.reader.client, self.token.as_deref()).await
    }

    pub(crate) async fn turn_to_scan(&self) -> Result<SemaphorePermit<'_>, Problem> {
        turn(&self.scans, 1, "reads").await
    }

    /// Runs the opening of a follower when its turn comes.
    pub(crate) async fn open_in_turn<T>(&self, open: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        let _scan = self.turn_to_scan().await?;
        let permit = self.openings.acquire().await;
        let mut open = std::pin::pin!(open);
        if let Ok(opened) = tokio::time::timeout(OPENING_TERM, &mut open).await {
            return opened;
        }
        drop(permit);
        open.await
    }

    pub(crate) async fn turn_to_check_atomic_key(&self) -> Result<SemaphorePermit<'_>, Problem> {
        turn(&self.keyed_atomic_appends, 1, "atomic appends with keys").await
    }

    pub(crate) async fn turn_to_append(&self, bytes: usize) -> Result<Option<SemaphorePermit<'_>>, Problem> {
        if bytes <= SMALL_APPEND_BYTES {
            return Ok(None);
        }
        turn(&self.large_appends, bytes.min(LARGE_APPENDS_BYTES) as u32, "large appends").await.map(Some)
    }
}

/// Waits for permits, in arrival order.
async fn turn<'a>(queue: &'a Semaphore, amount: u32, what: &str) -> Result<SemaphorePermit<'a>, Problem> {
    let permit = tokio::time::timeout(QUEUE_TIMEOUT, queue.acquire_many(amount)).await.ok().and_then(Result::ok);
    let seconds = QUEUE_TIMEOUT.as_secs();
    permit.ok_or_else(|| {
        Problem::unavailable(format!("timed out after {seconds} s waiting for other {what} of the same caller"))
    })
}

/// What to do if a color does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Create,
    Fail,
}

/// A client, and the colors that it has looked up.
pub(crate) struct Logs {
    pub(crate) client: Client,
    known: Names<Log>,
}

impl Logs {
    fn new(client: Client, shares: &Shares) -> Self {
        Self { client, known: Names::new(shares.names.clone(), Instant::now()) }
    }

    /// Runs `act` on a color. If the cached color was deleted, looks the name up and retries, since it may have been
    /// recreated.
    pub(crate) async fn with<T, F>(&self, name: &str, missing: Missing, act: impl Fn(Log) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        if let Some(log) = self.known.get(name) {
            match act(log).await {
                Err(problem) if problem.is(Code::NO_SUCH_COLOR) => self.known.remove(name),
                done => return done,
            }
        }
        let found = match missing {
            Missing::Create => self.client.color(name).await,
            Missing::Fail => self.client.existing_color(name).await,
        };
        let log = found.map_err(|error| {
            // The color may have been created, but the request itself had no effect.
            let mut problem = Problem::from(error);
            problem.is_outcome_unknown = false;
            problem
        })?;
        // A request uses one log, and concurrent requests have no order.
        self.client.forget_name(log.name());
        self.known.insert(name, log.clone(), Instant::now());
        act(log).await
    }
}
