//! The one multiplexed connection that a store's operations share. It is replaced after any failure.

use std::error::Error;
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, io};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ConnectionAddr, ErrorKind, FromRedisValue, RedisError, ScriptInvocation};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::address::Address;
use super::cluster::{self, Nodes};
use super::durability;
use crate::shell::stores::{self, CHECK_THE_SERVER, no_response};

/// The most requests that may have been sent and not answered.
const MAX_IN_FLIGHT: usize = 256;

pub(super) struct Connection {
    server: Arc<Server>,
    current: Mutex<Arc<Link>>,
    in_flight: Semaphore,
}

struct Server {
    address: Address,
    nodes: Mutex<Nodes>,
    hidden_settings_warning: Once,
}

/// One attempt to connect, which begins when it is first awaited. It continues if the operation that began it is
/// dropped, so the others that wait for it do not each open a connection.
struct Link {
    node: ConnectionAddr,
    connection: Shared<BoxFuture<'static, Result<MultiplexedConnection, Failure>>>,
}

/// Why an operation failed. It is displayed with the next step.
#[derive(Clone)]
pub(super) enum Failure {
    Redis(RedisError),
    NoResponse(Duration),
    /// At a node that the URL does not name.
    AtNode(String, Box<Failure>),
    Other(String),
}

/// Not derived, to keep the password out.
impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.address.location.fmt(formatter)
    }
}

impl Connection {
    /// Connects at the first operation.
    pub fn new(address: Address) -> Self {
        let nodes = Mutex::new(Nodes::new(address.nodes.clone()));
        let server = Arc::new(Server { address, nodes, hidden_settings_warning: Once::new() });
        Self { current: Mutex::new(server.link(None)), server, in_flight: Semaphore::new(MAX_IN_FLIGHT) }
    }

    pub fn address(&self) -> &Address {
        &self.server.address
    }

    /// Runs a script, which gets `extra_time` on top of the request timeout.
    pub async fn run<T: FromRedisValue>(
        &self,
        script: &ScriptInvocation<'_>,
        extra_time: Duration,
    ) -> Result<T, Failure> {
        let request_timeout = self.server.address.request_timeout;
        let _permit = timeout(request_timeout, self.in_flight.acquire()).await.map_err(|_| {
            Failure::Other(format!("{MAX_IN_FLIGHT} requests are in flight, and {}", no_response(request_timeout)))
        })?;
        match self.try_run(script, request_timeout + extra_time).await {
            Err(failure) if failure.code() == Some("MOVED") => self.try_run(script, request_timeout + extra_time).await,
            result => result,
        }
    }

    async fn try_run<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>, limit: Duration) -> Result<T, Failure> {
        let link = Arc::clone(&self.current.lock());
        let request = async {
            let mut connection = link.connection.clone().await?;
            script.invoke_async(&mut connection).await.map_err(Failure::Redis)
        };
        let failure = match timeout(limit, request).await.unwrap_or(Err(Failure::NoResponse(limit))) {
            Ok(result) => {
                if self.server.nodes.lock().claim_refresh() {
                    self.server.refresh_nodes(link);
                }
                return Ok(result);
            }
            Err(failure) => failure,
        };
        // Another operation may have replaced the link already.
        let mut current = self.current.lock();
        if Arc::ptr_eq(&current, &link) {
            *current = self.server.link(failure.redirect(&link.node));
        }
        if self.address().nodes.contains(&link.node) {
            return Err(failure);
        }
        Err(Failure::AtNode(link.node.to_string(), Box::new(failure)))
    }
}

impl Server {
    /// A link to the node that a cluster has redirected us to, or else to the next known one.
    fn link(self: &Arc<Self>, redirect: Option<ConnectionAddr>) -> Arc<Link> {
        let node = redirect.unwrap_or_else(|| self.nodes.lock().take_turn());
        let (server, target) = (Arc::clone(self), node.clone());
        Arc::new(Link { node, connection: async move { server.connect(&target).await }.boxed().shared() })
    }

