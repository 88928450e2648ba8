//! `append --cluster`: the latency of an append to a cluster of processes, one sequencer and three replicas, and where
//! the time goes.
//!
//! A record makes four hops: from the client to every replica, to the sequencer once it is persisted, back with its
//! number, and to the client once the number is persisted too. That is two round trips of an echo. On two processors
//! the three replicas run in turn, so a second baseline is two rounds of three concurrent echoes, placed as the
//! replicas are. The steps come from a second cluster, which traces appends.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use flexlog_client::Log;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::append::AppendArgs;
use crate::cluster::Cluster;
use crate::echo::Echo;
use crate::measure::{Latencies, Spread, columns, counted, runtime};
use crate::servers::Placement;
use crate::{Outcome, appends};

/// Replicas of the shard.
const REPLICAS: usize = 3;
/// Rounds of one slice, and slices of one run: appends and echoes take turns.
const SLICE: usize = 250;
const SLICES: usize = 12;
/// Appends whose steps are noted.
const TRACED: usize = 4000;

/// Puts the sequencer with the client, and the replicas with the servers of the echoes: on two cores each message wakes
/// a process on the other one, as between machines.
pub(crate) fn place(placement: Placement, cluster: &Cluster, echo: &Echo, fan: &Echo) -> Outcome<()> {
    placement.apply(echo.servers.iter().chain(&fan.servers))?;
    cluster.place(placement, &["root"])
}

/// One run, in microseconds.
struct Run {
    p50: f64,
    p99: f64,
    /// The same until an append is durable.
    durable_p50: f64,
    durable_p99: f64,
    echo: f64,
    /// Three echoes at once.
    fan: f64,
}

impl Run {
    fn durable_ratio(&self) -> f64 {
        self.durable_p50 / self.p50
    }

    fn fan_ratio(&self) -> f64 {
        self.p50 / (2.0 * self.fan)
    }

    fn ratio(&self) -> f64 {
        self.p50 / (2.0 * self.echo)
    }
}

/// The steps of an append, in order: what each is called, and whether it is a way between processes.
const STEPS: [(&str, bool); 7] = [
    ("client to the last replica", true),
    ("replica: stage and persist", false),
    ("replicas to the sequencer, last report", true),
    ("sequencer: number", false),
    ("sequencer to the last replica", true),
    ("replica: persist the number", false),
    ("replicas to the client, last answer", true),
];

pub(crate) fn run(args: &AppendArgs) -> Outcome<()> {
    let runtime = runtime()?;
    let count = if args.quick { args.runs.min(2) } else { args.runs };
    let mut by_placement = Vec::new();
    let (mut echo, mut fan) = (Echo::blocking(1, args.size)?, Echo::blocking(REPLICAS, args.size)?);
    {
        let cluster = Cluster::shard(&args.tmpfs, REPLICAS, args.transport, false)?;
        let log = runtime.block_on(cluster.connect())?;
        for placement in [Placement::TwoCores, Placement::Anywhere] {
            place(placement, &cluster, &echo, &fan)?;
            by_placement.push((placement, counted(count, || one_run(args, &runtime, &log, &mut echo, &mut fan))?));
        }
    }
    let steps = steps(args, &runtime, &mut echo, &fan)?;
    args.output.tell(&object(args, count, &by_placement, &steps), || tables(args, &by_placement, &steps))
}

fn one_run(args: &AppendArgs, runtime: &Runtime, log: &Log, echo: &mut Echo, fan: &mut Echo) -> Outcome<Run> {
    let (mut ours, mut echoes, mut fans) = (Latencies::new(), Latencies::new(), Latencies::new());
    let (mut durable, payload) = (Latencies::new(), vec![b'x'; args.size]);
    for _ in 0..if args.quick { 2 } else { SLICES } {
        runtime.block_on(appends::alone(log, &payload, 0..SLICE, &mut ours))?;
        runtime.block_on(appends::durable(log, &payload, 0..SLICE, &mut durable))?;
        echo.measure(SLICE, &mut echoes)?;
        fan.measure(SLICE, &mut fans)?;
    }
    Ok(Run {
        p50: ours.quantile(0.5),
        p99: ours.quantile(0.99),
        durable_p50: durable.quantile(0.5),
        durable_p99: durable.quantile(0.99),
        echo: echoes.quantile(0.5),
        fan: fans.quantile(0.5),
    })
}

