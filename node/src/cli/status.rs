//! `flexlog status`: asks one process, and then all others of the cluster that its answer names.
//!
//! What they say is put together by [`Report`]. Two samples make a rate; a process that does not answer is shown with
//! the reason, and delays the command by no more than [`TIMEOUT`].

mod json;
mod report;
mod text;

use std::time::Duration;

use clap::Args;
use flexlog_client::{Client, ClientBuilder, ConnectError};
use flexlog_protocol::api::{Status, TreeInfo};
use flexlog_tree_config::topology::Topology;
use tokio::time::{sleep, timeout};

use self::report::{Process, Report};
use super::{Common, Stop, amount};

/// How long a process of the cluster may take to connect, and as long again to answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The time between the two samples unless told otherwise, in milliseconds.
const INTERVAL: u64 = 500;

/// Arguments of `flexlog status`.
#[derive(Args)]
pub(crate) struct StatusArgs {
    /// Count so long for what is given per second: 500ms, 2s, or milliseconds alone. 0 leaves rates away [default: 500ms for a
    /// cluster of several processes, 0 for one].
    #[arg(long, value_name = "TIME", value_parser = |text: &str| amount::millis(text, 3_600))]
    interval: Option<u64>,
    /// End with exit code 1 unless every process answers, every position and shard serves, and every replica is ok.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: StatusArgs) -> Result<(), Stop> {
    let client = args.common.connect().await?;
    let asked = client.status().await?;
    let others = others(&asked);
    let interval = args.interval.unwrap_or(if others.is_empty() { 0 } else { INTERVAL });
    let builder = args.common.builder(TIMEOUT)?.request_timeout(TIMEOUT).cluster(client.cluster());
    let first = Process { name: asked.process.clone(), address: client.address(), answer: Ok(asked), later: None };
    let mut sampled = vec![(first, Some(client))];
    sampled.extend(all_at_once(others.into_iter().map(|(name, address)| ask(builder.clone(), name, address))).await?);
    if interval > 0 {
        sleep(Duration::from_millis(interval)).await;
        sampled = all_at_once(sampled.into_iter().map(ask_again)).await?;
    }
    let report = Report::new(sampled.into_iter().map(|(process, _)| process).collect(), args.common.warnings());
    let mut output = args.common.output();
    if !output.is_json() {
        text::of(&report).iter().try_for_each(|(style, line)| output.styled_line(*style, line))?;
    }
    output.result(&json::of(&report), [])?;
    if args.check && !report.is_healthy() { Err(Stop::Told) } else { Ok(()) }
}

/// What `--json --interval 0` prints, for the HTTP API. `builder` connects to the other processes.
pub(crate) async fn as_json(
    client: &Client,
    builder: ClientBuilder,
) -> Result<serde_json::Value, flexlog_http::Problem> {
    let asked = client.status().await?;
    let builder = builder.connect_timeout(TIMEOUT).request_timeout(TIMEOUT).cluster(client.cluster());
    let others = all_at_once(others(&asked).into_iter().map(|(name, address)| ask(builder.clone(), name, address)));
    let others = others.await.map_err(|_| flexlog_http::Problem::unavailable("the node stops"))?;
    let first = Process { name: asked.process.clone(), address: client.address(), answer: Ok(asked), later: None };
    let processes = std::iter::once(first).chain(others.into_iter().map(|(process, _)| process));
    Ok(json::of(&Report::new(processes.collect(), Vec::new())))
}

/// The other processes of the cluster, by name and address; none where all is in one process.
pub(super) fn others(asked: &Status) -> Vec<(String, String)> {
    let TreeInfo { positions, shards, .. } = &asked.tree;
    let positions = positions.iter().flat_map(report::processes_of);
    let replicas = shards.iter().flat_map(|shard| &shard.replicas);
    let replicas = replicas.map(|replica| (Topology::replica_name(replica.replica), replica.address.clone()));
    positions.chain(replicas).filter(|(name, address)| !address.is_empty() && *name != asked.process).collect()
}

/// A process, and the client that is connected to it.
type Sampled = (Process, Option<Client>);

/// The results are in the order of the questions.
async fn all_at_once(
    questions: impl Iterator<Item = impl Future<Output = Sampled> + Send + 'static>,
) -> Result<Vec<Sampled>, Stop> {
    let mut sampled = Vec::new();
    for task in questions.map(tokio::spawn).collect::<Vec<_>>() {
        sampled.push(task.await?);
    }
    Ok(sampled)
}

async fn ask(builder: ClientBuilder, name: String, address: String) -> Sampled {
    let (answer, client) = match builder.connect(address.as_str()).await {
        Ok(client) => (client.status().await.map_err(|error| error.to_string()), Some(client)),
        Err(error) => (Err(in_short(error)), None),
    };
    // Another process may have taken the address.
    let answer = answer.and_then(|status| match status.process == name {
        true => Ok(status),
        false => Err(format!("'{}' is at {address}", status.process)),
    });
    (Process { name, address, answer, later: None }, client)
}

/// Why there is no connection; the line has the address already.
fn in_short(error: ConnectError) -> String {
    match error {
        ConnectError::Unreachable { source, .. } => source.to_string(),
        ConnectError::TimedOut { after, .. } => format!("no answer within {} s", after.as_secs()),
        ConnectError::Refused { reason, .. } => reason,
        error => error.to_string(),
    }
}

/// Takes the second sample of a process that gave the first. Without it there is no rate; that the process went away in this
/// moment, the next call will show.
async fn ask_again((mut process, client): Sampled) -> Sampled {
    if let (Ok(_), Some(client)) = (&process.answer, &client) {
        process.later = timeout(TIMEOUT, client.status()).await.ok().and_then(Result::ok);
    }
    (process, client)
}
