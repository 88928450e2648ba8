//! A site: the server for caches in one data centre. It keeps its history in its own FlexLog cluster, and reads the
//! histories of the other sites. [`admin`] creates, adds and removes sites.
//!
//! Any number of processes may run for one site. One writes and serves. The others are standbys: they follow the
//! history, and one takes over after 2 s of silence.

pub mod admin;
mod colors;
mod compact;
mod config;
mod connection;
mod driver;
mod gate;
mod http;
mod jwt;
mod metered;
mod metrics;
mod monitor;
mod relay;

use std::net::SocketAddr;
use std::sync::Arc;

pub use flexlog_cache_core::SiteId;
pub use flexlog_cache_core::site::{End, Limits, Report};
use flexlog_service::http::server::Server;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use self::colors::Colors;
pub use self::compact::compact;
pub use self::config::SiteConfig;
pub use self::gate::{Denied, Gate, Rights};
pub use self::jwt::{Grant, Jwks, Jwt, KeyError};
use self::metrics::Metrics;
pub use self::monitor::Monitor;
use self::monitor::Probe;
use crate::Stop;

/// The default name of a history's color.
pub const DEFAULT_NAME: &str = "cache";
/// Capacity of the queue from the connections to the core.
const REQUEST_QUEUE_CAPACITY: usize = 1024;

/// Why a site cannot start or continue, or an operator's command fails.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SiteError {
    /// A request to the log failed.
    #[error("{0}")]
    Log(String),
    /// There is no history.
    #[error(
        "the log at {address} has no site in color '{name}': make the first with `flexlog-cache-site init`, and each \
         other with `flexlog-cache-site add`"
    )]
    NoSite {
        /// The log's address.
        address: String,
        /// The color's name.
        name: String,
    },
    /// The history or its snapshot cannot be read.
    #[error("{what} in the log at {address} {why}")]
    Unreadable {
        /// The record or snapshot.
        what: String,
        /// The log's address.
        address: String,
        /// The cause, and what to do.
        why: String,
    },
    /// The command would do harm or have no effect. The text says why, and what to do.
    #[error("{0}")]
    Refused(String),
    /// A setting is wrong.
    #[error("{0}")]
    Config(#[from] Stop),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}; name another address")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The site must stop.
    #[error("{0}")]
    Ended(End),
}

/// A process of a site. Dropping it is like a crash: a standby takes over after 2 s.
#[derive(Debug)]
pub struct Site {
    url: String,
    probe: Probe,
    resign: Arc<Notify>,
    server: Server,
    /// `None` once [`Site::ended`] has returned its result.
    driver: Option<JoinHandle<Result<(), SiteError>>>,
}

// These traits are part of the public API. The fields are task and channel handles, which a panic leaves consistent.
impl std::panic::UnwindSafe for Site {}
impl std::panic::RefUnwindSafe for Site {}

impl Site {
    /// Loads the snapshot, listens, and continues in the background. It serves caches once it has read its history and
    /// is the writer.
    ///
    /// # Errors
    /// The log has no readable site, a setting is invalid, or the address cannot be bound.
    pub async fn start(mut config: SiteConfig, gate: impl Gate) -> Result<Self, SiteError> {
        // Sites that are started from clones of one configuration count separately.
        config.metrics = Metrics::new();
        config.compactor = config.metrics.clone().observe_merges(config.compactor);
        let colors = Colors::open(&config.client, &config.name).await?;
        let core = driver::load(&config, &colors).await?;
        let failed = |source| SiteError::Listen { address: config.listen.clone(), source };
        let listener = TcpListener::bind(&config.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let url = format!("{}://{address}{}", if config.http.tls.is_some() { "wss" } else { "ws" }, http::PATH);
        let (requests, requested) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let (reports, report) = watch::channel(None);
        let gate: Arc<dyn Gate> = Arc::new(gate);
        let acceptor = connection::Acceptor::new(gate.clone(), requests, report.clone());
        let probe = Probe { metrics: config.metrics.clone(), gate, report };
        let handler = http::handler(acceptor, config.metrics.clone());
        let server = Server::spawn(listener, config.http.clone(), handler).map_err(failed)?;
        let resign = Arc::new(Notify::new());
        let driver = tokio::spawn(driver::run(config, colors, core, requested, reports, resign.clone()));
        Ok(Self { url, probe, resign, server, driver: Some(driver) })
    }

    /// The address at which it listens for caches.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// The URL that caches connect to.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Its role, problems and sizes, updated every 100 ms. `None` while it loads.
    #[must_use]
    pub fn report(&self) -> Option<Report> {
        self.probe.report.borrow().clone()
    }

    /// A receiver of the latest [`Site::report`].
    #[doc(hidden)]
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<Option<Report>> {
        self.probe.report.clone()
    }

    /// Waits for a report that satisfies the condition, and returns it. `None` if the site ends first.
    pub async fn wait_for(&self, is_wanted: impl Fn(&Report) -> bool) -> Option<Report> {
        self.probe.report.clone().wait_for(|report| report.as_ref().is_some_and(&is_wanted)).await.ok()?.clone()
    }

    /// Waits until it serves caches. Returns false if the site ends first.
    pub async fn serving(&self) -> bool {
        self.wait_for(|report| report.unavailable.is_none()).await.is_some()
    }

    /// Waits until the site stops without being asked to. This is cancel safe.
    ///
    /// # Errors
    /// The reason for ending, such as [`End::Removed`].
    pub async fn ended(&mut self) -> Result<(), SiteError> {
        let Some(driver) = &mut self.driver else { return Ok(()) };
        let outcome = driver.await;
        self.driver = None;
        outcome.unwrap_or_else(|error| Err(SiteError::Log(format!("the site has failed: {error}; start it again"))))
    }

    /// Disconnects its caches and resigns, so that a standby takes over at once.
    ///
    /// # Errors
    /// As [`Site::ended`].
    pub async fn stop(mut self) -> Result<(), SiteError> {
        self.resign.notify_one();
        self.ended().await
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.driver.iter().for_each(JoinHandle::abort);
    }
}
