//! `flexlog status`: asks one process, and then all others of the cluster that its answer names.
//!
//! [`Report`] combines the answers. Rates come from two samples. A process that does not answer is shown with the
//! reason, and delays the command by no more than [`TIMEOUT`]. Each server of a node counts as a process.

mod jobs;
mod json;
mod lobby;
mod nodes;
mod report;
mod text;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use flexlog_admin::Cluster;
use flexlog_admin::node::{NodeList, has_nodes};
use flexlog_client::{Client, ClientBuilder, ConnectError};
use flexlog_net::NetError;
use flexlog_protocol::ClusterId;
use flexlog_protocol::address::split;
use flexlog_protocol::api::{Status, TreeInfo};
use flexlog_tree_config::topology::Topology;
use tokio::time::{sleep, timeout};

pub(super) use self::lobby::{Reached, reach};
pub(super) use self::nodes::table as node_table;
use self::report::{Process, Report};
use super::{Common, Stop, amount};

/// How long a process of the cluster may take to connect, and as long again to answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The default time between the two samples, in milliseconds.
const INTERVAL: u64 = 500;

/// Arguments of `flexlog status`.
#[derive(Args)]
pub(crate) struct StatusArgs {
    /// Measure rates over this time: 500ms, 2s, or a number of milliseconds. 0 omits them [default: 500ms for a cluster
    /// of several processes, 0 for one].
    #[arg(long, value_name = "TIME", value_parser = |text: &str| amount::millis(text, 3_600))]
    interval: Option<u64>,
    /// Exit with 1 unless every process answers, every position and shard serves, and every replica is ok. In a cluster
    /// of nodes, every replica must also be in its shard's view. A certificate in its last 7 days fails the check too.
    #[arg(long)]
    check: bool,
    /// Also show the sequencers, shards and replicas of a cluster of nodes. Other clusters always show them.
    #[arg(long)]
    tree: bool,
    /// Also show the background jobs of each process, with their last success and error.
    #[arg(long)]
    jobs: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: StatusArgs) -> Result<(), Stop> {
    let client = match reach(&args.common).await? {
        Reached::Cluster(client) => client,
        Reached::Waiting(node) => {
            let lobby::Waiting { address, mut status, voters } = *node;
            status.tree.stale = waiting(&status);
            let process = Process::new(status.process.clone(), split(&address).0.to_owned(), Ok(status));
            print(&args, &Report::new(vec![process], Some(voters), None, Vec::new()))?;
            // Scripts repeat this command until a node serves.
            return Err(Stop::Told);
        }
    };
    let asked = client.status().await?;
    let is_finalized = is_finalized(&client, &asked).await;
    let (mut sampled, nodes) = sample(client, asked, args.common.builder(TIMEOUT)?).await?;
    let has_outage = nodes.as_ref().is_some_and(|list| list.outage.is_some());
    let interval = args.interval.unwrap_or(if sampled.len() == 1 || has_outage { 0 } else { INTERVAL });
    if interval > 0 {
        sleep(Duration::from_millis(interval)).await;
        sampled = concurrently(sampled.into_iter().map(ask_again)).await?;
    }
    let processes = sampled.into_iter().map(|(process, _)| process).collect();
    let mut report = Report::new(processes, nodes, is_finalized, args.common.warnings());
    if args.common.credentials.is_expiring() {
        report.alarms.push("the certificate or CA of this command is about to expire: renew it now".to_owned());
    }
    print(&args, &report)?;
    if args.check && !report.is_healthy() { Err(Stop::Told) } else { Ok(()) }
}

fn print(args: &StatusArgs, report: &Report) -> Result<(), Stop> {
    let mut output = args.common.output();
    if !output.is_json() {
        let mut lines = text::of(report, args.tree);
        if args.jobs {
            lines.extend(jobs::text(report));
        }
        lines.iter().try_for_each(|(style, line)| output.styled_line(*style, line))?;
    }
    output.result(&json::of(report), [])
}

/// What `--json --interval 0` prints, for the HTTP API. `builder` connects to the other processes.
pub(crate) async fn as_json(
    client: &Client,
    builder: ClientBuilder,
) -> Result<serde_json::Value, flexlog_http::Problem> {
    let asked = client.status().await?;
    let is_finalized = is_finalized(client, &asked).await;
    let sampled = sample(client.clone(), asked, builder.connect_timeout(TIMEOUT)).await;
    let (sampled, nodes) = sampled.map_err(|_| flexlog_http::Problem::unavailable("the node stops"))?;
    let processes = sampled.into_iter().map(|(process, _)| process).collect();
    Ok(json::of(&Report::new(processes, nodes, is_finalized, Vec::new())))
}

/// Whether the cluster is finalized; `None` if the process has no cluster or does not answer.
async fn is_finalized(client: &Client, asked: &Status) -> Option<bool> {
    if waiting(asked).is_some() {
        return None;
    }
    Cluster::new(client.clone(), Client::builder()).is_finalized().await.ok()
}

