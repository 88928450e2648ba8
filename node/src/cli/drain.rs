//! `flexlog drain`: frees a process of its duties before it is stopped.

use clap::Args;
use flexlog_admin::{Cluster, drain};
use flexlog_server::process::ProcessRole;
use serde_json::json;

use super::process::named::role_of;
use super::{Common, Stop};

/// Arguments of `flexlog drain`.
#[derive(Args)]
pub(crate) struct DrainArgs {
    /// The process: a sequencer's name, NAME-standby-N or replica-ID.
    process: String,
    /// Return a drained replica to service without restarting it.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: DrainArgs) -> Result<(), Stop> {
    let cluster = args.common.operator().await?;
    let name = &args.process;
    if flexlog_admin::node::has_nodes(&cluster.client().status().await?.tree) {
        return Err(Stop::Failed(
            "a node of this cluster drains itself: stop it with SIGTERM, as systemd and Kubernetes do. To move its \
             replicas away for good, run `flexlog node remove`"
                .to_owned(),
        ));
    }
    let line = match (role_of(name), args.undo) {
        (ProcessRole::Replica(replica), true) => {
            drain::set_drained(&cluster, replica, false).await?;
            format!("{name} joins its shard's view again")
        }
        (ProcessRole::Replica(replica), false) => {
            drain::drain_replica(&cluster, replica).await?;
            format!("{name} is out of its shard's view and can be stopped. It joins again when it restarts")
        }
        (_, true) => return Err(Stop::Usage("--undo is for replicas: a drained sequencer stands by".to_owned())),
        (ProcessRole::Sequencer(position), false) => hand_over(&cluster, name, &position, 0).await?,
        (ProcessRole::Standby { of, number }, false) => hand_over(&cluster, name, &of, number).await?,
    };
    args.common.output().result(&json!({ "process": name, "drained": !args.undo }), [line])
}

/// `number` is the index of the process among the position's candidates; the primary is 0.
async fn hand_over(cluster: &Cluster, name: &str, position: &str, number: usize) -> Result<String, Stop> {
    let tree = drain::tree(cluster).await?;
    let found = tree.positions.iter().find(|known| known.name == position);
    let Some((found, own)) = found.and_then(|found| Some((found, drain::candidates(found).nth(number)?))) else {
        return Err(Stop::Failed(format!("there is no process '{name}': `flexlog status` names all")));
    };
    drain::check_majority(cluster, name).await?;
    if found.holder != *own {
        return Ok(format!("{name} does not hold its position, and can be stopped"));
    }
    let others: Vec<String> = drain::candidates(found).filter(|address| *address != own).cloned().collect();
    let holder = drain::hand_over(cluster, position, &others).await?;
    Ok(format!("the process at {holder} holds '{position}' now, and {name} can be stopped"))
}
