//! Accepts a node's connections, and serves them itself until the gateway runs.
//!
//! Until then a node votes, describes itself, and takes `flexlog cluster init`. A node that has a cluster looks
//! unreachable to ordinary clients meanwhile, so that they use another. Operators reach it under the name [`LOBBY`].

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_admin::control::Control;
use flexlog_admin::health::LOBBY;
use flexlog_admin::node::NodeList;
use flexlog_net::{self as net, NetError, NodeClaim, NodeConnection, Shown};
use flexlog_protocol::access::{AccessRefusal, AccessRequest};
use flexlog_protocol::api::{Answer, Failure, Hello, Request, Role, Status};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{LocalNode, Phase, founding, recovery, sole_voter};
use crate::access::caller::Credential;
use crate::access::secret;
use crate::clustered::EarlyVoter;
use crate::server::{HANDSHAKE_TIMEOUT, NodeControl as _, hello, next_connection, reply};
use crate::transport::{Incoming, Listener};

/// A client that sends nothing for this long is disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Accepts connections for the life of the node.
pub(super) async fn accept(node: Rc<LocalNode>, listener: Rc<Listener>) {
    loop {
        let (incoming, ticket) = next_connection(&listener).await;
        if let Some(gateway) = node.gateway() {
            spawn_local(Rc::clone(gateway).handshake(incoming, ticket));
        } else {
            let node = Rc::clone(&node);
            spawn_local(async move {
                ticket.until_evicted(Box::pin(admit(&node, incoming))).await;
            });
        }
    }
}

async fn admit(node: &Rc<LocalNode>, incoming: Incoming) {
    let host = node.host();
    let key = &node.connector.key;
    let voter = EarlyVoter::new(&host, key, node.options.needs_proof());
    let is_proven = Cell::new(false);
    let is_node = Cell::new(false);
    let credential = Cell::new(Credential::Nothing);
    let refusal = |theirs: &Hello, shown: Shown<'_>| {
        is_proven.set(shown.has_node_certificate || shown.claim == NodeClaim::Key);
        is_node.set(shown.claim != NodeClaim::None);
        credential.set(shown.certificate.map_or(Credential::Nothing, |name| Credential::Certificate(name.to_owned())));
        let wants_gateway = shown.server.is_empty();
        match theirs.role {
            // With certificates, the secret is only an admin's token.
            Role::Metadata if node.connector.transport.has_certificates() && !shown.has_node_certificate => {
                Some("its certificate is not that of one of the cluster's processes".to_owned())
            }
            Role::Metadata if sole_voter::withholds_metadata(node) => Some(String::new()),
            Role::Metadata => voter.refusal(shown, shown.has_node_certificate),
            // So that `cluster init` creates no cluster of nodes that would refuse each other.
            Role::Client if wants_gateway && is_node.get() && node.options.needs_proof() => {
                voter.refusal(shown, shown.has_node_certificate)
            }
            Role::Client if wants_gateway && (is_node.get() || node.cluster_id().is_none()) => None,
            Role::Client if shown.server == LOBBY => None,
            // An empty reason looks as if nothing listened yet, so the peer retries.
            Role::Client | Role::Node => Some(String::new()),
        }
    };
    let own = hello(node.connector.cluster(), Role::Node);
    // The peer learns why a handshake fails.
    let Ok(accepted) = incoming.handshake(&own, key, HANDSHAKE_TIMEOUT, true, &refusal).await else { return };
    if accepted.hello().role == Role::Metadata {
        return voter.serve(accepted).await;
    }
    let is_operator = accepted.server() == LOBBY;
    // A client of a cluster has come to the wrong place, or to a node that has lost its folder: it must try another.
    if accepted.hello().cluster != own.cluster && !is_node.get() && !is_operator {
        return;
    }
    let until = if is_node.get() || is_operator { Phase::Running } else { Phase::Joining };
    let mut visitor = Visitor { node, is_proven: is_proven.get(), credential: credential.take() };
    // A broken connection concerns only its client.
    let _ = visitor.serve(accepted.into_connection(), until).await;
}

