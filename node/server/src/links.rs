//! Links to the other processes of a cluster. A message for a replica or position goes to the process at its address,
//! over connections that are opened and reopened without involving the engine.
//!
//! This is the I/O shell of [`flexlog_protocol::link`]. It relies on running on one thread (a `LocalSet`), with
//! connections that come from the given [`Dial`] or that the server accepts and passes to [`Links::incoming`]. It
//! promises that messages to a peer arrive exactly once and in order, or else [`Event::Restarted`] or
//! [`Event::Overflowed`] reports a loss. Messages sent between a loss and the moment when the engine takes that event
//! are dropped too, so a peer never sees a message after a gap that the engine does not know about.
//!
//! Two processes have one connection in each direction. All messages that the engine sends at once go out in one write,
//! from the task that runs the engine. All messages of one read reach the engine together, and the reading task may run
//! the engine itself ([`Links::on_arrival`]). No timer is on that path.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use flexlog_net::{ConnectError, Connection, Receiver, Sender};
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::link::{Incoming, LinkFrame, Outgoing, Via, Welcomed};
use flexlog_protocol::peer::NodeMessage;
use flexlog_protocol::wire::{self};
use tokio::select;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::logging;
use crate::writer::Writer;

pub use flexlog_protocol::api::LinkStatus;
pub use flexlog_protocol::peer::Peer;

/// The delay between two connection attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// Timeout for the answer to a link's opening, and for delivering the reason of a refusal.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is abandoned if it has unacknowledged data and gets no acknowledgement for twice this time: the other
/// end may have vanished without closing it.
const STALL_INTERVAL: Duration = Duration::from_secs(3);
/// Received data is acknowledged within this time.
const ACK_DELAY: Duration = Duration::from_millis(100);
/// Bytes of messages that may be queued for the engine before reading pauses.
const MAX_INBOX_BYTES: usize = 16 << 20;

/// A connection that carries a link.
pub type LinkConnection = Connection<LinkFrame, LinkFrame>;
/// A connection attempt in progress.
pub type Dialing = Pin<Box<dyn Future<Output = Result<LinkConnection, ConnectError>>>>;
/// Connects to an address, including the handshake and a timeout.
pub type Dial = Box<dyn Fn(String) -> Dialing>;

/// Called after each failed attempt to connect, with whether the peer was ever connected.
type OnUnreachable = Box<dyn Fn(Peer, bool)>;

/// An event for the engine: a message, or a change of a link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A message for a core of this process.
    Message(NodeMessage),
    /// The peer restarted or lost the stream. Earlier messages that were not answered may not have arrived.
    Restarted(Peer),
    /// The peer's send queue overflowed. Earlier messages that were not answered may not have arrived.
    Overflowed(Peer),
    /// The peer is connected.
    Up(Peer),
    /// The connection to the peer was lost, or the first attempt failed. Attempts continue.
    Down {
        /// The peer.
        peer: Peer,
        /// The cause, for the operator.
        why: String,
    },
}

/// The address of the peer is not known; see [`Links::locate`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no address of {0} is known")]
pub struct NoAddress(pub Peer);

/// The links of one process, in both directions. They end when this is dropped.
#[derive(Debug)]
pub struct Links {
    shared: Rc<Shared>,
    tasks: RefCell<JoinSet<()>>,
}

struct Shared {
    process: Uuid,
    dial: Dial,
    /// The peers that this process hosts.
    here: RefCell<BTreeSet<Peer>>,
    addresses: RefCell<BTreeMap<Peer, String>>,
    /// Peers that were removed permanently.
    forgotten: RefCell<BTreeSet<Peer>>,
    links: RefCell<BTreeMap<Peer, Rc<Link>>>,
    incoming: RefCell<Incoming>,
    /// The close signal of each accepted connection, with or without a stream.
    accepted: RefCell<Vec<std::rc::Weak<Notify>>>,
    /// The close signal of the connection that carries each stream.
    closers: RefCell<HashMap<Via, Rc<Notify>>>,
    /// Notified when another process starts a new stream to this one.
    new_stream: Notify,
    inbox: Inbox,
    /// Called by the reading task when messages have arrived.
    arrived: RefCell<Option<Box<dyn Fn()>>>,
    unreachable: RefCell<Option<OnUnreachable>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("process", &self.process).field("here", &self.here).finish_non_exhaustive()
    }
}

