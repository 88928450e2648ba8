//! `scale`: where the tree stops scaling. The real [`Sequencer`] of each position runs in simulated time, each on a processor of its
//! own, with costs that are measured first on a real one.
//!
//! A position takes all messages that wait, and pays for each, and for each connection that it reads or writes. A client has one
//! append at a time, which spends a fixed time at its replicas before its leaf asks for a number. Each leaf has its own color.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::path::PathBuf;

use clap::Args;
use flexlog_protocol::peer::{Child, FromParent, ToParent};
use flexlog_protocol::{Color, Epoch, Incarnation, Position, ShardId};
use flexlog_sequencer::Sequencer;
use flexlog_sequencer::position::{Input, Output};
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use super::{OrderingArgs, Tree};
use crate::cluster::PositionSpec;
use crate::measure::{Spread, columns, counted};
use crate::servers::cpu_s;
use crate::{Outcome, plot};

/// Arguments of `bench scale`.
#[derive(Args)]
pub(crate) struct ScaleArgs {
    /// Write a picture of the rates against the number of leaves to this file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    ordering: OrderingArgs,
}

const LEAVES: [u32; 7] = [1, 10, 50, 100, 250, 500, 1000];
const CLIENTS_A_LEAF: u64 = 10;
/// Appends of each client that warm up, and as many that count.
const ROUNDS: u64 = 20;
/// Hops of an append that are not in the tree: to the replicas, the leader, the replicas again, and the client.
const OTHER_HOPS: u64 = 4;

/// In nanoseconds.
#[derive(Clone, Copy, Debug, Serialize)]
struct Costs {
    /// Processor time for a message, with its answer.
    message: u64,
    /// Processor time for one read or write of a connection.
    socket: u64,
    /// From a write to the read at the other end.
    hop: u64,
}

/// Who owns the colors, and how many leaves are below one inner position, if there are any.
#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    root_owns: bool,
    fan_in: Option<u32>,
}

const SHAPES: [Shape; 3] = [
    Shape { name: "the root owns; an inner position for 32 leaves", root_owns: true, fan_in: Some(32) },
    Shape { name: "the root owns; all leaves right below it", root_owns: true, fan_in: None },
    Shape { name: "each leaf owns its color", root_owns: false, fan_in: None },
];

#[derive(Serialize)]
struct Figures {
    leaves: u32,
    appends_per_s: f64,
    /// The share of the time in which the root works, and of that, the share for connections.
    root_busy: f64,
    root_in_sockets: f64,
}

struct Node {
    core: Sequencer,
    parent: usize,
    /// Each with the position that sent it; `None` for the shard's leader, which is in the same process.
    inbox: Vec<(Option<usize>, Input)>,
    free_at: u64,
    has_turn: bool,
}

enum Event {
    Arrive(usize, Option<usize>, Input),
    Turn(usize),
}

/// Positions by their numbers: the root, the leaves, the inner ones.
struct Simulation {
    costs: Costs,
    root_owns: bool,
    nodes: Vec<Node>,
    due: BinaryHeap<Reverse<(u64, u64)>>,
    events: HashMap<u64, Event>,
    planned: u64,
    appends: u64,
    /// What the root has paid for messages, and for connections.
    root_paid: [u64; 2],
}

impl Simulation {
    fn new(costs: Costs, shape: Shape, leaves: u32) -> Self {
        let inner = shape.fan_in.map_or(0, |fan_in| leaves.div_ceil(fan_in));
        let parent = |at: u32| shape.fan_in.filter(|_| at <= leaves).map_or(0, |fan_in| leaves + at.div_ceil(fan_in));
        let node = |at: u32| {
            let below =
                (1..=leaves + inner).filter(|other| parent(*other) == at).map(|it| Child::Position(Position(it)));
            let shard = (1..=leaves).contains(&at).then_some(Child::Shard(ShardId(at)));
            let me = Incarnation { position: Position(at), epoch: Epoch(at + 1), uuid: Uuid::from_u128(at.into()) };
            let core = Sequencer::new(me, at == 0, &Vec::from_iter(below.chain(shard)));
            Node { core, parent: parent(at) as usize, inbox: Vec::new(), free_at: 0, has_turn: false }
        };
        let (nodes, (due, events)) = ((0..=leaves + inner).map(node).collect(), Default::default());
        let mut simulation =
            Self { costs, root_owns: shape.root_owns, nodes, due, events, planned: 0, appends: 0, root_paid: [0; 2] };
        for at in 0..simulation.nodes.len() {
            let mut out = Vec::new();
            simulation.nodes[at].core.start(&mut out);
            simulation.send(0, at, out);
        }
        simulation
    }

