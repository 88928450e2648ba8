//! `flexlog-edge edge`: the node near users.

mod connection;
mod cors;
mod domains;
mod http;
mod input;
mod link;
mod routes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use flexlog_service::exposure::ExposureArgs;
use flexlog_service::http::options::ListenerArgs;
use flexlog_service::http::server::{self, Handler, Server};

pub(crate) use self::connection::Primaries;
use self::cors::Cors;
use self::domains::Domains;
use self::http::Frontend;
pub(crate) use self::link::Link;
use self::routes::{RouteArgs, Router};
use crate::metrics::Metrics;
use crate::net::{self, CertArgs};
use crate::wasm::{Compiler, Engine, RunArgs};
use crate::{Result, announce_ready, shutdown_signal};

/// What a stranger may do at an edge.
pub(crate) const RISK: &str = "call the functions of all domains";

#[derive(Args)]
pub(crate) struct EdgeArgs {
    #[command(flatten)]
    primaries: PrimaryList,
    /// Where users call functions.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    listen: String,
    #[command(flatten)]
    exposure: ExposureArgs,
    #[command(flatten)]
    options: Options,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
}

/// The options that say how to reach the primaries.
#[derive(Args)]
pub(crate) struct PrimaryList {
    /// The primaries, separated by commas.
    #[arg(long, env = "FLEXLOG_EDGE_PRIMARY", value_name = "ADDR", default_value = net::PRIMARY, value_delimiter = ',')]
    primary: Vec<String>,
    #[command(flatten)]
    certs: CertArgs,
}

impl PrimaryList {
    pub(crate) fn load(&self, certificate: &str) -> Result<Primaries> {
        Ok(Primaries { addresses: self.primary.clone(), transport: self.certs.load(certificate)?, rtt: Duration::ZERO })
    }
}

#[derive(Args, Clone)]
#[command(mut_arg("connections", |arg| arg.default_value(http::CONNECTIONS.to_string())))]
pub(crate) struct Options {
    #[command(flatten)]
    listener: ListenerArgs,
    #[command(flatten)]
    routes: RouteArgs,
    #[command(flatten)]
    cors: Cors,
    /// After SIGTERM, keep accepting requests for this time while /~ready fails, so that a proxy notices first.
    #[arg(long, value_name = "N", default_value_t = 0)]
    stop_delay_seconds: u16,
    /// Add this round trip to the primary, such as 70ms, to simulate a distance on one machine.
    #[arg(long, value_name = "TIME", default_value = "0ms", value_parser = round_trip)]
    rtt: Duration,
    /// The size of the cache. Domains have equal shares.
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    cache_mib: u32,
    #[command(flatten)]
    pub(crate) runs: RunArgs,
}

fn round_trip(text: &str) -> Result<Duration, String> {
    let millis = text.strip_suffix("ms").and_then(|millis| millis.parse().ok()).filter(|millis| *millis <= 1000);
    millis.map(Duration::from_millis).ok_or_else(|| "write whole milliseconds up to 1000, such as 70ms".to_owned())
}

/// The state that the edges of one process share. Only `dev` has more than one.
pub(crate) struct Node {
    options: Options,
    engine: Arc<Engine>,
    router: Arc<Router>,
    metrics: Arc<Metrics>,
}

impl Node {
    pub(crate) fn new(options: Options, compiler: Arc<Compiler>, metrics: Arc<Metrics>) -> Result<Arc<Self>> {
        let router = Router::start(options.routes.clone())?;
        let engine = options.runs.edge_engine(compiler)?;
        Ok(Arc::new(Self { options, engine, router, metrics }))
    }
}

/// An edge that serves users in the background.
pub(crate) struct RunningEdge {
    server: Server,
    frontend: Arc<Frontend>,
}

impl RunningEdge {
    pub(crate) async fn start(listen: &str, primaries: Primaries, node: Arc<Node>) -> Result<Self> {
        let mut config = node.options.listener.apply(http::default_config())?;
        if config.policy.hosts.is_none() {
            config.known_hosts = Some(node.router.clone());
        }
        let listener = server::bind(listen).await?;
        let domains = Domains::start(Primaries { rtt: node.options.rtt, ..primaries }, node.clone());
        let frontend = Arc::new(Frontend { node, domains, is_stopping: AtomicBool::new(false) });
        let shared = frontend.clone();
        let handler = Handler::with_connection(move |request, connection| {
            let frontend = shared.clone();
            async move {
                let _busy = connection.busy();
                frontend.respond(request, connection.peer()).await
            }
        });
        Ok(Self { server: Server::spawn_with(listener, config, handler, http::closing())?, frontend })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Stops accepting requests, answers those in flight, and delivers their writes to the primaries.
    pub(crate) async fn stop(self) {
        self.frontend.is_stopping.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(self.frontend.node.options.stop_delay_seconds.into())).await;
        self.server.stop().await;
        self.frontend.domains.close().await;
    }
}

pub(crate) async fn run(args: EdgeArgs) -> Result {
    // An edge exists to serve strangers, and its functions authenticate them. A certificate enrolls it for that.
    if !args.primaries.certs.is_given() {
        args.exposure.check(&args.listen, RISK, Some("--certs to enroll it as a public edge"))?;
    }
    let stopped = shutdown_signal()?;
    let primaries = args.primaries.load("edge")?;
    let metrics = Metrics::start(args.metrics.as_deref()).await?;
    let compiler = args.options.runs.compiler();
    let node = Node::new(args.options, compiler, metrics.clone())?;
    let edge = RunningEdge::start(&args.listen, primaries, node).await?;
    announce_ready(&edge.address().to_string(), &metrics);
    stopped.await;
    metrics.set_ready(false);
    edge.stop().await;
    Ok(())
}
