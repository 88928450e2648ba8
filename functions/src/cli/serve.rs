//! `flexlog-functions serve`.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::error::ErrorKind;
use flexlog_client::{Client, ClientBuilder, ColorError, ConnectError};
use flexlog_functions::Worker;
use flexlog_service::connect::{CLUSTER_VARIABLE, CONNECT_TIMEOUT, CredentialArgs, parse_addresses, wait_for_log};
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
    mut_arg("connections", |arg| arg.help("The maximum number of open connections [default: 7/8 of `ulimit -Hn`]"))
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
    /// The folder of the log and the store, if this is the only worker. With a cluster there is none [default:
    /// functions-data].
    #[arg(long, value_name = "DIR", conflicts_with = "cluster")]
    data: Option<PathBuf>,
    /// The cluster that holds the log of several workers: HOST:PORT, or several with commas [default without --data:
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

fn has_local_log() -> bool {
    Path::new(DEFAULT_DATA).read_dir().is_ok_and(|mut entries| entries.next().is_some())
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

    /// The variable is read here and not by clap, since `--data` overrides it but conflicts with the option.
    fn cluster(&self) -> Outcome<Option<String>> {
        if self.cluster.is_some() {
            return Ok(self.cluster.clone());
        }
        let Some(value) = std::env::var_os(CLUSTER_VARIABLE) else { return Ok(None) };
        let value = value.to_string_lossy();
        if value.trim().is_empty() {
            return Err(format!(
                "{CLUSTER_VARIABLE} is blank, and without it each worker would keep a log of its own: give it a value, \
                 or pass --cluster or --data"
            )
            .into());
        }
        Ok(Some(parse_addresses(&value).map_err(|why| format!("{CLUSTER_VARIABLE} is invalid: {why}"))?))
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
        if let Some(folder) = &self.data {
            return Ok(Worker::local(folder));
        }
        match (self.cluster()?, &self.store) {
            (None, None) => Ok(Worker::local(DEFAULT_DATA)),
            (None, Some(_)) => {
                let message =
                    format!("a shared store needs a cluster: give HOST:PORT in --cluster or {CLUSTER_VARIABLE}\n");
                clap::Error::raw(ErrorKind::MissingRequiredArgument, message).exit()
            }
            // It is blank, since the option has no value.
            (Some(_), None) if self.cluster.is_none() && std::env::var_os("FLEXLOG_STORE").is_some() => Err(
                "FLEXLOG_STORE is blank, so this worker would keep its state in the log: give it a value, or unset it"
                    .into(),
            ),
            (Some(cluster), None) if self.cluster.is_none() && has_local_log() => Err(format!(
                "{CLUSTER_VARIABLE} is set, but ./{DEFAULT_DATA} holds a local log, whose calls and state the cluster \
                 lacks: pass --data {DEFAULT_DATA} to continue with it, or --cluster {cluster} to leave it behind"
            )
            .into()),
            (Some(cluster), None) => {
                let client = self.connect(&self.credentials.builder(CONNECT_TIMEOUT)?, &cluster).await?;
                Ok(Worker::cluster(client, &self.application, &self.cache))
            }
            (Some(cluster), Some(store)) => {
                self.cluster_worker(cluster, self.credentials.builder(CONNECT_TIMEOUT)?, store).await
            }
        }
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
