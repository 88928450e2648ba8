//! The settings of a site.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use flexlog_cache_core::Scope;
use flexlog_cache_core::message::Call;
use flexlog_cache_core::site::{Config, Limits};
use flexlog_client::Client;
use flexlog_service::http::server;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use super::DEFAULT_NAME;
use super::metrics::Metrics;
use crate::txn::{from_json, to_json};
use crate::{Stop, Txn};

type Procedure = Arc<dyn Fn(&mut Txn<'_, '_>, Value) -> Result<Value, Stop> + Send + Sync>;
pub(super) type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, Result<Client, String>> + Send + Sync>;
pub(super) type Compactor = Arc<dyn Fn(Vec<Arc<[u8]>>) -> BoxFuture<'static, Option<Vec<u8>>> + Send + Sync>;

/// The settings of a [`Site`](super::Site).
#[must_use]
#[derive(Clone)]
pub struct SiteConfig {
    pub(super) client: Client,
    pub(super) name: String,
    pub(super) listen: String,
    pub(super) http: server::Config,
    pub(super) metrics: Arc<Metrics>,
    pub(super) dial: Dial,
    pub(super) compactor: Compactor,
    strict: Vec<String>,
    procedures: BTreeMap<String, Procedure>,
    limits: Limits,
}

impl fmt::Debug for SiteConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SiteConfig").field("name", &self.name).field("listen", &self.listen).finish_non_exhaustive()
    }
}

impl SiteConfig {
    /// The default for [`SiteConfig::listen`].
    pub const DEFAULT_LISTEN: &str = "127.0.0.1:8491";
    /// The default for [`SiteConfig::connections`].
    pub const DEFAULT_CONNECTIONS: usize = 10_000;

    /// A site whose history is in this log.
    pub fn new(log: Client) -> Self {
        Self {
            client: log,
            name: DEFAULT_NAME.to_owned(),
            listen: Self::DEFAULT_LISTEN.to_owned(),
            http: super::http::default_config(),
            metrics: Metrics::new(),
            dial: Arc::new(|address| {
                async { Client::connect(address).await.map_err(|error| error.to_string()) }.boxed()
            }),
            compactor: Arc::new(|updates| super::compact::on_thread(updates).boxed()),
            strict: Vec::new(),
            procedures: BTreeMap::new(),
            limits: Limits::default(),
        }
    }

    /// The color of the history, the same at all sites. Snapshots are in `NAME.snap`.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// The address at which caches connect.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = address.into();
        self
    }

    /// Serves `wss` instead of `ws`.
    pub fn tls(mut self, config: Arc<rustls::ServerConfig>) -> Self {
        self.http.tls = Some(config);
        self
    }

    /// The maximum number of open connections.
    pub fn connections(mut self, count: usize) -> Self {
        self.http.connections = count;
        self
    }

    /// For the command: the HTTP server's settings before any change.
    #[doc(hidden)]
    #[must_use]
    pub fn default_http_config() -> server::Config {
        super::http::default_config()
    }

    /// For the command: all settings of the HTTP server.
    #[doc(hidden)]
    pub fn http_config(&mut self) -> &mut server::Config {
        &mut self.http
    }

    /// The limits on memory and on each user's traffic.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// A prefix, or a name, that only procedures write. Other sites learn it from this one.
    pub fn strict(mut self, prefix: impl Into<String>) -> Self {
        self.strict.push(prefix.into());
        self
    }

    /// Registers a procedure for [`Cache::call`](crate::Cache::call). Every process of every site needs it, since any
    /// may become the home.
    ///
    /// Any user may call it, and it may read and write everything, so it must check [`Txn::who`] itself. The site does
    /// nothing else while it runs. If its process dies it may run again, and only one run commits, so it should have no
    /// effect except its writes.
    pub fn procedure(
        mut self,
        name: impl Into<String>,
        procedure: impl Fn(&mut Txn<'_, '_>, Value) -> Result<Value, Stop> + Send + Sync + 'static,
    ) -> Self {
        self.procedures.insert(name.into(), Arc::new(procedure));
        self
    }

    /// Connects to another site's log by its address, for logs with rights or TLS. The default is [`Client::connect`].
    pub fn dial<F, E>(mut self, dial: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Client, E>> + Send + 'static,
        E: Display,
    {
        self.dial =
            Arc::new(move |address| dial(address).map(|client| client.map_err(|error| error.to_string())).boxed());
        self
    }

    /// Sets where [`compact`](super::compact()) runs. The default is a thread. Its input comes from users, so a site
    /// with untrusted users should run it in a separate process, as `flexlog-cache-site` does.
    pub fn compactor<F>(mut self, compactor: impl Fn(Vec<Arc<[u8]>>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Option<Vec<u8>>> + Send + 'static,
    {
        self.compactor = Arc::new(move |updates| compactor(updates).boxed());
        self
    }

    /// The configuration for a new core, with its own writer id.
    pub(super) fn core(&self) -> Result<Config, Stop> {
        let procedures = self.procedures.clone();
        let run = move |core: &mut flexlog_cache_core::Txn<'_>, call: &Call| {
            let Call { procedure: name, input, who } = call;
            let missing =
                || Stop::Invalid(format!("the home site has no procedure '{name}': register it at all sites"));
            let procedure = procedures.get(name).ok_or_else(missing)?;
            let input = from_json(input)?;
            let outcome = catch_unwind(AssertUnwindSafe(|| procedure(&mut Txn { core, who: Some(who) }, input)));
            let panicked = |_| Stop::Own(format!("the procedure '{name}' has panicked: see the home site's log"));
            to_json(&outcome.map_err(panicked)??)
        };
        Ok(Config {
            writer: flexlog_cache_core::site::writer_id(rand::random()),
            cluster: self.client.cluster().0.as_u128(),
            strict: self.strict.iter().map(|prefix| Scope::try_from(prefix.as_str())).collect::<Result<_, _>>()?,
            procedures: Arc::new(run),
            limits: self.limits.clone(),
        })
    }
}
