//! `chart`: the README's picture, drawn from the results of other benchmarks. Each bar is FlexLog's speed as a multiple
//! of a peer's, on a logarithmic axis.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use crate::Outcome;

const FLEXLOG: &str = "FlexLog, TCP";
/// The peers of `bench consensus`: their names in its results, and in the chart.
const PEERS: [(&str, &str); 2] = [("NATS JetStream R3", "NATS"), ("etcd, three members", "etcd")];

const WIDTH: f64 = 760.0;
const TOP: f64 = 34.0;
const BAR_HEIGHT: f64 = 15.0;
const ROW_PADDING: f64 = 4.0;
const HEADING_HEIGHT: f64 = 26.0;
/// Where FlexLog's figures end, where equal speed is, and how long a factor of ten is.
const FIGURE_X: f64 = 330.0;
const EQUAL_X: f64 = 520.0;
const DECADE: f64 = 80.0;
/// Longer bars are cut off at these powers of ten.
const DECADES: [f64; 2] = [-2.2, 2.8];

/// Arguments of `bench chart`.
#[derive(Args)]
pub(crate) struct ChartArgs {
    /// The folder with the results of `consensus`, `rocksdb` and `ordering`. The chart is written there, as `chart.svg`.
    #[arg(default_value = "bench/results")]
    results: PathBuf,
}

#[derive(Clone, Copy)]
enum Unit {
    PerSecond,
    Millis,
}