/// The outgoing link to one peer.
struct Link {
    peer: Peer,
    address: RefCell<String>,
    outgoing: RefCell<Outgoing>,
    /// Messages were lost, and the engine has not taken that event yet.
    lost: Cell<bool>,
    /// The reason for the lack of a connection; `None` while connected.
    down: RefCell<Option<String>>,
    /// Writes frames while there is a connection.
    writer: Writer<LinkFrame>,
    /// Signals that the connection must be dropped, and reopened unless the peer is forgotten.
    reconnect: Notify,
    /// Ends the wait between two attempts.
    retry: Notify,
    forgotten: Cell<bool>,
}

impl Link {
    fn write(&self) {
        self.writer.write_now(|batch| self.take(batch));
    }

    fn take(&self, batch: &mut Vec<LinkFrame>) {
        self.outgoing.borrow_mut().take(batch);
    }
}

/// Events queued for the engine.
#[derive(Default)]
struct Inbox {
    /// Each event with the bytes charged for it.
    events: RefCell<VecDeque<(Event, usize)>>,
    bytes: Cell<usize>,
    filled: Notify,
    emptied: Notify,
}

impl Inbox {
    fn push(&self, event: Event, bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes);
        self.events.borrow_mut().push_back((event, bytes));
        self.filled.notify_one();
    }

    /// Queues events that arrived together, charging all their bytes to the first. The caller notifies the engine.
    fn extend(&self, events: impl Iterator<Item = Event>, mut bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes);
        self.events.borrow_mut().extend(events.map(|event| (event, std::mem::take(&mut bytes))));
    }

    fn pop(&self) -> Option<Event> {
        let (event, bytes) = self.events.borrow_mut().pop_front()?;
        let before = self.bytes.replace(self.bytes.get() - bytes);
        if before > MAX_INBOX_BYTES && before - bytes <= MAX_INBOX_BYTES {
            self.emptied.notify_waiters();
        }
        Some(event)
    }

    async fn wait_for_space(&self) {
        // Single-threaded, so nothing is removed between the check and the wait.
        while self.bytes.get() > MAX_INBOX_BYTES {
            self.emptied.notified().await;
        }
    }
}

impl Links {
    /// Creates the links of a process. `process` is a random id chosen at its start, `here` lists the peers that it
    /// hosts, `addresses` locates the others, and `dial` connects to them.
    #[must_use]
    pub fn new(
        process: Uuid,
        here: impl IntoIterator<Item = Peer>,
        addresses: impl IntoIterator<Item = (Peer, String)>,
        dial: Dial,
    ) -> Self {
        let shared = Shared {
            process,
            dial,
            here: RefCell::new(here.into_iter().collect()),
            addresses: RefCell::new(addresses.into_iter().collect()),
            forgotten: RefCell::default(),
            links: RefCell::default(),
            incoming: RefCell::new(Incoming::new(process)),
            closers: RefCell::default(),
            accepted: RefCell::default(),
            new_stream: Notify::new(),
            inbox: Inbox::default(),
            arrived: RefCell::default(),
            unreachable: RefCell::default(),
        };
        Self { shared: Rc::new(shared), tasks: RefCell::default() }
    }

    /// Sets a callback that the reading task calls when messages have arrived, so that it can take them with
    /// [`Links::next`] without a task switch. [`Links::ready`] still signals all other events.
    pub fn on_arrival(&self, arrived: impl Fn() + 'static) {
        self.shared.arrived.replace(Some(Box::new(arrived)));
    }

    /// Sets a callback for each failed attempt to connect. It also gets whether the peer was ever connected.
    pub(crate) fn on_unreachable(&self, unreachable: impl Fn(Peer, bool) + 'static) {
        self.shared.unreachable.replace(Some(Box::new(unreachable)));
    }

    /// Ends the backoff of the link to `peer`, if it has no connection.
    pub(crate) fn retry_now(&self, peer: Peer) {
        self.shared.links.borrow().get(&peer).into_iter().for_each(|link| link.retry.notify_waiters());
    }

    /// Adds `peer` to those that this process hosts, so that messages for it are accepted.
    pub fn answer_to(&self, peer: Peer) {
        self.shared.here.borrow_mut().insert(peer);
    }

