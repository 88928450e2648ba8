//! The HTTP port of a process: its threads, and its connection to the log.
//!
//! Each client that serves a caller presents that caller's token, or an empty one for an anonymous caller. That
//! replaces the connection's own credential. Only the client that verifies idempotency keys has a node's rights.

mod memory;
pub(crate) mod verifier;

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::{Client, ClientBuilder, ClientConnection, Connect, ConnectError, Hello};
use flexlog_http::{Config, Limits, Node, Problem};
use flexlog_net::in_process::Connector;
use flexlog_net::open_files;
use flexlog_protocol::limits::MAX_COLOR_NAME_BYTES;
use flexlog_tree_config::access::composed;
use futures::future::BoxFuture;
use tokio::runtime::Builder;
use tokio::sync::SetOnce;
use tokio::time::timeout;

pub use self::verifier::Verifier;
use crate::access::Access;
use crate::access::audit::{AuditKey, Outcome, Requester};
use crate::access::buckets::{Cost, Demand, Kind};
use crate::error::StartError;
use crate::logging;
use crate::metrics::Monitoring;
use crate::port_dialer::PortDialer;
use crate::threads::{ThreadContext, Threads};

/// How long a request waits for a node that is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_CORES_FOR_WORKERS: usize = 4;
const THREADS_VARIABLE: &str = "FLEXLOG_HTTP_THREADS";

/// Connects the HTTP port's clients to the log.
pub struct Gateway {
    pub builder: ClientBuilder,
    /// Set when the node is ready, by which time it has checked that the port's address is allowed.
    pub entrance: Arc<SetOnce<Entrance>>,
    pub status: ClusterStatus,
    pub verifier: Verifier,
    pub monitoring: Monitoring,
}

/// Collects the status of the whole cluster as JSON. The client is connected to this process, and the builder connects
/// to the others.
pub type ClusterStatus = for<'a> fn(&'a Client, ClientBuilder) -> BoxFuture<'a, Result<serde_json::Value, Problem>>;

/// The endpoint that the port's clients connect to.
pub enum Entrance {
    InProcess(Local),
    /// The process's own addresses.
    At(Vec<String>),
    /// The address of this process's node, and the dialer for all servers of its cluster.
    Node(PortDialer, String),
}

/// A connector to the cluster in this process, which reports the cluster's external address.
#[derive(Clone)]
pub struct Local {
    pub connector: Connector,
    pub address: SocketAddr,
    /// Set for a cluster that requires certificates while rights are off. HTTP callers have none.
    pub needs_rights: Option<Arc<Access>>,
}

#[async_trait]
impl Connect for Local {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        if self.needs_rights.as_ref().is_some_and(|access| !access.is_on()) {
            let reason = "a certificate is required while rights are off".to_owned();
            return Err(ConnectError::Refused { address: self.address(), reason });
        }
        self.connector.connect(hello).await
    }

    fn address(&self) -> String {
        self.address.to_string()
    }
}

impl Gateway {
    /// The access control state of the cluster, while one of its servers runs.
    pub(crate) fn access(&self) -> Option<Arc<Access>> {
        self.monitoring.accesses().next()
    }

    fn builder(&self, token: Option<&str>) -> ClientBuilder {
        let builder = self.builder.clone().token(token.unwrap_or_default());
        match self.entrance.get() {
            Some(Entrance::Node(dialer, _)) => builder.dialer(dialer.clone()),
            _ => builder,
        }
    }
}

#[async_trait]
impl Node for Gateway {
    async fn connect(&self, token: Option<&str>) -> Result<Client, Problem> {
        let entrance = timeout(START_TIMEOUT, self.entrance.wait()).await;
        Ok(match entrance.map_err(|_| Problem::unavailable("the node is starting: /ready says what it waits for"))? {
            Entrance::InProcess(local) => self.builder(token).connect_with(local.clone()).await,
            Entrance::At(addresses) => self.builder(token).in_node().connect_any(addresses).await,
            Entrance::Node(_, address) => self.builder(token).in_node().connect(address).await,
        }?)
    }

    fn principal(&self, token: Option<&str>) -> Option<String> {
        let access = self.monitoring.accesses().find(|access| access.is_on())?;
        let caller = access.bearer(token.map(str::as_bytes));
        caller.token_error.is_none().then(|| caller.principal.to_string())
    }

    async fn status(&self, client: &Client, token: Option<&str>) -> Result<serde_json::Value, Problem> {
        (self.status)(client, self.builder(token)).await
    }

