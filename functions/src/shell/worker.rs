//! [`Worker`]: the builder that configures and starts a worker.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use flexlog_client::Client;
use flexlog_service::http::server;
use futures::FutureExt;
use futures::future::OptionFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::functions::{Functions, Life};
use super::host::System;
use super::log::{Color, Delay, check_color};
use super::server::{Serving, default_config, interrupted, listen};
use super::{access, deployments, traces, triggers};
use crate::core::Store;
use crate::core::context::Ctx;
use crate::core::engine::{Config, Engine, Handler, Timing};
use crate::core::json::encode;
use crate::core::record::Answer;
use crate::{Error, Limit, LogStore, Named, Stuck};

/// A replay cannot compare a Rust input or what a closure captures, so only a worker with more attempts unloads calls.
const UNLOAD_ABOVE: usize = 256;

enum Backend {
    /// Log and store in a folder.
    #[cfg(feature = "local")]
    Folder(PathBuf),
    /// A cluster's log, which also holds the state, and the folder of that state's cache.
    Log { client: Client, application: String, cache: PathBuf },
    /// A cluster's log, and a store that all workers of the application share.
    Cluster { client: Client, application: String, store: Arc<dyn Store> },
}

/// Configures and starts a worker. Create it with `Worker::local`, [`Worker::cluster`] or [`Worker::new`].
#[must_use = "it does nothing until it is started"]
pub struct Worker {
    backend: Backend,
    may_rebuild_store: bool,
    pub(super) config: Config,
    pub(super) version: Option<u32>,
    pub(super) access: access::Options,
    pub(super) deployments: deployments::Options,
    pub(super) serving: super::server::Options,
    pub(super) traces: traces::Options,
    pub(super) triggers: triggers::Options,
    admin: Option<String>,
    http: server::Config,
    delay: Option<Delay>,
    limits: BTreeMap<String, Vec<Limit>>,
    /// Why it cannot start.
    pub(super) refused: Option<String>,
}

/// Checks that a text is a `T` in JSON.
pub(super) fn fits<T: DeserializeOwned>(json: &str) -> Result<(), String> {
    serde_json::from_str::<T>(json).map(|_| ()).map_err(|error| error.to_string())
}

impl Worker {
    fn at(backend: Backend) -> Self {
        Self {
            backend,
            may_rebuild_store: false,
            config: Config::default(),
            version: None,
            access: access::Options::default(),
            deployments: deployments::Options::default(),
            serving: super::server::Options::default(),
            traces: traces::Options::default(),
            triggers: triggers::Options::default(),
            admin: None,
            http: default_config(),
            delay: None,
            limits: BTreeMap::new(),
            refused: None,
        }
    }

    /// The only worker of an application whose log and store are in this folder, which is created if necessary.
    #[cfg(feature = "local")]
    pub fn local(folder: impl Into<PathBuf>) -> Self {
        Self::at(Backend::Folder(folder.into()))
    }

    /// One of any number of workers that keep everything in a cluster: their calls in the color named `application`,
    /// and their state in a [`LogStore`]. The folder `cache` gets a copy of that state, and may be lost between starts.
    pub fn cluster(client: Client, application: &str, cache: impl Into<PathBuf>) -> Self {
        Self::at(Backend::Log { client, application: application.to_owned(), cache: cache.into() })
    }

    /// Lets an empty store take the place of the application's lost one, if the log was never trimmed. The writes of
    /// `log-reads` tables, and calls that have waited for a minute, are lost. Stop all other workers first.
    pub fn rebuild_store(self) -> Self {
        Self { may_rebuild_store: true, ..self }
    }

    /// One of any number of workers that share the store, and the color named `application`.
    pub fn new(client: Client, application: &str, store: impl Store) -> Self {
        Self::at(Backend::Cluster { client, application: application.to_owned(), store: Arc::new(store) })
    }

    /// Sets the version of the functions that follow; 1 by default. The first use also applies to those before it. A
    /// call begins on the newest version that its worker has, and stays on it.
    pub fn version(mut self, version: u32) -> Self {
        if self.version.replace(version).is_none() {
            for versions in self.config.handlers.values_mut() {
                *versions = std::mem::take(versions).into_values().map(|handler| (version, handler)).collect();
            }
        }
        self
    }

