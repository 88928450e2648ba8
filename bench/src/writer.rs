//! `writer`: the rate of an ordered writer, beside the same records without a condition.

use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use flexlog_client::{Client, Tag};
use serde_json::json;

use crate::Outcome;
use crate::appends::Window;
use crate::measure::{Output, Spread, folder_in, runtime, table};
use crate::servers::{self, Placement};

/// Arguments of `bench writer`.
#[derive(Args)]
pub(crate) struct WriterArgs {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Appends under way.
    #[arg(long, default_value_t = 256)]
    outstanding: usize,
    /// Counted runs, each with both in turn.
    #[arg(long, default_value_t = 15)]
    runs: usize,
    /// Where the cluster's folder is made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

const RECORDS: u32 = 30_000;

pub(crate) fn run(args: &WriterArgs) -> Outcome<()> {
    let folder = folder_in(&args.tmpfs)?;
    let server = servers::up(folder.path(), 1)?;
    Placement::TwoCores.apply([&server])?;
    let runs = runtime()?.block_on(measure(server.address(), args))?;
    // The first run warms everything up.
    let of = |figure: fn(&(f64, f64)) -> f64| Spread::of(runs.iter().skip(1).map(figure));
    let (plain, ordered, ratio) = (of(|run| run.0), of(|run| run.1), of(|run| run.0 / run.1));
    let object = json!({ "size": args.size, "outstanding": args.outstanding, "plain_per_s": plain, "writer_per_s": ordered, "ratio": ratio });
    args.output.tell(&object, || {
        table(
            &["without a condition, a second", "ordered writer", "times slower", "aim"],
            &[vec![plain.text(0), ordered.text(0), ratio.text(2), "1.3".to_owned()]],
        );
    })
}

async fn measure(address: &str, args: &WriterArgs) -> Outcome<Vec<(f64, f64)>> {
    let log = Client::connect(address).await?.color("one").await?;
    let (plain, mut writer) = (log.tag(Tag::new("plain")?), log.tag(Tag::new("order")?).writer(None).await?);
    let (payload, mut runs) = (Bytes::from(vec![b'x'; args.size]), Vec::new());
    let rate = |start: Instant| f64::from(RECORDS) / start.elapsed().as_secs_f64();
    for _ in 0..=args.runs {
        let (start, mut window) = (Instant::now(), Window::new(args.outstanding));
        for _ in 0..RECORDS {
            window.push(log.submit(plain.record(payload.clone())?).await?).await?;
        }
        window.finish().await?;
        let (beside, start) = (rate(start), Instant::now());
        for _ in 0..RECORDS {
            writer.submit(payload.clone()).await?;
            if writer.outstanding() >= args.outstanding {
                writer.next().await?;
            }
        }
        let last = writer.flush().await?.unwrap_or_default();
        runs.push((beside, rate(start)));
        log.trim(last).await?;
    }
    Ok(runs)
}
