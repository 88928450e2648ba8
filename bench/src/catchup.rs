//! `catchup`: how fast a returning replica catches up under load. A replica is killed, misses some records, and is
//! restarted while a client goes on appending. The time from its start until it is in the view again is compared with
//! the time that appending those records took: a replica that copies slower than clients write would never catch up.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, ColorSpec, Log, Record};
use serde_json::json;
use tokio::task::LocalSet;

use crate::appends::Window;
use crate::cluster::Cluster;
use crate::failover::{cluster, is_whole_by, quantile};
use crate::measure::{Output, Spread, columns, runtime};
use crate::{Outcome, plot};

/// Arguments of `bench catchup`.
#[derive(Args)]
pub(crate) struct CatchupArgs {
    /// How many records the replica lacks when it comes back.
    #[arg(long, value_delimiter = ',', default_value = "10000,30000,60000,100000")]
    records: Vec<usize>,
    /// How often, for each.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Where the areas are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    /// Write a picture of the times against the records to this file.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

const DETECT_MS: u64 = 300;
const REPLICA_TIMEOUT_MS: u64 = 1000;
/// Records of a batch, and batches under way, while the replica is away.
const BATCH: usize = 128;
const UNDER_WAY: usize = 8;
const PATIENCE: Duration = Duration::from_secs(120);

/// What came of one kind of run.
struct Row {
    records: usize,
    /// Seconds in which the records were appended, and in which the replica was in the view again.
    appended: Vec<f64>,
    back: Vec<f64>,
    /// Appends a second of the client that went on meanwhile.
    meanwhile: Vec<f64>,
}

pub(crate) fn run(args: &CatchupArgs) -> Outcome<()> {
    let runtime = runtime()?;
    let local = LocalSet::new();
    let mut cluster = cluster(&args.tmpfs, DETECT_MS, REPLICA_TIMEOUT_MS, None)?;
    let mut rows = Vec::new();
    for records in &args.records {
        let mut row = Row { records: *records, appended: Vec::new(), back: Vec::new(), meanwhile: Vec::new() };
        for nth in 0..args.runs {
            local.block_on(&runtime, once(&mut cluster, nth, args.size, &mut row))?;
        }
        for list in [&mut row.appended, &mut row.back, &mut row.meanwhile] {
            list.sort_by(f64::total_cmp);
        }
        rows.push(row);
    }
    let points = |of: fn(&Row) -> &Vec<f64>| {
        rows.iter().map(|row| (row.records as f64, Spread::of(of(row).iter().copied()))).collect::<Vec<_>>()
    };
    let back = ("until it is in the view again", points(|row| &row.back));
    let lines = [back, ("they were appended in", points(|row| &row.appended))];
    let title = "A replica comes back while others write";
    plot::write(args.plot.as_deref(), title, ["records that it lacks", "seconds"], &lines)?;
    tell(args, &rows)
}

async fn once(cluster: &mut Cluster, nth: usize, size: usize, row: &mut Row) -> Outcome<()> {
    let record = Record::new(vec![7; size])?;
    let client = Client::builder().append_timeout(PATIENCE).connect_any(&cluster.replicas).await?;
    let spec = ColorSpec::new("catchup").owner("leaf");
    client.ensure_color(spec).await?;
    let log = client.existing_color("catchup").await?;
    // Trimmed, so that the replica does not copy an earlier run's records.
    let last = log.append_record(record.clone()).await?;
    log.trim(last).await?;

    let victim = format!("replica-{}", nth % 3 + 1);
    cluster.kill(&victim)?;
    log.append_record(record.clone()).await?;
    let begun = Instant::now();
    append_many(&log, &record, row.records).await?;
    row.appended.push(begun.elapsed().as_secs_f64());

    let (over, done) = (Cell::new(false), Cell::new(0_u64));
    let begun = Instant::now();
    let writer = async {
        while !over.get() {
            log.append_record(record.clone()).await?;
            done.set(done.get() + 1);
        }
        Outcome::Ok(())
    };
    let back = async {
        // Until the process is ready this thread waits for it, the writer too.
        cluster.start(&victim)?;
        let is_whole = is_whole_by(&client, begun + PATIENCE).await;
        over.set(true);
        is_whole
    };
    let (wrote, came) = tokio::join!(writer, back);
    wrote?;
    if !came? {
        return Err(format!("the replica was not in the view again in {} s", PATIENCE.as_secs()).into());
    }
    let took = begun.elapsed().as_secs_f64();
    row.back.push(took);
    row.meanwhile.push(done.get() as f64 / took);
    client.close().await;
    Ok(())
}

/// Appends so many records, several batches at once.
async fn append_many(log: &Log, record: &Record, count: usize) -> Outcome<()> {
    let mut window = Window::new(UNDER_WAY);
    for first in (0..count).step_by(BATCH) {
        window.push(log.submit_batch(vec![record.clone(); BATCH.min(count - first)]).await?).await?;
    }
    window.finish().await?;
    Ok(())
}

fn tell(args: &CatchupArgs, rows: &[Row]) -> Outcome<()> {
    let value = json!({
        "size": args.size,
        "replica_timeout_ms": REPLICA_TIMEOUT_MS,
        "rows": rows.iter().map(|row| json!({
            "records": row.records,
            "appended_s": row.appended,
            "back_s": row.back,
            "appends_meanwhile_per_s": row.meanwhile,
        })).collect::<Vec<_>>(),
    });
    args.output.tell(&value, || {
        columns(rows.iter().map(|row| {
            let back = quantile(&row.back, 0.5);
            let rate = row.records as f64 / back;
            [
                ("records", row.records.to_string()),
                ("runs", row.back.len().to_string()),
                ("appended s", format!("{:.2}", quantile(&row.appended, 0.5))),
                ("back s: least", format!("{:.2}", quantile(&row.back, 0.0))),
                ("p50", format!("{back:.2}")),
                ("most", format!("{:.2}", quantile(&row.back, 1.0))),
                ("records/s", format!("{rate:.0}")),
                ("MiB/s", format!("{:.1}", rate * args.size as f64 / f64::from(1 << 20))),
                ("appends/s meanwhile", format!("{:.0}", quantile(&row.meanwhile, 0.5))),
            ]
        }));
    })
}