    /// Sets the address of `peer`. A connection to its old address is closed; the stream resumes at the new one, or is
    /// reported lost.
    pub fn locate(&self, peer: Peer, address: impl Into<String>) {
        let address = address.into();
        self.shared.forgotten.borrow_mut().remove(&peer);
        self.shared.addresses.borrow_mut().insert(peer, address.clone());
        if let Some(link) = self.shared.links.borrow().get(&peer)
            && link.address.replace(address.clone()) != address
        {
            link.reconnect.notify_one();
        }
    }

    /// Removes `peer`: its connection is closed and not reopened, and messages for it are dropped, until it is located
    /// again.
    pub fn forget(&self, peer: Peer) {
        self.shared.addresses.borrow_mut().remove(&peer);
        self.shared.forgotten.borrow_mut().insert(peer);
        if let Some(link) = self.shared.links.borrow_mut().remove(&peer) {
            link.forgotten.set(true);
            link.reconnect.notify_one();
        }
    }

    /// Sends `messages` to `peer`, in one write if the connection accepts them. Returns at once; losses are reported as
    /// events. The first message to a peer opens the connection. Must be called inside a `LocalSet`.
    ///
    /// # Errors
    /// [`NoAddress`] if the peer's address is unknown. Nothing is sent then.
    pub fn send(&self, peer: Peer, messages: &[NodeMessage]) -> Result<(), NoAddress> {
        self.enqueue(peer, messages).map(|link| link.iter().for_each(|link| link.write()))
    }

    /// Like [`Links::send`], but the messages are written with the next ones to `peer`, or at [`Links::flush`].
    ///
    /// # Errors
    /// [`NoAddress`] if the peer's address is unknown. Nothing is sent then.
    pub fn send_later(&self, peer: Peer, messages: &[NodeMessage]) -> Result<(), NoAddress> {
        self.enqueue(peer, messages).map(drop)
    }

    /// Writes all messages queued by [`Links::send_later`].
    pub fn flush(&self) {
        self.shared.links.borrow().values().for_each(|link| link.write());
    }

    /// Appends messages to the peer's stream. Returns its link, or `None` if they were dropped.
    fn enqueue(&self, peer: Peer, messages: &[NodeMessage]) -> Result<Option<Rc<Link>>, NoAddress> {
        let known = self.shared.links.borrow().get(&peer).cloned();
        let link = match known {
            Some(link) => link,
            None if self.shared.forgotten.borrow().contains(&peer) => return Ok(None),
            None => self.link(peer)?,
        };
        if link.lost.get() {
            return Ok(None);
        }
        let sent = link.outgoing.borrow_mut().send_messages(messages);
        if sent.is_err() {
            link.outgoing.borrow_mut().restart(Uuid::new_v4());
            link.reconnect.notify_one();
            self.shared.lost(&link, Event::Overflowed(peer));
            return Ok(None);
        }
        Ok(Some(link))
    }

    /// Opens and maintains a connection to `peer`, if its address is known. Must be called inside a `LocalSet`.
    pub fn reach(&self, peer: Peer) {
        if !self.shared.links.borrow().contains_key(&peer) {
            // Without an address it cannot be reached yet.
            drop(self.link(peer));
        }
    }

    fn link(&self, peer: Peer) -> Result<Rc<Link>, NoAddress> {
        let address = self.shared.addresses.borrow().get(&peer).cloned().ok_or(NoAddress(peer))?;
        let link = Rc::new(Link {
            peer,
            address: RefCell::new(address),
            outgoing: RefCell::new(Outgoing::new(Uuid::new_v4())),
            lost: Cell::new(false),
            down: RefCell::new(Some("not connected yet".into())),
            writer: Writer::default(),
            reconnect: Notify::new(),
            retry: Notify::new(),
            forgotten: Cell::new(false),
        });
        self.shared.links.borrow_mut().insert(peer, Rc::clone(&link));
        self.spawn(Rc::clone(&self.shared).maintain(Rc::clone(&link)));
        Ok(link)
    }

    /// Receives messages from a connection accepted from another process of the cluster. Must be called inside a
    /// `LocalSet`.
    pub fn incoming(&self, connection: LinkConnection) {
        self.spawn(Rc::clone(&self.shared).receive(connection));
    }

