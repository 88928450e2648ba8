//! Connections to PostgreSQL, and the transaction that wraps every statement.
//!
//! A connection carries no session state and no named statement, so a pooler may run each transaction on another
//! backend. `BEGIN`, the statement and `COMMIT` are sent together, so no lock waits for a round trip to a worker that
//! may be frozen.

use std::error::Error as _;
use std::time::Duration;
use std::{fmt, io};

use deadpool_postgres::{
    Client, ClientWrapper, ConfigConnectImpl, Connect, Hook, HookError, Manager, ManagerConfig, Object, PoolError,
    Runtime, TimeoutType,
};
use flexlog_service::http::client::error_chain;
use futures::future::{BoxFuture, join3};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::config::{Config, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row, SimpleQueryMessage};

use super::address::{Address, config_of_each_host};
use super::tls::{self, Tls};
use crate::shell::stores::{self, CHECK_THE_SERVER, no_response};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A statement's parameter. Its type is stated, which saves the round trip that would prepare the statement.
pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

#[derive(Clone)]
pub(super) struct Pool {
    connections: deadpool_postgres::Pool,
    request_timeout: Duration,
    /// Covers the wait for a free connection, and connecting to each host.
    checkout_timeout: Duration,
}

/// Not derived: a misquoted password may have ended up in any field of the configuration.
impl fmt::Debug for Pool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connections.status().fmt(formatter)
    }
}

impl Pool {
    /// Reads the TLS files. Connections are opened when they are needed.
    pub fn new(address: Address) -> Result<Self, String> {
        let Address { mut config, tls, pool_size, request_timeout, .. } = address;
        let connect_timeout = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        config.connect_timeout(connect_timeout);
        let hosts = u32::try_from(config.get_hosts().len()).unwrap_or(u32::MAX);
        let checkout_timeout = connect_timeout.saturating_mul(hosts).saturating_add(request_timeout);
        let manager = Manager::from_connect(config, Connector(Tls::new(tls)?), ManagerConfig::default());
        let connections = deadpool_postgres::Pool::builder(manager)
            .max_size(pool_size)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(request_timeout))
            .post_create(Hook::async_fn(|client, _| Box::pin(check_fsync(client))))
            .build()
            .map_err(|error| error.to_string())?;
        Ok(Self { connections, request_timeout, checkout_timeout })
    }

    /// Runs one statement in its own transaction, which gets `extra_time` on top of the request timeout.
    pub async fn transact(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
        extra_time: Duration,
    ) -> Result<Vec<Row>, String> {
        let client = self.checkout().await?;
        let server_timeout = self.request_timeout + extra_time;
        // The server gives up first. If the client did, the statement would keep running on an abandoned backend.
        let client_timeout = server_timeout + self.request_timeout / 2;
        let begin = begin(server_timeout, self.request_timeout / 2);
        // The first poll queues all three, so the transaction ends even if this future is dropped.
        let pipeline = join3(
            client.simple_query(&begin),
            client.query_typed(statement, parameters),
            client.batch_execute("COMMIT"),
        );
        let why = match timeout(client_timeout, pipeline).await {
            Ok((Ok(begun), _, _)) if !accepts_writes(&begun) => {
                // The idle connections lead to the same server.
                self.connections.retain(|_, _| false);
                "the server is read-only, so it may lack acknowledged writes: connect to the primary".to_owned()
            }
            Ok((Ok(_), Ok(rows), Ok(()))) => return Ok(rows),
            Ok((Err(error), _, _) | (_, Err(error), _) | (_, _, Err(error))) => explain(&error),
            Err(_) => {
                // The idle connections lead to the same silent server, and each would take another timeout.
                self.connections.retain(|_, _| false);
                no_response(client_timeout)
            }
        };
        // After a failover, only a new connection finds the primary.
        drop(Object::take(client));
        Err(why)
    }

    /// Why the server is not up. `None` also if it refuses this client, which waiting does not change.
    pub async fn outage(&self) -> Option<String> {
        match timeout(self.checkout_timeout, self.connections.get()).await {
            Err(_) => Some(no_response(self.checkout_timeout)),
            Ok(Err(PoolError::Backend(error))) => {
                let is_starting = error.code() == Some(&SqlState::CANNOT_CONNECT_NOW);
                let is_down = error.is_closed() || io_cause(&error).is_some_and(stores::is_transient);
                (is_starting || is_down).then(|| explain(&error))
            }
            Ok(_) => None,
        }
    }

    async fn checkout(&self) -> Result<Client, String> {
        let client = timeout(self.checkout_timeout, self.connections.get()).await;
        client.map_err(|_| no_response(self.checkout_timeout))?.map_err(|error| match error {
            PoolError::Backend(error) | PoolError::PostCreateHook(HookError::Backend(error)) => explain(&error),
            PoolError::PostCreateHook(HookError::Message(why)) => why.into_owned(),
            PoolError::Timeout(TimeoutType::Wait) => format!(
                "all {} connections were busy for {:?}: check the server's load and locks, or raise pool_size",
                self.connections.status().max_size,
                self.request_timeout
            ),
            error => error.to_string(),
        })
    }
}

