//! The transport between a cluster's processes: plain TCP on one host or a trusted network, and elsewhere TLS over TCP
//! or QUIC, with mutual certificates. A whole cluster uses one of them.

mod proof;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
#[cfg(feature = "quic")]
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{ClientConnection, Connect, Dialer};
use flexlog_net::{Accepted, ConnectError, Connection, Shown, shm, tcp};
use flexlog_protocol::address;
use flexlog_protocol::api::Hello;
use flexlog_protocol::wire::Message;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

#[cfg(feature = "quic")]
use flexlog_net::quic;
#[cfg(feature = "quic")]
use flexlog_net::tls::{self, ClientCertificate, Credentials, CredentialsError};

use crate::access::secret::NodeKey;
use crate::error::StartError;
use crate::{logging, port_certificates};

/// Timeout for connecting to another process, including the handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks of the certificates, apart from those for new connections.
const WATCH_EVERY: Duration = Duration::from_secs(5);
/// Interval between repeats of the same certificate warning.
const WARN_EVERY: Duration = Duration::from_secs(86_400);

/// The protocol and credentials for connections.
#[derive(Clone, Debug)]
pub enum Transport {
    Tcp,
    #[cfg(feature = "quic")]
    Tls(Credentials),
    #[cfg(feature = "quic")]
    Quic(Credentials),
    /// Another transport, with a shortcut to the node's own address. See [`Transport::with_local_route`].
    Routed(Arc<LocalRoute>),
}

/// The way from a node to its own servers.
#[derive(Debug)]
pub struct LocalRoute {
    transport: Transport,
    advertised: String,
    local: String,
}

impl Transport {
    /// Loads a node's PEM files, from any CA. They are reloaded when they change.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or the certificate is not a node's.
    #[cfg(feature = "quic")]
    pub fn node_credentials(certificate: &Path, key: &Path, ca: &Path) -> Result<Credentials, CredentialsError> {
        let credentials = Credentials::from_files(certificate, key, ca)?;
        if !credentials.is_for_node() {
            let why = "this is a client's certificate. A node's names its host, and has the extended key usages \
                       serverAuth and clientAuth: `flexlog cert issue NAME --host HOST` makes one";
            return Err(CredentialsError::Useless { path: certificate.to_owned(), why: why.to_owned() });
        }
        Ok(credentials)
    }

    /// Returns a transport that reaches the servers at `advertised` (`HOST:PORT`) through the listener at `listening`.
    /// The advertised address may not resolve yet, or be behind a NAT that does not route it back. Certificates are
    /// still verified for the advertised host.
    #[must_use]
    pub fn with_local_route(self, advertised: &str, mut listening: SocketAddr) -> Self {
        if listening.ip().is_unspecified() {
            listening.set_ip(if listening.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        let route = LocalRoute { transport: self, advertised: advertised.to_owned(), local: listening.to_string() };
        Self::Routed(Arc::new(route))
    }

    /// The certificate, key and CAs, unless the transport is plain TCP.
    #[cfg(feature = "quic")]
    #[must_use]
    pub fn credentials(&self) -> Option<&Credentials> {
        match self {
            Self::Tcp => None,
            Self::Tls(credentials) | Self::Quic(credentials) => Some(credentials),
            Self::Routed(route) => route.transport.credentials(),
        }
    }

    /// Connects to another process or server, in the role that `hello` names.
    pub(crate) async fn dial<Out: Message, In: Message>(
        &self,
        address: &str,
        hello: &Hello,
        key: &NodeKey,
    ) -> Result<Connection<Out, In>, ConnectError> {
        // A certificate is the proof, so an empty key only says that this is a node.
        #[cfg(feature = "quic")]
        let claim = Some(bytes::Bytes::new());
        let (mut via, _) = address::split(address);
        let mut transport = self;
        loop {
            match transport {
                Self::Tcp => return Box::pin(proof::dial(address, via, hello, key, DIAL_TIMEOUT)).await,
                #[cfg(feature = "quic")]
                Self::Tls(own) => return tls::connect_via(address, via, own, hello, claim, DIAL_TIMEOUT).await,
                #[cfg(feature = "quic")]
                Self::Quic(own) => return quic::connect_via(address, via, own, hello, claim, DIAL_TIMEOUT).await,
                Self::Routed(route) => {
                    if via == route.advertised {
                        via = &route.local;
                    }
                    transport = &route.transport;
                }
            }
        }
    }

    pub(crate) fn is_quic(&self) -> bool {
        match self {
            Self::Tcp => false,
            #[cfg(feature = "quic")]
            Self::Tls(_) | Self::Quic(_) => matches!(self, Self::Quic(_)),
            Self::Routed(route) => route.transport.is_quic(),
        }
    }

    /// Whether nodes authenticate with certificates.
    pub(crate) fn has_certificates(&self) -> bool {
        match self {
            Self::Routed(route) => route.transport.has_certificates(),
            _ => !matches!(self, Self::Tcp),
        }
    }

    /// Warnings about certificates that need attention before connections fail.
    pub(crate) fn warnings(&self) -> Vec<String> {
        #[cfg(feature = "quic")]
        if let Some(credentials) = self.credentials() {
            return credentials.warnings();
        }
        Vec::new()
    }

    /// Whether the certificate or its CA is in its last days.
    pub(crate) fn is_expiring(&self) -> bool {
        #[cfg(feature = "quic")]
        if let Some(credentials) = self.credentials() {
            return credentials.is_expiring();
        }
        false
    }

    /// The warnings about certificates that expire soon.
    fn expiry_warnings(&self) -> Vec<String> {
        #[cfg(feature = "quic")]
        if let Some(credentials) = self.credentials() {
            return credentials.due();
        }
        Vec::new()
    }

    pub(crate) async fn listen(&self, address: &str) -> Result<Listener, StartError> {
        let listen_error = |source| StartError::Listen { address: address.to_owned(), source };
        let bind = async { TcpListener::bind(address).await.inspect(tcp::raise_backlog).map_err(listen_error) };
        match self {
            Self::Tcp => {
                let listener = bind.await?;
                let shared = shared_memory_beside(&listener);
                Ok(Listener::Tcp(listener, shared))
            }
            #[cfg(feature = "quic")]
            Self::Tls(credentials) => Ok(Listener::Tls(bind.await?, credentials.clone())),
            #[cfg(feature = "quic")]
            Self::Quic(credentials) => {
                Ok(Listener::Quic(quic::Listener::bind(address, credentials.clone()).await.map_err(listen_error)?))
            }
            Self::Routed(route) => Box::pin(route.transport.listen(address)).await,
        }
    }

    /// Logs certificates that expire soon, and checks renewed ones so that their faults are logged before a peer
    /// connects.
    pub(crate) async fn watch_certificates(self) {
        let mut logged: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            port_certificates::reload_if_due();
            let warnings = [self.expiry_warnings(), port_certificates::warnings()].concat();
            logged.retain(|warning, since| warnings.contains(warning) && since.elapsed() < WARN_EVERY);
            for warning in warnings {
                logged.entry(warning).or_insert_with_key(|warning| {
                    logging::warn!("{warning}");
                    Instant::now()
                });
            }
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }
}

/// Connects clients that act for the cluster itself, with the credentials of one of its processes.
#[derive(Clone)]
pub(crate) struct NodeDialer {
    transport: Transport,
    key: NodeKey,
    address: String,
}

impl NodeDialer {
    pub(crate) fn new(transport: Transport, key: NodeKey) -> Self {
        Self { transport, key, address: String::new() }
    }
}

impl std::fmt::Debug for NodeDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeDialer").finish_non_exhaustive()
    }
}

