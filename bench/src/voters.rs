//! `voters`: how long a cluster of five processes with replicated metadata is out when two of them are killed with SIGKILL: the
//! root, which leads the metadata and the only shard, and a replica. Each run has a new cluster, and all timeouts are the defaults.

use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::Client;
use serde_json::json;

use crate::Outcome;
use crate::cluster::{Cluster, PositionSpec, Setup};
use crate::failover::quantile;
use crate::measure::{self, Output, runtime};

/// Arguments of `bench voters`.
#[derive(Args)]
pub(crate) struct VotersArgs {
    /// How many clusters are tried.
    #[arg(long, default_value_t = 20)]
    runs: usize,
    /// Where the areas and the metadata are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// What is waited for after the kill, one after the other.
const STEPS: [&str; 3] = ["a new color", "an append to it", "status"];

pub(crate) fn run(args: &VotersArgs) -> Outcome<()> {
    let (runtime, mut times) = (runtime()?, STEPS.map(|_| Vec::new()));
    for _ in 0..args.runs {
        let root = PositionSpec { standby: true, replicas: 3, ..PositionSpec::position("root", None) };
        let setup = Setup { min_view: Some(2), ..Setup::default() };
        let mut cluster = Cluster::launch(&args.tmpfs, &[root], &setup)?.ready()?;
        cluster.start("root-standby-1")?;
        for (times, time) in times.iter_mut().zip(runtime.block_on(once(&mut cluster))?) {
            times.push(time.as_secs_f64() * 1e3);
        }
    }
    times.iter_mut().for_each(|times| times.sort_by(f64::total_cmp));
    let rows = STEPS.iter().zip(&times);
    let value =
        json!({ "rows": Vec::from_iter(rows.clone().map(|(step, times)| json!({ "until": step, "ms": times }))) });
    args.output.tell(&value, || {
        let row = |(step, times): (&&str, &Vec<f64>)| {
            let quantiles = [0.0, 0.5, 0.9, 1.0].map(|q| format!("{:.0}", quantile(times, q)));
            Vec::from_iter(std::iter::once((*step).to_owned()).chain(quantiles))
        };
        measure::table(&["from the kill until", "ms: least", "p50", "p90", "most"], &Vec::from_iter(rows.map(row)));
    })
}

/// When each of the [`STEPS`] was done.
async fn once(cluster: &mut Cluster) -> Outcome<[Duration; 3]> {
    cluster.connect().await?.append("before").await?;
    let killed = Instant::now();
    cluster.kill("root")?;
    cluster.kill("replica-1")?;
    let client = Client::builder().connect_any(&cluster.replicas[1..]).await?;
    let log = client.color("new").await?;
    let created = killed.elapsed();
    log.append("after").await?;
    let appended = killed.elapsed();
    if let Some(why) = client.status().await?.tree.stale {
        return Err(format!("the status is not the metadata's: {why}").into());
    }
    Ok([created, appended, killed.elapsed()])
}