/// Asks a process that has answered for what its status lacks.
async fn add_details(process: &mut Process, client: &Client) {
    let Some(status) = process.status().filter(|status| waiting(status).is_none()) else { return };
    let cluster = Cluster::new(client.clone(), Client::builder());
    if status.shards.iter().any(|shard| shard.tags > 0) {
        process.tag_limit = cluster.tag_limit().await.ok().flatten();
    }
    process.alarms = match cluster.alarms().await {
        Err(error) if error.is_transient() => vec![format!("its alarms are unknown ({error}): run the command again")],
        alarms => alarms.unwrap_or_default(),
    };
}

/// What a node without a cluster or without the metadata waits for; `None` for any other process.
pub(super) fn waiting(status: &Status) -> Option<String> {
    (status.cluster == ClusterId::default() || status.tree.positions.is_empty()).then(|| status.warnings.join("; "))
}

/// Lists the nodes, if the cluster has any, and takes the first sample of all processes. `asked` is that of `client`.
async fn sample(
    client: Client,
    mut asked: Status,
    builder: ClientBuilder,
) -> Result<(Vec<Sampled>, Option<NodeList>), Stop> {
    let builder = builder.request_timeout(TIMEOUT).cluster(client.cluster());
    let mut nodes = None;
    if has_nodes(&asked.tree) {
        match Cluster::new(client.clone(), builder.clone()).nodes().await {
            Ok(list) => nodes = list,
            Err(error) => asked.warnings.push(format!("the nodes cannot be listed: {error}")),
        }
    }
    let listed = nodes.as_ref().map_or(&[][..], |list| &list.nodes);
    let gateways = listed.iter().filter(|node| node.name != asked.process);
    let others = others(&asked).into_iter().chain(gateways.map(|node| (node.name.clone(), node.address.clone())));
    let questions = others.map(|(name, address)| {
        // A node that is down has already cost one timeout.
        let away = listed.iter().find(|node| node.address == split(&address).0).and_then(|node| node.away.clone());
        let builder = builder.clone();
        async move {
            match away {
                Some(why) => (Process::new(name, address, Err(why)), None),
                None => ask(builder, name, address).await,
            }
        }
    });
    let questions = Vec::from_iter(questions);
    let mut first = Process::new(asked.process.clone(), client.address(), Ok(asked));
    add_details(&mut first, &client).await;
    let mut sampled = vec![(first, Some(client))];
    sampled.extend(concurrently(questions.into_iter()).await?);
    Ok((sampled, nodes))
}

/// The other processes of the cluster, by name and address; none in a single-process cluster.
pub(super) fn others(asked: &Status) -> Vec<(String, String)> {
    let TreeInfo { positions, shards, .. } = &asked.tree;
    let positions = positions.iter().flat_map(report::processes_of);
    let replicas = shards.iter().flat_map(|shard| &shard.replicas);
    let replicas = replicas.map(|replica| (Topology::replica_name(replica.replica), replica.address.clone()));
    // A node's replica is also a candidate for its shard's position.
    let mut seen = BTreeSet::from([asked.process.clone()]);
    positions.chain(replicas).filter(|(name, address)| !address.is_empty() && seen.insert(name.clone())).collect()
}

/// A process, and the client that is connected to it.
type Sampled = (Process, Option<Client>);

/// The results are in the order of the questions.
async fn concurrently(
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
        Err(error) => (Err(short_reason(error)), None),
    };
    // Another process may have taken the address.
    let server = split(&address).1;
    let expected = if server.is_empty() { name.as_str() } else { server };
    let answer = answer.and_then(|status| match status.process == expected {
        true => Ok(status),
        false => Err(format!("'{}' is at {address}", status.process)),
    });
    let mut process = Process::new(name, address, answer);
    if let Some(client) = &client {
        add_details(&mut process, client).await;
    }
    (process, client)
}

/// The cause of a failed connection, without the address that its line already shows.
fn short_reason(error: ConnectError) -> String {
    match error {
        ConnectError::Unreachable { source, .. } => source.to_string(),
        ConnectError::TimedOut { after, .. } => format!("no answer within {} s", after.as_secs()),
        ConnectError::Refused { reason, .. } => reason,
        ConnectError::Broken(NetError::Closed { .. }) => {
            "it is starting or stopping, and closed the connection".to_owned()
        }
        error => error.to_string(),
    }
}

/// Takes the second sample of a process that gave the first. If that fails, the process only has no rates.
async fn ask_again((mut process, client): Sampled) -> Sampled {
    if let (Ok(_), Some(client)) = (&process.answer, &client) {
        process.later = timeout(TIMEOUT, client.status()).await.ok().and_then(Result::ok);
    }
    (process, client)
}
