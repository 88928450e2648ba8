//! `flexlog-cache-site up`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use flexlog_cache::site::{Jwt, Limits};
use flexlog_cache::{Site, SiteConfig};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::log::LogArgs;
use crate::{Outcome, compactor, read_file, say, scope, stop_signal};

fn mib(bytes: usize) -> u32 {
    (bytes >> 20) as u32
}

fn positive() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..)
}

#[derive(Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    log: LogArgs,
    /// Where caches connect.
    #[arg(long, value_name = "ADDR", default_value = SiteConfig::DEFAULT_LISTEN)]
    listen: String,
    /// What users' tokens are signed with: a secret of 32 bytes or more, or a public key in PEM. May be repeated.
    #[arg(long, value_name = "FILE", required = true)]
    key: Vec<PathBuf>,
    /// What the tokens' `aud` must name.
    #[arg(long, value_name = "NAME")]
    audience: Option<String>,
    /// Speak wss with this chain of certificates in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Its private key.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// A prefix that only procedures write. May be repeated.
    #[arg(long, value_name = "PREFIX", value_parser = scope)]
    strict: Vec<String>,
    /// Connections in all.
    #[arg(long, value_name = "N", value_parser = positive(), default_value_t = SiteConfig::DEFAULT_CONNECTIONS as u32)]
    connections: u32,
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

fn tls(cert: &Path, key: &Path) -> Outcome<rustls::ServerConfig> {
    let wrong = |error: &dyn std::fmt::Display| {
        format!(
            "cannot use {} with {}: {error}; give a certificate and its private key in PEM",
            cert.display(),
            key.display()
        )
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_file(cert, "the certificate")?).collect();
    let private = PrivateKeyDer::from_pem_slice(&read_file(key, "the private key")?).map_err(|error| wrong(&error))?;
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    Ok(builder.with_single_cert(chain.map_err(|error| wrong(&error))?, private).map_err(|error| wrong(&error))?)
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
    // Each connection is a file. Where this fails, a failure to accept says what to do.
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });

    let log = Arc::new(args.log);
    let mut config = SiteConfig::new(log.connect().await?).name(&log.name).listen(args.listen).limits(limits);
    config = args.strict.into_iter().fold(config, SiteConfig::strict).connections(args.connections as usize);
    if let (Some(cert), Some(key)) = (&args.tls_cert, &args.tls_key) {
        config = config.tls(Arc::new(tls(cert, key)?));
    }
    config = config.compactor(compactor::in_child).dial(move |address| {
        let log = log.clone();
        async move { log.dial(address).await }
    });
    let mut site = Site::start(config, gate).await?;
    let stop = stop_signal()?;
    let running = async {
        if site.wait_for(|report| report.is_standby || report.is_writer).await.is_some() {
            say(format!("ready {}", site.url()));
        }
        site.ended().await
    };
    tokio::select! {
        ended = running => Ok(ended?),
        () = stop => Ok(site.stop().await?),
    }
}
