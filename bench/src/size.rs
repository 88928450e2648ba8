//! `size`: how start, list and status grow with the number of colors, and what many connections cost. Each color has one record.

use std::time::Instant;

use clap::Args;
use flexlog_client::Client;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value, json};

use crate::Outcome;
use crate::cluster::{Cluster, PositionSpec, Setup};
use crate::measure::{Latencies, Output, runtime, table};
use crate::servers::anonymous_bytes;

/// Arguments of `bench size`.
#[derive(Args)]
pub(crate) struct SizeArgs {
    /// The numbers of colors at which the cluster is measured, ascending.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    colors: Vec<usize>,
    /// Clients that are connected to every replica meanwhile. Each takes some file descriptors here: see `ulimit -n`.
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Replicate the metadata over three of the four processes.
    #[arg(long)]
    voters: bool,
    /// Where the areas and the metadata are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// Colors that are created at once.
const AT_ONCE: usize = 8;

pub(crate) fn run(args: &SizeArgs) -> Outcome<()> {
    let voters = if args.voters { "[metadata]\nvoters = [\"root\", \"replica-1\", \"replica-2\"]\n" } else { "" };
    let (root, runtime) = (PositionSpec { replicas: 3, ..PositionSpec::position("root", None) }, runtime()?);
    let mut cluster =
        Cluster::launch(&args.tmpfs, &[root], &Setup { tables: voters.into(), ..Setup::default() })?.ready()?;
    let mut rows = Vec::new();
    for (&before, &colors) in [0].iter().chain(&args.colors).zip(&args.colors) {
        rows.push(runtime.block_on(measure(&mut cluster, before, colors, args.connections))?);
    }
    let object = |row: &Vec<(&str, f64)>| Map::from_iter(row.iter().map(|(name, it)| ((*name).to_owned(), json!(it))));
    let value = json!({
        "connections": args.connections, "voters": args.voters, "rows": Value::from_iter(rows.iter().map(object)),
    });
    args.output.tell(&value, || {
        let head = Vec::from_iter(rows.iter().take(1).flatten().map(|(name, _)| *name));
        let cells = |row: &Vec<(&str, f64)>| Vec::from_iter(row.iter().map(|(_, it)| format!("{it:.1}")));
        table(&head, &Vec::from_iter(rows.iter().map(cells)));
    })
}

async fn millis<T>(work: impl Future<Output = Outcome<T>>) -> Outcome<(f64, T)> {
    let begun = Instant::now();
    let done = work.await?;
    Ok((begun.elapsed().as_secs_f64() * 1e3, done))
}

/// Grows the cluster from `before` colors, restarts it, and measures it with all connections open.
async fn measure(
    cluster: &mut Cluster,
    before: usize,
    colors: usize,
    connections: usize,
) -> Outcome<Vec<(&'static str, f64)>> {
    let replicas = cluster.replicas.clone();
    let connect = async || Outcome::Ok(Client::builder().connect_any(&replicas).await?);
    let append =
        async |client: &Client, nth: usize| Ok(client.color(&format!("color-{nth}")).await?.append("x").await?);
    let client = connect().await?;
    let create = stream::iter(before..colors).map(|nth| append(&client, nth)).buffer_unordered(AT_ONCE);
    let (creating, _) = millis(create.try_collect::<Vec<_>>()).await?;
    client.close().await;
    cluster.stop()?;
    let (start, ()) = millis(async { cluster.start_again() }).await?;

    let (mut clients, mut latencies) = (Vec::new(), Latencies::new());
    for nth in 0..connections {
        let log = connect().await?.color(&format!("color-{}", nth % colors)).await?;
        log.append("x").await?;
        clients.push(log);
    }
    for log in &clients {
        let begun = Instant::now();
        log.append("x").await?;
        latencies.add(begun.elapsed());
    }
    let client = connect().await?;
    let (status, _) = millis(async { Ok(client.status().await?) }).await?;
    let (page, _) = millis(async { Ok(client.colors_after(None).await?) }).await?;
    let (list, listed) = millis(async { Ok(client.colors().await?) }).await?;
    if listed.len() != colors {
        return Err(format!("{} of {colors} colors are listed", listed.len()).into());
    }
    let memory = cluster.group.all().map(|slot| anonymous_bytes(cluster.group.process(slot).id()));
    let memory = memory.collect::<Outcome<Vec<_>>>()?;
    Ok(vec![
        ("colors", colors as f64),
        ("created/s", (colors - before) as f64 / creating * 1e3),
        ("start ms", start),
        ("status ms", status),
        ("first page ms", page),
        ("whole list ms", list),
        ("append p50 µs", latencies.quantile(0.5)),
        ("p99 µs", latencies.quantile(0.99)),
        ("largest process MiB", memory.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20)),
    ])
}
