//! `flexlog-edge dev`: a log, a primary and edges in one process, for trying a module.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flexlog_client::Client;
use flexlog_server::embedded::Embedded;
use flexlog_service::exposure::ExposureArgs;

use crate::admin::deploy::{CallerArgs, ModuleFile};
use crate::edge::{self, Primaries, RunningEdge};
use crate::metrics::Metrics;
use crate::net::{self, Transport};
use crate::primary::{self, RunningPrimary};
use crate::watch::FileWatcher;
use crate::{Result, admin, announce_ready, say, shutdown_signal};

#[derive(Args)]
pub(crate) struct DevArgs {
    /// The module. It is deployed again whenever the file changes.
    file: PathBuf,
    /// The domain [default: the file's name].
    #[arg(long, value_name = "NAME", value_parser = admin::name)]
    domain: Option<String>,
    /// Where the log is kept.
    #[arg(long, value_name = "DIR", default_value = "edge-dev")]
    dir: PathBuf,
    /// Where the first edge listens; the others take the next ports.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// The number of edges.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    edges: u16,
    /// Where the primary listens.
    #[arg(long, value_name = "ADDR", default_value = net::PRIMARY)]
    primary: String,
    #[command(flatten)]
    exposure: ExposureArgs,
    #[command(flatten)]
    callers: CallerArgs,
    #[command(flatten)]
    edge: edge::Options,
    #[command(flatten)]
    at_primary: primary::Options,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
}

pub(crate) async fn run(mut args: DevArgs) -> Result {
    args.exposure.check(&args.primary, primary::RISK, None)?;
    args.exposure.check(&args.listen.to_string(), edge::RISK, None)?;
    let watcher = FileWatcher::new(&args.file);
    let allow_pause = args.edge.runs.allow_pause;
    let module = ModuleFile::read(&args.file, &args.callers, allow_pause).await?;
    let from_file = || admin::name(&args.file.file_stem().unwrap_or_default().to_string_lossy());
    let domain = args.domain.map_or_else(from_file, Ok).map_err(|why| format!("{why}, and give it with --domain"))?;
    args.edge.runs.runs_twice = true;
    let runs = args.edge.runs.clone();
    let compiler = runs.compiler();
    let metrics = Metrics::start(args.metrics.as_deref()).await?;
    let edge_node = edge::Node::new(args.edge, compiler.clone(), metrics.clone())?;

    let builder = Embedded::builder(args.dir).replicas(1).shards(1);
    let log = tokio::task::spawn_blocking(|| builder.start()).await??;
    let connect = async { Ok(Client::builder().connect_with(log.ready().connector.clone()).await?) };
    let transport = Transport::default();
    let config = primary::Config {
        listen: args.primary,
        transport: transport.clone(),
        options: args.at_primary,
        runs,
        compiler,
    };
    let primary = RunningPrimary::start(connect, config, metrics.clone()).await?;
    let primaries = Primaries { addresses: vec![primary.address.to_string()], transport, rtt: Duration::ZERO };
    primary.prepared().await;
    eprintln!("{}", module.deploy(primaries.clone(), &domain, admin::FUEL, None).await?);

    let stopped = shutdown_signal()?;
    let mut edges = Vec::new();
    for index in 0..args.edges {
        let port = if args.listen.port() == 0 { 0 } else { args.listen.port().saturating_add(index) };
        let listen = SocketAddr::new(args.listen.ip(), port).to_string();
        edges.push(RunningEdge::start(&listen, primaries.clone(), edge_node.clone()).await?);
    }
    say(format_args!("primary {}", primary.address));
    let addresses: Vec<_> = edges.iter().map(|edge| edge.address().to_string()).collect();
    announce_ready(&addresses.join(" "), &metrics);
    tokio::select! {
        () = stopped => {}
        _ = redeploy(watcher, &primaries, &domain, &args.callers, allow_pause) => {}
    }
    metrics.set_ready(false);
    futures::future::join_all(edges.into_iter().map(RunningEdge::stop)).await;
    primary.stop().await;
    Ok(tokio::task::spawn_blocking(|| log.stop()).await?)
}

async fn redeploy(
    mut watcher: FileWatcher,
    primaries: &Primaries,
    domain: &str,
    callers: &CallerArgs,
    allow_pause: bool,
) -> ! {
    loop {
        let file = watcher.changed().await;
        let deploy = async {
            ModuleFile::read(file, callers, allow_pause)
                .await?
                .deploy(primaries.clone(), domain, admin::FUEL, None)
                .await
        };
        match deploy.await {
            Ok(line) => eprintln!("{line}"),
            Err(why) => eprintln!("{domain} keeps its module: {why}"),
        }
    }
}
