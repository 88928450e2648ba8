//! Enforces rights: authenticates clients and peers, and decides in which role each may connect.
//!
//! Requests pass `access/requests.rs` for roles and rate limits, and `access/sessions.rs` for session ownership. If a
//! principal loses a role, its connections are closed, which ends their subscriptions and pending requests. The client
//! reconnects, and is then refused whatever it may no longer do. While rights are off, a request costs one check of
//! [`Access::is_on`].

mod backlog;
mod commands;
mod delayed;
mod quota;
mod requests;
mod sessions;
mod viewer;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_net::open_files;
use flexlog_net::{NodeClaim, Shown};
use flexlog_protocol::access::{AccessRefusal, AccessRequest, partition_of};
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::{Color, topic};
use flexlog_tree_config::access::{ANYONE, Policy, composed};
use flexlog_tree_config::{ColorName, Metadata, Revision};
use quick_cache::unsync::Cache;
use tokio::task::{spawn_blocking, spawn_local};

use self::delayed::DelayedRequests;
use self::quota::TagQuota;
use self::sessions::Sessions;
pub(crate) use self::viewer::Viewer;
use super::connections::Connections;
use super::requests::{Client, Dispatcher};
use crate::access::audit::{AuditKey, Outcome, Requester};
use crate::access::buckets::Cost;
use crate::access::caller::{Action, Caller, Credential};
use crate::access::refusal::Refusal;
use crate::access::tally::{Counted, Tally};
use crate::access::{Access, secret, unix_now};
use crate::server::NodeConnector;
use crate::server::cluster::decisions::Decisions;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::finder::Query;
use crate::server::driver::{Driver, ticks};
use crate::server::mode::Mode;

/// Interval between checks of connections for expired tokens.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// How long a connection without any role may stay open.
const MAX_UNAUTHORIZED_AGE: Duration = Duration::from_secs(10);
/// Interval between flushes of the audit log.
const AUDIT_EVERY: Duration = Duration::from_secs(10);
/// The most color names that a thread caches.
const MAX_NAMES: usize = 1 << 16;

/// Passes on the requests that roles and rate limits allow, and refuses or delays the others.
pub(crate) struct RequestFilter {
    backlogs: backlog::Backlogs,
    decisions: Decisions,
    rights: Rc<Rights>,
    dispatcher: Rc<Dispatcher>,
}

impl RequestFilter {
    pub(crate) fn new(decisions: Decisions, rights: &Rc<Rights>, dispatcher: &Rc<Dispatcher>) -> Self {
        Self {
            backlogs: backlog::Backlogs::default(),
            decisions,
            rights: Rc::clone(rights),
            dispatcher: Rc::clone(dispatcher),
        }
    }
}

/// A client's credential and address. They follow its connection to another thread, and its relays.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) credential: Credential,
    /// The IP address, without the port.
    from: Arc<str>,
    /// The value of [`Policy::since`] when the client was admitted.
    since: u64,
    /// A revision of the metadata from before the handshake; `None` for a client in this process.
    pub(crate) opened_at: Option<Revision>,
}

impl Origin {
    pub(crate) fn new(policy: &Policy, credential: Credential, peer: &str) -> Self {
        let from = peer.parse().map_or_else(|_| peer.into(), |address: SocketAddr| address.ip().to_string().into());
        Self { credential, from, since: policy.since, opened_at: None }
    }
}

/// The authentication state of one client connection.
pub(crate) struct ClientAuth {
    origin: RefCell<Origin>,
    arrived: Instant,
    /// The caller, cached with the policy version that it was derived from.
    caller: RefCell<Option<(u64, Rc<Caller>)>>,
    /// The client has sent a request other than those that may precede a token.
    is_past_token: Cell<bool>,
    /// The client is changing the policy, and must get the reply even if the change closes its connection.
    is_changing_policy: Cell<bool>,
    /// The reason why the connection must be closed.
    close_reason: RefCell<Option<CloseReason>>,
    /// The connection counts towards its principal's share of the process's slots.
    pub(crate) needs_slot: Cell<bool>,
    /// Its entries in the counts of its principal's connections.
    counted: RefCell<Vec<Counted>>,
    pub(crate) delayed: DelayedRequests,
}