    /// The log sees only the port's shared connections, so the caller's address gets an entry of its own.
    fn audit(&self, token: Option<&str>, from: IpAddr, method: &str, color: Option<&str>, status: u16) {
        let Some(access) = self.access().filter(|access| access.is_on()) else { return };
        let caller = access.bearer(token.map(str::as_bytes));
        let action = match method {
            "GET" | "HEAD" => "http-get",
            "POST" => "http-post",
            "PUT" | "PATCH" => "http-put",
            "DELETE" => "http-delete",
            _ => "http-other",
        };
        let outcome = match status {
            401 => Outcome::Unauthenticated,
            403 => Outcome::Denied,
            429 => Outcome::OverLimit,
            _ => Outcome::Allowed,
        };
        let color = color.filter(|name| name.len() <= MAX_COLOR_NAME_BYTES).map(|name| composed(name).into());
        let from = Some(from.to_canonical().to_string().into());
        let requester = Requester { principal: caller.principal, token: caller.token, from };
        let audit_key = AuditKey { requester, action, color, outcome };
        access.audit.count(audit_key, 1, Cost::NOTHING, Some(format!("status {status}")));
    }

    fn is_rate_limited(&self, token: Option<&str>, color: &str) -> bool {
        let Some(access) = self.access().filter(|it| it.is_on() && !it.policy().limits.is_empty()) else {
            return false;
        };
        let caller = access.bearer(token.map(str::as_bytes));
        let is_exempt = caller.is_node();
        let color = Some(composed(color).into());
        let demand = Demand { principal: caller.principal, color, cost: Cost::REQUEST, kind: Kind::Write };
        !is_exempt && access.buckets().limits(&demand)
    }

    async fn key_verifier(&self) -> Result<Option<Client>, Problem> {
        if !self.access().is_some_and(|access| access.is_on()) {
            return Ok(None);
        }
        Ok(Some(self.verifier.client(&self.monitoring).await?.clone()))
    }
}

/// The followers that fit into the port's half of the `slots`, beside some other requests, and into half of the memory.
/// Each may fill 256 KiB of buffers if its client stops reading.
fn follower_limit(slots: usize, memory_bytes: u64) -> usize {
    let by_memory = usize::try_from(memory_bytes / 2 / (256 << 10)).unwrap_or(usize::MAX);
    (slots / 2 / 8 * 7).min(by_memory)
}

/// Connections are served by a worker thread for each core. On a small machine one thread is faster: it makes larger
/// batches, and leaves the other cores to the shards.
fn http_runtime() -> Builder {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut threads = if cores < MIN_CORES_FOR_WORKERS { 1 } else { cores };
    if let Some(given) = crate::options::variable(THREADS_VARIABLE) {
        match given.to_str().and_then(|given| given.parse::<NonZeroU8>().ok()) {
            Some(given) => threads = given.get().into(),
            None => logging::warn!("{THREADS_VARIABLE} is {given:?}, so it is ignored: set it to 1 to 255"),
        }
    }
    if threads == 1 {
        return Builder::new_current_thread();
    }
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads(threads).thread_name("http");
    runtime
}

/// A running HTTP or Kafka port. Dropping it stops the port.
pub struct Port {
    name: &'static str,
    thread: Threads<()>,
}

impl Port {
    pub fn start(listener: TcpListener, mut config: Config, monitoring: Monitoring) -> Result<Self, StartError> {
        config.routes = monitoring.router().merge(flexlog_http::page::router());
        // Only the port's share of the open files limits it.
        config.limits.connections = usize::MAX;
        if config.limits.followers == Limits::default().followers {
            config.limits.followers = config.limits.followers.max(follower_limit(open_files::slots(), memory::limit()));
        }
        Self::spawn("HTTP", http_runtime(), listener, async move |listener, context| {
            config.routes = config.routes.merge(crate::metrics::recent::router(monitoring));
            flexlog_http::serve(listener, config, context.stopped()).await;
        })
    }

    /// Runs `serve` on a thread of its own.
    pub(crate) fn spawn(
        name: &'static str,
        runtime: Builder,
        listener: TcpListener,
        serve: impl AsyncFnOnce(tokio::net::TcpListener, &ThreadContext<()>) + Send + 'static,
    ) -> Result<Self, StartError> {
        let mut thread = Threads::new(1);
        thread.spawn_on(runtime, name.to_lowercase(), async move |context| {
            let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
            let listener = listener.map_err(|error| StartError::Thread(format!("{}: {error}", name.to_lowercase())))?;
            serve(listener, context).await;
            Ok(())
        })?;
        Ok(Self { name, thread })
    }

    /// Waits for `stopped`, then for the open requests: they need the node, which stops next.
    pub async fn until(mut self, stopped: impl Future<Output = ()>) {
        let failure = async {
            if let Err(error) = self.thread.next_ready().await {
                logging::error!(%error, "the {} server stopped; restart the process", self.name);
            }
            std::future::pending().await
        };
        tokio::select! {
            () = stopped => {}
            () = failure => {}
        }
        if let Err(error) = self.thread.join().await {
            logging::error!(%error, "{} did not stop cleanly", self.name);
        }
    }
}
