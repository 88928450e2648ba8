//! Trees: 1, 2 and 4 leaves below a root, each with a load process of its own; and a line of three positions, for what
//! each level adds to the latency.
//!
//! A load process stands in for a position below the leaf, so that a leaf is a process that does what a leaf's process
//! does with requests from below. **Flexible**: each load asks for a color that its leaf owns. **Total**: all loads ask
//! for the same color of the root, by way of the same leaves.

use serde_json::{Value, json};

use super::load::Slice;
use super::{OrderingArgs, Tree, echo_load, p50};
use crate::Outcome;
use crate::cluster::PositionSpec;
use crate::measure::{Spread, columns, counted, in_turns};
use crate::servers::{self, cpu_s};

const LEAVES: [usize; 3] = [1, 2, 4];
/// Requests of one load outstanding at once.
const OUTSTANDING: usize = 1000;
/// Positions on the way from the load to the root, in a line.
const HEIGHTS: [usize; 3] = [1, 2, 3];

/// One turn of all loads of a tree.
struct Turn {
    slices: Vec<Slice>,
    per_s: f64,
    /// Numbers for each second of processor time of all sequencers together.
    per_cpu_s: f64,
}

/// All loads at once, each of a color of the owner given.
fn turn(args: &OrderingArgs, tree: &mut Tree, owner: impl Fn(usize) -> u32) -> Outcome<Turn> {
    let before = cpu_s(tree.cluster.group.pids())?;
    for (at, load) in tree.loads.iter_mut().enumerate() {
        servers::send(load, &args.ask(OUTSTANDING, owner(at)))?;
    }
    let slices: Vec<Slice> = tree.loads.iter_mut().map(servers::receive).collect::<Outcome<_>>()?;
    let used = cpu_s(tree.cluster.group.pids())? - before;
    let per_s: f64 = slices.iter().map(|slice| slice.per_s).sum();
    Ok(Turn { slices, per_s, per_cpu_s: per_s * args.millis() as f64 / 1e3 / used.max(0.01) })
}

/// The p50 of every load in every turn, in microseconds.
fn latencies(turns: &[Turn]) -> impl Iterator<Item = f64> {
    turns.iter().flat_map(|turn| &turn.slices).map(|slice| slice.p50)
}

fn figures(turns: &[Turn]) -> Value {
    json!({
        "numbers_per_s": Spread::over(turns, |turn| turn.per_s).median,
        "numbers_per_s_spread": Spread::over(turns, |turn| turn.per_s),
        "numbers_per_cpu_s": Spread::over(turns, |turn| turn.per_cpu_s).median,
        "p50_us": Spread::of(latencies(turns)).median,
    })
}

pub(super) struct Trees {
    /// Leaves, flexible, total.
    by_leaves: Vec<(usize, Vec<Turn>, Vec<Turn>)>,
    /// Height, latency, echo round trips for each level.
    by_height: Vec<(usize, Spread, Spread)>,
}

pub(super) fn run(args: &OrderingArgs) -> Outcome<Trees> {
    let mut by_leaves = Vec::new();
    for leaves in LEAVES {
        let mut specs = vec![PositionSpec::position("root", None)];
        specs.extend((1..=leaves).map(|leaf| PositionSpec::position(&format!("leaf-{leaf}"), Some("root"))));
        specs.extend((1..=leaves).map(|leaf| PositionSpec::stand_in(&format!("load-{leaf}"), &format!("leaf-{leaf}"))));
        let mut tree = Tree::start(args, &specs)?;
        let owned_by_leaf = |at: usize| at as u32 + 1;
        let runs = counted(args.runs(), || Ok((turn(args, &mut tree, owned_by_leaf)?, turn(args, &mut tree, |_| 0)?)))?;
        let (flexible, total) = runs.into_iter().unzip();
        by_leaves.push((leaves, flexible, total));
    }
    Ok(Trees { by_leaves, by_height: heights(args)? })
}

fn heights(args: &OrderingArgs) -> Outcome<Vec<(usize, Spread, Spread)>> {
    let specs = [
        PositionSpec::position("root", None),
        PositionSpec::position("middle", Some("root")),
        PositionSpec::position("leaf", Some("middle")),
        PositionSpec::stand_in("load", "leaf"),
    ];
    let mut tree = Tree::start(args, &specs)?;
    // Every message goes to another processor, as between machines.
    tree.pin(&["middle"])?;
    let mut echo = echo_load()?;
    let turns = in_turns(args.runs(), &mut { HEIGHTS }, |height| {
        let baseline = args.turn(&mut echo, 1, 0)?;
        let slice = args.turn(&mut tree.loads[0], 1, (HEIGHTS.len() - *height) as u32)?;
        Ok((slice, slice.p50 / baseline.p50 / *height as f64))
    })?;
    let row = |(height, turns): (usize, Vec<(Slice, f64)>)| {
        let (slices, levels): (Vec<_>, Vec<_>) = turns.into_iter().unzip();
        (height, p50(&slices), Spread::of(levels))
    };
    Ok(HEIGHTS.into_iter().zip(turns).map(row).collect())
}

impl Trees {
    pub(super) fn object(&self) -> Value {
        let mut object = json!({ "by_leaves": {}, "by_height": {} });
        for (leaves, flexible, total) in &self.by_leaves {
            object["by_leaves"][format!("leaves_{leaves}")] =
                json!({ "flexible": figures(flexible), "total": figures(total) });
        }
        for (height, p50, level) in &self.by_height {
            object["by_height"][format!("height_{height}")] =
                json!({ "p50_us": p50.median, "echoes_a_level": level.median, "spread": level });
        }
        object
    }

    pub(super) fn tables(&self) {
        let row = |leaves: usize, order: &str, turns: &[Turn]| {
            [
                ("leaves", leaves.to_string()),
                ("order", order.to_owned()),
                ("thousand numbers/s", Spread::over(turns, |turn| turn.per_s / 1e3).text(0)),
                ("thousand for a CPU second of sequencers", Spread::over(turns, |turn| turn.per_cpu_s / 1e3).text(0)),
                ("p50 ms", Spread::of(latencies(turns).map(|p50| p50 / 1e3)).text(1)),
            ]
        };
        columns(
            self.by_leaves.iter().flat_map(|(leaves, flexible, total)| {
                [row(*leaves, "flexible", flexible), row(*leaves, "total", total)]
            }),
        );
        columns(self.by_height.iter().map(|(height, p50, level)| {
            [
                ("levels up to the owner", height.to_string()),
                ("p50 µs, one outstanding", p50.text(0)),
                ("TCP echoes for each level", level.text(2)),
            ]
        }));
    }
}
