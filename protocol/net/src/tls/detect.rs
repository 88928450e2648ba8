//! A client's encrypted connections, to nodes that speak either TLS over TCP or QUIC.
//!
//! The first connection tries both at once, so neither waits for the other. Later connections start with the transport
//! that worked last.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::credentials::Side;
use super::{Authority, Credentials, DialFailure, TlsHalves};
use crate::{ClientConnection, Connect, ConnectError, address, quic};
use flexlog_protocol::api::Hello;

/// How long QUIC is tried alone where it worked before.
const QUIC_HEAD_START: Duration = Duration::from_millis(250);
/// How long QUIC may still answer after TLS was refused.
const QUIC_GRACE: Duration = Duration::from_secs(1);

/// What a client presents and trusts.
#[derive(Debug, Clone)]
pub(crate) enum Identity {
    Certificate(Credentials),
    Anonymous(Authority),
}

impl Identity {
    /// The configuration from the files' current contents.
    pub(crate) fn side(&self) -> Arc<Side> {
        match self {
            Self::Certificate(credentials) => Arc::new(credentials.current().side()),
            Self::Anonymous(authority) => authority.side(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Tls,
    Quic,
}

enum Session {
    Tls(Box<TlsHalves>),
    Quic(quinn::Connection),
}

/// Creates [`Connector`]s for the nodes of one cluster. They share what they learn about its transport.
#[derive(Debug, Clone)]
pub struct Dialer {
    identity: Identity,
    patience: Duration,
    last_used: Arc<Mutex<Option<Transport>>>,
}

impl Dialer {
    /// Creates a dialer that presents a certificate. `patience` is the timeout for connecting plus the handshake.
    #[must_use]
    pub fn new(credentials: Credentials, patience: Duration) -> Self {
        Self { identity: Identity::Certificate(credentials), patience, last_used: Arc::default() }
    }

    /// Like [`Dialer::new`], for a client that has no certificate.
    #[must_use]
    pub fn without_certificate(authority: Authority, patience: Duration) -> Self {
        Self { identity: Identity::Anonymous(authority), patience, last_used: Arc::default() }
    }

    /// Creates a connector for `address`, whose host the node's certificate must name.
    pub fn connector(&self, address: impl Into<String>) -> Connector {
        Connector { address: address.into(), dialer: self.clone() }
    }

    fn last_used(&self) -> Option<Transport> {
        *self.last_used.lock()
    }

    fn set_last_used(&self, transport: Option<Transport>) {
        *self.last_used.lock() = transport;
    }
}

/// Connects to a node by TLS over TCP or by QUIC, whichever it speaks.
#[derive(Debug, Clone)]
pub struct Connector {
    address: String,
    dialer: Dialer,
}

impl Connector {
    /// Establishes a session. If TCP fails while QUIC may still answer, the failure is left in `tcp_failure`.
    async fn establish(&self, side: &Side, tcp_failure: &mut Option<ConnectError>) -> Result<Session, ConnectError> {
        let address = self.address.as_str();
        let (node, _) = address::split(address);
        let last_used = self.dialer.last_used();
        if last_used == Some(Transport::Tls) {
            match super::dial(address, node, side).await {
                Ok(halves) => return Ok(Session::Tls(Box::new(halves))),
                Err(DialFailure::Other(error)) => return Err(error),
                Err(DialFailure::NotTls) => self.dialer.set_last_used(None),
            }
        }
        let by_tls = async {
            if last_used == Some(Transport::Quic) {
                sleep(QUIC_HEAD_START).await;
            }
            let failure = match super::dial(address, node, side).await {
                Ok(halves) => return Ok(Session::Tls(Box::new(halves))),
                Err(DialFailure::Other(error @ ConnectError::Refused { .. })) => {
                    // The TCP port may belong to another server than the UDP port, as at a load balancer.
                    let _ = timeout(QUIC_GRACE, quic::port_is_closed(node)).await;
                    return Err(error);
                }
                Err(failure) => failure,
            };
            *tcp_failure = Some(match failure {
                DialFailure::NotTls => no_encryption(address),
                DialFailure::Other(error) => error,
            });
            quic::port_is_closed(node).await;
            Err(tcp_failure.take().unwrap_or_else(|| no_encryption(address)))
        };
        let by_quic = async {
            match quic::dial(address, node, side).await {
                // This machine cannot send UDP to the node, so the TCP attempt decides.
                Err(ConnectError::Unreachable { .. }) => std::future::pending().await,
                outcome => outcome.map(Session::Quic),
            }
        };
        tokio::select! {
            outcome = by_tls => outcome,
            outcome = by_quic => outcome,
        }
    }
}

fn no_encryption(address: &str) -> ConnectError {
    let reason = "it answers neither with TLS nor by QUIC: is it a node without certificates (connect without them), \
                  or a node for QUIC behind a firewall that blocks UDP?";
    ConnectError::Refused { address: address.to_owned(), reason: reason.to_owned() }
}

#[async_trait]
impl Connect for Connector {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let side = self.dialer.identity.side();
        let mut tcp_failure = None;
        let handshake = async {
            let session = self.establish(&side, &mut tcp_failure).await?;
            tcp_failure = None;
            match session {
                Session::Tls(halves) => {
                    self.dialer.set_last_used(Some(Transport::Tls));
                    super::exchange_hellos(*halves, &side, hello, None).await
                }
                Session::Quic(connection) => {
                    self.dialer.set_last_used(Some(Transport::Quic));
                    quic::exchange_hellos(&self.address, connection, &side, hello, None).await
                }
            }
        };
        let outcome = timeout(self.dialer.patience, handshake).await;
        let timed_out = || ConnectError::TimedOut { address: self.address.clone(), after: self.dialer.patience };
        outcome.unwrap_or_else(|_| Err(tcp_failure.unwrap_or_else(timed_out)))
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}
