//! Accepts connections, and runs one task per client that reads its requests and writes its backlog of answers.
//!
//! While half of [`MAX_OUTBOUND_BYTES`](flexlog_protocol::limits::MAX_OUTBOUND_BYTES) is queued for a client, neither
//! its requests nor records for it are read. Nor are its requests read while more than its share of appends waits for
//! the stores. A slow client and a heavy writer therefore slow only themselves.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_engine::OWN;
use flexlog_net::open_files::Reserved;
use flexlog_net::{self as net, Accepted, NodeClaim, NodeConnection, Shown, in_process};
use flexlog_protocol::ShardId;
use flexlog_protocol::api::{Answer, Hello, Request, Role};
use flexlog_replica::ConnId;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::access::Origin;
use super::fence::known_revision;
use super::outbox::{KEPT_MESSAGES, Outbox};
use super::relay::Relays;
use super::requests::Client;
use crate::access::caller::Credential;
use crate::admission::{self, Ticket};
use crate::engine::Engine;
use crate::logging;
use crate::server::Server;
use crate::server::cluster::handover::Handoff;
use crate::server::cluster::siblings::Siblings;
use crate::server::mode::Mode;
use crate::server::reports::throttle::Throttle;
use crate::transport::{Incoming, Listener};

/// Timeout for a handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a connection's first request before it stays on the accepting thread. A client binds at once or
/// not at all.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a silent connection keeps the capacity of a burst of requests.
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// The open files of a server's thread, and of each of its stores.
const THREAD_FILES: usize = 8;
const STORE_FILES: usize = 24;

/// The connected clients.
pub(crate) struct Connections {
    next: Cell<u64>,
    clients: RefCell<FxHashMap<ConnId, Rc<Client>>>,
    /// Those that have sent only heartbeats.
    standbys: RefCell<FxHashSet<ConnId>>,
    /// Those whose rights must be checked even if the policy stays the same.
    unreviewed: RefCell<FxHashSet<ConnId>>,
    refusals: Throttle,
    endings: Throttle,
    _files: Reserved,
}

impl Connections {
    /// For a server with this number of stores.
    pub(crate) fn new(stores: usize) -> Self {
        Self {
            next: Cell::default(),
            clients: RefCell::default(),
            standbys: RefCell::default(),
            unreviewed: RefCell::default(),
            refusals: Throttle::default(),
            endings: Throttle::default(),
            _files: Reserved::new(THREAD_FILES + stores * STORE_FILES),
        }
    }

    fn add(&self, origin: Origin) -> Rc<Client> {
        let conn = ConnId(self.next.replace(self.next.get() + 1));
        let client = Rc::new(Client::new(conn, origin));
        self.clients.borrow_mut().insert(conn, Rc::clone(&client));
        self.review_later(conn);
        client
    }

    fn remove(&self, conn: ConnId) {
        self.clients.borrow_mut().remove(&conn);
        self.standbys.borrow_mut().remove(&conn);
    }

    /// Records whether the client's requests so far are those of a standby.
    fn classify(&self, client: &Client) {
        let mut standbys = self.standbys.borrow_mut();
        if client.is_standby() {
            standbys.insert(client.conn);
        } else {
            standbys.remove(&client.conn);
        }
    }

    pub(crate) fn review_later(&self, conn: ConnId) {
        self.unreviewed.borrow_mut().insert(conn);
    }

    pub(crate) fn take_unreviewed(&self) -> Vec<Rc<Client>> {
        let clients = self.clients.borrow();
        self.unreviewed.take().iter().filter_map(|conn| clients.get(conn).cloned()).collect()
    }

    pub(crate) fn all(&self) -> Vec<Rc<Client>> {
        self.clients.borrow().values().cloned().collect()
    }

    /// The number of clients, excluding standbys.
    pub(crate) fn count(&self) -> usize {
        self.clients.borrow().len() - self.standbys.borrow().len()
    }

    /// Writes the engine's answers to their clients. `own` receives the answers to the server's internal requests.
    pub(crate) fn deliver(&self, engine: &mut Engine, mut own: impl FnMut(Answer)) {
        let clients = self.clients.borrow();
        let mut answered = Vec::new();
        for (conn, answers) in engine.take_answers() {
            let outbox = clients.get(&conn).map(|client| &client.outbox);
            if conn == OWN {
                answers.into_iter().for_each(&mut own);
            } else if let Some(outbox) = outbox {
                outbox.send(answers);
            }
            answered.push((conn, outbox.is_some_and(Outbox::is_full)));
        }
        answered.into_iter().for_each(|(conn, is_full)| engine.set_full(conn, is_full));
    }