/// How long the steps took, in microseconds.
struct Steps {
    medians: Vec<f64>,
    means: Vec<f64>,
    p50: f64,
    echo: f64,
    appends: usize,
}

fn now_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

fn steps(args: &AppendArgs, runtime: &Runtime, echo: &mut Echo, fan: &Echo) -> Outcome<Steps> {
    let mut cluster = Cluster::shard(&args.tmpfs, REPLICAS, args.transport, true)?;
    let log = runtime.block_on(cluster.connect())?;
    place(Placement::TwoCores, &cluster, echo, fan)?;
    let payload = vec![b'x'; args.size];
    let (mut client, mut echoes) = (Vec::new(), Latencies::new());
    let appends = if args.quick { TRACED / 10 } else { TRACED };
    for nth in 0..appends {
        let took = runtime.block_on(async {
            let start = now_nanos();
            log.append(&payload[..]).await?;
            Outcome::Ok((start, now_nanos()))
        })?;
        client.push(took);
        if nth % SLICE == 0 {
            echo.measure(SLICE, &mut echoes)?;
        }
    }
    drop(log);
    cluster.stop()?;
    let traces = cluster.traces.as_ref().ok_or("the cluster is not traced")?;
    let sequencer = Marks::read(&traces.join("root"))?;
    let replicas: Vec<Marks> =
        (1..=REPLICAS).map(|id| Marks::read(&traces.join(format!("replica-{id}")))).collect::<Outcome<_>>()?;
    let mut found: Vec<Vec<f64>> = vec![Vec::new(); STEPS.len()];
    let mut totals = Vec::new();
    // The first ones open connections and sessions.
    for (start, end) in client.into_iter().skip(appends / 10) {
        let last = |mark| replicas.iter().map(|marks| marks.last_within(mark, start, end)).max().flatten();
        let moments = [
            Some(start),
            last("received"),
            last("staged"),
            sequencer.last_within("heard", start, end),
            sequencer.last_within("assigned", start, end),
            last("told"),
            last("answered"),
            Some(end),
        ];
        let Some(moments) = moments.into_iter().collect::<Option<Vec<u64>>>() else { continue };
        totals.push((end - start) as f64 / 1e3);
        for (step, pair) in found.iter_mut().zip(moments.windows(2)) {
            // Those of the last replica of each kind: now and then they are not in order.
            step.push((pair[1] as f64 - pair[0] as f64) / 1e3);
        }
    }
    if totals.len() < appends / 2 {
        return Err(format!("of {appends} appends only {} left traces of all their steps", totals.len()).into());
    }
    Ok(Steps {
        medians: found.iter().map(|step| Spread::of(step.iter().copied()).median).collect(),
        means: found.iter().map(|step| step.iter().sum::<f64>() / step.len() as f64).collect(),
        p50: Spread::of(totals.iter().copied()).median,
        echo: echoes.quantile(0.5),
        appends: totals.len(),
    })
}

/// When appends passed a process, in order.
struct Marks(Vec<(String, u64)>);

impl Marks {
    fn read(file: &Path) -> Outcome<Self> {
        let text = std::fs::read_to_string(file)
            .map_err(|error| format!("a process left no times of appends in {}: {error}", file.display()))?;
        Self::parse(&text)
    }

    fn parse(text: &str) -> Outcome<Self> {
        let line = |line: &str| {
            let (mark, at) = line.split_once(' ').ok_or_else(|| format!("'{line}' is no moment of an append"))?;
            Outcome::Ok((mark.to_owned(), at.parse()?))
        };
        Ok(Self(text.lines().map(line).collect::<Outcome<_>>()?))
    }

    /// The last moment of this kind in a span of time.
    fn last_within(&self, mark: &str, start: u64, end: u64) -> Option<u64> {
        let from = self.0.partition_point(|(_, at)| *at < start);
        let within = self.0[from..].iter().take_while(|(_, at)| *at <= end);
        within.filter(|(other, _)| other == mark).map(|(_, at)| *at).last()
    }
}

