//! [`ClientBuilder`]: the settings of a client, and its first connection.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

#[cfg(feature = "quic")]
use flexlog_net::tls::{self, Authority, Credentials};
use flexlog_net::{ClientConnection, Connect, ConnectError, tcp};
use flexlog_protocol::ClusterId;
use flexlog_protocol::address;
use flexlog_protocol::api::Hello;
use flexlog_protocol::limits::{DEFAULT_PORT, MAX_CREDIT_BYTES};
use tokio::time::timeout;

use super::shared::{Config, Settings};
use super::{Client, Dialer, Handle};
use crate::access::Secret;
use crate::core::{MIN_PART_WINDOW, NodeId};

/// How long one address is tried alone. A frozen node accepts connections, and would cost the whole connect timeout.
const NEXT_ATTEMPT_AFTER: Duration = Duration::from_secs(1);

/// The settings of a client; see [`Client::builder`].
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    settings: Settings,
    connect_timeout: Duration,
    cluster: ClusterId,
    dialer: Option<Arc<dyn Dialer>>,
    #[cfg(feature = "quic")]
    authority: Option<Authority>,
    #[cfg(feature = "quic")]
    credentials: Option<Credentials>,
    token: Option<Secret>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            settings: Settings {
                request_timeout: Duration::from_secs(10),
                append_timeout: Duration::from_secs(30),
                subscription_window: 2 << 20,
                is_in_node: false,
            },
            connect_timeout: Duration::from_secs(5),
            cluster: ClusterId::default(),
            dialer: None,
            #[cfg(feature = "quic")]
            authority: None,
            #[cfg(feature = "quic")]
            credentials: None,
            token: None,
        }
    }
}

impl ClientBuilder {
    /// How long an append may take before it fails, including retries and backpressure. 30 s by default.
    #[must_use]
    pub fn append_timeout(mut self, timeout: Duration) -> Self {
        self.settings.append_timeout = timeout;
        self
    }