/// Why the server closes a connection for rights.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("its principal has lost a role")]
    LostRole,
    #[error("rights were turned {}", if *.is_on { "on" } else { "off" })]
    RightsSwitched { is_on: bool },
    #[error("{0}")]
    Refused(Refusal),
}

impl ClientAuth {
    pub(crate) fn new(origin: Origin) -> Self {
        Self {
            origin: RefCell::new(origin),
            arrived: Instant::now(),
            caller: RefCell::default(),
            is_past_token: Cell::new(false),
            is_changing_policy: Cell::new(false),
            close_reason: RefCell::default(),
            needs_slot: Cell::new(false),
            counted: RefCell::default(),
            delayed: DelayedRequests::default(),
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin.borrow().clone()
    }

    /// The reason why the connection must be closed now, if there is one.
    pub(crate) fn close_reason(&self) -> Option<CloseReason> {
        self.close_reason.borrow().clone().filter(|_| !self.is_changing_policy.get())
    }

    /// Releases what the connection holds. A task may keep the client for longer.
    pub(crate) fn on_closed(&self) {
        self.delayed.cancel();
        self.counted.take();
    }

    fn requester(&self, caller: &Caller) -> Requester {
        let from = Some(Arc::clone(&self.origin.borrow().from));
        Requester { principal: Arc::clone(&caller.principal), token: caller.token.clone(), from }
    }
}

fn close_connection(client: &Client, reason: CloseReason) {
    client.auth.close_reason.borrow_mut().get_or_insert(reason);
    client.auth.counted.take();
    // The connection's task already waits for this signal. A separate one would be polled with every request.
    client.outbox.emptied.notify_waiters();
}

/// Whether a name belongs to a process: a position, one of its standbys, or any replica. Any replica, because a
/// replica's certificate is used before the metadata lists it.
pub(crate) fn is_process_name<'a>(name: &str, mut positions: impl Iterator<Item = &'a str>) -> bool {
    let numbered = name.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok()).map(|(stem, _)| stem);
    let of_standby = numbered.and_then(|stem| stem.strip_suffix("-standby"));
    numbered == Some("replica") || positions.any(|position| position == name || Some(position) == of_standby)
}

/// A server's own access control state: who its clients are, and what they own.
pub(crate) struct Rights {
    /// A cache of color names, in composed Unicode form.
    names: RefCell<Cache<Color, Arc<str>>>,
    /// A cache of the colors that are partitions of topics, or hold the cursors of one.
    partitions: RefCell<Cache<Color, ()>>,
    sessions: Sessions,
    tags: TagQuota,
    /// The connections at this server.
    tally: Tally,
    /// A link was accepted from a process that did not authenticate as a node.
    has_unproven_links: Cell<bool>,
    name: String,
    access: Arc<Access>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
    connections: Rc<Connections>,
}

impl Rights {
    pub(crate) fn new(
        name: &str,
        access: &Arc<Access>,
        driver: &Rc<Driver>,
        catalog: &Rc<Catalog>,
        mode: &Rc<Mode>,
        connections: &Rc<Connections>,
    ) -> Self {
        Self {
            names: RefCell::new(Cache::new(MAX_NAMES)),
            partitions: RefCell::new(Cache::new(MAX_NAMES)),
            sessions: Sessions::default(),
            tags: TagQuota::default(),
            tally: Tally::default(),
            has_unproven_links: Cell::new(false),
            name: name.to_owned(),
            access: Arc::clone(access),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
            connections: Rc::clone(connections),
        }
    }

    pub(crate) fn start(self: &Rc<Self>, metadata: &Arc<dyn Metadata>, connect: &NodeConnector) {
        spawn_local(Rc::clone(self).review_connections());
        if self.mode.maintains_access() {
            spawn_local(Arc::clone(&self.access).follow(Arc::clone(metadata), self.catalog.shared_local()));
            spawn_local(write_audit(Arc::clone(&self.access)));
            *self.access.as_node.lock() = Some(connect());
        }
    }