    /// Closes all accepted connections. Their streams resume over new ones.
    pub(crate) fn close_incoming(&self) {
        self.shared.accepted.take().iter().filter_map(std::rc::Weak::upgrade).for_each(|closer| closer.notify_one());
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_local(task);
    }

    /// Waits until there is an event. Cancel safe.
    pub async fn ready(&self) {
        while self.shared.inbox.events.borrow().is_empty() {
            self.shared.inbox.filled.notified().await;
        }
    }

    /// Takes the next event. After [`Links::ready`], call it until it returns `None`. Once it has returned a loss,
    /// messages to that peer are sent again.
    pub fn next(&self) -> Option<Event> {
        let event = self.shared.inbox.pop()?;
        if let Event::Restarted(peer) | Event::Overflowed(peer) = event
            && let Some(link) = self.shared.links.borrow().get(&peer)
        {
            link.lost.set(false);
        }
        Some(event)
    }

    /// The status of every link, ordered by peer.
    #[must_use]
    pub fn status(&self) -> Vec<LinkStatus> {
        let status = |link: &Rc<Link>| LinkStatus {
            peer: link.peer,
            address: link.address.borrow().clone(),
            down: link.down.borrow().clone(),
            queued_bytes: link.outgoing.borrow().unacked_bytes() as u64,
        };
        self.shared.links.borrow().values().map(status).collect()
    }
}

impl Shared {
    /// Reports lost messages. Further losses before the engine takes the event are not reported again.
    fn lost(&self, link: &Link, event: Event) {
        if !link.lost.replace(true) {
            self.inbox.push(event, 0);
        }
    }

    /// Maintains a connection to the peer, reconnecting with backoff.
    async fn maintain(self: Rc<Self>, link: Rc<Link>) {
        let mut failures = 0;
        let mut failed = false;
        let mut was_ever_up = false;
        loop {
            let address = link.address.borrow().clone();
            let acks = Cell::new(0);
            let new_stream = self.new_stream.notified();
            let began = Instant::now();
            let (why, has_failed) = select! {
                Err(why) = self.connection(&link, address.clone(), &acks) => (why, true),
                () = link.reconnect.notified() => ("reconnecting".to_owned(), false),
            };
            link.writer.take();
            link.outgoing.borrow_mut().disconnected();
            let was_up = link.down.replace(Some(why.clone())).is_none();
            if was_up || !failed {
                logging::info!(peer = %link.peer, "no connection: {why}");
                self.inbox.push(Event::Down { peer: link.peer, why }, 0);
            }
            if link.forgotten.get() {
                return;
            }
            failed = true;
            // Appends wait for the link to a new leader, and failures at its old address say nothing about this one.
            if *link.address.borrow() != address {
                failures = 0;
                continue;
            }
            if acks.get() > 0 {
                failures = 0;
            }
            was_ever_up |= was_up;
            // An immediate attempt shows whether the peer has ended. One that keeps closing connections gets a backoff.
            if was_up && began.elapsed() >= BACKOFF.delay(failures) {
                continue;
            }
            if has_failed && !was_up {
                self.unreachable.borrow().iter().for_each(|unreachable| unreachable(link.peer, was_ever_up));
            }
            select! {
                () = link.retry.notified() => {}
                () = sleep(BACKOFF.delay(failures)) => failures += 1,
                () = link.reconnect.notified() => failures = 0,
                // The new stream may come from this peer after a restart. Retry soon, or a leader could time out a
                // member that is still in backoff.
                () = new_stream => sleep(BACKOFF.first).await,
            }
            if link.forgotten.get() {
                return;
            }
        }
    }

    /// Runs one connection until it ends, and returns the reason. Counts in `acks` the acknowledgements that made
    /// progress.
    async fn connection(&self, link: &Link, address: String, acks: &Cell<u64>) -> Result<!, String> {
        let Connection { mut sender, mut receiver, .. } = (self.dial)(address).await.map_err(to_text)?;
        let handshake = timeout(OPEN_TIMEOUT, self.handshake(link, &mut *sender, &mut *receiver)).await;
        handshake.map_err(|_| format!("{} did not answer within {} s", link.peer, OPEN_TIMEOUT.as_secs()))??;
        link.down.replace(None);
        self.inbox.push(Event::Up(link.peer), 0);
        link.writer.open(sender);
        select! {
            biased;
            error = link.writer.write(|batch| link.take(batch)) => Err(error.to_string()),
            ended = read_acks(link, &mut *receiver, acks) => ended,
            why = stall(link, acks) => Err(why),
        }
    }

