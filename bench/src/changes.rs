//! `changes`: the longest wait of an append or a read while an operator changes the cluster, and after a crash.
//!
//! One client alternates between appending to a color and reading its last record, without a pause. Each run has two
//! new clusters: a root over two leaves with three replicas each, the first leaf with a standby; and three nodes of
//! `flexlog serve`. All timeouts are the defaults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::Args;
use flexlog_client::{Client, Log, Record, SeqNum};
use flexlog_testkit::{Endpoint, free_addresses};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::Outcome;
use crate::cluster::{self, Cluster, PositionSpec, Setup};
use crate::failover::quantile;
use crate::measure::{self, Output, runtime, utf8};
use crate::nodes::Nodes;

/// Arguments of `bench changes`.
#[derive(Args)]
pub(crate) struct ChangesArgs {
    /// How many clusters are tried.
    #[arg(long, default_value_t = 10)]
    runs: usize,
    /// Records of 1 KiB that the color has beforehand.
    #[arg(long, default_value_t = 50_000)]
    records: usize,
    /// Where the areas and the metadata are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// How long the client is watched after a change.
const AFTERMATH: Duration = Duration::from_millis(300);

/// What the client has met.
#[derive(Default)]
struct Waits {
    longest_micros: AtomicU64,
    done: AtomicU64,
    is_over: AtomicBool,
}

impl Waits {
    /// The longest wait during a change and just after it, in ms.
    fn during(&self, change: impl FnOnce() -> Outcome<()>) -> Outcome<f64> {
        self.longest_micros.store(0, Relaxed);
        change()?;
        thread::sleep(AFTERMATH);
        // A request that is waiting now counts too.
        let done = self.done.load(Relaxed);
        let asked = Instant::now();
        while self.done.load(Relaxed) < done + 2 && asked.elapsed() < Duration::from_secs(30) {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(self.longest_micros.load(Relaxed) as f64 / 1e3)
    }
}

/// For each change in its order, the longest wait of each run in ms.
type Rows = BTreeMap<(usize, &'static str), Vec<f64>>;

pub(crate) fn run(args: &ChangesArgs) -> Outcome<()> {
    let mut rows = Rows::new();
    for _ in 0..args.runs {
        let leaf = |name, standby| PositionSpec { replicas: 3, standby, ..PositionSpec::position(name, Some("root")) };
        let specs = [PositionSpec::position("root", None), leaf("left", true), leaf("right", false)];
        let mut cluster =
            Cluster::launch(&args.tmpfs, &specs, &Setup { min_view: Some(2), ..Setup::default() })?.ready()?;
        cluster.start("left-standby-1")?;
        cluster::run(&["color", "create", "bench", "--owner", "left", "--cluster", &cluster.addresses[0]])?;
        let runtime = runtime()?;
        let log = runtime.block_on(cluster.connect())?;
        under_load(&runtime, &log, args.records, |waits| change(&mut cluster, waits, &mut rows))?;
        drop(cluster);
        let longest = rolling_restart(args)?;
        rows.entry((usize::MAX, "a rolling restart of three nodes")).or_default().push(longest);
    }
    rows.values_mut().for_each(|waits| waits.sort_by(f64::total_cmp));
    let all = rows.iter().map(|((_, change), waits)| json!({ "change": change, "ms": waits }));
    args.output.tell(&json!({ "records": args.records, "rows": Vec::from_iter(all) }), || {
        let row = |((_, change), waits): (&(usize, &str), &Vec<f64>)| {
            let quantiles = [0.0, 0.5, 1.0].map(|q| format!("{:.1}", quantile(waits, q)));
            Vec::from_iter(std::iter::once((*change).to_owned()).chain(quantiles))
        };
        measure::table(&["longest wait during", "ms: least", "p50", "most"], &Vec::from_iter(rows.iter().map(row)));
    })
}

/// Fills the log with `records`, and runs `changes` while a client uses it.
fn under_load<T>(
    runtime: &Runtime,
    log: &Log,
    records: usize,
    changes: impl FnOnce(&Waits) -> Outcome<T>,
) -> Outcome<T> {
    let record = Record::new(vec![7; 1024])?;
    for _ in 0..records.div_ceil(1000) {
        runtime.block_on(async { log.append_batch(vec![record.clone(); 1000]).await })?;
    }
    let waits = Waits::default();
    thread::scope(|scope| {
        let client = scope.spawn(|| runtime.block_on(use_log(log, &waits)).map_err(|error| error.to_string()));
        let changed = changes(&waits);
        waits.is_over.store(true, Relaxed);
        client.join().map_err(|_| "the client has panicked")??;
        changed
    })
}

/// The longest wait while each of three nodes is stopped by SIGTERM and started again, in ms.
fn rolling_restart(args: &ChangesArgs) -> Outcome<f64> {
    let mut nodes = Nodes::launch(&args.tmpfs, Endpoint::direct(3), false)?;
    let operator = nodes.operator()?;
    operator.init()?;
    let peers = nodes.addresses();
    let runtime = runtime()?;
    let log = runtime.block_on(async { Outcome::Ok(Client::connect(&peers).await?.color("bench").await?) })?;
    let restart_all = || {
        for node in nodes.group.all() {
            nodes.restart(node)?;
            operator.wait_until_whole()?;
        }
        Ok(())
    };
    under_load(&runtime, &log, args.records, |waits| waits.during(restart_all))
}

async fn use_log(log: &Log, waits: &Waits) -> Outcome<()> {
    for turn in (0_u64..).take_while(|_| !waits.is_over.load(Relaxed)) {
        let begun = Instant::now();
        if turn.is_multiple_of(2) {
            log.append("x").await?;
        } else {
            log.read_prev(SeqNum::MAX).await?;
        }
        waits.longest_micros.fetch_max(begun.elapsed().as_micros() as u64, Relaxed);
        waits.done.fetch_add(1, Relaxed);
    }
    Ok(())
}

fn change(cluster: &mut Cluster, waits: &Waits, rows: &mut Rows) -> Outcome<()> {
    let (root, file) = (cluster.addresses[0].clone(), cluster.file());
    let command = |words: &[&str]| cluster::run(&[words, &["--cluster", &root]].concat());
    let first = fs::read_to_string(&file)?;
    // It registers what is new and gives up waiting; then the new process starts, and it goes on.
    let apply = |cluster: &mut Cluster, text: &str, new: Option<&str>| {
        fs::write(&file, text)?;
        if let Some(name) = new {
            cluster::run(&["cluster", "apply", "--yes", utf8(&file)?, "--timeout", "1ms"])
                .err()
                .ok_or("it did not wait")?;
            cluster.start(name)?;
        }
        cluster::run(&["cluster", "apply", "--yes", utf8(&file)?])
    };
    let replica = |id| format!("[[shard.replica]]\nid = {id}\naddress = \"{}\"\n", free_addresses(1).concat());
    let mut count = 0..;
    let mut watch = |name, act: &mut dyn FnMut() -> Outcome<()>| {
        let longest = waits.during(act)?;
        rows.entry((count.next().unwrap_or_default(), name)).or_default().push(longest);
        Outcome::Ok(())
    };

    watch("nothing", &mut || Ok(()))?;
    watch("drain and stop of a replica", &mut || {
        command(&["drain", "replica-1"]).and_then(|()| cluster.end("replica-1"))
    })?;
    watch("its return", &mut || cluster.start("replica-1").and_then(|()| whole(&root)))?;
    watch("drain and stop of a sequencer", &mut || command(&["drain", "left"]).and_then(|()| cluster.end("left")))?;
    cluster.start("left")?;
    let grown = first.replace("[[shard]]\nid = 2\n", &format!("{}[[shard]]\nid = 2\n", replica(7)));
    watch("adding a replica", &mut || apply(cluster, &grown, Some("replica-7")))?;
    watch("removing a replica", &mut || apply(cluster, &first, None).and_then(|()| cluster.end("replica-7")))?;
    let grown = format!("{first}[[shard]]\nid = 3\nleaf = \"left\"\n{}", replica(8));
    watch("adding a shard to its leader", &mut || apply(cluster, &grown, Some("replica-8")))?;
    watch("moving it to another owner", &mut || command(&["color", "move", "bench", "--owner", "right"]))?;
    command(&["color", "move", "bench", "--shard", "3"])?;
    watch("removing its shard", &mut || apply(cluster, &first, None).and_then(|()| cluster.end("replica-8")))?;
    command(&["color", "move", "bench", "--shard", "1"])?;
    watch("a backup", &mut || command(&["backup", utf8(&file.with_file_name("backup"))?]))?;
    watch("kill -9 of a sequencer", &mut || cluster.kill("left-standby-1"))?;
    watch("kill -9 of a replica", &mut || cluster.kill("replica-2"))
}

/// Waits until all replicas are in their views.
fn whole(address: &str) -> Outcome<()> {
    let is_whole = runtime()?.block_on(async {
        let client = Client::connect(address).await?;
        crate::failover::is_whole_by(&client, Instant::now() + Duration::from_secs(60)).await
    })?;
    if is_whole { Ok(()) } else { Err("a replica has not come back".into()) }
}