    /// Adds a limit on a function's calls. At its start the worker replaces the function's limits by those given here.
    /// They then hold for all workers, until another start or an operator changes them.
    pub fn limit<I, O>(mut self, function: impl Named<I, O>, limit: Limit) -> Self {
        self.limits.entry(function.name().to_owned()).or_default().push(limit);
        self
    }

    /// For tests: replays each call several times before it ends, without effects. It gets stuck if a replay has other
    /// operations or another result, and on what other workers only suspect: effects with other
    /// [`arguments`](crate::Run::arguments), equally named ones that capture values without any, and untagged enums and
    /// defaults outside [`Exact`](crate::Exact).
    pub fn verify_replays(mut self) -> Self {
        self.config.verifies_replays = true;
        self
    }

    /// Calls `hook` for each call that gets stuck at this worker.
    pub fn on_stuck(mut self, hook: impl Fn(Stuck) + Send + Sync + 'static) -> Self {
        self.config.on_stuck = Some(Box::new(hook));
        self
    }

    /// Makes [`Worker::serve`] serve the [admin routes](Functions::admin_routes) at this address. By default they share
    /// the functions' address if that is on loopback, and are otherwise not served.
    pub fn admin(self, address: &str) -> Self {
        Self { admin: Some(address.to_owned()), ..self }
    }

    /// The maximum number of connections at each address of [`Worker::serve`]; by default 7/8 of the limit on open
    /// files. At the limit a new connection evicts an idle one, or else waits. A client that waits for a call's
    /// result holds its connection.
    pub fn connections(mut self, count: usize) -> Self {
        if count == 0 {
            self.refused.get_or_insert("a limit of 0 connections admits no client: allow 1 or more".to_owned());
        }
        self.http.connections = count;
        self
    }

    /// For the command: all settings of the HTTP server.
    #[doc(hidden)]
    pub fn http_config(&mut self) -> &mut server::Config {
        &mut self.http
    }

    /// For measurements: each append waits for this first.
    #[doc(hidden)]
    pub fn delay_appends(self, delay: Delay) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Serves a function.
    pub fn on<I, O, F, R>(self, function: impl Named<I, O>, handler: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + 'static,
        F: Fn(Ctx, I) -> R + Send + Sync + 'static,
        R: Future<Output = Result<O, Error>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.serves(&function, move |ctx, input| {
            let handler = Arc::clone(&handler);
            ctx.unload_above(UNLOAD_ABOVE);
            async move {
                poll_fn(|_| ctx.verify(|hazards| hazards.check_read::<I>(&input))).await;
                let input: I = serde_json::from_str(&input)
                    .map_err(|error| Error::Failed(format!("its input is invalid: {error}")))?;
                let output = handler(ctx, input).await?;
                encode(&output).map_err(|error| Error::Failed(format!("its result is invalid: {error}")))
            }
        })
    }

    /// Serves a function that takes and returns JSON.
    pub(super) fn serves<I: DeserializeOwned, O, R>(
        mut self,
        function: &impl Named<I, O>,
        start: impl Fn(Ctx, String) -> R + Send + Sync + 'static,
    ) -> Self
    where
        R: Future<Output = Answer> + Send + 'static,
    {
        let (name, is_keyed) = (function.name(), function.is_keyed());
        if name.starts_with("flexlog.") || is_keyed && matches!(name, "promises" | "_") {
            self.refused.get_or_insert(format!("the name '{name}' is reserved: rename the function"));
        }
        let start = Arc::new(move |ctx, input| start(ctx, input).boxed());
        let versions = self.config.handlers.entry(name.to_owned()).or_default();
        if versions
            .insert(
                self.version.unwrap_or(1),
                Handler { is_keyed, is_replaced: false, knows_seeds: true, check: fits::<I>, start },
            )
            .is_some()
        {
            self.refused
                .get_or_insert(format!("'{name}' is served twice in one version: put `.version(N)` before each"));
        }
        self
    }