/// One workload.
struct Row {
    what: &'static str,
    unit: Unit,
    ours: f64,
    peers: Vec<(&'static str, f64)>,
}

/// Rows under a heading.
type Group = (&'static str, Vec<Row>);

pub(crate) fn run(args: &ChartArgs) -> Outcome<()> {
    let path = args.results.join("chart.svg");
    std::fs::write(&path, draw(&groups(&args.results)?))
        .map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}

/// A file of results.
struct Results {
    path: PathBuf,
    root: Value,
}

impl Results {
    fn read(folder: &Path, name: &str) -> Outcome<Self> {
        let path = folder.join(name);
        let parse = || -> Outcome<Value> { Ok(serde_json::from_slice(&std::fs::read(&path)?)?) };
        let root = parse().map_err(|error| format!("cannot read {}: {error}. Write it with --out", path.display()))?;
        Ok(Self { path, root })
    }

    fn missing(&self, what: &str) -> String {
        format!("{} has no {what}: measure it with the command in docs/concepts/performance.md", self.path.display())
    }

    fn number(&self, within: &Value, pointer: &str) -> Outcome<f64> {
        Ok(within.pointer(pointer).and_then(Value::as_f64).ok_or_else(|| self.missing(pointer))?)
    }

    /// The first element of a list that has all fields of `wanted`. A field that is null there matches any value.
    fn find(&self, list: &str, wanted: &Value) -> Outcome<&Value> {
        let is_wanted = |row: &&Value| {
            let mut fields = wanted.as_object().into_iter().flatten();
            fields.all(|(key, value)| row.get(key).is_some_and(|found| found == value || found.is_null()))
        };
        let mut rows = self.root.pointer(list).and_then(Value::as_array).into_iter().flatten();
        Ok(rows.find(is_wanted).ok_or_else(|| self.missing(&format!("row with {wanted}")))?)
    }

    /// A figure of each system of `bench consensus`.
    fn systems(&self, what: &'static str, unit: Unit, [list, figure]: [&str; 2], mut wanted: Value) -> Outcome<Row> {
        let scale = if figure.contains("_us") { 1e-3 } else { 1.0 };
        let mut of = |name: &str| -> Outcome<f64> {
            wanted["name"] = name.into();
            Ok(scale * self.number(self.find(list, &wanted)?, figure)?)
        };
        let ours = of(FLEXLOG)?;
        let peers = PEERS.into_iter().map(|(name, label)| Ok((label, of(name)?))).collect::<Outcome<_>>()?;
        Ok(Row { what, unit, ours, peers })
    }
}

fn groups(folder: &Path) -> Outcome<Vec<Group>> {
    let file = Results::read(folder, "consensus-sustained.json")?;
    let sustained = |what, layout: &str| {
        file.systems(what, Unit::PerSecond, ["/sustained", "/records_per_s/median"], json!({ "layout": layout }))
    };
    let file = Results::read(folder, "consensus.json")?;
    let appends = vec![
        sustained("sustained batches, one log", "one-log")?,
        sustained("with 1,000 tags", "tags")?,
        sustained("to 200 logs", "logs")?,
        file.systems("a lone append", Unit::Millis, ["/disk/systems", "/p50_us/median"], json!({}))?,
    ];

    let file = Results::read(folder, "consensus-slow-node.json")?;
    let slow = |what, role: &str| {
        let wanted = json!({ "impairment": "slow-syncs", "role": role });
        file.systems(what, Unit::Millis, ["/slow_node", "/halves_ms/1"], wanted)
    };
    let file = Results::read(folder, "consensus-pauses.json")?;
    let pause = |what, fault: &str, led_log: bool| {
        let wanted = json!({ "fault": fault, "led_log": led_log, "led_metadata": false });
        file.systems(what, Unit::Millis, ["/pauses", "/longest_wait_ms"], wanted)
    };
    let faults = vec![
        slow("an append, a follower's disk is slow", "follower")?,
        slow("an append, the leader's disk is slow", "leader")?,
        pause("pause, a follower freezes", "freeze", false)?,
        pause("pause, the leader freezes", "freeze", true)?,
        pause("pause, the leader is killed", "kill", true)?,
    ];

    let file = Results::read(folder, "rocksdb.json")?;
    let store = |what, medium: &str| -> Outcome<Row> {
        let row = file.find("/rows", &json!({ "medium": medium, "size": 1024, "threads": 1, "reads": 0 }))?;
        let peers = vec![("RocksDB", file.number(row, "/peer/median")?)];
        Ok(Row { what, unit: Unit::PerSecond, ours: file.number(row, "/ours/median")?, peers })
    };
    let file = Results::read(folder, "ordering.json")?;
    let rate = |system: &str| file.number(&file.root, &format!("/{system}/outstanding_100/numbers_per_s"));
    let peers = vec![("omnipaxos", rate("baselines/omnipaxos")?), ("libpaxos3", rate("baselines/libpaxos")?)];
    let parts = vec![
        store("the store, one writer, tmpfs", "tmpfs")?,
        store("the store, one writer, disk", "disk")?,
        Row { what: "ordering only, 100 in flight", unit: Unit::PerSecond, ours: rate("flexlog")?, peers },
    ];
    Ok(vec![("Three nodes on a disk", appends), ("One faulty node of three", faults), ("Parts of the log", parts)])
}

impl Unit {
    fn text(self, figure: f64) -> String {
        match self {
            Self::PerSecond if figure >= 1e6 => format!("{}M/s", two_digits(figure / 1e6)),
            Self::PerSecond => format!("{}k/s", two_digits(figure / 1e3)),
            Self::Millis => format!("{} ms", two_digits(figure)),
        }
    }

    /// How many times faster FlexLog is.
    fn speedup(self, ours: f64, peer: f64) -> f64 {
        match self {
            Self::PerSecond => ours / peer,
            Self::Millis => peer / ours,
        }
    }
}

/// At least two significant digits.
fn two_digits(figure: f64) -> String {
    let decimals = (1.0 - figure.log10().floor()).max(0.0) as usize;
    format!("{figure:.decimals$}")
}

fn text(x: f64, y: f64, attributes: &str, content: &str) -> String {
    format!(r#"<text x="{x:.0}" y="{y:.1}" {attributes}>{content}</text>"#)
}

fn draw(groups: &[Group]) -> String {
    let (mut elements, mut y) = (Vec::new(), TOP);
    for (heading, rows) in groups {
        y += HEADING_HEIGHT;
        elements.push(text(8.0, y - 7.0, r#"font-weight="bold""#, heading));
        for row in rows {
            y = draw_row(row, y, &mut elements);
        }
    }
    let mut axis = vec![
        text(FIGURE_X, TOP - 4.0, r#"text-anchor="end" font-weight="bold""#, "FlexLog"),
        text(EQUAL_X - 8.0, 14.0, r#"text-anchor="end""#, "FlexLog is slower"),
        text(EQUAL_X + 8.0, 14.0, "", "FlexLog is faster"),
    ];
    for (decade, label) in (-2..).zip(["100×", "10×", "equal", "10×", "100×"]) {
        let x = EQUAL_X + f64::from(decade) * DECADE;
        axis.push(text(x, TOP - 4.0, r##"text-anchor="middle" font-size="11" fill="#666""##, label));
        axis.push(format!(r##"<path d="M{x} {TOP}V{y}" stroke="#{}"/>"##, if decade == 0 { "666" } else { "e8e8e8" }));
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" font-family=\"sans-serif\" \
         font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}\n{}\n</svg>\n",
        y + ROW_PADDING,
        axis.join("\n"),
        elements.join("\n"),
    )
}

/// Draws a row below `top`, and returns its bottom. A bar's label is on the other side of the line of equal speed.
fn draw_row(row: &Row, top: f64, elements: &mut Vec<String>) -> f64 {
    let bottom = top + BAR_HEIGHT * row.peers.len() as f64 + 2.0 * ROW_PADDING;
    let baseline = top.midpoint(bottom) + 4.5;
    elements.push(format!(r##"<path d="M8 {top}H{}" stroke="#e8e8e8"/>"##, WIDTH - 8.0));
    elements.push(text(8.0, baseline, "", row.what));
    elements.push(text(FIGURE_X, baseline, r#"text-anchor="end""#, &row.unit.text(row.ours)));
    for (nth, (peer, figure)) in row.peers.iter().enumerate() {
        let speedup = row.unit.speedup(row.ours, *figure);
        let length = speedup.log10().clamp(DECADES[0], DECADES[1]) * DECADE;
        let y = top + ROW_PADDING + BAR_HEIGHT * nth as f64;
        let (fill, label_x, anchor) =
            if speedup >= 1.0 { ("#1f77b4", EQUAL_X - 6.0, "end") } else { ("#d62728", EQUAL_X + 6.0, "start") };
        let height = BAR_HEIGHT - 3.0;
        elements.push(format!(r#"<path d="M{EQUAL_X} {}h{length:.1}v{height}H{EQUAL_X}z" fill="{fill}"/>"#, y + 1.5));
        let label = format!("{peer} {} ({}×)", row.unit.text(*figure), two_digits(speedup.max(speedup.recip())));
        elements.push(text(label_x, y + 11.5, &format!(r#"text-anchor="{anchor}" font-size="12""#), &label));
    }
    bottom
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_chart_shows_the_committed_results() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("results");
        let committed = std::fs::read_to_string(folder.join("chart.svg")).unwrap();
        assert!(draw(&groups(&folder).unwrap()) == committed, "run `cargo run -p bench -- chart`");
    }

    #[test]
    fn a_longer_time_and_a_lower_rate_are_losses() {
        for (unit, ours, label) in [(Unit::Millis, 100.0, "peer 10 ms (10×)"), (Unit::PerSecond, 1.0, "(10×)")] {
            let svg = draw(&[("", vec![Row { what: "", unit, ours, peers: vec![("peer", 10.0)] }])]);
            assert!(svg.contains("h-80.0") && svg.contains(label), "{svg}");
        }
    }
}