    /// Performs the link handshake, which either resumes the stream or starts a new one.
    async fn handshake(
        &self,
        link: &Link,
        sender: &mut dyn Sender<LinkFrame>,
        receiver: &mut dyn Receiver<LinkFrame>,
    ) -> Result<(), String> {
        let mut frames = Vec::new();
        loop {
            let open = link.outgoing.borrow_mut().open(self.process, &link.peer.to_string());
            sender.send(&mut vec![open]).await.map_err(to_text)?;
            read_frames(link, receiver, &mut frames).await?;
            match frames.drain(..).next() {
                Some(LinkFrame::Welcome { process, next }) => {
                    let welcomed = link.outgoing.borrow_mut().welcomed(process, next);
                    if welcomed == Welcomed::Resumed {
                        return Ok(());
                    }
                    link.outgoing.borrow_mut().restart(Uuid::new_v4());
                    self.lost(link, Event::Restarted(link.peer));
                }
                Some(LinkFrame::Refused { reason }) => return Err(refused(link, &reason)),
                frame => return Err(format!("{} answered the opening of a link with {frame:?}", link.peer)),
            }
        }
    }

    /// Receives from one accepted connection until it ends.
    async fn receive(self: Rc<Self>, connection: LinkConnection) {
        let Connection { mut sender, mut receiver, peer, .. } = connection;
        let closer = Rc::new(Notify::new());
        self.accepted.borrow_mut().retain(|other| other.strong_count() > 0);
        self.accepted.borrow_mut().push(Rc::downgrade(&closer));
        let via = Cell::new(None);
        let outcome = select! {
            outcome = self.serve(&mut *sender, &mut *receiver, &via, &closer) => outcome,
            () = closer.notified() => Err("the stream continues over another connection".to_owned()),
        };
        // Deliver the messages that arrived before the end.
        self.notify_arrival();
        if let Some(via) = via.get() {
            self.incoming.borrow_mut().closed(via);
            self.closers.borrow_mut().remove(&via);
        }
        if let Err(reason) = outcome {
            // Without the port, the log shows one line for all links of a machine that fail together.
            let host = flexlog_protocol::address::host(&peer);
            logging::warn!(peer = host, "closed a link from another node: {}", reason.replace(&*peer, host));
            let goodbye = async {
                let sent = sender.send(&mut vec![LinkFrame::Refused { reason }]).await;
                if sent.is_ok() && sender.finish().await.is_ok() {
                    receiver.discard().await;
                }
            };
            // Best effort: nothing here depends on the other side receiving the reason.
            let _ = timeout(OPEN_TIMEOUT, goodbye).await;
        }
    }

