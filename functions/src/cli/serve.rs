//! `flexlog-functions serve`.

use std::io::IsTerminal;
use std::path::PathBuf;

use clap::Args;
use flexlog_functions::{Fun, Keyed, Worker};
use serde::de::IgnoredAny;
use tracing_subscriber::EnvFilter;

use crate::{Outcome, say};

#[derive(Args)]
pub(crate) struct Serve {
    /// A function, and where its code is.
    #[arg(long, value_name = "NAME=URL", value_parser = named)]
    function: Vec<(&'static str, String)>,
    /// The same for one that runs for one key at a time.
    #[arg(long, value_name = "NAME=URL", value_parser = named)]
    keyed: Vec<(&'static str, String)>,
    /// The version of their code.
    #[arg(long, default_value_t = 1)]
    version: u32,
    /// Where calls are taken.
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "ADDRESS")]
    listen: String,
    /// Where the routes for operators are; beside the calls if those are on loopback, unless told otherwise.
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<String>,
    /// The folder of log and store, where this is the only worker.
    #[arg(long, default_value = "functions-data", value_name = "DIR", conflicts_with = "cluster")]
    data: PathBuf,
    /// The cluster that has the log, by TCP, where there are several workers.
    #[arg(long, value_name = "ADDRESS", requires = "store")]
    cluster: Option<String>,
    /// The store that they share: postgresql://… or redis://…
    #[arg(long, env = "FLEXLOG_STORE", hide_env_values = true, value_name = "URL", requires = "cluster")]
    store: Option<String>,
    /// The application's name in the cluster and in the store.
    #[arg(long, default_value = "functions")]
    application: String,
}

fn named(text: &str) -> Result<(&'static str, String), &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.trim().is_empty());
    let (name, url) = parts.ok_or("write it as greet=http://127.0.0.1:9000/greet")?;
    Ok((name.trim().to_owned().leak(), url.trim().to_owned()))
}

impl Serve {
    pub async fn run(&self) -> Outcome<()> {
        let filter = EnvFilter::try_from_env("FLEXLOG_LOG").unwrap_or_else(|_| EnvFilter::new("warn"));
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(std::io::stderr().is_terminal())
            .with_writer(std::io::stderr)
            .init();
        let mut worker = self.worker().await?.version(self.version);
        for (name, url) in &self.function {
            worker = worker.on_http(Fun::<IgnoredAny, IgnoredAny>::new(name), url);
        }
        for (name, url) in &self.keyed {
            worker = worker.on_http(Keyed::<IgnoredAny, IgnoredAny>::new(name), url);
        }
        if let Some(admin) = &self.admin {
            worker = worker.admin(admin);
        }
        // It serves also where its output is not read.
        Ok(worker.serve_and(&self.listen, |address| _ = say(&format!("ready {address}"))).await?)
    }

    async fn worker(&self) -> Outcome<Worker> {
        match self.cluster.as_ref().zip(self.store.as_ref()) {
            None => Ok(Worker::local(&self.data)),
            #[cfg(feature = "postgres")]
            Some((cluster, store)) if store.starts_with("postgres") => {
                let client = flexlog_client::Client::connect(cluster).await?;
                Ok(Worker::new(client, &self.application, flexlog_functions::Postgres::open(store, &self.application).await?))
            }
            #[cfg(feature = "valkey")]
            Some((cluster, store)) if store.starts_with("redis") => {
                let client = flexlog_client::Client::connect(cluster).await?;
                Ok(Worker::new(client, &self.application, flexlog_functions::Valkey::open(store, &self.application).await?))
            }
            Some(_) => Err("this build has no such store: write it as postgresql://… or redis://…, and install the command with `--features postgres,valkey`".into()),
        }
    }
}
