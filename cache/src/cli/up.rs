//! `flexlog-cache-site up`.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use flexlog_cache::site::{Jwt, Limits};
use flexlog_cache::{Site, SiteConfig};
use flexlog_service::http::options::ListenerArgs;
use flexlog_service::lifecycle;

use crate::connect::ConnectArgs;
use crate::{Outcome, compactor, metrics, read_file, say, scope};

fn mib(bytes: usize) -> u32 {
    (bytes >> 20) as u32
}

fn positive() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..)
}

#[derive(Args)]
#[command(mut_arg("connections", |arg| arg.default_value(SiteConfig::DEFAULT_CONNECTIONS.to_string())))]
pub(crate) struct UpArgs {
    #[command(flatten)]
    log: ConnectArgs,
    /// Where caches connect.
    #[arg(long, value_name = "ADDR", default_value = SiteConfig::DEFAULT_LISTEN)]
    listen: String,
    /// What users' tokens are signed with: a secret of 32 bytes or more, or a public key in PEM. May be repeated.
    #[arg(long, value_name = "FILE", required = true)]
    key: Vec<PathBuf>,
    /// What the tokens' `aud` must name.
    #[arg(long, value_name = "NAME")]
    audience: Option<String>,
    #[command(flatten)]
    listener: ListenerArgs,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
    /// A prefix that only procedures write. May be repeated.
    #[arg(long, value_name = "PREFIX", value_parser = scope)]
    strict: Vec<String>,
    /// Objects in memory. Above it writes wait in their caches.
    #[arg(long, value_name = "MIB", value_parser = positive(), default_value_t = mib(Limits::default().site_bytes))]
    memory: u32,
    /// Connections of one user.
    #[arg(long, value_name = "N", value_parser = positive(), default_value_t = Limits::default().user_connections as u32)]
    user_connections: u32,
    /// What one user sends and fetches in a second.
    #[arg(long, value_name = "MIB", value_parser = positive(), default_value_t = mib(Limits::default().user_bytes_per_second))]
    user_rate: u32,
    /// What one user writes in a day.
    #[arg(long, value_name = "MIB", value_parser = positive(), default_value_t = mib(Limits::default().user_bytes_per_day))]
    user_daily: u32,
    /// How much the history grows between two snapshots at least.
    #[arg(long, value_name = "KIB", value_parser = positive(), default_value_t = mib(Limits::default().snapshot_bytes) << 10)]
    snapshot_every: u32,
}

pub(crate) async fn run(args: UpArgs) -> Outcome {
    let mut gate = args.audience.iter().fold(Jwt::default(), Jwt::audience);
    for file in &args.key {
        gate = gate.key(&read_file(file, "the key")?).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    let mut limits = Limits::default();
    limits.site_bytes = (args.memory as usize) << 20;
    limits.user_connections = args.user_connections as usize;
    limits.user_bytes_per_second = (args.user_rate as usize) << 20;
    limits.user_bytes_per_day = (args.user_daily as usize) << 20;
    limits.snapshot_bytes = (args.snapshot_every as usize) << 10;
    lifecycle::raise_open_file_limit();

    let log = Arc::new(args.log);
    let mut config = SiteConfig::new(log.connect().await?).name(&log.name).listen(args.listen).limits(limits);
    config = args.strict.into_iter().fold(config, SiteConfig::strict);
    let http = config.http_config();
    *http = args.listener.apply(http.clone())?;
    config = config.compactor(compactor::in_child).dial(move |address| {
        let log = log.clone();
        async move { log.dial(address).await }
    });
    let mut site = Site::start(config, gate).await?;
    let stop = lifecycle::shutdown_signal()?;
    let _monitoring = match &args.metrics {
        Some(address) => {
            let server = metrics::serve(address, &site).await?;
            say(format!("metrics {}", server.address()));
            Some(server)
        }
        None => None,
    };
    let running = async {
        if site.wait_for(|report| report.is_standby || report.is_writer).await.is_some() {
            say(format!("ready {}", site.url()));
            lifecycle::notify_ready();
        }
        site.ended().await
    };
    tokio::select! {
        ended = running => Ok(ended?),
        () = stop => Ok(site.stop().await?),
    }
}