    /// How long any request but an append may take. 10 s by default.
    #[must_use]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.settings.request_timeout = timeout;
        self
    }

    /// How long one attempt to connect may take. 5 s by default.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Connects only to this cluster. By default the client binds to the cluster of the first node that answers.
    #[must_use]
    pub fn cluster(mut self, cluster: ClusterId) -> Self {
        self.cluster = cluster;
        self
    }

    /// How many unconsumed bytes a subscription may buffer, from 2 to 4 MiB. 2 MiB by default.
    #[must_use]
    pub fn subscription_window(mut self, bytes: u64) -> Self {
        self.settings.subscription_window = bytes.clamp(MIN_PART_WINDOW, MAX_CREDIT_BYTES);
        self
    }

    /// Limits each subscription's buffer to 64 KiB and one record for each shard. For a client with many subscriptions
    /// and a short round trip to its nodes.
    #[must_use]
    pub fn small_subscription_window(mut self) -> Self {
        self.settings.subscription_window = 64 << 10;
        self
    }

    /// For a client inside the process that it connects to: it reads from the replicas there when it can.
    #[doc(hidden)]
    #[must_use]
    pub fn in_node(mut self) -> Self {
        self.settings.is_in_node = true;
        self
    }

    /// How to connect to the given nodes and to those discovered later. By TCP by default.
    #[must_use]
    pub fn dialer(mut self, dialer: impl Dialer) -> Self {
        self.dialer = Some(Arc::new(dialer));
        self
    }

    /// The access token for a cluster that checks rights: a secret from `flexlog token create`. It takes precedence
    /// over a certificate's name. With an empty token the client is anonymous, whatever certificate it presents.
    ///
    /// An unknown token fails the first connection; a cluster without rights accepts any. Over plain TCP the token is
    /// sent unencrypted.
    ///
    /// ```no_run
    /// # async fn example(secret: &str) -> Result<(), Box<dyn std::error::Error>> {
    /// use flexlog_client::{AccessRefusal, Client};
    ///
    /// let client = Client::builder().token(secret).connect("127.0.0.1:7480").await?;
    /// if let Err(error) = client.color("salaries").await {
    ///     assert_eq!(error.access_refusal(), Some(AccessRefusal::Denied));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn token(mut self, secret: impl AsRef<str>) -> Self {
        self.token = Some(Secret::new(secret.as_ref()));
        self
    }

    /// Encrypts connections, to nodes whose certificates this CA signed, without a client certificate. The client finds
    /// out whether they speak TLS over TCP or QUIC. A [`ClientBuilder::dialer`] takes precedence.
    #[cfg(feature = "quic")]
    #[must_use]
    pub fn tls(mut self, authority: Authority) -> Self {
        self.authority = Some(authority);
        self
    }

    /// Like [`ClientBuilder::tls`], with a client certificate. It takes precedence over that method.
    #[cfg(feature = "quic")]
    #[must_use]
    pub fn certificate(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    fn chosen_dialer(&self) -> Arc<dyn Dialer> {
        if let Some(dialer) = &self.dialer {
            return Arc::clone(dialer);
        }
        #[cfg(feature = "quic")]
        if let Some(credentials) = &self.credentials {
            return Arc::new(tls::Dialer::new(credentials.clone(), self.connect_timeout));
        }
        #[cfg(feature = "quic")]
        if let Some(authority) = &self.authority {
            return Arc::new(tls::Dialer::without_certificate(authority.clone(), self.connect_timeout));
        }
        Arc::new(TcpDialer { timeout: self.connect_timeout })
    }

    /// Like [`ClientBuilder::connect_any`], for one address or a comma-separated list.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect_any`].
    pub async fn connect(self, addresses: impl Into<String>) -> Result<Client, ConnectError> {
        let addresses: Vec<_> = addresses.into().split(',').map(str::to_owned).collect();
        self.connect_any(addresses).await
    }

    /// Connects to the cluster of the nodes at `addresses`, each `host:port` or `host`. They are tried in order,
    /// each with a head start of one second, and the client fails over to the next if one becomes unreachable later.
    ///
    /// # Errors
    /// The [`ConnectError`] of the last address, after one attempt at each.
    pub async fn connect_any(self, addresses: impl IntoIterator<Item: AsRef<str>>) -> Result<Client, ConnectError> {
        let dialer = self.chosen_dialer();
        let mut seen: Vec<String> = Vec::new();
        for address in addresses {
            let address = with_port(address.as_ref().trim());
            if !seen.contains(&address) {
                seen.push(address);
            }
        }
        let seed_nodes = seen.iter().map(|address| Arc::from(dialer.dial(address))).collect();
        self.connect_to(seed_nodes, dialer).await
    }

    /// Connects through `connector`, for example to a cluster in this process. Nodes that are discovered later are
    /// reached through the [`ClientBuilder::dialer`].
    ///
    /// # Errors
    /// [`ConnectError`], after one attempt.
    pub async fn connect_with(self, connector: impl Connect) -> Result<Client, ConnectError> {
        let dialer = self.chosen_dialer();
        self.connect_to(vec![Arc::new(connector)], dialer).await
    }

    /// One authenticated connection to a server, without retries or failover.
    #[doc(hidden)]
    pub async fn open_connection(&self, address: &str) -> Result<ClientConnection, ConnectError> {
        self.connect_first(&*self.chosen_dialer().dial(address)).await
    }

    async fn connect_to(
        self,
        seed_nodes: Vec<Arc<dyn Connect>>,
        dialer: Arc<dyn Dialer>,
    ) -> Result<Client, ConnectError> {
        let (node, first) = self.connect_fastest(&seed_nodes).await?;
        let hello = Hello::client(first.hello.cluster);
        let config = Config { seed_nodes, dialer, hello, settings: self.settings, token: self.token };
        Ok(Client { handle: Handle::start(config, Some((node, first))) })
    }

    /// Tries the nodes in order. The next attempt starts when one fails, or has taken [`NEXT_ATTEMPT_AFTER`].
    async fn connect_fastest(&self, nodes: &[Arc<dyn Connect>]) -> Result<(NodeId, ClientConnection), ConnectError> {
        let mut error = ConnectError::Refused { address: String::new(), reason: "no address was given".into() };
        let mut untried = nodes.iter().enumerate();
        let mut attempts = Vec::new();
        loop {
            attempts.extend(untried.next().map(|(index, node)| (index, Box::pin(self.connect_first(&**node)))));
            if attempts.is_empty() {
                return Err(error);
            }
            let ended = poll_fn(|context| {
                for (at, (_, attempt)) in attempts.iter_mut().enumerate() {
                    if let Poll::Ready(outcome) = attempt.as_mut().poll(context) {
                        return Poll::Ready((at, outcome));
                    }
                }
                Poll::Pending
            });
            let Ok((at, outcome)) = timeout(NEXT_ATTEMPT_AFTER, ended).await else { continue };
            let (index, _) = attempts.remove(at);
            match outcome {
                Ok(connection) => return Ok((NodeId(index as u32), connection)),
                Err(last) if index + 1 == nodes.len() => error = last,
                Err(_) => {}
            }
        }
    }

    async fn connect_first(&self, node: &dyn Connect) -> Result<ClientConnection, ConnectError> {
        let mut connection = node.connect(&Hello::client(self.cluster)).await?;
        if let Some(token) = &self.token {
            token.show(&mut connection, self.connect_timeout).await?;
        }
        Ok(connection)
    }
}

#[cfg(feature = "quic")]
impl Dialer for tls::Dialer {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(self.connector(with_port(address)))
    }
}

/// TCP, the default transport.
#[derive(Debug)]
struct TcpDialer {
    timeout: Duration,
}

impl Dialer for TcpDialer {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(tcp::Connector::new(with_port(address), self.timeout))
    }
}

fn with_port(address: &str) -> String {
    let (node, server) = address::split(address);
    if node.contains(':') { address.to_owned() } else { address::join(&format!("{node}:{DEFAULT_PORT}"), server) }
}
