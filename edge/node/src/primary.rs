//! `flexlog-edge primary`: the node next to the log.

mod catalog;
mod domain;
mod export;
mod host;
mod log;
mod peer;
mod registry;
mod serve;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use flexlog_client::{Client, ConnectError};
use flexlog_service::connect::{CONNECT_TIMEOUT, ClusterArgs, CredentialArgs, wait_for_log};
use flexlog_service::exposure::ExposureArgs;
use flexlog_service::freeze::Freezes;
use flexlog_service::http::server;
use tokio::sync::Semaphore;

use self::registry::Registry;
use crate::metrics::Metrics;
use crate::net::{self, CertArgs, Listener, Transport};
use crate::wasm::{Compiler, Engine, RunArgs};
use crate::{Result, announce_ready, shutdown_signal};

const MAX_CONNECTIONS: usize = 16_384;
/// What a stranger may do at a primary without certificates.
pub(crate) const RISK: &str = "read, write and deploy all domains";
const MAX_EXPORTS: usize = 8;
/// The timeout of a request to the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time a primary is ready even if some domains are not. It serves the others from the start.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for a stopping primary's last messages to leave.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(crate) struct PrimaryArgs {
    #[command(flatten)]
    log: ConnectArgs,
    /// Where edges connect.
    #[arg(long, value_name = "ADDR", default_value = net::PRIMARY)]
    listen: String,
    #[command(flatten)]
    certs: CertArgs,
    #[command(flatten)]
    exposure: ExposureArgs,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    runs: RunArgs,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
}

#[derive(Args, Clone)]
#[group(skip)]
pub(crate) struct Options {
    /// The address by which edges reach it, if it differs from --listen.
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// The name of its site. The primaries of a domain's site are the first to lead it.
    #[arg(long, value_name = "NAME", default_value = "main", value_parser = crate::admin::name)]
    site: String,
    /// The size at which a domain is full.
    #[arg(long, value_name = "MIB", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..))]
    domain_mib: u32,
    /// A checkpoint is written when a domain's log has grown by this, and by the size of its data.
    #[arg(long, value_name = "KIB", default_value_t = 65_536, value_parser = clap::value_parser!(u32).range(1..))]
    checkpoint_kib: u32,
    /// How much of a domain's writes is sent to each edge within 300 ms, to keep its cache current; 0 for none.
    #[arg(long, value_name = "KIB", default_value_t = 64, value_parser = clap::value_parser!(u16).range(..=1024))]
    push_kib: u16,
}

/// How the log is reached. `--certs` and `--as` are taken: they are for connections from edges.
#[derive(Args)]
#[command(
    mut_arg("cluster_certs", |arg| arg.long("log-certs")),
    mut_arg("cert_name", |arg| arg.long("log-as"))
)]
struct ConnectArgs {
    #[command(flatten)]
    address: ClusterArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl ConnectArgs {
    /// Waits while the log is unreachable. `has_edge_certs`: `--certs` was given, perhaps meant for the log.
    async fn connect(&self, has_edge_certs: bool) -> Result<Client> {
        // Here a token file takes precedence even over the flag.
        let mut credentials = self.credentials.clone();
        credentials.token.take_if(|_| credentials.token_file.is_some());
        let attempt = || async {
            let builder =
                credentials.builder(CONNECT_TIMEOUT)?.append_timeout(LOG_TIMEOUT).request_timeout(LOG_TIMEOUT);
            Result::<Client>::Ok(builder.connect(&self.address.cluster).await?)
        };
        let client = wait_for_log(attempt, |error| error.downcast_ref().is_some_and(ConnectError::is_retryable)).await;
        let is_plain_tcp = credentials.cluster_certs.is_none() && credentials.ca.is_none();
        client.map_err(|error| {
            if has_edge_certs && is_plain_tcp && error.is::<ConnectError>() {
                format!("{error}. A primary's --certs is only for edges: if the log uses TLS, give --log-certs").into()
            } else {
                error
            }
        })
    }
}

/// The settings of a primary.
pub(crate) struct Config {
    pub(crate) listen: String,
    pub(crate) transport: Transport,
    pub(crate) options: Options,
    pub(crate) runs: RunArgs,
    pub(crate) compiler: Arc<Compiler>,
}

/// The state that the domains of a primary share.
struct Node {
    client: Client,
    address: String,
    options: Options,
    runs: RunArgs,
    engine: Arc<Engine>,
    metrics: Arc<Metrics>,
    exports: Semaphore,
    is_stopping: AtomicBool,
}

impl Node {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }
}