    fn plan(&mut self, time: u64, event: Event) {
        self.planned += 1;
        self.due.push(Reverse((time, self.planned)));
        self.events.insert(self.planned, event);
    }

    /// A client's next append, which asks for its number at about this time.
    fn append(&mut self, time: u64, leaf: usize) {
        let owner = Position(if self.root_owns { 0 } else { leaf as u32 });
        let Some(color) = Color::new(owner, false, leaf as u64) else { return };
        // Up to a hop more, so that clients do not march in step.
        let jitter = self.planned.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) % self.costs.hop.max(1);
        let message = ToParent::Order { batch: self.planned, color, count: 1 };
        self.plan(time + jitter, Event::Arrive(leaf, None, Input::Shard { from: ShardId(leaf as u32), message }));
    }

    /// What a position says at this time.
    fn send(&mut self, now: u64, from: usize, out: Vec<Output>) {
        let (arrival, parent) = (now + self.costs.hop, self.nodes[from].parent);
        for output in out {
            match output {
                Output::Parent(message) => {
                    let input = Input::Child { from: Position(from as u32), message };
                    self.plan(arrival, Event::Arrive(parent, Some(from), input));
                }
                Output::Child { to, message } => {
                    self.plan(arrival, Event::Arrive(to.0 as usize, Some(from), Input::Parent(message)));
                }
                Output::Shard { to, message: FromParent::Seal { by, nth } } => {
                    let message = ToParent::Sealed { by, nth, colors: Vec::new(), missing: [].into() };
                    self.plan(now, Event::Arrive(from, None, Input::Shard { from: to, message }));
                }
                Output::Shard { message: FromParent::Grant { .. }, .. } => {
                    self.appends += 1;
                    self.append(now + OTHER_HOPS * (self.costs.hop + 2 * self.costs.socket), from);
                }
                _ => {}
            }
        }
    }

    fn turn(&mut self, now: u64, at: usize) {
        let (node, mut out) = (&mut self.nodes[at], Vec::new());
        let (read, messages) = (BTreeSet::from_iter(node.inbox.iter().filter_map(|(from, _)| *from)), node.inbox.len());
        node.inbox.drain(..).for_each(|(_, input)| node.core.handle(input, &mut out));
        node.core.flush(&mut out);
        let written = BTreeSet::from_iter(out.iter().filter_map(|output| match output {
            Output::Parent(_) => Some(node.parent),
            Output::Child { to, .. } => Some(to.0 as usize),
            _ => None,
        }));
        let paid = [messages as u64 * self.costs.message, (read.len() + written.len()) as u64 * self.costs.socket];
        let done = now + paid[0] + paid[1];
        (node.free_at, node.has_turn) = (done, false);
        if at == 0 {
            self.root_paid = [self.root_paid[0] + paid[0], self.root_paid[1] + paid[1]];
        }
        self.send(done, at, out);
    }

    /// Goes on until there were so many appends, or nothing happens any more. Gives the time.
    fn run(&mut self, appends: u64) -> u64 {
        let mut now = 0;
        while self.appends < appends
            && let Some(Reverse((time, event))) = self.due.pop()
        {
            now = time;
            match self.events.remove(&event) {
                Some(Event::Arrive(at, from, input)) => {
                    let node = &mut self.nodes[at];
                    node.inbox.push((from, input));
                    if !std::mem::replace(&mut node.has_turn, true) {
                        let free_at = node.free_at.max(now);
                        self.plan(free_at, Event::Turn(at));
                    }
                }
                Some(Event::Turn(at)) => self.turn(now, at),
                None => {}
            }
        }
        now
    }
}

fn simulate(costs: Costs, shape: Shape, leaves: u32) -> Outcome<Figures> {
    let mut simulation = Simulation::new(costs, shape, leaves);
    let sealed = simulation.run(1);
    for client in 0..u64::from(leaves) * CLIENTS_A_LEAF {
        simulation.append(sealed, 1 + (client / CLIENTS_A_LEAF) as usize);
    }
    let appends = u64::from(leaves) * CLIENTS_A_LEAF * ROUNDS;
    let warm = simulation.run(appends);
    simulation.root_paid = [0; 2];
    let time = simulation.run(2 * appends).saturating_sub(warm) as f64;
    if simulation.appends < 2 * appends {
        return Err(format!("the tree of {leaves} leaves stopped after {} appends", simulation.appends).into());
    }
    let [messages, sockets] = simulation.root_paid.map(|paid| paid as f64);
    let (root_busy, root_in_sockets) =
        (((messages + sockets) / time).min(1.0), sockets / (messages + sockets).max(1.0));
    Ok(Figures { leaves, appends_per_s: appends as f64 / time * 1e9, root_busy, root_in_sockets })
}

