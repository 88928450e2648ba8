//! `flexlog-cache-site up`.

use std::pin::pin;
use std::sync::Arc;

use clap::Args;
use flexlog_cache::site::{Limits, Monitor};
use flexlog_cache::{Site, SiteConfig};
use flexlog_service::http::options::ListenerArgs;
use flexlog_service::lifecycle;

use crate::connect::ConnectArgs;
use crate::gate::GateArgs;
use crate::{Outcome, compactor, print_line, scope};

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
    /// The address at which caches connect.
    #[arg(long, value_name = "ADDR", default_value = SiteConfig::DEFAULT_LISTEN)]
    listen: String,
    #[command(flatten)]
    listener: ListenerArgs,
    /// Serve /metrics, /health and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<String>,
    /// A prefix that only procedures write. May be repeated.
    #[arg(long, value_name = "PREFIX", value_parser = scope)]
    strict: Vec<String>,
    /// The memory for objects. Above it, writes wait in their caches.
    #[arg(long, value_name = "MIB", value_parser = positive(), default_value_t = mib(Limits::default().site_bytes))]
    memory: u32,
    /// The maximum number of connections of one user.
    #[arg(long, value_name = "N", value_parser = positive(),
          default_value_t = Limits::default().user_connections as u32)]
    user_connections: u32,
    /// How much one user may send and fetch in a second.
    #[arg(long, value_name = "MIB", value_parser = positive(),
          default_value_t = mib(Limits::default().user_bytes_per_second))]
    user_rate: u32,
    /// How much one user may write in a day.
    #[arg(long, value_name = "MIB", value_parser = positive(),
          default_value_t = mib(Limits::default().user_bytes_per_day))]
    user_daily: u32,
    /// The minimum growth of the history between two snapshots.
    #[arg(long, value_name = "KIB", value_parser = positive(),
          default_value_t = mib(Limits::default().snapshot_bytes) << 10)]
    snapshot_every: u32,
    #[command(flatten)]
    gate: GateArgs,
}

impl UpArgs {
    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.site_bytes = (self.memory as usize) << 20;
        limits.user_connections = self.user_connections as usize;
        limits.user_bytes_per_second = (self.user_rate as usize) << 20;
        limits.user_bytes_per_day = (self.user_daily as usize) << 20;
        limits.snapshot_bytes = (self.snapshot_every as usize) << 10;
        limits
    }
}

pub(crate) async fn run(args: UpArgs) -> Outcome {
    let limits = args.limits();
    let gate = args.gate.build()?;
    lifecycle::raise_open_file_limit();
    let http = args.listener.apply(SiteConfig::default_http_config())?;
    let mut stop = pin!(lifecycle::shutdown_signal()?);
    let monitor = match &args.metrics {
        Some(address) => Some(Monitor::start(address).await?),
        None => None,
    };
    if let Some(monitor) = &monitor {
        print_line(format!("metrics {}", monitor.address()));
    }

    let log = Arc::new(args.log);
    let starting = async {
        let client = log.connect_when_up().await?;
        let mut config = SiteConfig::new(client).name(&log.name).listen(args.listen).limits(limits);
        config = args.strict.into_iter().fold(config, SiteConfig::strict);
        *config.http_config() = http;
        config = config.compactor(compactor::in_child).dial(move |address| {
            let log = log.clone();
            async move { log.dial(address).await }
        });
        Outcome::Ok(Site::start(config, gate).await?)
    };
    let mut site = tokio::select! {
        site = starting => site?,
        () = &mut stop => return Ok(()),
    };
    if let Some(monitor) = &monitor {
        monitor.observe(&site);
    }
    let running = async {
        if site.wait_for(|report| report.is_standby || report.is_writer).await.is_some() {
            print_line(format!("ready {}", site.url()));
            lifecycle::notify_ready();
        }
        site.ended().await
    };
    tokio::select! {
        ended = running => Ok(ended?),
        () = stop => Ok(site.stop().await?),
    }
}
