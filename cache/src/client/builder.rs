//! Opening a cache.

use std::fmt::{self, Display};
use std::path::PathBuf;
use std::sync::Arc;

use flexlog_cache_core::Secret;
use flexlog_cache_core::client::{CacheCore, Config};
use futures::FutureExt;
use tokio_tungstenite::tungstenite::http::Uri;

use super::disk::Disk;
use super::shared::Shared;
use super::socket::Dialer;
use super::{Cache, Owner};

/// Why a cache does not open.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// No site was configured.
    #[error("the cache has no site: name one with `site`")]
    NoSite,
    /// The string is not a valid site address.
    #[error("'{0}' is not a valid site address: use a URL such as wss://eu.example/cache")]
    BadSite(String),
    /// Another cache has this disk open.
    #[error("another cache has {} open: close that one, or give this one a file of its own", .0.display())]
    InUse(PathBuf),
    /// The disk cannot be used. Its contents are left unchanged.
    #[error("cannot use {} for the cache: {why}", path.display())]
    Disk {
        /// The file.
        path: PathBuf,
        /// The reason, and the next step.
        why: String,
    },
}

/// The settings of a [`Cache`].
#[must_use]
pub struct CacheBuilder {
    dialer: Dialer,
    disk: Option<PathBuf>,
    capacity: usize,
}

impl Default for CacheBuilder {
    fn default() -> Self {
        let token = Box::new(|| std::future::ready(Ok(String::new())).boxed());
        Self { dialer: Dialer { sites: Vec::new(), token, tls: None }, disk: None, capacity: 512 }
    }
}

impl fmt::Debug for CacheBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheBuilder")
            .field("sites", &self.dialer.sites)
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl CacheBuilder {
    /// Adds a site, such as `wss://eu.example/cache`. Earlier ones are preferred.
    pub fn site(mut self, url: impl Into<String>) -> Self {
        self.dialer.sites.push(url.into());
        self
    }

    /// Sets the function that provides the user's token. It is called for each connection once the socket is open, and
    /// may take a minute.
    pub fn token<F, E>(mut self, token: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Display,
    {
        self.dialer.token = Box::new(move || token().map(|token| token.map_err(|error| error.to_string())).boxed());
        self
    }

    /// One token for all connections.
    pub fn fixed_token(self, token: impl Into<String>) -> Self {
        let token = token.into();
        self.token(move || std::future::ready(Ok::<_, String>(token.clone())))
    }

    /// Keeps objects and unsent writes in this file, which serves one user and one cache at a time.
    pub fn disk(mut self, file: impl Into<PathBuf>) -> Self {
        self.disk = Some(file.into());
        self
    }

    /// Sets the number of objects cached in addition to the held ones. The default is 512.
    pub fn capacity(mut self, objects: usize) -> Self {
        self.capacity = objects;
        self
    }

    /// Sets the TLS configuration for `wss` sites. The default trusts the system's certificate authorities.
    pub fn tls(mut self, config: Arc<rustls::ClientConfig>) -> Self {
        self.dialer.tls = Some(config);
        self
    }

    /// Reads the disk, and begins to connect. It does not wait for a site.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(self) -> Result<Cache, OpenError> {
        let Self { dialer, disk, capacity } = self;
        let is_site = |uri: Uri| {
            matches!(uri.scheme_str(), Some("ws" | "wss")) && uri.host().is_some_and(|host| !host.is_empty())
        };
        if let Some(bad) = dialer.sites.iter().find(|url| !url.parse().is_ok_and(is_site)) {
            return Err(OpenError::BadSite(bad.clone()));
        }
        if dialer.sites.is_empty() {
            return Err(OpenError::NoSite);
        }
        let config = Config { sites: dialer.sites.len(), capacity, has_disk: disk.is_some(), seed: fresh_seed() };
        let path = disk.clone().unwrap_or_default();
        let (disk, saves) = match disk {
            Some(path) => Disk::open(path).await.map(|(disk, saves)| (Some(disk), saves))?,
            None => (None, Vec::new()),
        };
        let core = CacheCore::open(config, &saves).map_err(|error| OpenError::Disk { path, why: error.to_string() })?;
        let shared = Shared::start(core, dialer, disk);
        Ok(Cache { _owner: Arc::new(Owner(shared.clone())), shared })
    }
}

/// Asks the system, since forked children and clones of a memory snapshot share the thread's generator.
fn fresh_seed() -> Secret {
    let mut seed = [0; 16];
    if rand::TryRng::try_fill_bytes(&mut rand::rngs::SysRng, &mut seed).is_err() {
        seed = rand::random();
    }
    Secret(seed)
}
