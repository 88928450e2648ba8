//! `api`: what conditions, tags, several colors at once and subscriptions cost, beside a plain append or read in the same run.

use std::time::Instant;

use clap::Args;
use flexlog_client::{Client, Event, Log, PrevOutcome, Record, SeqNum, Tag};
use serde_json::json;

use crate::measure::{Latencies, Output, Spread, columns, counted, folder_in, runtime};
use crate::servers::{self, Placement};
use crate::{Outcome, appends};

/// Arguments of `bench api`.
#[derive(Args)]
pub(crate) struct ApiArgs {
    /// Bytes of a record where one is outstanding.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Counted runs, each with everything in turn.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Records of 100 bytes that one subscriber is sent in a run.
    #[arg(long, default_value_t = 1_000_000)]
    delivered: usize,
    /// Where the cluster's folder is made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// Calls of one kind before it is the next one's turn.
const SLICE: usize = 200;
/// Turns of a run.
const SLICES: usize = 20;
const DELIVERED_BYTES: usize = 100;

/// What is measured, what stands beside it, and how many times that it may take.
const KINDS: [(&str, &str, f64); 4] = [
    ("append on condition of a tag's last number", "append", 1.1),
    ("last record with a tag", "read", 1.2),
    ("append to two colors, all or nothing", "append", 2.3),
    ("append until it is delivered", "append", 2.0),
];

/// The p50 of each kind and of what stands beside it in one run, in microseconds, and records that were delivered a second.
struct Run {
    pairs: [(f64, f64); KINDS.len()],
    delivered: f64,
}

pub(crate) fn run(args: &ApiArgs) -> Outcome<()> {
    let folder = folder_in(&args.tmpfs)?;
    let server = servers::up(folder.path(), 1)?;
    Placement::TwoCores.apply([&server])?;
    let runtime = runtime()?;
    let bench = runtime.block_on(Bench::new(server.address(), args))?;
    let runs = counted(args.runs, || runtime.block_on(bench.run(args.delivered)))?;
    args.output.tell(&object(args, &runs), || tables(args, &runs))
}

struct Bench {
    client: Client,
    log: Log,
    other: Log,
    payload: Vec<u8>,
}

impl Bench {
    async fn new(address: &str, args: &ApiArgs) -> Outcome<Self> {
        let client = Client::connect(address).await?;
        let (log, other) = (client.color("one").await?, client.color("two").await?);
        Ok(Self { client, log, other, payload: vec![b'x'; args.size] })
    }

    async fn run(&self, delivered: usize) -> Outcome<Run> {
        let mut pairs: [(Latencies, Latencies); KINDS.len()] =
            std::array::from_fn(|_| (Latencies::new(), Latencies::new()));
        for _ in 0..SLICES {
            let [condition, tag, together, delivery] = &mut pairs;
            self.appends(&mut condition.1).await?;
            self.on_condition(&mut condition.0).await?;
            self.reads(tag).await?;
            self.appends(&mut together.1).await?;
            self.together(&mut together.0).await?;
            self.appends(&mut delivery.1).await?;
            self.delivery(&mut delivery.0).await?;
        }
        let pairs = pairs.map(|(of, beside)| (of.quantile(0.5), beside.quantile(0.5)));
        Ok(Run { pairs, delivered: self.delivered(delivered).await? })
    }

    async fn appends(&self, latencies: &mut Latencies) -> Outcome<()> {
        appends::alone(&self.log, &self.payload, 0..SLICE, latencies).await
    }

    async fn on_condition(&self, latencies: &mut Latencies) -> Outcome<()> {
        let steps = self.log.tag(Tag::new("steps")?);
        let mut last = steps.last().await?.map(|(number, _)| number);
        for _ in 0..SLICE {
            let start = Instant::now();
            last = Some(steps.append_after(last, &self.payload[..]).await?);
            latencies.add(start.elapsed());
        }
        Ok(())
    }

