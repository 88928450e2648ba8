//! A site: the server of caches in one data centre. It keeps its history in a FlexLog cluster of its own, and reads those of the
//! other sites. [`admin`] makes, adds and removes sites.
//!
//! Any number of processes may run for one site. One writes and serves; the others read along, and one takes over after 2 s.

pub mod admin;
mod colors;
mod compact;
mod config;
mod connection;
mod driver;
mod gate;
mod http;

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
pub use self::gate::{Denied, Gate, Jwt, KeyError, Rights};
use crate::Stop;

/// The color of a history, unless another is named.
pub const DEFAULT_NAME: &str = "cache";
/// Messages of caches that wait for the core.
const REQUESTS: usize = 1024;

/// Why a site does not start or go on, or a command for it fails.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SiteError {
    /// The log does not do what it is asked.
    #[error("{0}")]
    Log(String),
    /// There is no history.
    #[error(
        "the log at {address} has no site in color '{name}': make the first with `flexlog-cache-site init`, and each other with \
         `flexlog-cache-site add`"
    )]
    NoSite {
        /// Of the log.
        address: String,
        /// Of the color.
        name: String,
    },
    /// The history or its snapshot cannot be read.
    #[error("{what} in the log at {address} {why}")]
    Unreadable {
        /// Which.
        what: String,
        /// Of the log.
        address: String,
        /// Why, and what to do.
        why: String,
    },
    /// The command would do harm, or nothing: why, and what to do.
    #[error("{0}")]
    Refused(String),
    /// A setting is wrong.
    #[error("{0}")]
    Config(#[from] Stop),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}; name another address")]
    Listen {
        /// It.
        address: String,
        /// Why.
        source: std::io::Error,
    },
    /// The site must not go on.
    #[error("{0}")]
    Ended(End),
}

/// A process of a site. To drop it is like a crash: a standby takes over after 2 s.
#[derive(Debug)]
pub struct Site {
    url: String,
    report: watch::Receiver<Option<Report>>,
    resign: Arc<Notify>,
    server: Server,
    /// None once its outcome was taken.
    driver: Option<JoinHandle<Result<(), SiteError>>>,
}

// These traits are part of the public API. The fields are task and channel handles, which a panic leaves consistent.
impl std::panic::UnwindSafe for Site {}
impl std::panic::RefUnwindSafe for Site {}

impl Site {
    /// Loads the snapshot, listens, and goes on in the background. It serves caches once it has read its history and is the writer.
    ///
    /// # Errors
    /// [`SiteError`].
    pub async fn start(config: SiteConfig, gate: impl Gate) -> Result<Self, SiteError> {
        let colors = Colors::open(&config.client, &config.name).await?;
        let core = driver::load(&config, &colors).await?;
        let failed = |source| SiteError::Listen { address: config.listen.clone(), source };
        let listener = TcpListener::bind(&config.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let url = format!("{}://{address}{}", if config.http.tls.is_some() { "wss" } else { "ws" }, http::PATH);
        let ((requests, requested), (reports, report)) = (mpsc::channel(REQUESTS), watch::channel(None));
        let door = connection::Door::new(Box::new(gate), requests, report.clone());
        let server = Server::spawn(listener, config.http.clone(), http::handler(door)).map_err(failed)?;
        let resign = Arc::new(Notify::new());
        let driver = tokio::spawn(driver::run(config, colors, core, requested, reports, resign.clone()));
        Ok(Self { url, report, resign, server, driver: Some(driver) })
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// What caches connect to.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// How it is, as of a tenth of a second ago. None while it loads.
    #[must_use]
    pub fn report(&self) -> Option<Report> {
        self.report.borrow().clone()
    }

    /// For the command's metrics: a receiver of the latest [`Site::report`].
    #[doc(hidden)]
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<Option<Report>> {
        self.report.clone()
    }

    /// Waits until its report is as wanted, and gives that. None if it ends before.
    pub async fn wait_for(&self, is_wanted: impl Fn(&Report) -> bool) -> Option<Report> {
        self.report.clone().wait_for(|report| report.as_ref().is_some_and(&is_wanted)).await.ok()?.clone()
    }

    /// Waits until it serves caches. False if it ends before.
    pub async fn serving(&self) -> bool {
        self.wait_for(|report| report.unavailable.is_none()).await.is_some()
    }

    /// Waits until it ends by itself. Loses nothing when dropped.
    ///
    /// # Errors
    /// Why it has ended, such as [`End::Removed`].
    pub async fn ended(&mut self) -> Result<(), SiteError> {
        let Some(driver) = &mut self.driver else { return Ok(()) };
        let outcome = driver.await;
        self.driver = None;
        outcome.unwrap_or_else(|error| Err(SiteError::Log(format!("the site has failed: {error}; start it again"))))
    }

    /// Sends its caches away, and leaves the history to a standby, which takes over at once.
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
