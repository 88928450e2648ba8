//! `failover`: how long appends wait when a process is killed. The cluster is a root, an inner position and a leaf,
//! with a standby for each of the lower two, and a shard of three replicas. One client appends one record at a time to
//! a color that the position in question owns; then its process is killed with SIGKILL. The gap is the time from the
//! last acknowledgement before the kill to the first one after it. Afterwards the process is restarted, and the run
//! waits for the whole cluster to be back. With `--etcd` the root has a standby and is killed too.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, ColorSpec, Log, Record};
use flexlog_testkit::Endpoint;
use flexlog_testkit::etcd::Members;
use serde_json::json;

use crate::cluster::{Cluster, PositionSpec, Setup};
use crate::measure::{self, Output, Spread, runtime};
use crate::{Outcome, plot};

/// Arguments of `bench failover`.
#[derive(Args)]
pub(crate) struct FailoverArgs {
    /// How often each of them is killed.
    #[arg(long, default_value_t = 20)]
    runs: usize,
    /// How long a sequencer may be silent, in milliseconds.
    #[arg(long, default_value_t = 300)]
    detect_ms: u64,
    /// How long a replica may make no progress, in milliseconds.
    #[arg(long, default_value_t = 1000)]
    replica_timeout_ms: u64,
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Where the areas are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    /// With the metadata in an etcd that is started for it: the root is killed too. Needs etcd.
    #[arg(long)]
    etcd: bool,
    /// Write a picture of every gap, the shortest first, to this file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Appends before a kill, and after the first that is acknowledged again.
const AROUND: usize = 50;
/// How long to wait for all processes to be back.
const PATIENCE: Duration = Duration::from_secs(60);

/// The process that is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Leaf,
    Inner,
    Replica,
    Root,
}

impl Victim {
    fn name(self) -> &'static str {
        match self {
            Self::Leaf => "leaf",
            Self::Inner => "inner position",
            Self::Replica => "replica",
            Self::Root => "root",
        }
    }

    /// The owner of the color that is appended to.
    fn owner(self) -> &'static str {
        match self {
            Self::Inner => "inner",
            Self::Root => "root",
            Self::Leaf | Self::Replica => "leaf",
        }
    }
}

/// The cluster, with all of its processes serving. With its metadata in an etcd the root has a standby too.
pub(crate) fn cluster(
    tmpfs: &str,
    detect_ms: u64,
    replica_timeout_ms: u64,
    etcd: Option<&Members>,
) -> Outcome<Cluster> {
    let tables = format!("[failover]\ndetect_ms = {detect_ms}\nreplica_timeout_ms = {replica_timeout_ms}\n");
    let etcd = etcd.map(|etcd| etcd.urls[0].clone());
    let specs = [
        PositionSpec { standby: etcd.is_some(), ..PositionSpec::position("root", None) },
        PositionSpec { standby: true, ..PositionSpec::position("inner", Some("root")) },
        PositionSpec { standby: true, replicas: 3, ..PositionSpec::position("leaf", Some("inner")) },
    ];
    let mut cluster =
        Cluster::launch(tmpfs, &specs, &Setup { min_view: Some(2), etcd, tables, ..Setup::default() })?.ready()?;
    // Once the positions have holders, so that these are standbys.
    for spec in specs.iter().filter(|spec| spec.standby) {
        cluster.start(&format!("{}-standby-1", spec.name))?;
    }
    Ok(cluster)
}

/// What came of all kills of one kind, in milliseconds.
struct Row {
    victim: Victim,
    gaps: Vec<f64>,
    /// From its start until all processes were back.
    returns: Vec<f64>,
}