    /// The last record with a tag, and the same record by its number.
    async fn reads(&self, (tagged, plain): &mut (Latencies, Latencies)) -> Outcome<()> {
        let steps = self.log.tag(Tag::new("steps")?);
        // With a bound above what is settled the tail would have to be asked for.
        let mut upto = steps.last().await?.map_or(SeqNum::MAX, |(number, _)| number);
        for _ in 0..SLICE {
            let start = Instant::now();
            let found = steps.read_prev(upto).await?;
            tagged.add(start.elapsed());
            let PrevOutcome::Record { number, .. } = found else { return Err("a record is missing".into()) };
            let start = Instant::now();
            self.log.read(number).await?;
            plain.add(start.elapsed());
            upto = number.below().unwrap_or(SeqNum::MAX);
        }
        Ok(())
    }

    async fn together(&self, latencies: &mut Latencies) -> Outcome<()> {
        for _ in 0..SLICE {
            let part = || Record::new(self.payload.clone()).map(|record| vec![record]);
            let parts = [(&self.log, part()?), (&self.other, part()?)];
            let start = Instant::now();
            self.client.append_atomic(parts).await?;
            latencies.add(start.elapsed());
        }
        Ok(())
    }

    async fn delivery(&self, latencies: &mut Latencies) -> Outcome<()> {
        let mut events = self.log.subscribe_from_now().await?;
        for _ in 0..SLICE {
            let start = Instant::now();
            let appended = self.log.append(&self.payload[..]);
            let arrived = async {
                while !matches!(events.next().await.transpose()?, Some(Event::Record { .. })) {}
                Outcome::Ok(start.elapsed())
            };
            let (appended, arrived) = tokio::join!(appended, arrived);
            appended?;
            latencies.add(arrived?);
        }
        Ok(())
    }

    /// Records a second that one subscriber gets of those that are there.
    async fn delivered(&self, count: usize) -> Outcome<f64> {
        let log = self.client.color("small").await?;
        let from = log.tail().await?;
        appends::pipelined(&log, &[b'x'; DELIVERED_BYTES], 0..count, appends::CLIENT_WINDOW).await?;
        let start = Instant::now();
        let mut events = log.subscribe(from);
        let mut left = count;
        while left > 0 {
            if let Some(Event::Record { .. }) = events.next().await.transpose()? {
                left -= 1;
            }
        }
        let per_s = count as f64 / start.elapsed().as_secs_f64();
        // The next run has room again.
        if let PrevOutcome::Record { number, .. } = log.read_prev(SeqNum::MAX).await? {
            log.trim(number).await?;
        }
        Ok(per_s)
    }
}

fn ratio(runs: &[Run], kind: usize) -> Spread {
    Spread::over(runs, |run| run.pairs[kind].0 / run.pairs[kind].1)
}

fn object(args: &ApiArgs, runs: &[Run]) -> serde_json::Value {
    let kind = |(at, (what, beside, most)): (usize, &(&str, &str, f64))| {
        json!({
            "what": what, "beside": beside, "at_most": most,
            "p50_us": Spread::over(runs, |run| run.pairs[at].0),
            "beside_p50_us": Spread::over(runs, |run| run.pairs[at].1),
            "ratio": ratio(runs, at),
        })
    };
    json!({
        "size": args.size,
        "runs": args.runs,
        "kinds": KINDS.iter().enumerate().map(kind).collect::<Vec<_>>(),
        "delivered_per_s": Spread::over(runs, |run| run.delivered),
        "delivered_size": DELIVERED_BYTES,
    })
}

fn tables(args: &ApiArgs, runs: &[Run]) {
    let head = format!("{} B, one outstanding", args.size);
    columns(KINDS.iter().enumerate().map(|(at, (what, beside, most))| {
        [
            (head.as_str(), (*what).to_owned()),
            ("p50 µs", Spread::over(runs, |run| run.pairs[at].0).text(1)),
            ("beside", (*beside).to_owned()),
            ("p50 µs", Spread::over(runs, |run| run.pairs[at].1).text(1)),
            ("times", ratio(runs, at).text(2)),
            ("aim", most.to_string()),
        ]
    }));
    columns([[
        ("to one subscriber", format!("{DELIVERED_BYTES} B")),
        ("thousand records/s", Spread::over(runs, |run| run.delivered / 1e3).text(0)),
        ("aim", "500".to_owned()),
    ]]);
}
