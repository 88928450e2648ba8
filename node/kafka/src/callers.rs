//! A caller stands for all connections with one token, or without any. They share its clients of the log.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use flexlog_client::{Client, Log};
use flexlog_net::open_files;
use flexlog_service::clients::{Clients, TokenKey};
use flexlog_service::share::{Pool, Reservation, Share};
use tokio::sync::Mutex;

use crate::Node;
use crate::error::{Error, Result};
use crate::partition::Partition;

/// The most subscriptions that readers keep between requests. One principal gets half of this and of each limit below.
const MAX_READERS: usize = 8192;
/// The most subscriptions for single requests, which all other readers take in turn.
const MAX_TURNS: usize = 1024;
/// The memory for each of: large requests, decoded batches, large responses, and large windows of readers.
const BUFFERED_BYTES: usize = 256 << 20;
/// The memory for the members of groups.
const MEMBER_BYTES: usize = 128 << 20;
/// Below the log's limit of subscriptions on a connection.
const READERS_PER_CLIENT: usize = 200;

/// One principal's part of the gateway's resources.
pub(crate) struct Shares {
    pub connections: Share,
    pub readers: Share,
    pub turns: Share,
    pub requests: Share,
    pub batches: Share,
    pub responses: Share,
    pub windows: Share,
    pub members: Share,
}

pub(crate) struct Callers {
    node: Arc<dyn Node>,
    known: RefCell<HashMap<TokenKey, Rc<Caller>>>,
    /// By the principal's name, which is empty while rights are off.
    shares: RefCell<HashMap<String, Rc<Shares>>>,
    pools: [Pool; 8],
}

impl Callers {
    pub fn new(node: Arc<dyn Node>) -> Self {
        let pools = [
            // The port's share of the open files. A small one is not halved again for each principal.
            Pool::new("Kafka connections", (open_files::slots() / 2).max(2048)),
            Pool::new("partitions being fetched", MAX_READERS),
            Pool::new("partitions being fetched in turn", MAX_TURNS),
            Pool::new("bytes of requests", BUFFERED_BYTES),
            Pool::new("bytes of batches", BUFFERED_BYTES),
            Pool::new("bytes of responses", BUFFERED_BYTES),
            Pool::new("bytes of read-ahead", BUFFERED_BYTES),
            Pool::new("bytes of group members", MEMBER_BYTES),
        ];
        Self { node, known: RefCell::default(), shares: RefCell::default(), pools }
    }

    /// The caller with this token. While rights are off, all tokens count as none.
    pub fn get(&self, token: Option<&str>) -> Rc<Caller> {
        let principal = self.node.principal(token);
        let token = token.filter(|_| principal.is_some());
        let new_shares = || {
            let [connections, readers, turns, requests, batches, responses, windows, members] =
                self.pools.each_ref().map(Pool::share);
            Rc::new(Shares { connections, readers, turns, requests, batches, responses, windows, members })
        };
        let new = || {
            let name = principal.as_ref().map_or("", |principal| principal.name()).to_owned();
            Rc::new(Caller {
                node: Arc::clone(&self.node),
                token: token.map(str::to_owned),
                shares: Rc::clone(self.shares.borrow_mut().entry(name).or_insert_with(new_shares)),
                admitting: Mutex::default(),
                clients: Clients::new(READERS_PER_CLIENT),
            })
        };
        Rc::clone(self.known.borrow_mut().entry(TokenKey::new(token)).or_insert_with(new))
    }

    /// Disconnects the callers that have no connection, because a principal's connections to the log are limited.
    pub fn close_unused(&self) {
        let mut known = self.known.borrow_mut();
        known.retain(|_, caller| Rc::strong_count(caller) > 1);
        for caller in known.values() {
            caller.clients.close_unused(|logs| logs.known.borrow_mut().retain(|_, (it, _)| it.strong_count() > 0));
        }
        self.shares.borrow_mut().retain(|_, shares| Rc::strong_count(shares) > 1 || shares.members.is_in_use());
    }

    /// Waits for the appends in flight, and closes their sessions.
    pub async fn close(&self) {
        let known = self.known.take();
        let writers =
            known.values().filter_map(|caller| Some(caller.clients.connected_writer()?.client.clone().close()));
        futures::future::join_all(writers).await;
    }
}

/// A partition as one client of a caller sees it.
pub(crate) struct Appender {
    pub log: Log,
    /// Held while a batch is submitted, so that batches are stored in the order of their arrival.
    pub turn: Mutex<()>,
}

/// An entry lasts as long as its partition is cached.
type Known = (Weak<Partition>, Rc<Appender>);

/// A client, and the partitions that it has looked up.
struct Logs {
    client: Client,
    known: RefCell<HashMap<u64, Known>>,
}

impl Logs {
    async fn open(&self, partition: &Rc<Partition>) -> Result<Rc<Appender>> {
        if let Some((_, appender)) = self.known.borrow().get(&partition.serial) {
            return Ok(Rc::clone(appender));
        }
        let log = partition.observe(self.client.existing_color(partition.log.name()).await)?.verbatim();
        if log.color() != partition.log.color() {
            // This fails if the name has passed to a new color, and not if the color has only moved.
            partition.observe(partition.log.labels().await)?;
        }
        let new = (Rc::downgrade(partition), Rc::new(Appender { log, turn: Mutex::default() }));
        Ok(Rc::clone(&self.known.borrow_mut().entry(partition.serial).or_insert(new).1))
    }
}

/// The place of one subscription at a client.
pub(crate) struct ReaderSlot {
    _client: Arc<Logs>,
    _reserved: Reservation,
}

pub(crate) struct Caller {
    node: Arc<dyn Node>,
    token: Option<String>,
    pub shares: Rc<Shares>,
    /// Held while a produce request passes its rate limits.
    pub admitting: Mutex<()>,
    /// The writer serves everything but subscriptions.
    clients: Clients<Logs>,
}

impl Caller {
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub fn is_rate_limited(&self, color: &str) -> bool {
        self.node.is_rate_limited(self.token.as_deref(), color)
    }

    async fn connect(&self) -> Result<Logs> {
        let client = self.node.connect(self.token.as_deref()).await.map_err(Error::unavailable)?;
        Ok(Logs { client, known: RefCell::default() })
    }

    async fn writer(&self) -> Result<&Logs> {
        self.clients.writer(self.connect()).await
    }

    pub async fn client(&self) -> Result<&Client> {
        Ok(&self.writer().await?.client)
    }

    pub async fn appender(&self, partition: &Rc<Partition>) -> Result<Rc<Appender>> {
        self.writer().await?.open(partition).await
    }

    /// The partition's log at a client that has room for one more subscription.
    pub async fn reader(&self, partition: &Rc<Partition>, reserved: Reservation) -> Result<(Log, ReaderSlot)> {
        let client = self.clients.reader(self.connect()).await?;
        Ok((client.open(partition).await?.log.clone(), ReaderSlot { _client: client, _reserved: reserved }))
    }
}