    /// Starts the worker, without an HTTP server.
    ///
    /// # Errors
    /// A function or a setting is invalid, or the log or the store is unusable.
    pub async fn start(self) -> Result<Functions, Error> {
        if let Some(why) = self.refused {
            return Err(Error::Failed(why));
        }
        let access = Arc::new(access::Access::start(self.access).await?);
        let is_in_log = matches!(self.backend, Backend::Log { .. });
        let (client, application, store, resources) = match self.backend {
            Backend::Cluster { client, application, store } => {
                check_color(&client, &application).await?;
                (client, application, store, None)
            }
            Backend::Log { client, application, cache } => {
                check_color(&client, &application).await?;
                let store = LogStore::open(&client, &application, &cache).await.map_err(Error::of)?;
                (client, application, Arc::new(store) as Arc<dyn Store>, None)
            }
            #[cfg(feature = "local")]
            Backend::Folder(folder) => {
                let (client, store, cluster) = super::local::open(folder).await.map_err(Error::of)?;
                (client, "functions".to_owned(), store, Some(cluster))
            }
        };
        let log = client.color(&application).await.map_err(Error::of)?;
        let world = (Arc::new(System::new()) as _, Arc::new(Color::new(client.clone(), log, self.delay)) as _, store);
        let engine = Engine::new(world, Config { alone: resources.is_some(), ..self.config }, Timing::default())?;
        if resources.is_none() {
            engine.bind_store(is_in_log, self.may_rebuild_store).await.map_err(Error::of)?;
        }
        let life = Arc::new(Life { engine: Arc::clone(&engine), _resources: resources });
        let serving =
            Arc::new(Serving::new(self.serving, traces::start(&engine, &application, self.traces)?, &*engine.host));
        engine.launch().await.map_err(Error::of)?;
        engine.load_secret().await.map_err(Error::of)?;
        for (function, limits) in &self.limits {
            engine.set_limits(function, limits).await.map_err(Error::of)?;
        }
        let deployments = deployments::Deployments::start(&engine, self.deployments).await?;
        triggers::start(&engine, &client, &application, self.triggers).await?;
        Ok(Functions {
            engine,
            client,
            application,
            access,
            deployments,
            serving,
            http: Arc::new(self.http),
            _life: life,
        })
    }

    /// Starts the worker, serves it by HTTP until Ctrl-C or SIGTERM, and then [drains](Functions::drain) it.
    /// `GET /health` fails once the worker has stopped, and `GET /ready` also while it drains or its log or store
    /// fails.
    ///
    /// A program that has its own handler for SIGTERM when it begins to serve keeps that signal to itself, and can
    /// drain with [`Worker::serve_until`]. Otherwise SIGTERM ends the process 5 to 10 s after the drain, if it is still
    /// running.
    ///
    /// # Errors
    /// As [`Worker::start`] and [`Functions::serve`]. An address beyond loopback needs [`Worker::require_tokens`] or
    /// [`Worker::open_access`].
    pub async fn serve(self, address: &str) -> Result<(), Error> {
        self.serve_and(address, |_| {}).await
    }

    /// As [`Worker::serve`]; `ready` gets the address once calls are accepted there.
    ///
    /// # Errors
    /// As [`Worker::serve`].
    pub async fn serve_and(self, address: &str, ready: impl FnOnce(SocketAddr)) -> Result<(), Error> {
        self.serve_until(address, ready, interrupted()).await
    }

    /// As [`Worker::serve_and`], until `stopped` completes instead of until a signal.
    ///
    /// # Errors
    /// As [`Worker::serve`].
    pub async fn serve_until(
        mut self,
        address: &str,
        ready: impl FnOnce(SocketAddr),
        stopped: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        self.access.check_address(address)?;
        if let Some(admin) = &self.admin {
            self.access.check_address(admin)?;
        }
        let (listener, address) = listen(address).await?;
        let admin = OptionFuture::from(self.admin.take().as_deref().map(listen)).await.transpose()?;
        let stopped = stopped.shared();
        let functions = tokio::select! {
            started = self.start() => started?,
            () = stopped.clone() => return Ok(()),
        };
        let mut calls = functions.routes().merge(functions.health_routes());
        ready(address);
        if let Some((admin, _)) = admin {
            let operators = functions.admin_routes().merge(functions.health_routes());
            let (calls, operators) = tokio::join!(
                functions.serve_until(listener, calls, stopped.clone()),
                functions.serve_until(admin, operators, stopped)
            );
            return calls.and(operators);
        }
        if address.ip().is_loopback() {
            calls = calls.merge(functions.admin_routes());
        }
        functions.serve_until(listener, calls, stopped).await
    }
}