    /// The state that all servers of the process share.
    pub(crate) fn access(&self) -> &Arc<Access> {
        &self.access
    }

    /// Has all incoming links closed when rights are turned on.
    pub(crate) fn note_unproven_link(&self) {
        self.has_unproven_links.set(true);
    }

    /// The composed name of a color; `None` if there is no such color.
    async fn name_of(&self, color: Color) -> Result<Option<Arc<str>>, Failure> {
        if let Some(name) = self.names.borrow().get(&color) {
            return Ok(Some(Arc::clone(name)));
        }
        let record =
            self.catalog.finder().any_version(color).await.map_err(|error| {
                Failure::NotReady(format!("cannot look up the color's name to check rights: {error}"))
            })?;
        let name: Option<Arc<str>> = record.map(|record| composed(record.name.as_str()).into());
        name.iter().for_each(|name| self.names.borrow_mut().insert(color, Arc::clone(name)));
        Ok(name)
    }

    /// Whether a caller may perform `action` on the color with this composed name, also by a role on its topic. With
    /// the color's `id`, the metadata is not asked again.
    async fn allows(&self, caller: &Caller, action: Action, name: &str, id: Option<Color>) -> Result<bool, Failure> {
        if caller.may(action, name) {
            return Ok(true);
        }
        let Some(partition) = partition_of(name) else { return Ok(false) };
        if !caller.may_as_partition(action, name) {
            return Ok(false);
        }
        if id.is_some_and(|id| self.partitions.borrow().get(&id).is_some()) {
            return Ok(true);
        }
        let Ok(color_name) = ColorName::new(partition) else { return Ok(false) };
        // Boxed, because the future of every request would otherwise grow by this rare one.
        let record = Box::pin(self.catalog.find(Query::Name(color_name))).await?;
        let is_partition = record.is_some_and(|record| topic::is_partition(partition, &record.labels()));
        if is_partition && let Some(id) = id {
            self.partitions.borrow_mut().insert(id, ());
        }
        Ok(is_partition)
    }

    /// The credential that a handshake proves.
    pub(crate) fn credential(&self, shown: Shown<'_>) -> Credential {
        let tree = self.catalog.tree();
        let positions = tree.positions.iter().map(|record| record.name.as_str());
        let claims_node = shown.claim != NodeClaim::None;
        match (shown.certificate, shown.claim) {
            (Some(_), _) if claims_node && self.mode.is_node() && shown.has_node_certificate => Credential::Node,
            (Some(name), _) if self.mode.is_node() => Credential::Certificate(name.to_owned()),
            (Some(name), _) if !self.mode.is_single_process() && is_process_name(name, positions) => {
                // Without the claim, the peer is a gateway that acts for others.
                if claims_node { Credential::Node } else { Credential::Nothing }
            }
            (Some(name), _) => Credential::Certificate(name.to_owned()),
            (None, NodeClaim::Key) if self.mode.is_keyed() => Credential::Node,
            (None, _) => Credential::Nothing,
        }
    }

    /// Audits a peer that failed to authenticate as a node, and returns the reason for its refusal.
    pub(crate) fn unproven(&self, shown: Shown<'_>) -> String {
        let why = match shown.claim {
            NodeClaim::None => "it did not authenticate as a node: update its program".to_owned(),
            _ if self.mode.is_keyed() && self.mode.is_node() => {
                format!("it lacks the secret of '{}': give all nodes the same --secret-file", self.name)
            }
            _ if self.mode.is_keyed() => {
                format!("it lacks this node's key: copy node.key from the data folder of '{}' to its own", self.name)
            }
            _ => "its certificate is not that of one of the cluster's processes".to_owned(),
        };
        // An audit log would tell the next start that rights were on.
        if !self.access.is_on() {
            return AccessRefusal::Unauthenticated.text(format!("this cluster admits only its own nodes, and {why}"));
        }
        let audit_key = AuditKey {
            requester: Requester { principal: shown.certificate.unwrap_or(ANYONE).into(), ..Requester::node() },
            action: "connect-as-node",
            color: None,
            outcome: Outcome::Unauthenticated,
        };
        self.access.audit.count(audit_key, 1, Cost { records: 0, bytes: 0 }, None);
        AccessRefusal::Unauthenticated.text(format!("this cluster checks rights, and {why}"))
    }