/// A primary that serves all domains of a log in the background.
pub(crate) struct RunningPrimary {
    pub(crate) address: SocketAddr,
    registry: Arc<Registry>,
    connections: Arc<Semaphore>,
}

impl RunningPrimary {
    /// Connects to the log only after checking the settings, since that may take long.
    pub(crate) async fn start(
        connect: impl Future<Output = Result<Client>>,
        Config { listen, transport, options, runs, compiler }: Config,
        metrics: Arc<Metrics>,
    ) -> Result<Self> {
        let engine = runs.primary_engine(compiler)?;
        let client = connect.await?;
        let listener = transport.listen(&listen).await?;
        let bound = listener.address()?;
        if bound.ip().is_unspecified() && options.advertise.is_none() {
            return Err(format!("edges cannot be sent to {bound}: give this machine's address with --advertise").into());
        }
        let address = options.advertise.clone().unwrap_or_else(|| bound.to_string());
        let exports = Semaphore::new(MAX_EXPORTS);
        let is_stopping = AtomicBool::new(false);
        let node = Node { client, address, options, runs, engine, metrics, exports, is_stopping };
        let registry = Registry::start(node).await?;
        let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let freezes = Arc::new(Freezes::default());
        tokio::spawn(accept(listener, registry.clone(), connections.clone(), freezes.clone()));
        tokio::spawn(async move { freezes.watch().await });
        Ok(Self { address: bound, registry, connections })
    }

    /// Waits until each domain has loaded its data and compiled its module, or has a problem.
    pub(crate) async fn prepared(&self) {
        if !poll_until(READY_TIMEOUT, || self.registry.domains().iter().all(|domain| domain.is_prepared())).await {
            tracing::warn!("some domains are still being loaded or compiled: see `flexlog-edge status`");
        }
    }

    /// Answers the calls in flight, and invites the standbys to take over.
    pub(crate) async fn stop(self) {
        self.registry.node.is_stopping.store(true, Ordering::SeqCst);
        let domains = self.registry.domains();
        futures::future::join_all(domains.iter().map(|domain| domain.hand_over())).await;
        // The accept loop holds one permit.
        poll_until(FLUSH_TIMEOUT, || self.connections.available_permits() >= MAX_CONNECTIONS - 1).await;
    }
}

/// Returns whether `condition` has become true in time.
async fn poll_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(timeout, poll).await.is_ok()
}

async fn accept(listener: Listener, registry: Arc<Registry>, connections: Arc<Semaphore>, freezes: Arc<Freezes>) {
    while let Ok(permit) = connections.clone().acquire_owned().await {
        if connections.available_permits() == 0 {
            tracing::warn!(
                "there are {MAX_CONNECTIONS} connections, and new ones wait: spread the domains over more logs"
            );
        }
        match listener.accept().await {
            Ok(incoming) => {
                let (registry, freezes) = (registry.clone(), freezes.clone());
                tokio::spawn(async move {
                    serve::serve(&registry, &freezes, incoming).await;
                    drop(permit);
                });
            }
            Err(error) => server::accept_failed(error).await,
        }
    }
}

pub(crate) async fn run(args: PrimaryArgs) -> Result {
    if !args.certs.is_given() {
        args.exposure.check(&args.listen, RISK, Some("--certs to require certificates"))?;
    }
    let mut stopped = std::pin::pin!(shutdown_signal()?);
    let transport = args.certs.load("primary")?;
    let metrics = Metrics::start(args.metrics.as_deref()).await?;
    let compiler = args.runs.compiler();
    let connect = args.log.connect(transport.0.is_some());
    let config = Config { listen: args.listen, transport, options: args.options, runs: args.runs, compiler };
    let primary = tokio::select! {
        primary = RunningPrimary::start(connect, config, metrics.clone()) => primary?,
        () = &mut stopped => return Ok(()),
    };
    tokio::select! {
        () = primary.prepared() => {
            announce_ready(&primary.address.to_string(), &metrics);
            stopped.await;
        }
        () = &mut stopped => {}
    }
    metrics.set_ready(false);
    primary.stop().await;
    Ok(())
}
