//! `flexlog-edge primary`: the node beside the log.

mod domain;
mod log;
mod registry;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use flexlog_client::Client;
use flexlog_service::connect::{CONNECT_TIMEOUT, ClusterArgs, CredentialArgs, ignore_blank_credential};
use flexlog_service::http::server;
use tokio::sync::Semaphore;

use self::registry::Registry;
use crate::metrics::Metrics;
use crate::net::{self, Accepted, Ask, CertArgs, Frame, FromPrimary, Incoming, ToPrimary, Transport};
use crate::wasm::{self, Engine, RunArgs};
use crate::{Result, serve_until_stopped};

const CONNECTIONS: usize = 16_384;
/// For a connection's first message, and for an answer of the log.
const PATIENCE: Duration = Duration::from_secs(5);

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
    /// The address by which edges reach it, if that is not the one of --listen.
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// Where it is. The primaries of a domain's site are the first to lead it.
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
    mut_arg("cluster", |arg| arg.visible_alias("log")),
    mut_arg("cluster_certs", |arg| arg.long("log-certs")),
    mut_arg("cert_name", |arg| arg.long("log-as")),
    mut_arg("token_file", |arg| arg.visible_alias("log-token-file")),
    mut_arg("ca", |arg| arg.visible_alias("log-ca")),
    // An empty token is accepted here, and means an anonymous client.
    mut_arg("token", |arg| arg.visible_alias("log-token").value_parser(clap::value_parser!(String))),
    mut_args(ignore_blank_credential)
)]
struct ConnectArgs {
    #[command(flatten)]
    address: ClusterArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl ConnectArgs {
    async fn connect(&self) -> Result<Client> {
        // Here a token file takes precedence even over the flag.
        let mut credentials = self.credentials.clone();
        credentials.token.take_if(|_| credentials.token_file.is_some());
        let builder = credentials
            .anonymous_if_blank()
            .builder(CONNECT_TIMEOUT)?
            .append_timeout(PATIENCE)
            .request_timeout(PATIENCE);
        Ok(builder.connect(&self.address.cluster).await?)
    }
}

/// What the domains of a primary share.
struct Node {
    client: Client,
    address: String,
    options: Options,
    runs: RunArgs,
    engine: Arc<Engine>,
    metrics: Arc<Metrics>,
}

/// Serves all domains of a log in the background, and gives the address.
pub(crate) async fn start(
    client: Client,
    (listen, transport): (&str, &Transport),
    (options, runs): (Options, RunArgs),
    metrics: Arc<Metrics>,
) -> Result<SocketAddr> {
    let listener = transport.listen(listen).await?;
    let bound = listener.address()?;
    if bound.ip().is_unspecified() && options.advertise.is_none() {
        return Err(format!("edges cannot be sent to {bound}: give this machine's address with --advertise").into());
    }
    if !bound.ip().is_loopback() && transport.0.is_none() {
        tracing::warn!("{bound} is open: everybody who reaches it may read, write and deploy. Give --certs");
    }
    let address = options.advertise.clone().unwrap_or_else(|| bound.to_string());
    let engine = Engine::new(wasm::RUNS, 2 * wasm::EDGE_STACK_BYTES, runs.allow_pause)?;
    let registry = Registry::start(Node { client, address, options, runs, engine, metrics }).await?;
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    tokio::spawn(async move {
        while let Ok(place) = room.clone().acquire_owned().await {
            if room.available_permits() == 0 {
                tracing::warn!(
                    "there are {CONNECTIONS} connections, and new ones wait: spread the domains over more logs"
                );
            }
            match listener.accept().await {
                Ok(incoming) => {
                    let registry = registry.clone();
                    tokio::spawn(async move { (serve(&registry, incoming).await, place) });
                }
                Err(error) => server::accept_failed(error).await,
            }
        }
    });
    Ok(bound)
}

async fn serve(registry: &Registry, incoming: Incoming) {
    let mut connection: Accepted = match incoming.greet().await {
        Ok(connection) => connection,
        Err(error) => return tracing::debug!("{error}"),
    };
    let mut came = Vec::new();
    let first = tokio::time::timeout(PATIENCE, connection.receiver.recv(&mut came)).await;
    let last = match (came.into_iter().next(), first) {
        (Some(Frame(ToPrimary::Open(name))), _) => match registry.domain(&name).await {
            Ok(domain) => domain.serve(&mut connection).await,
            Err(why) => FromPrimary::Refused(why),
        },
        (Some(Frame(ToPrimary::Ask(ask))), _) => {
            let done = match ask {
                Ask::Report => {
                    // While the log is away it tells what it knows, and the domains' problems with that.
                    _ = tokio::time::timeout(PATIENCE / 5, registry.refresh()).await;
                    Ok(())
                }
                Ask::Create { domain, owner } => registry.create(&domain, owner).await,
                Ask::Move { domain, site, owner } => registry.relocate(&domain, site, owner).await,
            };
            done.map_or_else(FromPrimary::Refused, |()| FromPrimary::Report(registry.report()))
        }
        (None, Ok(Err(error))) => FromPrimary::Refused(format!("the primary cannot read the request: {error}")),
        _ => return,
    };
    let goodbye = async {
        if connection.sender.send(&mut vec![Frame(last)]).await.is_ok() && connection.sender.finish().await.is_ok() {
            connection.receiver.discard().await;
        }
    };
    _ = tokio::time::timeout(PATIENCE, goodbye).await;
}

pub(crate) async fn run(args: PrimaryArgs) -> Result {
    let (transport, metrics) = (args.certs.load("primary")?, Metrics::start(args.metrics.as_deref()).await?);
    let address =
        start(args.log.connect().await?, (&args.listen, &transport), (args.options, args.runs), metrics.clone())
            .await?;
    serve_until_stopped(&address.to_string(), Vec::new(), &metrics).await
}
