//! The commands and options that name handlers.

use std::io::{self, Write};
use std::path::PathBuf;

use axum::http::Method;
use clap::{Args, Subcommand};
use flexlog_functions::{Deployed, Deployment, Fun, Keyed, Worker};
use flexlog_protocol::small_file::secret_path;
use flexlog_service::escape;
use flexlog_text::encoding::read_secret;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::{Outcome, say, say_json};

const KEY_VARIABLE: &str = "FLEXLOG_SIGNING_KEY";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Serve the functions of the handler at a URL. New calls go there, and old calls finish where they began.
    Deploy { url: String },
    /// List the deployments, with their unfinished calls.
    Deployments,
    /// Remove a deployment.
    Undeploy {
        version: u32,
        /// Remove it even if it has unfinished calls.
        #[arg(long)]
        force: bool,
    },
}

impl Command {
    pub async fn run(&self, admin: &Admin) -> Outcome<()> {
        let answer = match self {
            Self::Deploy { url } => admin.ask(Method::POST, "deployments", json!({ "url": url })).await?,
            Self::Deployments => admin.ask(Method::GET, "deployments", Value::Null).await?,
            Self::Undeploy { version, force } => {
                // A listing that fails must not prevent the removal.
                let warnings = trigger_warnings(admin, *version)
                    .await
                    .unwrap_or_else(|error| vec![format!("cannot tell whether a trigger needs this version: {error}")]);
                let answer =
                    admin.ask(Method::DELETE, &format!("deployments/{version}?force={force}"), Value::Null).await?;
                for warning in warnings {
                    writeln!(io::stderr(), "warning: {}", escape::line(warning))?;
                }
                answer
            }
        };
        if admin.json {
            return say_json(&answer);
        }
        let lines = match self {
            Self::Deploy { .. } => report(&serde_json::from_value(answer)?),
            Self::Deployments => serde_json::from_value::<Vec<_>>(answer)?.iter().map(row).collect(),
            Self::Undeploy { version, .. } => vec![format!("undeployed version {version}")],
        };
        lines.iter().try_for_each(|line| say(line))
    }
}

/// Names the schedules and consumers whose function only this deployment has.
async fn trigger_warnings(admin: &Admin, version: u32) -> Outcome<Vec<String>> {
    let deployments: Vec<Deployment> =
        serde_json::from_value(admin.ask(Method::GET, "deployments", Value::Null).await?)?;
    let mut warnings = Vec::new();
    for kind in ["schedule", "consumer"] {
        let triggers = admin.ask(Method::GET, &format!("{kind}s"), Value::Null).await?;
        for trigger in triggers.as_array().into_iter().flatten() {
            let name = trigger["name"].as_str().unwrap_or_default();
            let function = trigger[kind]["function"].as_str().unwrap_or_default();
            let serving = deployments.iter().filter(|deployment| deployment.functions.iter().any(|it| it == function));
            if serving.map(|deployment| deployment.version).eq([version]) {
                warnings.push(format!(
                    "{kind} '{name}' calls '{function}', which no deployment has now: deploy it, or remove the {kind}"
                ));
            }
        }
    }
    Ok(warnings)
}

fn mode(deployment: &Deployment) -> &'static str {
    if deployment.streaming { "streaming" } else { "request and response" }
}

fn report(Deployed { deployment, dropped, removed, .. }: &Deployed) -> Vec<String> {
    let Deployment { version, url, functions, replaced_by, .. } = deployment;
    let mut lines =
        vec![format!("deployed version {version} at {url} ({}): {}", mode(deployment), functions.join(", "))];
    lines.extend(replaced_by.map(|later| format!("new calls still go to version {later}, which is higher")));
    if !dropped.is_empty() {
        lines.push(format!("dropped, and no longer callable from outside: {}", dropped.join(", ")));
    }
    lines.extend(removed.iter().map(|version| format!("undeployed version {version}, which no call needs")));
    lines
}

fn row(deployment: &Deployment) -> String {
    let Deployment { version, url, functions, replaced_by, unfinished, .. } = deployment;
    let state = replaced_by.map_or_else(|| "current".to_owned(), |later| format!("replaced by v{later}"));
    format!("v{version}  {url}  {state}  {unfinished} unfinished  {}  {}", mode(deployment), functions.join(", "))
}

/// A function at a handler of protocol version 1.
#[derive(Clone)]
struct Served {
    name: &'static str,
    version: Option<u32>,
    url: String,
}

/// The version stands before the URL, because a name may contain `@`.
fn parse_served(text: &str) -> Result<Served, &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.trim().is_empty());
    let (name, rest) = parts.ok_or("write it as greet=http://127.0.0.1:9000/greet")?;
    let versioned = rest.split_once('@').and_then(|(version, url)| Some((Some(version.trim().parse().ok()?), url)));
    let (version, url) = versioned.unwrap_or((None, rest));
    Ok(Served { name: name.trim().to_owned().leak(), version, url: url.trim().to_owned() })
}

/// Options of `serve`.
#[derive(Args)]
pub(crate) struct HandlerArgs {
    /// Deploy the handler at this URL, once it is up. A URL that is already deployed keeps its version.
    #[arg(long, value_name = "URL")]
    deployment: Vec<String>,
    /// A file with the key that signs requests to handlers [default: the key in FLEXLOG_SIGNING_KEY].
    #[arg(long, value_name = "FILE")]
    signing_key_file: Option<PathBuf>,
    /// The maximum number of open requests to the handlers at one host and port [default: 4096, or about a fifth of
    /// `ulimit -Hn` if that is less].
    #[arg(long, value_name = "COUNT")]
    handler_connections: Option<usize>,
    /// A function, and its handler of protocol version 1. NAME=VERSION@URL gives it a version of its own.
    #[arg(long, value_name = "NAME=URL", value_parser = parse_served)]
    function: Vec<Served>,
    /// The same for a function that runs one call at a time for each key.
    #[arg(long, value_name = "NAME=URL", value_parser = parse_served)]
    keyed: Vec<Served>,
    /// The version of the functions of --function and --keyed.
    #[arg(long, default_value_t = 1)]
    version: u32,
}

impl HandlerArgs {
    pub fn apply(&self, mut worker: Worker) -> Outcome<Worker> {
        for Served { name, version, url } in &self.function {
            let function = Fun::<IgnoredAny, IgnoredAny>::new(name);
            worker = worker.version(version.unwrap_or(self.version)).on_http(function, url);
        }
        for Served { name, version, url } in &self.keyed {
            let function = Keyed::<IgnoredAny, IgnoredAny>::new(name);
            worker = worker.version(version.unwrap_or(self.version)).on_http(function, url);
        }
        for url in &self.deployment {
            worker = worker.deployment(url.trim());
        }
        if let Some(key) = self.signing_key()? {
            worker = worker.signing_key(key.trim());
        }
        if let Some(count) = self.handler_connections {
            worker = worker.handler_connections(count);
        }
        Ok(worker)
    }

    fn signing_key(&self) -> Result<Option<String>, String> {
        if let Some(file) = &self.signing_key_file {
            let unreadable = |why| format!("cannot read {}: {why}. Correct --signing-key-file", secret_path(file));
            return read_secret(file).map(Some).map_err(unreadable);
        }
        flexlog_service::variables::credential(KEY_VARIABLE)
    }
}
