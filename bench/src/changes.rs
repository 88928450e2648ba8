//! `changes`: the longest that an append or a read waits while an operator changes the cluster, beside the same for a crash.
//!
//! One client appends to a color and reads its last record, in turn and without a pause. Each run has a new cluster: a root over two
//! leaves with three replicas each, the first leaf with a standby. All timeouts are the defaults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::Args;
use flexlog_client::{Log, Record, SeqNum};
use serde_json::json;

use crate::Outcome;
use crate::cluster::{self, Cluster, PositionSpec, Setup, free_addresses};
use crate::failover::quantile;
use crate::measure::{self, Output, runtime, utf8};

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

/// For each change in its order, the longest wait of each run in ms.
type Rows = BTreeMap<(usize, &'static str), Vec<f64>>;

pub(crate) fn run(args: &ChangesArgs) -> Outcome<()> {
    let mut rows = Rows::new();
    for _ in 0..args.runs {
        let leaf = |name, standby| PositionSpec { replicas: 3, standby, ..PositionSpec::position(name, Some("root")) };
        let specs = [PositionSpec::position("root", None), leaf("left", true), leaf("right", false)];
        let mut cluster =
            Cluster::launch(&args.tmpfs, &specs, &Setup { min_view: Some(2), ..Setup::default() })?.ready()?;
        cluster.start("sequencer left --standby 1".to_owned())?;
        cluster::run(&["color", "create", "bench", "--owner", "left", "--cluster", &cluster.addresses[0]])?;
        let (runtime, waits) = (runtime()?, Waits::default());
        let log = runtime.block_on(fill(&cluster, args.records))?;
        thread::scope(|scope| {
            let client = scope.spawn(|| runtime.block_on(use_log(&log, &waits)).map_err(|error| error.to_string()));
            let changed = change(&mut cluster, &waits, &mut rows);
            waits.is_over.store(true, Relaxed);
            client.join().map_err(|_| "the client has panicked")??;
            changed
        })?;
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

async fn fill(cluster: &Cluster, records: usize) -> Outcome<Log> {
    let (log, record) = (cluster.connect().await?, Record::new(vec![7; 1024])?);
    for _ in 0..records.div_ceil(1000) {
        log.append_batch(vec![record.clone(); 1000]).await?;
    }
    Ok(log)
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
        if let Some(words) = new {
            cluster::run(&["cluster", "apply", "--yes", utf8(&file)?, "--timeout", "1ms"])
                .err()
                .ok_or("it did not wait")?;
            cluster.start(words.to_owned())?;
        }
        cluster::run(&["cluster", "apply", "--yes", utf8(&file)?])
    };
    let replica =
        |id| Outcome::Ok(format!("[[shard.replica]]\nid = {id}\naddress = \"{}\"\n", free_addresses(1)?.concat()));
    let mut count = 0..;
    let mut watch = |name, act: &mut dyn FnMut() -> Outcome<()>| {
        waits.longest_micros.store(0, Relaxed);
        act()?;
        thread::sleep(AFTERMATH);
        // What waits now counts too.
        let (done, asked) = (waits.done.load(Relaxed), Instant::now());
        while waits.done.load(Relaxed) < done + 2 && asked.elapsed() < Duration::from_secs(30) {
            thread::sleep(Duration::from_millis(1));
        }
        let longest = waits.longest_micros.load(Relaxed) as f64 / 1e3;
        rows.entry((count.next().unwrap_or_default(), name)).or_default().push(longest);
        Outcome::Ok(())
    };

    watch("nothing", &mut || Ok(()))?;
    watch("drain and stop of a replica", &mut || {
        command(&["drain", "replica-1"]).and_then(|()| cluster.end("replica 1"))
    })?;
    watch("its return", &mut || cluster.start("replica 1".to_owned()).and_then(|()| whole(&root)))?;
    watch("drain and stop of a sequencer", &mut || {
        command(&["drain", "left"]).and_then(|()| cluster.end("sequencer left"))
    })?;
    cluster.start("sequencer left".to_owned())?;
    let grown = first.replace("[[shard]]\nid = 2\n", &format!("{}[[shard]]\nid = 2\n", replica(7)?));
    watch("adding a replica", &mut || apply(cluster, &grown, Some("replica 7")))?;
    watch("removing a replica", &mut || apply(cluster, &first, None).and_then(|()| cluster.end("replica 7")))?;
    let grown = format!("{first}[[shard]]\nid = 3\nleaf = \"left\"\n{}", replica(8)?);
    watch("adding a shard to its leader", &mut || apply(cluster, &grown, Some("replica 8")))?;
    watch("moving it to another owner", &mut || command(&["color", "move", "bench", "--owner", "right"]))?;
    command(&["color", "move", "bench", "--shard", "3"])?;
    watch("removing its shard", &mut || apply(cluster, &first, None).and_then(|()| cluster.end("replica 8")))?;
    command(&["color", "move", "bench", "--shard", "1"])?;
    watch("a backup", &mut || command(&["backup", utf8(&file.with_file_name("backup"))?]))?;
    watch("kill -9 of a sequencer", &mut || cluster.kill("sequencer left --standby 1"))?;
    watch("kill -9 of a replica", &mut || cluster.kill("replica 2"))
}

/// Waits until all replicas are in their views.
fn whole(address: &str) -> Outcome<()> {
    let is_whole = runtime()?.block_on(async {
        let client = flexlog_client::Client::connect(address).await?;
        crate::failover::is_whole_by(&client, Instant::now() + Duration::from_secs(60)).await
    })?;
    if is_whole { Ok(()) } else { Err("a replica has not come back".into()) }
}