/// A client of a node that has no gateway.
struct Visitor<'a> {
    node: &'a Rc<LocalNode>,
    /// It has presented the secret, or a node's certificate.
    is_proven: bool,
    credential: Credential,
}

impl Visitor<'_> {
    /// Answers requests until the node reaches the phase `until`.
    async fn serve(&mut self, connection: NodeConnection, until: Phase) -> Result<(), NetError> {
        let NodeConnection { mut sender, mut receiver, .. } = connection;
        let mut requests = Vec::new();
        let reason = loop {
            tokio::select! {
                biased;
                () = self.node.reached(until) => break "the node has a cluster now",
                more = receiver.recv(&mut requests) => if !more? {
                    return Ok(());
                },
                () = sleep(IDLE_TIMEOUT) => break "the connection was idle",
            }
            for request in requests.drain(..) {
                let mut answers = Vec::from_iter(self.answer(request).await);
                sender.send(&mut answers).await?;
            }
        };
        net::close(&mut *sender, &mut *receiver, reason.to_owned()).await;
        Ok(())
    }

    async fn answer(&mut self, request: Request) -> Option<Answer> {
        Some(match request {
            Request::Ping { id } => Answer::Pong { id, holder: false },
            Request::Status { id } => Answer::Status { id, status: Box::new(self.status()) },
            Request::Access { id, request: AccessRequest::Authenticate(secret), .. } => {
                self.is_proven |= self.node.connector.key.is(&secret);
                self.credential = Credential::Token(secret::hash(&secret));
                Answer::Aux { id, value: None }
            }
            Request::Operation { id, json, .. } => match self.operate(&json).await {
                Ok(reply) => Answer::Aux { id, value: Some(reply) },
                Err(why) => Answer::failed(id, why),
            },
            other => Answer::failed(other.awaited()?, self.not_ready()),
        })
    }

    async fn operate(&self, json: &[u8]) -> Result<Bytes, Failure> {
        match Control::decode(json)? {
            Control::Init(_) | Control::Introduce(_) if self.node.options.needs_proof() && !self.is_proven => {
                Err(AccessRefusal::Unauthenticated.failure(
                    "creating a cluster needs the nodes' secret or a node's certificate: add --token-file with the \
                     file of their --secret-file, or --certs"
                        .to_owned(),
                ))
            }
            Control::Recovery(_) if !self.is_proven && !recovery::admits(self.node, &self.credential) => {
                Err(AccessRefusal::Unauthenticated.failure(
                    "recovering a cluster needs the nodes' secret, a node's certificate or an admin's token: add \
                     --token-file or --certs"
                        .to_owned(),
                ))
            }
            Control::Recovery(operation) => recovery::operate(self.node, operation).await,
            Control::List => reply(self.list()),
            Control::Describe if self.is_stranger() && self.node.cluster_id().is_some() => Err(self.not_ready()),
            Control::Describe => reply(self.node.state()),
            Control::Init(settings) => reply(founding::init(self.node, settings).await?),
            Control::Introduce(member) => {
                self.node.introduce(member);
                reply(())
            }
            _ => Err(self.not_ready()),
        }
    }

    /// Tokens cannot be checked without the metadata, so a stranger learns no more than `/ready` tells everybody.
    fn is_stranger(&self) -> bool {
        self.node.options.needs_proof() && !self.is_proven
    }

    fn list(&self) -> NodeList {
        let mut list = self.node.awaited_voters.borrow().clone();
        list.stale = true;
        if self.is_stranger() {
            list.nodes.clear();
        }
        list
    }

    fn not_ready(&self) -> Failure {
        Failure::NotReady(self.node.awaited())
    }

    fn status(&self) -> Status {
        let node = self.node;
        Status {
            process: node.name.clone(),
            cluster: node.connector.cluster(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            warnings: vec![node.awaited()],
            ..Status::default()
        }
    }
}