pub(crate) fn run(args: &FailoverArgs) -> Outcome<()> {
    let runtime = runtime()?;
    let folder = args.etcd.then(|| measure::folder_in(&args.tmpfs)).transpose()?;
    let etcd = folder.map(|folder| Members::start(folder, &Endpoint::direct(1), &Endpoint::direct(1))).transpose()?;
    let mut cluster = cluster(&args.tmpfs, args.detect_ms, args.replica_timeout_ms, etcd.as_ref())?;
    let mut rows = Vec::new();
    // With the metadata in its process the root has no standby.
    let root = args.etcd.then_some(Victim::Root);
    let victims = [Victim::Leaf, Victim::Inner].into_iter().chain(root).chain([Victim::Replica]);
    for victim in victims {
        let mut row = Row { victim, gaps: Vec::new(), returns: Vec::new() };
        for nth in 0..args.runs {
            let (gap, back) = runtime.block_on(once(&mut cluster, victim, nth, args.size))?;
            row.gaps.push(gap.as_secs_f64() * 1e3);
            row.returns.push(back.as_secs_f64() * 1e3);
        }
        row.gaps.sort_by(f64::total_cmp);
        row.returns.sort_by(f64::total_cmp);
        rows.push(row);
    }
    let points = |row: &Row| -> Vec<(f64, Spread)> {
        let part = |nth: usize| 100.0 * (nth + 1) as f64 / row.gaps.len() as f64;
        row.gaps.iter().enumerate().map(|(nth, gap)| (part(nth), Spread::of([*gap]))).collect()
    };
    let lines: Vec<_> = rows.iter().map(|row| (row.victim.name(), points(row))).collect();
    let title = "Nothing is acknowledged for so long when this is killed";
    plot::write(args.plot.as_deref(), title, ["% of kills", "ms"], &lines)?;
    tell(args, &rows)
}

/// Kills once, and waits until all is as before.
async fn once(cluster: &mut Cluster, victim: Victim, nth: usize, size: usize) -> Outcome<(Duration, Duration)> {
    let record = Record::new(vec![7; size])?;
    let client = Client::builder().append_timeout(PATIENCE).connect_any(&cluster.replicas).await?;
    let name = format!("of-{}", victim.owner());
    client.ensure_color(ColorSpec::new(&name).owner(victim.owner())).await?;
    let log = client.existing_color(&name).await?;
    let last = append(&log, &record, AROUND).await?;
    let process = match victim {
        Victim::Replica => format!("replica-{}", nth % 3 + 1),
        _ => holder(&client, victim.owner()).await?,
    };
    cluster.kill(&process)?;
    let after = append(&log, &record, 1).await?;
    append(&log, &record, AROUND).await?;
    let begun = Instant::now();
    cluster.start(&process)?;
    if victim == Victim::Replica && !is_whole_by(&client, begun + PATIENCE).await? {
        return Err(format!("a replica was not in the view again after {} s", PATIENCE.as_secs()).into());
    }
    let back = begun.elapsed();
    client.close().await;
    Ok((after - last, back))
}

/// Appends one after the other; when the last was acknowledged.
async fn append(log: &Log, record: &Record, count: usize) -> Outcome<Instant> {
    for _ in 0..count {
        log.append_record(record.clone()).await?;
    }
    Ok(Instant::now())
}

/// The name of the process that holds a position.
async fn holder(client: &Client, position: &str) -> Outcome<String> {
    let status = client.status().await?;
    let found = status.tree.positions.iter().find(|found| found.name == position).ok_or("no such position")?;
    let at_home = found.holder.is_empty() || found.holder == found.address;
    Ok(if at_home { position.to_owned() } else { format!("{position}-standby-1") })
}

/// Waits until the view has all three replicas again, or the deadline has passed.
pub(crate) async fn is_whole_by(client: &Client, deadline: Instant) -> Outcome<bool> {
    while client.status().await?.tree.shards.iter().any(|shard| shard.view.members.len() != 3) {
        if Instant::now() > deadline {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(crate) fn quantile(sorted: &[f64], q: f64) -> f64 {
    let at = (q * (sorted.len().max(1) - 1) as f64).round() as usize;
    sorted.get(at).copied().unwrap_or_default()
}

const QUANTILES: [f64; 5] = [0.0, 0.5, 0.9, 0.99, 1.0];

fn tell(args: &FailoverArgs, rows: &[Row]) -> Outcome<()> {
    let value = json!({
        "detect_ms": args.detect_ms,
        "replica_timeout_ms": args.replica_timeout_ms,
        "rows": rows.iter().map(|row| json!({
            "killed": row.victim.name(),
            "gaps_ms": row.gaps,
            "returns_ms": row.returns,
        })).collect::<Vec<_>>(),
    });
    args.output.tell(&value, || {
        let head = ["killed", "runs", "gap ms: least", "p50", "p90", "p99", "most", "back after ms: p50", "most"];
        let row = |row: &Row| {
            let mut cells = vec![row.victim.name().to_owned(), row.gaps.len().to_string()];
            cells.extend(QUANTILES.map(|q| format!("{:.0}", quantile(&row.gaps, q))));
            cells.extend([0.5, 1.0].map(|q| format!("{:.0}", quantile(&row.returns, q))));
            cells
        };
        measure::table(&head, &rows.iter().map(row).collect::<Vec<_>>());
    })
}