    /// Checks the settings every time, since the server may have restarted with others.
    async fn connect(&self, node: &ConnectionAddr) -> Result<MultiplexedConnection, Failure> {
        let client = self.address.client(node).map_err(Failure::Other)?;
        // `Connection::try_run` limits the time.
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let mut connection =
            client.get_multiplexed_async_connection_with_config(&config).await.map_err(Failure::Redis)?;
        let hidden = durability::check(&mut connection, &self.address).await?;
        if !hidden.is_empty() {
            self.hidden_settings_warning.call_once(|| {
                tracing::warn!(
                    "Valkey at {} hides some of its settings: make sure that it has '{}', or it can lose acknowledged \
                     writes",
                    self.address.location,
                    hidden.join("', '")
                );
            });
        }
        self.learn_nodes(&mut connection, node).await?;
        Ok(connection)
    }

    async fn learn_nodes(&self, connection: &mut MultiplexedConnection, node: &ConnectionAddr) -> Result<(), Failure> {
        if let Some(members) = cluster::members(connection, node).await? {
            self.nodes.lock().learn(members);
        }
        Ok(())
    }

    /// Asks the cluster for its nodes again, in the background. After a failure, the known ones stay.
    fn refresh_nodes(self: &Arc<Self>, link: Arc<Link>) {
        let server = Arc::clone(self);
        tokio::spawn(timeout(self.address.request_timeout, async move {
            let mut connection = link.connection.clone().await?;
            server.learn_nodes(&mut connection, &link.node).await
        }));
    }
}

impl Failure {
    fn code(&self) -> Option<&str> {
        match self {
            Self::Redis(error) => error.code(),
            Self::AtNode(_, failure) => failure.code(),
            Self::NoResponse(_) | Self::Other(_) => None,
        }
    }

    /// Whether the server is not up. Waiting does not change that it refuses this client.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Redis(error) => {
                matches!(error.code(), Some("LOADING" | "BUSY" | "CLUSTERDOWN" | "MOVED" | "ASK" | "TRYAGAIN"))
                    || error.is_io_error() && io_cause(error).is_none_or(stores::is_transient)
            }
            Self::NoResponse(_) => true,
            Self::AtNode(_, failure) => failure.is_outage(),
            Self::Other(_) => false,
        }
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.code() == Some("OOM")
    }

    /// The node of a cluster that now has the application's slot.
    fn redirect(&self, asked: &ConnectionAddr) -> Option<ConnectionAddr> {
        let (Self::Redis(error), Some("MOVED")) = (self, self.code()) else { return None };
        let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
        Some(cluster::named_by(asked, host, port.parse().ok()?))
    }
}

fn io_cause(error: &RedisError) -> Option<&io::Error> {
    error.source()?.downcast_ref::<Arc<dyn Error + Send + Sync>>()?.downcast_ref::<io::Error>()
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = match self {
            Self::Redis(error) => error,
            Self::NoResponse(limit) => return formatter.write_str(&no_response(*limit)),
            Self::AtNode(node, failure) => return write!(formatter, "node {node}: {failure}"),
            Self::Other(why) => return formatter.write_str(why),
        };
        let next_step = match error.code() {
            Some("OOM") => "raise the server's maxmemory",
            Some("READONLY") => "the server is a replica: connect to its primary",
            Some("NOREPLICAS") => "the server has lost its replicas: start them, or connect to the new primary",
            Some("NOAUTH" | "WRONGPASS" | "NOPERM") => {
                "name a user who may run scripts and all commands on the keys '{flexlog:*'"
            }
            Some("ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "MOVED") => "wait until the cluster has assigned the slot",
            Some("LOADING" | "BUSY") => "wait until the server is ready",
            _ if error.kind() == ErrorKind::AuthenticationFailed => "check the user and the password",
            _ if error.is_connection_dropped() && !error.is_connection_refusal() => {
                "check that the server is running, and whether it needs rediss:// or a client certificate"
            }
            _ if error.is_io_error() => io_cause(error).map_or(CHECK_THE_SERVER, stores::next_step),
            _ => "check the URL and the server's log",
        };
        // A server echoes the arguments of a command that it does not know, and those of AUTH include the password.
        let message = error.to_string();
        let message = message.split(", with args").next().unwrap_or_default();
        write!(formatter, "{message}: {next_step}")
    }
}
