//! `flexlog cluster recover`: continues a cluster of nodes that has lost most of its voters.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use flexlog_admin::control::Control;
use flexlog_admin::health::lobby_of;
use flexlog_admin::recovery::{Assessment, Plan, RecoveryOperation};
use flexlog_admin::{Cluster, Error};
use flexlog_client::{ClientBuilder, Failure};
use flexlog_protocol::access::AccessRefusal;
use flexlog_service::connect::CONNECT_TIMEOUT;
use flexlog_tree_config::nodes::Node;
use flexlog_tree_config::nodes::recover::ShardPlan;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::{Common, Stop, amount, note, removal};

/// Delay between two requests to the node that restarts.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// Timeout of one request. A node needs up to 6 s to find that the leader and its peers are silent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Arguments of `flexlog cluster recover`.
#[derive(Args)]
pub(crate) struct RecoverArgs {
    /// Show what remains and what may be lost, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Treat the missing nodes as permanently lost without asking for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// How long to wait for the recovered cluster to serve.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = |text: &str| amount::wait(text, 86_400))]
    timeout: Duration,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn run(args: RecoverArgs) -> Result<(), Stop> {
    let builder = args.common.builder(CONNECT_TIMEOUT)?.request_timeout(REQUEST_TIMEOUT);
    let (address, plan) = survey(&builder, &args.common.address.cluster).await?;
    let Some(plan) = plan else {
        if !args.dry_run {
            wait(&builder, &address, None, args.timeout).await?;
        }
        let text = "the cluster is recovered already. Start any node that is down, and delete no folder";
        return args.common.output().result(&json!({ "recovered": false }), [text.to_owned()]);
    };
    for line in describe(&plan) {
        note(&line);
    }
    let text = if args.dry_run {
        "nothing was changed".to_owned()
    } else {
        if !args.yes {
            let advice = "make sure that the lost nodes do not run, and confirm with --yes";
            removal::confirm_or("the cluster continues without the lost nodes, which cannot be undone", advice).await?;
        }
        wait(&builder, &address, Some(&plan), args.timeout).await?;
        format!(
            "recovered cluster {}. Start any node that is down, with an empty folder if its own is lost. Delete no \
             folder: records may have only one copy until `flexlog status --check` passes",
            plan.cluster
        )
    };
    let result = json!({
        "recovered": !args.dry_run,
        "cluster": plan.cluster.to_string(),
        "node": plan.node,
        "lost": Vec::from_iter(plan.lost.iter().map(|node| &node.name)),
        "shards": plan.shards,
    });
    args.common.output().result(&result, [text])
}

/// Finds the node with the newest copy, and returns its address and its plan; no plan if it has recovered already.
///
/// The nodes that it calls lost are asked too, because it may merely be cut off from them.
async fn survey(builder: &ClientBuilder, addresses: &str) -> Result<(String, Option<Plan>), Stop> {
    let given = addresses.split(',').map(str::trim).filter(|address| !address.is_empty());
    let mut next: Vec<String> = given.map(str::to_owned).collect();
    let mut asked = BTreeSet::new();
    let mut reached = BTreeSet::new();
    let mut found: Option<(String, Plan)> = None;
    let mut errors = Vec::new();
    while !next.is_empty() {
        let mut round = std::mem::take(&mut next);
        round.retain(|address| asked.insert(address.clone()));
        let replies = join_all(round.iter().map(|address| request(builder, address, RecoveryOperation::Assess))).await;
        for (address, reply) in round.into_iter().zip(replies) {
            if !matches!(reply, Err(Error::Connect(_))) {
                reached.insert(address.clone());
            }
            match reply {
                Ok(Assessment::Serving { recovery: 1.., has_sole_voter: true, .. }) => return Ok((address, None)),
                Ok(Assessment::Serving { .. }) => return Err(has_majority(&format!("{address} reaches their leader"))),
                Ok(Assessment::HasMajority(voters)) => return Err(has_majority(&voters.join(", "))),
                Ok(Assessment::Elsewhere(other)) => next.push(other),
                Ok(Assessment::Possible(plan)) => {
                    next.extend(plan.lost.iter().map(|node| node.address.clone()));
                    let (first, chosen) = found.get_or_insert_with(|| (address.clone(), (*plan).clone()));
                    if (chosen.cluster, &chosen.node) != (plan.cluster, &plan.node) {
                        return Err(Stop::Failed(format!(
                            "nothing was changed: {first} and {address} both have metadata, but do not reach each \
                             other. Repair the network, or stop one of them"
                        )));
                    }
                }
                Err(error @ Error::Impossible(_)) => return Err(error.into()),
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
    }
    let (address, plan) = found.ok_or_else(|| {
        let errors = errors.join("\n");
        Stop::Failed(format!("nothing was changed: start the surviving nodes, and name one in --cluster\n{errors}"))
    })?;
    for lost in plan.lost.iter().filter(|lost| reached.contains(&lost.address)) {
        let inventory = request(builder, &lost.address, RecoveryOperation::Inventory).await;
        check_lost(lost, &plan.node, inventory).map_err(Stop::Failed)?;
    }
    Ok((address, Some(plan)))
}

/// Fails if a node that `chosen` calls lost still runs with its folder.
fn check_lost(lost: &Node, chosen: &str, inventory: Result<Value, Error>) -> Result<(), String> {
    let Node { name, address, .. } = lost;
    match inventory {
        Ok(inventory) if inventory["name"] == name.as_str() => Err(format!(
            "nothing was changed: node '{name}' at {address} runs with its folder, but '{chosen}' does not reach it. \
             Repair the network or stop it, and run the command again"
        )),
        Ok(_) => Ok(()),
        // An empty node cannot check an admin's token, so a refusal proves nothing.
        Err(error) => {
            note(&format!("{address} answers, so make sure that node '{name}' has lost its folder: {error}"));
            Ok(())
        }
    }
}

fn has_majority(evidence: &str) -> Stop {
    Stop::Failed(format!(
        "nothing was changed: a majority of the voters answers ({evidence}), so the cluster repairs itself. See \
         `flexlog status`"
    ))
}

fn describe(plan: &Plan) -> Vec<String> {
    let node = &plan.node;
    let mut lines = vec![format!("cluster {} continues from the metadata of node '{node}'", plan.cluster)];
    for lost in &plan.lost {
        lines.push(format!("node '{}' at {} is lost: it is silent or empty", lost.name, lost.address));
    }
    for ShardPlan { shard, replicas, in_view, .. } in &plan.shards {
        lines.push(match replicas.first() {
            Some(replica) if *in_view => {
                format!("shard {shard}: replica {replica} was in the view, and has every record acknowledged in it")
            }
            Some(replica) => format!(
                "shard {shard}: replica {replica} was NOT in the view, so the records that it has not copied are lost"
            ),
            None => format!(
                "shard {shard}: NO replica remains. Its colors wait until one returns, or until `flexlog cluster \
                 give-up {shard}`"
            ),
        });
    }
    lines.push(format!(
        "these are the last views that '{node}' knows. If it was down or cut off while the others served, the records, \
         colors and changes of rights from that time may be lost too"
    ));
    lines
}

/// Has the node carry out `plan`, and waits until the cluster serves. The node restarts, so any reply may be lost.
async fn wait(builder: &ClientBuilder, address: &str, plan: Option<&Plan>, limit: Duration) -> Result<(), Stop> {
    let operation = plan.map_or(RecoveryOperation::Assess, |plan| RecoveryOperation::Execute(Box::new(plan.clone())));
    let previous = plan.map_or(0, |plan| plan.previous);
    let mut awaited = "it has not answered".to_owned();
    let poll = async {
        loop {
            awaited = match request(builder, address, operation.clone()).await {
                Ok(Assessment::Serving { recovery, is_complete, .. }) if recovery > previous => {
                    if is_complete {
                        return Ok(());
                    }
                    "its shards are starting".to_owned()
                }
                Ok(Assessment::Possible(current)) if Some(&*current) == plan => "it is restarting".to_owned(),
                Ok(Assessment::HasMajority(voters)) if voters.len() == 1 => "it is starting".to_owned(),
                Ok(_) => {
                    return Err(Stop::Failed("the cluster has changed meanwhile: run the command again".to_owned()));
                }
                Err(error) if error.is_transient() => error.to_string(),
                // It has accepted this token, but cannot check it between its restart and the opening of its copy.
                Err(Error::Failed(why)) if why.access_refusal() == Some(AccessRefusal::Unauthenticated) => {
                    why.to_string()
                }
                Err(error) => return Err(error.into()),
            };
            sleep(RETRY_AFTER).await;
        }
    };
    let outcome = timeout(limit, poll).await;
    outcome.map_err(|_| {
        Stop::Failed(format!("{address} does not serve yet: {awaited}. Check its log, and run the command again"))
    })?
}

/// Sends a request over a new connection, to a node that runs or that waits for the metadata.
async fn request<T: DeserializeOwned>(
    builder: &ClientBuilder,
    address: &str,
    operation: RecoveryOperation,
) -> Result<T, Error> {
    let addresses = format!("{address},{}", lobby_of(address));
    let client = builder.clone().connect(&addresses).await?;
    match Cluster::new(client, builder.clone()).control(&Control::Recovery(operation)).await {
        Err(Error::Failed(Failure::Unsupported(_))) => Err(Error::Impossible(format!(
            "{address} is not a `flexlog serve` node: see \"When most \
             voters are lost\" in docs/operate/recovery.md"
        ))),
        reply => reply,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_answers_with_its_folder_is_not_lost() {
        let check = |inventory| check_lost(&Node::new("n2", "n2:7480"), "n1", Ok(inventory));
        assert!(check(json!({ "name": "n2" })).unwrap_err().contains("'n1' does not reach it"));
        assert_eq!(check(Value::Null), Ok(()), "it is empty");
        assert_eq!(check(json!({ "name": "n3" })), Ok(()), "another node has its address");
    }
}