/// Starts a transaction with the settings that the statements rely on, whatever the server's defaults are.
///
/// The idle timeout releases the locks of a worker that is cut off between the statement and its `COMMIT`. The
/// planner's settings make each statement follow its index even if the table's statistics are missing or stale;
/// otherwise one page could cost as much as the whole table. They inflate estimated costs, which would trigger the JIT.
///
/// The last result says whether the server is still the primary: a connection to a pooler outlasts a switchover.
fn begin(statement_timeout: Duration, idle_timeout: Duration) -> String {
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED;
        SET LOCAL statement_timeout = {}; SET LOCAL idle_in_transaction_session_timeout = {};
        SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
        SET LOCAL jit = off;
        SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off';
        SHOW transaction_read_only",
        statement_timeout.as_millis(),
        idle_timeout.as_millis()
    )
}

/// Decodes the results of [`begin`].
fn accepts_writes(begun: &[SimpleQueryMessage]) -> bool {
    let last_value = begun.iter().rev().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok().flatten(),
        _ => None,
    });
    last_value == Some("off")
}

async fn check_fsync(client: &ClientWrapper) -> Result<(), HookError> {
    let row = client.query_typed_one("SELECT current_setting('fsync')", &[]).await;
    let fsync: String = row.and_then(|row| row.try_get(0)).map_err(HookError::Backend)?;
    if fsync != "on" {
        return Err(HookError::message(format!(
            "the server's setting fsync is {fsync}, so it could lose acknowledged writes: set fsync = on in \
             postgresql.conf, and restart it"
        )));
    }
    Ok(())
}

/// Connects as libpq does: `allow` and `prefer` try a second time with the other kind of transport.
struct Connector(Tls);

impl Connect for Connector {
    fn connect(&self, config: &Config) -> BoxFuture<'_, Result<(tokio_postgres::Client, JoinHandle<()>), Error>> {
        let (mut hosts, config) = (config_of_each_host(config), config.clone());
        Box::pin(async move {
            // The library's own timeout ends before the handshake, in which a frozen server would hide the next one.
            let last = hosts.pop().unwrap_or(config);
            for host in hosts {
                let limit = host.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
                match timeout(limit, self.connect_to_host(host)).await {
                    Ok(Ok(connection)) => return Ok(connection),
                    Ok(Err(error)) => tracing::debug!(error = error_chain(&error), "trying the next Postgres host"),
                    Err(_) => tracing::debug!("trying the next Postgres host after a timeout"),
                }
            }
            self.connect_to_host(last).await
        })
    }
}

impl Connector {
    async fn connect_to_host(&self, mut config: Config) -> Result<(tokio_postgres::Client, JoinHandle<()>), Error> {
        let connector = ConfigConnectImpl { tls: self.0.connector() };
        let (first, second) = match self.0.mode() {
            tls::Mode::Disable => (SslMode::Disable, None),
            tls::Mode::Allow => (SslMode::Disable, Some(SslMode::Prefer)),
            tls::Mode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
            tls::Mode::Require | tls::Mode::VerifyCa | tls::Mode::VerifyFull => (SslMode::Require, None),
        };
        let (first_error, second) = match (connector.connect(config.ssl_mode(first)).await, second) {
            (Err(error), Some(second)) if !is_unreachable(&error) => (error, second),
            (result, _) => return result,
        };
        // If the server just refuses the second kind of transport, the first error says more.
        connector.connect(config.ssl_mode(second)).await.map_err(|error| match error.code() {
            Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION | &SqlState::PROTOCOL_VIOLATION) => first_error,
            _ => error,
        })
    }
}

fn io_cause(error: &Error) -> Option<&io::Error> {
    error.source()?.downcast_ref()
}

fn is_unreachable(error: &Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    io_cause(error).is_some_and(|cause| {
        matches!(cause.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut)
    })
}

/// The error with its causes, and the next step.
fn explain(error: &Error) -> String {
    let next_step = match error.code() {
        Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            "let the user create tables in that schema: GRANT CREATE, USAGE ON SCHEMA public TO …"
        }
        Some(&SqlState::INVALID_CATALOG_NAME) => "create it with createdb",
        Some(&SqlState::INVALID_PASSWORD) => "check the user and the password",
        Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION) => {
            "check the user, sslmode and sslcert against the server's pg_hba.conf"
        }
        Some(&SqlState::DISK_FULL) => "free space on the server's disk",
        Some(&SqlState::TOO_MANY_CONNECTIONS) => "lower pool_size, or connect through PgBouncer",
        Some(&SqlState::QUERY_CANCELED | &SqlState::LOCK_NOT_AVAILABLE) => {
            "look for locks and load in pg_stat_activity, or raise request_timeout"
        }
        Some(&SqlState::UNDEFINED_TABLE) => "restore a backup if there is one, and restart the workers",
        Some(_) => return error_chain(error),
        None => match io_cause(error) {
            Some(cause) if cause.kind() == io::ErrorKind::PermissionDenied => {
                "name a primary server that this user may connect to"
            }
            Some(cause) => stores::next_step(cause),
            None if error.is_closed() => CHECK_THE_SERVER,
            None => "check the connection string against the server's TLS and authentication settings",
        },
    };
    format!("{}: {next_step}", error_chain(error))
}