impl Dialer for NodeDialer {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(Self { address: address.to_owned(), ..self.clone() })
    }
}

#[async_trait]
impl Connect for NodeDialer {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        self.transport.dial(&self.address, hello, &self.key).await
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

/// The socket on which local processes request shared memory, if the environment enables it.
fn shared_memory_beside(listener: &TcpListener) -> Option<UnixListener> {
    if !shm::is_wanted() {
        let given = crate::options::variable(shm::VARIABLE).filter(|given| given != "0")?;
        logging::warn!("{} is {given:?}, so shared memory is off: set it to 1 or 0", shm::VARIABLE);
        return None;
    }
    let failed = |error: &_| logging::warn!(%error, "shared memory cannot be offered, so all connections are by TCP");
    listener.local_addr().and_then(shm::listen).inspect_err(failed).ok()
}

/// A listener for incoming connections.
pub(crate) enum Listener {
    Tcp(TcpListener, Option<UnixListener>),
    #[cfg(feature = "quic")]
    Tls(TcpListener, Credentials),
    #[cfg(feature = "quic")]
    Quic(quic::Listener),
}

/// A connection before its handshake.
pub(crate) enum Incoming {
    Tcp(TcpStream),
    SharedMemory(UnixStream),
    #[cfg(feature = "quic")]
    Tls(TcpStream, Credentials),
    #[cfg(feature = "quic")]
    Quic(quic::Incoming),
}

impl Listener {
    pub(crate) fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener, _) => listener.local_addr().ok(),
            #[cfg(feature = "quic")]
            Self::Tls(listener, _) => listener.local_addr().ok(),
            #[cfg(feature = "quic")]
            Self::Quic(listener) => Some(listener.local_addr()),
        }
    }

    /// Accepts the next connection. Cancel safe.
    pub(crate) async fn accept(&self) -> std::io::Result<Incoming> {
        match self {
            Self::Tcp(listener, None) => Ok(Incoming::Tcp(listener.accept().await?.0)),
            Self::Tcp(listener, Some(shared)) => tokio::select! {
                accepted = listener.accept() => Ok(Incoming::Tcp(accepted?.0)),
                accepted = shared.accept() => Ok(Incoming::SharedMemory(accepted?.0)),
            },
            #[cfg(feature = "quic")]
            Self::Tls(listener, credentials) => Ok(Incoming::Tls(listener.accept().await?.0, credentials.clone())),
            #[cfg(feature = "quic")]
            Self::Quic(listener) => Ok(Incoming::Quic(listener.accept().await?)),
        }
    }
}

impl Incoming {
    /// Exchanges hellos within `timeout`. If `refusal` returns a reason, the peer is sent it and disconnected. A client
    /// may omit its certificate only if rights are on.
    #[cfg_attr(not(feature = "quic"), expect(unused_variables, reason = "there are no certificates"))]
    pub(crate) async fn handshake(
        self,
        hello: &Hello,
        key: &NodeKey,
        timeout: Duration,
        has_rights: bool,
        refusal: &dyn Fn(&Hello, Shown<'_>) -> Option<String>,
    ) -> Result<Accepted, ConnectError> {
        #[cfg(feature = "quic")]
        let certificate = if has_rights { ClientCertificate::Optional } else { ClientCertificate::Required };
        match self {
            Self::Tcp(stream) => tcp::accept_shown(stream, hello, Some(key), timeout, refusal).await,
            Self::SharedMemory(socket) => shm::accept_shown(socket, hello, Some(key), timeout, refusal).await,
            #[cfg(feature = "quic")]
            Self::Tls(stream, own) => tls::accept_shown(stream, &own, hello, timeout, certificate, refusal).await,
            #[cfg(feature = "quic")]
            Self::Quic(incoming) => quic::accept_shown(incoming, hello, timeout, certificate, refusal).await,
        }
    }
}
