//! `flexlog-edge dev`: a log, a primary and edges in one process, for trying a module.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flexlog_client::Client;
use flexlog_server::embedded::{Embedded, Options};

use crate::edge::{self, Route};
use crate::metrics::Metrics;
use crate::net::{self, Transport};
use crate::{Result, admin, primary, serve_until_stopped};

#[derive(Args)]
pub(crate) struct DevArgs {
    /// The module.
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
    /// How many edges there are.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    edges: u16,
    /// Where the primary listens.
    #[arg(long, value_name = "ADDR", default_value = net::PRIMARY)]
    primary: String,
    #[command(flatten)]
    edge: edge::Options,
    #[command(flatten)]
    at_primary: primary::Options,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
}

pub(crate) async fn run(mut args: DevArgs) -> Result {
    let module = admin::check(&args.file, args.edge.runs.allow_pause)?;
    let of_file = || admin::name(&args.file.file_stem().unwrap_or_default().to_string_lossy());
    let domain = args.domain.map_or_else(of_file, Ok).map_err(|why| format!("{why}, and give it with --domain"))?;
    args.edge.runs.runs_twice = true;
    let options = Options { replicas: Some(1), shards: Some(1), ..Options::new(args.dir) };
    let log = tokio::task::spawn_blocking(|| Embedded::start(options)).await??;
    let client = Client::builder().connect_with(log.ready().connector.clone()).await?;
    let (transport, metrics) = (Transport::default(), Metrics::start(args.metrics.as_deref()).await?);
    let options = (args.at_primary, args.edge.runs.clone());
    let primary = primary::start(client, (&args.primary, &transport), options, metrics.clone()).await?;
    let route = Route { primaries: vec![primary.to_string()], transport, rtt: Duration::ZERO };
    eprintln!("{}", admin::deploy(route.clone(), &domain, &module, admin::FUEL, None).await?);
    let mut edges = Vec::new();
    for nth in 0..args.edges {
        let port = if args.listen.port() == 0 { 0 } else { args.listen.port().saturating_add(nth) };
        let listen = SocketAddr::new(args.listen.ip(), port).to_string();
        edges.push(edge::start(&listen, route.clone(), args.edge.clone(), metrics.clone()).await?);
    }
    crate::say(format_args!("primary {primary}"));
    let addresses: Vec<_> = edges.iter().map(|edge| edge.address().to_string()).collect();
    serve_until_stopped(&addresses.join(" "), edges, &metrics).await?;
    Ok(tokio::task::spawn_blocking(|| log.stop()).await?)
}