    /// Completes when rights are on.
    pub(crate) async fn rights_are_on(&self) {
        // The sender lives in `self`.
        let _ = self.access.changes().wait_for(|policy| policy.is_on).await;
    }

    /// Removes the token from a connection's first requests, and answers it.
    #[inline]
    pub(crate) fn authenticate(&self, client: &Client, requests: &mut Vec<Request>) {
        if client.auth.is_past_token.get() {
            return;
        }
        let Some(first) = requests.iter().position(|request| request.bound_shard().is_none()) else { return };
        client.auth.is_past_token.set(true);
        let Request::Access { id, request: AccessRequest::Authenticate(ref secret), .. } = requests[first] else {
            return;
        };
        client.auth.caller.take();
        client.auth.counted.take();
        self.connections.review_later(client.conn);
        client.auth.origin.borrow_mut().credential = match &secret[..] {
            [] => Credential::Nothing,
            secret if self.access.key.is(secret) => Credential::Node,
            secret => Credential::Token(secret::hash(secret)),
        };
        requests.remove(first);
        let answer = match self.check_token(client) {
            Ok(()) => Answer::Aux { id, value: None },
            Err(refusal) => Answer::failed(id, refusal.into()),
        };
        client.outbox.send([answer]);
    }

    /// Refuses an invalid token, and a connection beyond its principal's limit.
    fn check_token(&self, client: &Client) -> Result<(), Refusal> {
        if !self.access.is_on() {
            return Ok(());
        }
        let caller = self.caller(client);
        let invalid = caller.token_error.as_ref().map(|_| caller.refusal_everywhere(Action::Describe));
        if let Some(CloseReason::Refused(refusal)) = client.auth.close_reason() {
            return Err(invalid.unwrap_or(refusal));
        }
        let outcome = invalid.as_ref().map_or(Outcome::Allowed, Outcome::of);
        self.audit(client, &caller, "connect", None, outcome, None);
        invalid.map_or(Ok(()), Err)
    }

    /// The client's principal and roles under the current policy. Closes the connection if it has lost a role, or if
    /// its principal has too many connections.
    fn caller(&self, client: &Client) -> Rc<Caller> {
        let auth = &client.auth;
        let policy = self.access.policy();
        let before = auth.caller.borrow().clone();
        if let Some((version, caller)) = &before
            && *version == policy.version
            && caller.expires.is_none_or(|expires| unix_now() < expires)
        {
            return Rc::clone(caller);
        }
        let caller = Rc::new(Caller::new(&policy, &auth.origin.borrow().credential, unix_now(), secret::fingerprint));
        let principal = &*caller.principal;
        if before.is_some_and(|(_, before)| caller.has_lost(&before)) {
            close_connection(client, CloseReason::LostRole);
        } else if let Err(held) = self.count_connection(auth, &caller) {
            self.audit(client, &caller, "connect", None, Outcome::OverLimit, None);
            let why = format!("'{principal}' has {held} connections here: close some, or see `flexlog limit set`");
            close_connection(client, CloseReason::Refused(Refusal::new(AccessRefusal::OverLimit, why)));
        }
        auth.caller.replace(Some((policy.version, Rc::clone(&caller))));
        caller
    }

    /// Counts a connection for its principal, once. At the principal's limit, the error is its count.
    fn count_connection(&self, auth: &ClientAuth, caller: &Caller) -> Result<(), usize> {
        let principal = &caller.principal;
        let is_counted = auth.counted.borrow().first().is_some_and(|counted| counted.principal == *principal);
        if is_counted || caller.is_node() || caller.roles.is_empty() || auth.close_reason.borrow().is_some() {
            return Ok(());
        }
        let limit = caller.connection_limit();
        let mut counted = vec![self.tally.add_if(principal, |held| limit.is_none_or(|limit| held < limit))?];
        if auth.needs_slot.get() {
            let admits = |held| limit.is_some() || caller.is_admin() || open_files::is_within_share(held);
            counted.push(self.access.sockets.add_if(principal, admits)?);
        }
        auth.counted.replace(counted);
        Ok(())
    }