fn object(args: &AppendArgs, count: usize, by_placement: &[(Placement, Vec<Run>)], steps: &Steps) -> serde_json::Value {
    let figures = |runs: &[Run]| {
        json!({
            "p50_us": Spread::over(runs, |run| run.p50).median,
            "p99_us": Spread::over(runs, |run| run.p99).median,
            "tcp_echo_p50_us": Spread::over(runs, |run| run.echo).median,
            "three_tcp_echoes_at_once_p50_us": Spread::over(runs, |run| run.fan).median,
            "ratio_to_three_at_once": Spread::over(runs, Run::fan_ratio).median,
            "ratio": Spread::over(runs, Run::ratio).median,
            "ratio_spread": Spread::over(runs, Run::ratio),
            "durable": {
                "p50_us": Spread::over(runs, |run| run.durable_p50).median,
                "p99_us": Spread::over(runs, |run| run.durable_p99).median,
                "ratio_to_append": Spread::over(runs, Run::durable_ratio),
            },
        })
    };
    let mut object = by_placement.first().map(|(_, runs)| figures(runs)).unwrap_or_default();
    object["size"] = args.size.into();
    object["runs"] = count.into();
    object["transport"] = args.transport.name().into();
    for (placement, runs) in by_placement {
        object[placement.name()] = figures(runs);
    }
    let list = STEPS.iter().zip(steps.medians.iter().zip(&steps.means));
    let list = list.map(|((name, way), (p50, mean))| json!({"step": name, "way": way, "p50_us": p50, "mean_us": mean}));
    object["steps"] = json!({
        "appends": steps.appends,
        "p50_us": steps.p50,
        "tcp_echo_p50_us": steps.echo,
        "steps": list.collect::<Vec<_>>(),
    });
    object
}

#[expect(clippy::print_stdout, reason = "this is what the program is for")]
fn tables(args: &AppendArgs, by_placement: &[(Placement, Vec<Run>)], steps: &Steps) {
    columns(by_placement.iter().map(|(placement, runs)| {
        let name = format!("{} B, {}, {}", args.size, args.transport.name(), placement.name());
        [
            ("append, cluster of 4 processes, one outstanding", name),
            ("p50 µs", Spread::over(runs, |run| run.p50).text(1)),
            ("p99 µs", Spread::over(runs, |run| run.p99).text(0)),
            ("TCP echo p50 µs", Spread::over(runs, |run| run.echo).text(1)),
            ("p50 / 2 echoes", Spread::over(runs, Run::ratio).text(2)),
            ("3 echoes at once p50 µs", Spread::over(runs, |run| run.fan).text(1)),
            ("p50 / 2 of those", Spread::over(runs, Run::fan_ratio).text(2)),
        ]
    }));
    columns(by_placement.iter().map(|(placement, runs)| {
        [
            ("the same until it is durable", format!("durable, {}", placement.name())),
            ("p50 µs", Spread::over(runs, |run| run.durable_p50).text(1)),
            ("p99 µs", Spread::over(runs, |run| run.durable_p99).text(0)),
            ("p50 / that of a full append", Spread::over(runs, Run::durable_ratio).text(2)),
        ]
    }));
    let way = steps.echo / 2.0;
    let row = |name: &str, p50: f64, mean: f64, limit: f64| {
        [
            ("where the time goes, two cores", name.to_owned()),
            ("p50 µs", format!("{p50:.1}")),
            ("mean µs", format!("{mean:.1}")),
            ("half an echo µs", format!("{limit:.1}")),
            ("more than that µs", format!("{:.1}", p50 - limit)),
        ]
    };
    let each = STEPS.iter().zip(steps.medians.iter().zip(&steps.means));
    let each = each.map(|((name, is_way), (p50, mean))| row(name, *p50, *mean, if *is_way { way } else { 0.0 }));
    columns(each.chain([row("all", steps.p50, steps.means.iter().sum(), 4.0 * way)]));
    println!(
        "1.5 × two echoes are {:.1} µs: {:.1} µs would have to go.",
        1.5 * 4.0 * way,
        (steps.p50 - 6.0 * way).max(0.0)
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_moment_within_a_span_counts() {
        let marks = Marks::parse("heard 10\nheard 12\nassigned 13\nheard 20\n").unwrap();
        assert_eq!(marks.last_within("heard", 10, 19), Some(12));
        assert_eq!(marks.last_within("heard", 13, 19), None);
        assert_eq!(marks.last_within("assigned", 0, 100), Some(13));
        assert!(Marks::parse("heard\n").is_err());
    }
}
