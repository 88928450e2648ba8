//! The one multiplexed connection that a store's operations share. It is replaced after any failure.

use std::error::Error;
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, io};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ErrorKind, FromRedisValue, RedisError, ScriptInvocation};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::address::{Address, Node};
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
    hidden_settings_warning: Once,
}

/// One attempt to connect, which begins when it is first awaited. It continues if the operation that began it is
/// dropped, so the others that wait for it do not each open a connection.
type Link = Shared<BoxFuture<'static, Result<MultiplexedConnection, Failure>>>;

/// Why an operation failed. It is displayed with the next step.
#[derive(Clone)]
pub(super) enum Failure {
    Redis(RedisError),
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
        let server = Arc::new(Server { address, hidden_settings_warning: Once::new() });
        Self { current: Mutex::new(server.link(None)), server, in_flight: Semaphore::new(MAX_IN_FLIGHT) }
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
            Err(failure) if failure.redirect().is_some() => self.try_run(script, request_timeout + extra_time).await,
            result => result,
        }
    }

    /// Why the server is not up. `None` also if it refuses this client, which waiting does not change.
    pub async fn outage(&self) -> Option<String> {
        let limit = self.server.address.request_timeout;
        let ping = async {
            let mut connection = self.server.connect(None).await?;
            redis::cmd("PING").query_async::<()>(&mut connection).await.map_err(Failure::Redis)
        };
        match timeout(limit, ping).await {
            Err(_) => Some(no_response(limit)),
            Ok(outcome) => outcome.err().filter(Failure::is_outage).map(|failure| failure.to_string()),
        }
    }

    async fn try_run<T: FromRedisValue>(&self, script: &ScriptInvocation<'_>, limit: Duration) -> Result<T, Failure> {
        let link = Arc::clone(&self.current.lock());
        let request = async {
            let mut connection = Link::clone(&link).await?;
            script.invoke_async(&mut connection).await.map_err(Failure::Redis)
        };
        let result = timeout(limit, request).await.unwrap_or_else(|_| Err(Failure::Other(no_response(limit))));
        if let Err(failure) = &result {
            // Another operation may have replaced the link already.
            let mut current = self.current.lock();
            if Arc::ptr_eq(&current, &link) {
                *current = self.server.link(failure.redirect());
            }
        }
        result
    }
}

impl Server {
    /// A link to the URL's server, or to the node that a cluster has redirected us to.
    fn link(self: &Arc<Self>, node: Option<Node>) -> Arc<Link> {
        let server = Arc::clone(self);
        Arc::new(async move { server.connect(node.as_ref()).await }.boxed().shared())
    }

    /// Checks the settings every time, since the server may have restarted with others.
    async fn connect(&self, node: Option<&Node>) -> Result<MultiplexedConnection, Failure> {
        let client = self.address.client(node).map_err(Failure::Other)?;
        // `Connection::try_run` limits the time.
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let mut connection =
            client.get_multiplexed_async_connection_with_config(&config).await.map_err(Failure::Redis)?;
        let hidden = durability::check(&mut connection, self.address.persistence).await?;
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
        Ok(connection)
    }
}

impl Failure {
    fn code(&self) -> Option<&str> {
        match self {
            Self::Redis(error) => error.code(),
            Self::Other(_) => None,
        }
    }

    fn is_outage(&self) -> bool {
        let Self::Redis(error) = self else { return false };
        matches!(error.code(), Some("LOADING" | "BUSY" | "CLUSTERDOWN"))
            || error.is_io_error() && io_cause(error).is_none_or(stores::is_transient)
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.code() == Some("OOM")
    }

    /// The node of a cluster that now has the application's slot.
    fn redirect(&self) -> Option<Node> {
        let (Self::Redis(error), Some("MOVED")) = (self, self.code()) else { return None };
        let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
        Some(Node { host: host.to_owned(), port: port.parse().ok()? })
    }
}

fn io_cause(error: &RedisError) -> Option<&io::Error> {
    error.source()?.downcast_ref::<Arc<dyn Error + Send + Sync>>()?.downcast_ref::<io::Error>()
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = match self {
            Self::Redis(error) => error,
            Self::Other(why) => return formatter.write_str(why),
        };
        let next_step = match error.code() {
            Some("OOM") => "raise the server's maxmemory",
            Some("READONLY") => "the server is a replica: connect to its primary",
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
