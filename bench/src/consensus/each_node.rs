//! The time from an append to a subscriber at each of FlexLog's nodes, beside NATS with its subscriber at its leader.

use serde::Serialize;
use serde_json::json;

use super::latency::{Quantiles, subscriber_turn};
use super::lineup::{Kind, Lineup};
use super::network::Network;
use super::systems::{FlexLog, REPLICAS, System as _};
use super::{ConsensusArgs, Plan};
use crate::Outcome;
use crate::cluster::Transport;
use crate::measure::{Spread, columns, in_warm_turns};

#[derive(Clone, Copy)]
enum Place {
    Nats,
    /// A new client of FlexLog that reaches all nodes.
    AnyNode,
    Node(usize),
}

#[derive(Serialize)]
struct Row {
    name: String,
    p50_us: Spread,
    p99_us: Spread,
    /// Of the turns of the same run.
    p50_to_nats: Spread,
    p99_to_nats: Spread,
}

pub(super) fn run(args: &ConsensusArgs) -> Outcome<()> {
    let plan = Plan::new(args)?;
    let folder = args.tmpfs().or(args.disk()).unwrap_or(super::DEFAULT_TMPFS);
    let nats = plan.runtime.block_on(Lineup::find(&[Kind::Nats]).start_peer(Kind::Nats, folder, &Network::Direct))?;
    let mut consumer = plan.runtime.block_on(nats.subscribe())?;
    let flexlog = plan.runtime.block_on(FlexLog::start(folder, Transport::Tcp, &Network::Direct))?;
    let leader = plan.runtime.block_on(flexlog.shard_leader(&flexlog.log))?;

    // The first turn of each pair does not count: the nodes adapt to where readers wait.
    let mut places = Vec::from_iter([Place::Nats, Place::AnyNode].into_iter().chain((0..REPLICAS).map(Place::Node)));
    let turns = in_warm_turns(plan.runs, &mut places, |place| {
        let mut subscriber = match *place {
            Place::Nats => {
                subscriber_turn(&plan, nats.as_ref(), consumer.as_mut())?;
                return subscriber_turn(&plan, nats.as_ref(), consumer.as_mut());
            }
            Place::AnyNode => plan.runtime.block_on(flexlog.subscribe())?,
            Place::Node(node) => Box::new(plan.runtime.block_on(flexlog.subscribe_at(node))?),
        };
        subscriber_turn(&plan, &flexlog, subscriber.as_mut())?;
        subscriber_turn(&plan, &flexlog, subscriber.as_mut())
    })?;

    let row = |(place, own): (&Place, &Vec<Quantiles>)| Row {
        name: match *place {
            Place::AnyNode => "FlexLog, the client's choice".to_owned(),
            Place::Nats => nats.name().to_owned(),
            Place::Node(node) => format!("FlexLog, node {node}{}", if node == leader { ", the leader" } else { "" }),
        },
        p50_us: Spread::over(own, |turn| turn.p50),
        p99_us: Spread::over(own, |turn| turn.p99),
        p50_to_nats: Spread::of(own.iter().zip(&turns[0]).map(|(own, nats)| own.p50 / nats.p50)),
        p99_to_nats: Spread::of(own.iter().zip(&turns[0]).map(|(own, nats)| own.p99 / nats.p99)),
    };
    let rows = Vec::from_iter(places.iter().zip(&turns).map(row));
    args.output.tell(&json!({ "folder": folder, "size": args.size, "subscribers": rows }), || {
        columns(rows.iter().map(|row| {
            [
                ("from an append to a subscriber at", row.name.clone()),
                ("p50 µs", row.p50_us.text(0)),
                ("against NATS", row.p50_to_nats.text(2)),
                ("p99 µs", row.p99_us.text(0)),
                ("against NATS", row.p99_to_nats.text(2)),
            ]
        }));
    })
}