    /// Waits until all connections are closed, for at most [`net::CLOSING_TIME`].
    pub(crate) async fn closed(&self) {
        let deadline = Instant::now() + net::CLOSING_TIME;
        while !self.clients.borrow().is_empty() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Waits for a connection, and logs failures to accept one.
pub(crate) async fn next_connection(listener: &Listener) -> (Incoming, Ticket) {
    loop {
        match listener.accept().await {
            Ok(incoming) => {
                if let Some(ticket) = Ticket::issue(&incoming).await {
                    return (incoming, ticket);
                }
            }
            Err(error) => {
                // Usually a lack of file descriptors, which may pass as other connections close.
                let advice = flexlog_net::open_files::advice(&error).unwrap_or_default();
                logging::warn!(%error, advice, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Receives into the empty `requests`, and frees a large vector if the client falls silent.
async fn receive(
    receiver: &mut dyn net::Receiver<Request>,
    requests: &mut Vec<Request>,
) -> Result<bool, net::NetError> {
    if requests.capacity() > KEPT_MESSAGES {
        // Boxed, so that an idle connection has no timer.
        if let Ok(received) = Box::pin(timeout(SHRINK_AFTER, receiver.recv(requests))).await {
            return received;
        }
        requests.shrink_to_fit();
    }
    receiver.recv(requests).await
}

impl Server {
    /// Accepts clients and peers until the server stops.
    pub(crate) async fn listen(self: Rc<Self>, listener: Listener) {
        // A position needs its peers' connections before it can serve. A single-process cluster does not, so it accepts
        // none until then.
        if self.mode.is_single_process() && self.serves().await.is_err() {
            return;
        }
        while let Some((incoming, ticket)) = self.lifecycle.until_stopped(next_connection(&listener)).await {
            spawn_local(Rc::clone(&self).handshake(incoming, ticket));
        }
    }

    /// Accepts in-process clients until the server stops. Each has `credential` until it presents a token.
    pub(crate) async fn listen_in_process(self: Rc<Self>, mut listener: in_process::Listener, credential: Credential) {
        while let Some(Some(connection)) = self.lifecycle.until_stopped(listener.accept()).await {
            spawn_local(Rc::clone(&self).route_in_process_client(connection, credential.clone()));
        }
    }

    /// Authenticates a peer, and serves it here or on the thread of the server that it names.
    pub(crate) async fn handshake(self: Rc<Self>, incoming: Incoming, mut ticket: Ticket) {
        // A node accepts until its last server has stopped. Clients that keep reconnecting would delay that.
        if self.lifecycle.is_stopping() {
            return;
        }
        let policy = self.access().policy();
        let opened_at = known_revision(&self.catalog, &self.mode).await;
        let credential = Cell::default();
        let is_absent = Cell::new(false);
        let is_exempt = Cell::new(false);
        let always_needs_proof = matches!(*self.mode, Mode::Gateway { needs_proof: true, .. });
        let needs_proof = || self.access().is_on() || always_needs_proof;
        let refusal = |theirs: &Hello, shown: Shown<'_>| {
            if !shown.server.is_empty() && !self.mode.hosts(shown.server) {
                // An empty reason looks as if nothing listened, so the peer retries.
                is_absent.set(true);
                return Some(String::new());
            }
            let proven = self.rights.credential(shown);
            let is_node = proven == Credential::Node;
            credential.set(proven);
            let claims_node = theirs.role != Role::Client || shown.claim != NodeClaim::None;
            is_exempt.set(is_node || claims_node && !needs_proof());
            let has_wrong_secret = !is_node && shown.claim == NodeClaim::WrongKey;
            match theirs.role {
                // A node asks for the cluster as a client, and must learn then why it could not join.
                Role::Client if has_wrong_secret && always_needs_proof => Some(self.rights.unproven(shown)),
                Role::Client => None,
                Role::Node if self.mode.is_single_process() => {
                    Some("this node is a cluster of its own: is the address right?".to_owned())
                }
                Role::Metadata if self.mode.host().is_none() => {
                    Some("the metadata is not kept here: is the address that of the root?".to_owned())
                }
                Role::Node | Role::Metadata => (needs_proof() && !is_node).then(|| self.rights.unproven(shown)),
            }
        };
        let admits_anonymous = if self.mode.is_gateway() { self.access().admits_anonymous() } else { policy.is_on };
        let hello = self.hello();
        let key = &self.access().key;
        let handshake = Box::pin(incoming.handshake(&hello, key, HANDSHAKE_TIMEOUT, admits_anonymous, &refusal));
        let Some(outcome) = ticket.until_evicted(handshake).await else { return };
        let accepted = match outcome {
            Ok(accepted) => accepted,
            Err(_) if is_absent.get() => return,
            // A health probe, or a client that tries several transports at once.
            Err(net::ConnectError::Broken(net::NetError::Closed { .. })) => return,
            Err(error) if self.connections.refusals.admits(&error.to_string()) => {
                return logging::warn!(%error, "a connection was refused; repeats are not logged for a minute");
            }
            Err(_) => return,
        };
        if is_exempt.get() {
            ticket = Ticket::exempt();
        }
        let mut origin = Origin::new(&policy, credential.take(), accepted.peer());
        origin.opened_at = Some(opened_at);
        match &*self.mode {
            Mode::Gateway { directory, .. } if !accepted.server().is_empty() => {
                let name = accepted.server().to_owned();
                directory.send(&name, Handoff::Socket(Box::new(accepted), origin, ticket)).await;
            }
            _ => self.admit(accepted, origin, ticket).await,
        }
    }

    /// Serves an authenticated peer in the role of its handshake.
    async fn admit(self: Rc<Self>, accepted: Accepted, origin: Origin, ticket: Ticket) {
        let is_unproven = origin.credential != Credential::Node;
        match (accepted.hello().role, self.mode.links(), self.mode.host()) {
            // Rights were turned on during the handshake.
            (Role::Node | Role::Metadata, ..) if is_unproven && self.access().is_on() => {}
            (Role::Node, Some(links), _) => {
                if is_unproven {
                    self.rights.note_unproven_link();
                }
                links.incoming(accepted.into_connection());
            }
            (Role::Metadata, _, Some(metadata)) => {
                let peer = accepted.peer().to_owned();
                let served = tokio::select! {
                    served = metadata.serve(accepted.into_connection()) => served,
                    () = self.rights.rights_are_on(), if is_unproven => Ok(()),
                };
                if let Err(error) = served {
                    logging::info!(peer, %error, "a metadata connection closed");
                }
            }
            (Role::Client, ..) => self.route_client(accepted, origin, ticket).await,
            // A hosted server has no copy of the metadata.
            (Role::Node | Role::Metadata, ..) => {}
        }
    }

    /// Serves what other threads hand over, until the server stops.
    pub(crate) async fn accept_handoffs(self: Rc<Self>, mut handoffs: mpsc::Receiver<Handoff>) {
        while let Some(Some(handoff)) = self.lifecycle.until_stopped(handoffs.recv()).await {
            spawn_local(Rc::clone(&self).accept_handoff(handoff));
        }
    }

    async fn accept_handoff(self: Rc<Self>, handoff: Handoff) {
        match handoff {
            Handoff::Socket(accepted, origin, ticket) => match accepted.register_here() {
                Ok(accepted) => self.admit(accepted, origin, ticket).await,
                Err(error) => {
                    // Operators' log filters name this target.
                    const TARGET: &str = "flexlog_node::server::siblings";
                    tracing::warn!(target: TARGET, %error, "cannot move a connection to its server's thread");
                }
            },
            Handoff::Client(connection, requests, origin) => {
                self.spawn_client(connection, requests, origin, Ticket::exempt())
            }
            Handoff::Link(connection) => {
                if let Some(links) = self.mode.links() {
                    links.incoming(connection);
                }
            }
            // The requesting thread may have timed out.
            Handoff::Status(answer) => _ = answer.send(self.reporter.own_status().await),
        }
    }

    /// Serves a client on the thread that its first request selects.
    async fn route_client(self: Rc<Self>, mut accepted: Accepted, origin: Origin, ticket: Ticket) {
        let Some(bound) = ticket.until_evicted(self.bound_elsewhere(accepted.peek())).await else { return };
        if let Some((siblings, shard)) = bound {
            siblings.hand_over(shard, Handoff::Socket(Box::new(accepted), origin, ticket)).await;
        } else {
            self.spawn_client(accepted.into_connection(), Vec::new(), origin, ticket);
        }
    }

    /// Like [`Server::route_client`], for an in-process client.
    async fn route_in_process_client(self: Rc<Self>, mut connection: NodeConnection, credential: Credential) {
        let origin = Origin::new(&self.access().policy(), credential, "this process");
        let mut requests = Vec::new();
        let first = async {
            connection.receiver.recv(&mut requests).await.ok()?;
            requests.first().cloned()
        };
        if let Some((siblings, shard)) = self.bound_elsewhere(first).await {
            siblings.hand_over(shard, Handoff::Client(connection, requests, origin)).await;
        } else {
            self.spawn_client(connection, requests, origin, Ticket::exempt());
        }
    }

    /// The other shard that a connection's `first` request binds it to. With a single shard, the request is not
    /// awaited.
    async fn bound_elsewhere(&self, first: impl Future<Output = Option<Request>>) -> Option<(&Siblings, ShardId)> {
        let Mode::UpShard { siblings, .. } = &*self.mode else { return None };
        let shard = timeout(BIND_TIMEOUT, first).await.ok()??.bound_shard()?;
        siblings.has(shard).then_some((siblings, shard))
    }

    /// Serves a client in a new task, which is much smaller than that of a handshake. `requests` were already received.
    pub(crate) fn spawn_client(
        self: Rc<Self>,
        connection: NodeConnection,
        requests: Vec<Request>,
        origin: Origin,
        ticket: Ticket,
    ) {
        let client = self.connections.add(origin);
        client.auth.needs_slot.set(!ticket.is_exempt());
        spawn_local(self.serve(client, connection, requests, ticket));
    }

    /// Serves a client until it disconnects.
    async fn serve(
        self: Rc<Self>,
        client: Rc<Client>,
        connection: NodeConnection,
        mut requests: Vec<Request>,
        mut ticket: Ticket,
    ) {
        let NodeConnection { mut receiver, sender, peer, .. } = connection;
        let conn = client.conn;
        let outbox = &client.outbox;
        outbox.writer.open(sender);
        outbox.report_to(self.monitor.report());
        logging::debug!(peer, "a client has connected");

        let evicted = ticket.evicted();
        let read = async {
            let mut relays = Relays::of(&self.catalog, &self.mode, &client);
            while !requests.is_empty() || receive(&mut *receiver, &mut requests).await? {
                // Boxed, so that an idle connection does not keep the space.
                Box::pin(async {
                    tokio::select! {
                        biased;
                        handled = self.handle(&client, &mut ticket, &mut relays, &mut requests) => handled,
                        never = outbox.keep_alive() => match never {},
                    }
                })
                .await?;
            }
            Ok::<(), net::NetError>(())
        };
        let resume_reads = async {
            loop {
                if let Some(reason) = client.auth.close_reason() {
                    return reason.to_string();
                }
                // Also before the first wait: the outbox may have filled and drained before this was first polled.
                self.driver.step(|engine| engine.set_full(conn, outbox.is_full()));
                outbox.emptied.notified().await;
            }
        };
        let reason = tokio::select! {
            ended = read => ended.err().map(|error| error.to_string()),
            error = outbox.write_backlog() => Some(error.to_string()),
            reason = resume_reads => Some(reason),
            () = self.lifecycle.stopping() => Some("the node stops".to_owned()),
            () = evicted => {
                // Its file is needed now, so nothing waits for the client to read this.
                outbox.send([Answer::Closing { reason: admission::refusal().to_string() }]);
                None
            }
        };
        client.auth.on_closed();
        self.driver.step(|engine| engine.disconnected(conn));
        if let Some(mut sender) = outbox.writer.take()
            && let Some(reason) = reason
        {
            // Clients may vanish by the hundred each second.
            if self.connections.endings.admits(&reason) {
                logging::info!(peer, reason, "a connection closed");
            } else {
                logging::debug!(peer, reason, "a connection closed");
            }
            ticket.until_evicted(net::close(&mut *sender, &mut *receiver, reason)).await;
        }
        self.connections.remove(conn);
    }

    /// Handles the requests from one read of a connection, and waits until it may be read again.
    async fn handle(
        &self,
        client: &Rc<Client>,
        ticket: &mut Ticket,
        relays: &mut Option<Relays<'_>>,
        requests: &mut Vec<Request>,
    ) -> Result<(), net::NetError> {
        self.rights.authenticate(client, requests);
        let refusals = ticket.screen(requests, || self.rights.is_admin(client));
        if !refusals.is_empty() {
            client.outbox.send(refusals);
        }
        if let Some(relays) = relays {
            relays.forward(requests).await?;
        }
        if self.access().is_on() || client.auth.delayed.is_active() {
            // Boxed, so that it does not enlarge the future of a connection without rights.
            Box::pin(self.filter.handle_checked(client, requests)).await;
        } else {
            self.dispatcher.handle(client, requests).await;
        }
        self.connections.classify(client);
        client.outbox.wait_for_space().await;
        self.driver.wait_for_stores(client.conn).await;
        Ok(())
    }
}