/// From a sequencer's processor time for a request that comes alone, and for one of a thousand.
fn measure(args: &OrderingArgs) -> Outcome<Costs> {
    let mut tree = Tree::start(args, &[PositionSpec::position("root", None), PositionSpec::stand_in("load", "root")])?;
    tree.pin(&[])?;
    let mut nanos = |outstanding| {
        let before = cpu_s(tree.cluster.group.pids())?;
        let slices = counted(args.runs(), || args.turn(&mut tree.loads[0], outstanding, 0))?;
        let used = cpu_s(tree.cluster.group.pids())? - before;
        // One more run than is counted warms up.
        let requests = super::per_s(&slices).median * (args.millis() * (args.runs() as u64 + 1)) as f64 / 1e3;
        Outcome::Ok((used * 1e9 / requests, super::p50(&slices).median * 1e3))
    };
    let ((alone, round_trip), (message, _)) = (nanos(1)?, nanos(1000)?);
    Ok(Costs { message: message as u64, socket: (alone - message) as u64 / 2, hop: (round_trip / 2.0 - alone) as u64 })
}

pub(crate) fn run(args: &ScaleArgs) -> Outcome<()> {
    let costs = measure(&args.ordering)?;
    let of_shape = |shape: &Shape| LEAVES.iter().map(|leaves| simulate(costs, *shape, *leaves)).collect();
    let rows: Vec<Vec<Figures>> = SHAPES.iter().map(of_shape).collect::<Outcome<_>>()?;
    let shapes = || SHAPES.iter().zip(&rows);
    let points = |rows: &[Figures]| {
        Vec::from_iter(rows.iter().map(|row| (f64::from(row.leaves), Spread::of([row.appends_per_s / 1e3]))))
    };
    let lines = Vec::from_iter(shapes().filter(|(shape, _)| shape.root_owns).map(|(it, rows)| (it.name, points(rows))));
    plot::write(args.plot.as_deref(), "Ten clients for each leaf", ["leaves", "thousand appends/s"], &lines)?;
    let by_shape = Vec::from_iter(shapes().map(|(shape, rows)| json!({ "shape": shape.name, "rows": rows })));
    args.ordering.output.tell(&json!({ "costs_ns": costs, "shapes": by_shape }), || {
        columns([[costs.message, costs.socket, costs.hop]].map(|[message, socket, hop]| {
            [("message ns", message.to_string()), ("read or write ns", socket.to_string()), ("hop ns", hop.to_string())]
        }));
        columns(shapes().flat_map(|(shape, rows)| {
            rows.iter().map(|row| {
                [
                    ("shape", shape.name.to_owned()),
                    ("leaves", row.leaves.to_string()),
                    ("thousand appends/s", format!("{:.0}", row.appends_per_s / 1e3)),
                    ("root busy %", format!("{:.0}", row.root_busy * 100.0)),
                    ("of that in sockets %", format!("{:.0}", row.root_in_sockets * 100.0)),
                ]
            })
        }));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(costs: Costs, shape: usize, leaves: u32) -> f64 {
        simulate(costs, SHAPES[shape], leaves).unwrap().appends_per_s
    }

    #[test]
    fn rates_are_those_that_the_costs_allow() {
        let near =
            |found: f64, expected: f64| assert!((0.9..1.1).contains(&(found / expected)), "{found} for {expected}");
        // Only the network: four hops, half of one more, and two or four in the tree.
        let hops = Costs { message: 0, socket: 0, hop: 100_000 };
        for (shape, hops_an_append) in [(2, 4.5), (1, 6.5), (0, 8.5)] {
            near(rate(hops, shape, 40), 400.0 / (hops_an_append * 1e-4));
        }
        // Only the root's processor.
        let messages = Costs { message: 10_000, socket: 0, hop: 1 };
        assert!(rate(messages, 1, 40) <= 1.1 * CLIENTS_A_LEAF as f64 / 1e-5);
        near(rate(messages, 2, 40), 40.0 / 1e-5);
    }
}