    async fn serve(
        &self,
        sender: &mut dyn Sender<LinkFrame>,
        receiver: &mut dyn Receiver<LinkFrame>,
        via: &Cell<Option<Via>>,
        closer: &Rc<Notify>,
    ) -> Result<(), String> {
        let mut frames = Vec::new();
        let mut messages = Vec::new();
        let mut due = pin!(sleep(ACK_DELAY));
        let mut is_ack_pending = false;
        loop {
            let more = select! {
                more = async {
                    self.inbox.wait_for_space().await;
                    receiver.recv(&mut frames).await
                } => more.map_err(to_text)?,
                () = &mut due, if is_ack_pending => {
                    is_ack_pending = false;
                    self.ack(via.get(), sender).await?;
                    continue;
                }
            };
            if !more {
                return Ok(());
            }
            for frame in frames.drain(..) {
                match frame {
                    LinkFrame::Data(parcel) => {
                        let via = via.get().ok_or("messages arrived before the link was opened")?;
                        let whole = self.incoming.borrow_mut().data(via, parcel).map_err(to_text)?;
                        if let Some(bytes) = whole {
                            self.deliver(via, &bytes, &mut messages)?;
                        }
                    }
                    LinkFrame::Open { process, stream, to, first } => {
                        if !self.here.borrow().iter().any(|peer| peer.to_string() == to) {
                            return Err(format!("{to} is not at this address, check the addresses of the cluster"));
                        }
                        let opened = self.incoming.borrow_mut().open(process, stream, &to, first);
                        let (fresh, welcome, superseded) = opened.map_err(to_text)?;
                        if first.is_none() {
                            self.new_stream.notify_waiters();
                        }
                        if let Some(before) = via.replace(Some(fresh)) {
                            self.closers.borrow_mut().remove(&before);
                        }
                        if let Some(older) = superseded.and_then(|via| self.closers.borrow_mut().remove(&via)) {
                            older.notify_one();
                        }
                        self.closers.borrow_mut().insert(fresh, Rc::clone(closer));
                        sender.send(&mut vec![welcome]).await.map_err(to_text)?;
                    }
                    frame => return Err(format!("unexpected frame {frame:?} on an accepted link")),
                }
            }
            self.notify_arrival();
            if via.get().is_some_and(|via| self.incoming.borrow().ack_is_due(via)) {
                is_ack_pending = false;
                self.ack(via.get(), sender).await?;
            } else if !is_ack_pending {
                is_ack_pending = true;
                due.as_mut().reset(Instant::now() + ACK_DELAY);
            }
        }
    }

    fn notify_arrival(&self) {
        if !self.inbox.events.borrow().is_empty() {
            match &*self.arrived.borrow() {
                Some(arrived) => arrived(),
                None => self.inbox.filled.notify_one(),
            }
        }
    }

    async fn ack(&self, via: Option<Via>, sender: &mut dyn Sender<LinkFrame>) -> Result<(), String> {
        let Some(ack) = via.and_then(|via| self.incoming.borrow_mut().ack(via)) else { return Ok(()) };
        sender.send(&mut vec![ack]).await.map_err(to_text)
    }

    fn deliver(&self, via: Via, bytes: &bytes::Bytes, messages: &mut Vec<NodeMessage>) -> Result<(), String> {
        if let Err(error) = wire::decode_runs(bytes, messages) {
            // The sender would resend it forever. Forgetting the stream makes the sender report a loss instead.
            self.incoming.borrow_mut().forget(via);
            return Err(error.to_string());
        }
        self.inbox.extend(messages.drain(..).map(Event::Message), bytes.len());
        Ok(())
    }
}

fn to_text(error: impl fmt::Display) -> String {
    error.to_string()
}

fn refused(link: &Link, reason: &str) -> String {
    format!("{} refuses: {reason}", link.peer)
}

/// Processes acknowledgements until the connection ends.
async fn read_acks(link: &Link, receiver: &mut dyn Receiver<LinkFrame>, acks: &Cell<u64>) -> Result<!, String> {
    let mut frames = Vec::new();
    loop {
        read_frames(link, receiver, &mut frames).await?;
        for frame in frames.drain(..) {
            let has_advanced = match frame {
                LinkFrame::Ack { upto } => link.outgoing.borrow_mut().acked(upto),
                LinkFrame::Refused { reason } => return Err(refused(link, &reason)),
                frame => return Err(format!("{} sent the unexpected frame {frame:?} on an outgoing link", link.peer)),
            };
            acks.set(acks.get() + u64::from(has_advanced.map_err(|error| format!("{}: {error}", link.peer))?));
        }
    }
}

async fn read_frames(link: &Link, from: &mut dyn Receiver<LinkFrame>, into: &mut Vec<LinkFrame>) -> Result<(), String> {
    let is_open = from.recv(into).await.map_err(to_text)?;
    if is_open { Ok(()) } else { Err(format!("{} closed the connection", link.peer)) }
}

/// Completes when the other side has acknowledged nothing for twice [`STALL_INTERVAL`].
async fn stall(link: &Link, acks: &Cell<u64>) -> String {
    let mut silent = 0;
    loop {
        let before = acks.get();
        sleep(STALL_INTERVAL).await;
        silent = if acks.get() == before && link.outgoing.borrow().awaits_ack() { silent + 1 } else { 0 };
        if silent == 2 {
            return format!("{} has not acknowledged anything for {} s", link.peer, 2 * STALL_INTERVAL.as_secs());
        }
    }
}
