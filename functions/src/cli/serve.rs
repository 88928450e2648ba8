//! `flexlog-functions serve`.

use std::path::PathBuf;

use clap::Args;
use clap::error::ErrorKind;
use flexlog_client::{Client, ClientBuilder, ColorError, ConnectError};
use flexlog_functions::Worker;
use flexlog_service::connect::{
    CLUSTER_VARIABLE, CONNECT_TIMEOUT, CredentialArgs, ignore_blank_credential, parse_addresses, wait_for_log,
};
use flexlog_service::http::options::ListenerArgs;
use flexlog_service::lifecycle;
use flexlog_service::logging::LogArgs;

use crate::access::AccessArgs;
use crate::deployments::HandlerArgs;
use crate::{Outcome, say};

const DEFAULT_DATA: &str = "functions-data";

#[derive(Args)]
#[command(
    mut_arg("http_origin", |arg| arg.help(
        "Accept requests from browsers only for pages of this origin or the server's own. May be repeated [default: any \
         origin, except for POSTs that need no CORS preflight]"
    )),
    mut_arg("connections", |arg| arg.help("The maximum number of open connections [default: 7/8 of `ulimit -Hn`]")),
    mut_args(ignore_blank_credential)
)]
pub(crate) struct Serve {
    #[command(flatten)]
    handlers: HandlerArgs,
    #[command(flatten)]
    access: AccessArgs,
    /// The address for callers.
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "ADDRESS")]
    listen: String,
    /// The address of the admin routes [default: that of --listen, if it is on loopback].
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<String>,
    #[command(flatten)]
    listener: ListenerArgs,
    /// The folder of the log and the store, if this is the only worker [default: functions-data].
    #[arg(long, value_name = "DIR", conflicts_with = "cluster")]
    data: Option<PathBuf>,
    /// The cluster that holds the log of several workers: HOST:PORT, or several with commas [default with --store:
    /// FLEXLOG_CLUSTER].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_addresses)]
    cluster: Option<String>,
    #[command(flatten)]
    credentials: CredentialArgs,
    /// A database for the workers' state: postgresql://… or redis://… [default: the cluster's log].
    #[arg(long, env = "FLEXLOG_STORE", hide_env_values = true, value_name = "URL")]
    store: Option<String>,
    /// The folder of this worker's copy of the state, with --cluster and no --store. It may be lost between starts.
    #[arg(long, default_value = "functions-cache", value_name = "DIR")]
    cache: PathBuf,
    /// Replace the application's lost store by this empty one, from a log that was never trimmed. The writes of
    /// log-reads tables, and calls that have waited for a minute, are lost.
    #[arg(long, conflicts_with = "data")]
    rebuild_store: bool,
    /// The application's name in the cluster and in the store.
    #[arg(long, default_value = "functions")]
    application: String,
    #[command(flatten)]
    log: LogArgs,
}

impl Serve {
    pub async fn run(&self) -> Outcome<()> {
        self.log.init("flexlog-functions", "warn");
        lifecycle::raise_open_file_limit();
        let mut stopped = Box::pin(lifecycle::shutdown_signal()?);
        let connected = async {
            let worker = self.handlers.apply(self.worker().await?)?;
            self.access.apply(worker, self.cluster.as_deref(), &self.credentials).await
        };
        let mut worker = tokio::select! {
            worker = connected => worker?,
            () = &mut stopped => return Ok(()),
        };
        let http = worker.http_config();
        *http = self.listener.apply(http.clone())?;
        if let Some(admin) = &self.admin {
            worker = worker.admin(admin);
        }
        if self.rebuild_store {
            worker = worker.rebuild_store();
        }
        let ready = |address| {
            // It serves even if its output is closed.
            _ = say(&format!("ready {address}"));
            lifecycle::notify_ready();
        };
        Ok(worker.serve_until(&self.listen, ready, stopped).await?)
    }

    /// The variable is read here and not by clap: it is often set for `flexlog`, and must not affect a local worker.
    fn cluster(&self) -> String {
        let variable = || parse_addresses(&std::env::var(CLUSTER_VARIABLE).ok()?).ok();
        self.cluster.clone().or_else(variable).unwrap_or_else(|| {
            let message =
                format!("a shared store needs a cluster: give HOST:PORT in --cluster or {CLUSTER_VARIABLE}\n");
            clap::Error::raw(ErrorKind::MissingRequiredArgument, message).exit()
        })
    }

    /// Waits while the log is unreachable. Refused credentials fail at once.
    async fn connect(&self, builder: &ClientBuilder, cluster: &str) -> Outcome<Client> {
        let client = wait_for_log(|| builder.clone().connect(cluster), ConnectError::is_retryable).await?;
        // A log may accept connections before it can serve.
        let log = wait_for_log(|| client.color(&self.application), ColorError::is_retryable).await?;
        wait_for_log(|| log.tail(), |error| error.is_retryable()).await?;
        Ok(client)
    }

    async fn worker(&self) -> Outcome<Worker> {
        let store = match (&self.data, &self.store) {
            (Some(folder), _) => return Ok(Worker::local(folder)),
            (None, None) if self.cluster.is_some() => {
                let client = self.connect(&self.credentials.builder(CONNECT_TIMEOUT)?, &self.cluster()).await?;
                return Ok(Worker::cluster(client, &self.application, &self.cache));
            }
            (None, None) => {
                if std::env::var_os(CLUSTER_VARIABLE).is_some_and(|value| !value.is_empty()) {
                    // It is blank, since the option has no value.
                    if std::env::var_os("FLEXLOG_STORE").is_some() {
                        return Err("FLEXLOG_STORE is blank, so this worker would keep a local log, without the \
                                    cluster's rights: give it a value, or pass --cluster or --data"
                            .into());
                    }
                    tracing::warn!(
                        "this worker keeps its own log in ./{DEFAULT_DATA}, although {CLUSTER_VARIABLE} is set: give \
                         --store or --cluster to use that cluster's log, or --data to confirm a local one"
                    );
                }
                return Ok(Worker::local(DEFAULT_DATA));
            }
            (None, Some(store)) => store,
        };
        self.cluster_worker(self.cluster(), self.credentials.builder(CONNECT_TIMEOUT)?, store).await
    }

    #[cfg_attr(not(any(feature = "postgres", feature = "valkey")), expect(unused_variables, reason = "no store"))]
    async fn cluster_worker(&self, cluster: String, builder: ClientBuilder, store: &str) -> Outcome<Worker> {
        let application = &self.application;
        match store {
            #[cfg(feature = "postgres")]
            _ if store.starts_with("postgres") || store.contains('=') && !store.contains("://") => {
                let client = self.connect(&builder, &cluster).await?;
                let store = flexlog_functions::Postgres::open_when_up(store, application).await?;
                Ok(Worker::new(client, application, store))
            }
            #[cfg(feature = "valkey")]
            _ if store.starts_with("redis") || store.starts_with("valkey") => {
                let client = self.connect(&builder, &cluster).await?;
                let store = flexlog_functions::Valkey::open_when_up(store, application).await?;
                Ok(Worker::new(client, application, store))
            }
            _ => Err("this build has no such store: write it as postgresql://… or redis://…, and install the command \
                      with `--features postgres,valkey`"
                .into()),
        }
    }
}
