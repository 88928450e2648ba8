//! `flexlog node`: lists and removes the nodes of a `flexlog serve` cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use flexlog_admin::Cluster;
use flexlog_admin::control::Control;
use flexlog_admin::node::NodeList;
use flexlog_service::connect::CONNECT_TIMEOUT;
use serde_json::json;
use tokio::time::sleep;

use super::status::Reached;
use super::{Common, Stop, amount, count, note, removal, status};

/// Interval between two checks of a removal.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Subcommands of `flexlog node`.
#[derive(Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes with their state, replicas and leaders.
    #[command(visible_alias = "list")]
    Ls(Common),
    /// Remove running or lost nodes, after moving their replicas and votes to the others.
    Remove(RemoveArgs),
}

/// Arguments of `flexlog node remove`.
#[derive(Args)]
pub(crate) struct RemoveArgs {
    /// The nodes' names, as `flexlog node ls` prints them.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Skip names that the cluster does not have, instead of failing.
    #[arg(long)]
    if_exists: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Stop waiting after this time, and exit with 1. The removal continues [default: no limit].
    #[arg(long, value_name = "TIME", value_parser = |text: &str| amount::wait(text, 7 * 86_400))]
    timeout: Option<Duration>,
    /// Cancel an unfinished removal.
    #[arg(long, conflicts_with = "timeout")]
    cancel: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(command: NodeCommand) -> Result<(), Stop> {
    match command {
        NodeCommand::Ls(common) => ls(&common).await,
        NodeCommand::Remove(args) => remove(&args).await,
    }
}

/// Connects, and lists the nodes. Fails if the cluster has none.
pub(super) async fn connect(common: &Common) -> Result<(Cluster, NodeList), Stop> {
    list_nodes(common, status::reach(common).await?).await
}

async fn list_nodes(common: &Common, reached: Reached) -> Result<(Cluster, NodeList), Stop> {
    let cluster = match reached {
        Reached::Cluster(client) => Cluster::new(client, common.builder(CONNECT_TIMEOUT)?),
        Reached::Waiting(node) => {
            let why = node.status.warnings.join("; ");
            return Err(Stop::Failed(format!("node '{}' does not serve yet: {why}", node.status.process)));
        }
    };
    if let Some(why) = status::waiting(&cluster.client().status().await?) {
        return Err(Stop::Failed(why));
    }
    let list = cluster.nodes().await?.ok_or_else(|| {
        let why = "this cluster has no nodes, because `flexlog serve` did not start it: `flexlog status` lists its \
                   processes";
        Stop::Failed(why.to_owned())
    })?;
    Ok((cluster, list))
}

async fn ls(common: &Common) -> Result<(), Stop> {
    let reached = status::reach(common).await?;
    if let Reached::Waiting(node) = &reached
        && !node.voters.nodes.is_empty()
    {
        print(common, &node.voters)?;
    }
    let (_, list) = list_nodes(common, reached).await?;
    print(common, &list)?;
    if list.stale {
        let step = list.outage.as_deref().unwrap_or("see `flexlog status`");
        note(&format!("the metadata does not answer, so this list may be out of date: {step}"));
    }
    Ok(())
}

fn print(common: &Common, list: &NodeList) -> Result<(), Stop> {
    let mut output = common.output();
    if !output.is_json() {
        status::node_table(list).iter().try_for_each(|(style, line)| output.styled_line(*style, line))?;
    }
    output.result(&json!(list), [])
}

async fn remove(args: &RemoveArgs) -> Result<(), Stop> {
    let (cluster, list) = connect(&args.common).await?;
    let mut names = BTreeSet::new();
    for name in &args.names {
        match list.find(name) {
            Ok(_) => _ = names.insert(name.as_str()),
            Err(error) if args.if_exists && !list.stale => note(&error.to_string()),
            Err(error) => return Err(error.into()),
        }
    }
    if args.cancel {
        for name in &names {
            cluster.control::<()>(&Control::Keep((*name).to_owned())).await?;
        }
    } else if !names.is_empty() {
        let cluster = begin_removal(cluster, &list, &names, args.yes).await?;
        wait_until_removed(&cluster, &names, args.timeout).await?;
    }
    let outcome = match args.cancel {
        true => "stays in the cluster",
        false => "is removed. Stop its process for good: if it starts again, it joins again",
    };
    for name in names {
        let line = format!("node '{name}' {outcome}");
        args.common.output().result(&json!({ "node": name, "removed": !args.cancel }), [line])?;
    }
    Ok(())
}

/// Marks the nodes as leaving. Returns a connection that outlives them.
async fn begin_removal(
    cluster: Cluster,
    list: &NodeList,
    names: &BTreeSet<&str>,
    is_confirmed: bool,
) -> Result<Cluster, Stop> {
    let active = list.nodes.iter().filter(|node| !node.leaving);
    let (leaving, staying): (Vec<_>, Vec<_>) = active.partition(|node| names.contains(node.name.as_str()));
    if staying.is_empty() {
        return Err(Stop::Failed("nothing was changed: no node would be left. Add another node first".to_owned()));
    }
    if !is_confirmed && !leaving.is_empty() {
        let consequence = consequence(names, staying.len(), list.nodes.len().min(list.replicas_per_shard as usize));
        removal::confirm_or(&consequence, &format!("{consequence}. Confirm with --yes")).await?;
    }
    let addresses = Vec::from_iter(staying.iter().filter(|it| it.away.is_none()).map(|it| it.address.as_str()));
    let other = if addresses.is_empty() { None } else { cluster.at(&addresses.join(",")).await.ok() };
    let cluster = other.unwrap_or(cluster);
    for node in leaving {
        if let Err(error) = cluster.control::<()>(&Control::Remove(node.name.clone())).await {
            // The request is refused if it was resent after the removal had finished.
            let is_gone = matches!(cluster.nodes().await, Ok(Some(now)) if !now.stale && now.find(&node.name).is_err());
            if !is_gone {
                return Err(error.into());
            }
        }
    }
    Ok(cluster)
}

fn quoted(names: &BTreeSet<&str>) -> String {
    Vec::from_iter(names.iter().map(|name| format!("'{name}'"))).join(", ")
}

fn consequence(names: &BTreeSet<&str>, remaining: usize, replicas: usize) -> String {
    let removal = format!("removing {} leaves {}", quoted(names), count(remaining, "node"));
    if remaining < replicas {
        format!("{removal} for {replicas} replicas of each shard, so it finishes only once nodes are added")
    } else {
        format!("{removal} to hold all replicas")
    }
}

/// Prints each step that the removal waits for, when it begins.
async fn wait_until_removed(cluster: &Cluster, names: &BTreeSet<&str>, limit: Option<Duration>) -> Result<(), Stop> {
    let begun = Instant::now();
    let mut printed = Vec::new();
    loop {
        let steps = match cluster.nodes().await {
            Ok(Some(list)) if !list.stale => {
                let left = Vec::from_iter(list.nodes.iter().filter(|node| names.contains(node.name.as_str())));
                if let Some(kept) = left.iter().find(|node| !node.leaving) {
                    return Err(Stop::Failed(format!(
                        "node '{}' stays: its removal was cancelled, or it has joined again. See `flexlog node ls`",
                        kept.name
                    )));
                }
                if left.is_empty() {
                    return Ok(());
                }
                list.placement
            }
            Ok(_) => vec!["waiting for the metadata, which does not answer".to_owned()],
            Err(error) if error.is_transient() => vec![error.to_string()],
            Err(error) => return Err(error.into()),
        };
        steps.iter().filter(|step| !printed.contains(*step)).for_each(|step| note(step));
        printed = steps;
        if limit.is_some_and(|limit| begun.elapsed() >= limit) {
            return Err(Stop::Failed(format!(
                "the removal of {} has not finished, and continues. Run this command again to wait for it, or with \
                 --cancel to end it",
                quoted(names)
            )));
        }
        sleep(POLL_EVERY).await;
    }
}