    /// Whether rights are on, and the client has authenticated as an admin of all colors.
    pub(crate) fn is_admin(&self, client: &Client) -> bool {
        if !self.access.is_on() || !client.auth.is_past_token.get() {
            return false;
        }
        let caller = self.caller(client);
        caller.is_admin() && &*caller.principal != ANYONE
    }

    /// Whether a client may learn the members of shards, which a status shows to every principal with a role.
    pub(crate) fn may_locate_shards(&self, client: &Client) -> bool {
        !self.access.is_on() || !self.caller(client).roles.is_empty()
    }

    /// Records one request that appends nothing in the audit log.
    fn audit(
        &self,
        client: &Client,
        caller: &Caller,
        action: &'static str,
        color: Option<Arc<str>>,
        outcome: Outcome,
        detail: Option<String>,
    ) {
        let audit_key = AuditKey { requester: client.auth.requester(caller), action, color, outcome };
        self.access.audit.count(audit_key, 1, Cost { records: 0, bytes: 0 }, detail);
    }

    /// Applies policy changes and token expiry to idle connections.
    async fn review_connections(self: Rc<Self>) {
        let mut changes = self.access.changes();
        let mut due = ticks(REVIEW_EVERY);
        let mut reviewed = None;
        loop {
            tokio::select! {
                _ = changes.changed() => {}
                _ = due.tick() => {}
            }
            let policy = self.access.policy();
            // A generated key exists only once rights are on.
            if self.mode.maintains_access() && self.mode.is_keyed() && (policy.is_on || self.access.key.is_shared()) {
                self.access.key.observe_level(self.catalog.tree().level());
            }
            if let Some(links) = self.mode.links()
                && policy.is_on
                && self.has_unproven_links.take()
            {
                links.close_incoming();
            }
            // A connection that has a role is affected only by a new policy, or by the expiry of a token.
            let now = unix_now();
            let expired = policy.tokens.values().filter(|token| token.expires.is_some_and(|at| at <= now)).count();
            let state = (policy.version, expired);
            let mut clients = self.connections.take_unreviewed();
            if reviewed.replace(state) != Some(state) {
                clients = self.connections.all();
            }
            if policy.version > 0 {
                for client in &clients {
                    self.review(client, &policy);
                }
            }
        }
    }

    fn review(&self, client: &Client, policy: &Policy) {
        let auth = &client.auth;
        let age = auth.arrived.elapsed();
        if auth.origin.borrow().since != policy.since {
            close_connection(client, CloseReason::RightsSwitched { is_on: policy.is_on });
        // A new connection's token may still be in flight.
        } else if policy.is_on && (auth.is_past_token.get() || age >= REVIEW_EVERY) {
            let caller = self.caller(client);
            if caller.roles.is_empty() && age >= MAX_UNAUTHORIZED_AGE {
                close_connection(client, CloseReason::Refused(caller.refusal_everywhere(Action::Describe)));
            } else if caller.roles.is_empty() {
                self.connections.review_later(client.conn);
            }
        } else if policy.is_on {
            self.connections.review_later(client.conn);
        }
    }
}

async fn write_audit(access: Arc<Access>) {
    let mut due = ticks(AUDIT_EVERY);
    loop {
        due.tick().await;
        if access.audit.is_due() {
            let access = Arc::clone(&access);
            // `flush` logs its own failures.
            let _ = spawn_blocking(move || access.audit.flush()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_processes_are_nodes() {
        let is_node = |name| is_process_name(name, ["root", "leaf-1"].into_iter());
        assert!(["root", "leaf-1", "leaf-1-standby-2", "replica-13"].into_iter().all(is_node));
        assert!(
            !["client", "leaf", "leaf-2", "root-1", "app-standby-1", "replica-", "replica-x"].into_iter().any(is_node)
        );
    }
}
