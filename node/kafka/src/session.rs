//! What the requests of one connection share: who sends them, and what they have left behind.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;

use flexlog_service::share::{Exhausted, Reservation};

use crate::api::fetch::Readers;
use crate::brokers::View;
use crate::callers::Caller;
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::late::Fence;
use crate::producer::Sequence;
use crate::socket::SocketWatch;
use crate::transaction::state::Producer;
use crate::{Principal, Right};

/// The most partitions with a failed batch that a connection remembers. Beyond that it is closed.
const MAX_FAILURES: usize = 4096;

/// The progress of SASL.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) enum Login {
    #[default]
    Anonymous,
    /// The mechanism is agreed. After the first version of the handshake, the next frame is the bare credentials.
    Started {
        is_bare: bool,
    },
    Token(String),
    Failed,
}

/// A producer at a partition.
pub(crate) type ProducerKey = (String, i32, i64);

pub(crate) struct Session {
    pub gateway: Rc<Gateway>,
    pub peer: SocketAddr,
    local: SocketAddr,
    pub socket: SocketWatch,
    pub fence: Fence,
    pub login: RefCell<Login>,
    /// Set by the first request after the login.
    caller: OnceCell<(Rc<Caller>, Reservation)>,
    pub readers: RefCell<Readers>,
    /// The first batch of each producer that has failed, and not succeeded since.
    failures: RefCell<HashMap<ProducerKey, Sequence>>,
    /// The producer whose last request here was to add partitions that were refused.
    pub refused_producer: Cell<Option<Producer>>,
}

impl Session {
    pub fn new(gateway: Rc<Gateway>, peer: SocketAddr, local: SocketAddr, socket: SocketWatch) -> Self {
        let (login, caller, readers, failures, refused_producer) = Default::default();
        Self {
            fence: Fence::new(&gateway),
            gateway,
            peer,
            local,
            socket,
            login,
            caller,
            readers,
            failures,
            refused_producer,
        }
    }

    pub fn principal(&self) -> Option<Box<dyn Principal>> {
        let login = self.login.borrow();
        self.gateway.config.node.principal(if let Login::Token(token) = &*login { Some(token) } else { None })
    }

    /// Ends the login, and counts the connection against its principal's share.
    pub fn admit(&self) -> Result<&Rc<Caller>, Exhausted> {
        if let Some((caller, _)) = self.caller.get() {
            return Ok(caller);
        }
        let login = self.login.borrow();
        let caller = self.gateway.callers.get(if let Login::Token(token) = &*login { Some(token) } else { None });
        let reserved = caller.shares.connections.take(1)?;
        Ok(&self.caller.get_or_init(|| (caller, reserved)).0)
    }

    pub fn caller(&self) -> Result<&Rc<Caller>> {
        Ok(self.admit()?)
    }

    /// Whether its client must connect again: it is fenced, or rights were turned on after the login, so that its
    /// clients of the log lack its token.
    pub fn is_outdated(&self) -> bool {
        if self.fence.has_refused() {
            return true;
        }
        let lacks_token = self.caller.get().is_some_and(|(caller, _)| !caller.has_token());
        lacks_token && matches!(*self.login.borrow(), Login::Token(_)) && self.principal().is_some()
    }

    pub fn is_admitted(&self) -> bool {
        self.caller.get().is_some()
    }

    pub fn brokers(&self) -> Rc<View> {
        self.gateway.brokers(self.local)
    }

    /// Checks a right on a topic, and audits the request. The log sees only the gateway's address.
    pub fn authorize(&self, right: Right, action: &'static str, topic: &str) -> Result<()> {
        let Some(principal) = self.principal() else { return Ok(()) };
        let is_allowed = principal.may(right, Some(topic));
        principal.audit(self.peer.ip(), action, Some(topic), is_allowed);
        if is_allowed { Ok(()) } else { Err(Code::TOPIC_AUTHORIZATION_FAILED.because(principal.refusal(right, topic))) }
    }

    /// Tells which topics may be listed.
    pub fn visible(&self) -> impl Fn(&str) -> bool + use<> {
        let principal = self.principal();
        move |name| principal.as_ref().is_none_or(|principal| principal.may(Right::Describe, Some(name)))
    }

    /// Whether an earlier batch of the producer has failed on this connection.
    pub fn follows_failure(&self, key: &ProducerKey, batch: Sequence) -> bool {
        let failures = self.failures.borrow();
        failures.len() >= MAX_FAILURES || failures.get(key).is_some_and(|failed| failed.first != batch.first)
    }

    pub fn note_outcome(&self, key: ProducerKey, batch: Sequence, has_failed: bool) {
        let mut failures = self.failures.borrow_mut();
        if !has_failed {
            failures.remove(&key);
        } else if failures.len() < MAX_FAILURES {
            failures.entry(key).or_insert(batch);
        }
    }

    pub fn has_too_many_failures(&self) -> bool {
        self.failures.borrow().len() >= MAX_FAILURES
    }
}
