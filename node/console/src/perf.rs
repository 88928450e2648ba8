//! `flexlog perf`: measures a cluster on temporary colors, which it deletes however the measurement ends.

mod meter;
mod workload;

use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};
use std::{fs, io};

use clap::Args;
use flexlog_admin::{Cluster, spare_bytes};
use flexlog_client::{AccessRefusal, BoundChange, Client, ColorInfo, ColorSpec, RetentionChange, Uuid};
use flexlog_protocol::limits::MAX_RECORD_BYTES;
use flexlog_protocol::quota::QuotaRequest;
use flexlog_service::lifecycle::shutdown_signal;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::meter::Measurement;
use crate::{CONNECT_TIMEOUT, Common, Running, Stop, amount, note};

const MAX_DURATION_SECS: u64 = 600;
/// The color's retention, which frees its space if the command is killed. It outlasts the longest run.
const MAX_AGE_SECS: u64 = 6 * MAX_DURATION_SECS;
/// The smallest payload that is different for every record.
const MIN_RECORD_BYTES: usize = 8;
/// An allowance for what a replica stores with each record besides its payload.
const RECORD_OVERHEAD_BYTES: u64 = 256;
const MAX_BYTES_IN_FLIGHT: usize = 256 << 20;
/// Limits the cleanup after a failed measurement, which has usually waited for the cluster already.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a rate limit has refused a request, and how long the cleanup repeats one.
const OVER_LIMIT_PAUSE: Duration = Duration::from_millis(250);
const OVER_LIMIT_TIMEOUT: Duration = Duration::from_secs(120);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The colors that are created, or deleted, at once.
const COLORS_AT_ONCE: usize = 64;
/// By default, records leave a replica's area on a disk only above this size.
const FIRST_MOVE_BYTES: u64 = 256 << 20;

/// Arguments of `flexlog perf`.
#[derive(Args)]
pub struct PerfArgs {
    /// The size of each record, from 8B to 1MiB.
    #[arg(long, value_name = "SIZE", default_value = "256B", value_parser = record_size)]
    size: usize,
    /// The number of requests in flight. Use 1 for the lowest latency, and more for the highest rate.
    #[arg(long, value_name = "N", default_value = "64", value_parser = amount::within::<usize>(1, 65_536))]
    concurrency: usize,
    /// The number of colors, to which the records go in turn.
    #[arg(long, value_name = "N", default_value = "1", value_parser = amount::within::<usize>(1, 10_000))]
    colors: usize,
    /// The number of different tags. Each record gets the next one.
    #[arg(long, value_name = "N", default_value = "0", value_parser = amount::within::<u64>(0, 1_000_000))]
    tags: u64,
    /// Give each record a new tag, and append it on condition that no record has that tag, as functions do.
    #[arg(long, conflicts_with = "tags")]
    conditional: bool,
    /// Send this many requests a second. Latency then counts from the time at which each was due.
    #[arg(long, value_name = "N", value_parser = amount::within::<u32>(1, 10_000_000))]
    rate: Option<u32>,
    /// The time limit for the appends, and again for the random reads.
    #[arg(long, value_name = "TIME", default_value = "5s")]
    #[arg(value_parser = |text: &str| amount::wait(text, MAX_DURATION_SECS))]
    duration: Duration,
    /// The maximum number of records to append.
    #[arg(long, value_name = "N", default_value = "1000000", value_parser = amount::within::<u64>(1, 100_000_000))]
    records: u64,
    /// The maximum total payload to append. A run also stays within a quarter of the free space.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = amount::bytes)]
    max_bytes: u64,
    /// A prefix for the temporary color's name, such as shop/. With access control, you need the role admin on it.
    #[arg(long)]
    prefix: Option<String>,
    /// Hide the progress bar, which is shown only on a terminal.
    #[arg(long)]
    no_progress: bool,
    #[command(flatten)]
    common: Common,
}

fn record_size(text: &str) -> Result<usize, String> {
    let size = usize::try_from(amount::bytes(text)?).ok();
    size.filter(|size| (MIN_RECORD_BYTES..=MAX_RECORD_BYTES).contains(size))
        .ok_or_else(|| "write a size from 8B to 1MiB".to_owned())
}

/// Runs `flexlog perf`.
pub fn run(args: PerfArgs) -> Running {
    Box::pin(async move {
        if args.max_bytes < args.size as u64 {
            return Err(Stop::Usage("--max-bytes is less than one record: raise it, or lower --size".to_owned()));
        }
        if args.size.saturating_mul(args.concurrency) > MAX_BYTES_IN_FLIGHT {
            let limit = amount::of_bytes(MAX_BYTES_IN_FLIGHT as u64);
            return Err(Stop::Usage(format!("--size times --concurrency exceeds {limit}: lower one of them")));
        }
        let client = args.common.connect().await?;
        let result = on_temporary_colors(&client, &args).await;
        client.close_within(CLOSE_TIMEOUT).await;
        result
    })
}

async fn on_temporary_colors(client: &Client, args: &PerfArgs) -> Result<(), Stop> {
    let prefix = format!("{}perf-", args.prefix.as_deref().unwrap_or_default());
    let name = format!("{prefix}{}", Uuid::new_v4().simple());
    let (interrupted, hung_up) = (shutdown_signal()?, hangup_signal()?);
    let stopped = async {
        tokio::select! {
            () = interrupted => "the measurement was interrupted",
            () = hung_up => "the measurement was interrupted by SIGHUP",
        }
    };
    let stopped = stopped.shared();

    // Setting a retention needs the same role as deleting, so a caller who could not clean up creates nothing.
    // A signal does not cancel these requests, which could otherwise take effect after the deletion.
    let max_age_secs = NonZeroU64::new(MAX_AGE_SECS).map_or(BoundChange::Keep, BoundChange::Set);
    let retention = RetentionChange { max_age_secs, max_bytes: BoundChange::Keep };
    let has_failed = Cell::new(false);
    let create = async |name: String| {
        client.ensure_color(ColorSpec::new(&name).retention(retention)).await.inspect_err(|_| has_failed.set(true))
    };
    let first = match create(name.clone()).await {
        Err(error) if matches!(error.access_refusal(), Some(AccessRefusal::Denied)) => {
            return Err(Stop::Failed(format!(
                "{error}. The prefix '{prefix}' is enough; or use --prefix to name one on which you have that role"
            )));
        }
        Err(error) if !error.is_outcome_unknown() => return Err(error.into()),
        created => created,
    };
    let color = first.as_ref().ok().cloned();
    let mut names = vec![name.clone()];
    let further = stream::iter((1..args.colors).map(|nth| format!("{name}-{nth}")))
        .take_while(|_| future::ready(!has_failed.get()))
        .take_until(stopped.clone())
        .inspect(|name| names.push(name.clone()));
    let further: Vec<_> = further.map(create).buffered(COLORS_AT_ONCE).collect().await;
    let measure = async {
        let colors = [first].into_iter().chain(further).collect::<Result<Vec<_>, _>>()?;
        let records = record_limit(client, &colors[0], args).await?;
        let logs = colors.iter().map(|color| client.log(color)).collect::<Result<Vec<_>, _>>()?;
        workload::run(&logs, records, args).await
    };
    let (measured, has_failed) = tokio::select! {
        biased;
        why = stopped => (Err(Stop::Failed(why.to_owned())), false),
        measured = measure => {
            let has_failed = measured.is_err();
            (measured, has_failed)
        }
    };

    let is_limited = match &color {
        Some(color) if has_failed => is_over_limit(client, color).await,
        _ => false,
    };
    if is_limited {
        note("a rate limit delays this many requests for too long: lower --concurrency. The cleanup waits for them");
    }

    // Delete first: printing may block or fail.
    let deleted = delete(client, &names, has_failed && !is_limited, is_limited).await;
    let printed = measured.and_then(|phases| print(&name, &phases, args));
    let Err(why) = deleted else { return printed };
    if let Err(Stop::Failed(cause) | Stop::Usage(cause)) = &printed {
        note(cause);
    }
    note(&format!("the cleanup failed: {why}"));
    if names.len() > 1 {
        note(&format!("the colors '{name}-1' to '{name}-{}' may remain too: delete them likewise", names.len() - 1));
    }
    Err(Stop::Failed(format!(
        "the temporary color may remain: run `flexlog color delete '{name}' --yes` with the same connection options"
    )))
}

/// Completes at SIGHUP, which a closed terminal sends. If the signal is ignored, as under `nohup`, it stays ignored.
fn hangup_signal() -> io::Result<impl Future<Output = ()>> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is the lowest bit.
    let is_ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1);
    let hangup = if is_ignored { None } else { Some(signal(SignalKind::hangup())?) };
    Ok(async move {
        match hangup {
            Some(mut hangup) => _ = hangup.recv().await,
            None => std::future::pending::<()>().await,
        }
    })
}

/// The most records that the options and the cluster's free space allow.
async fn record_limit(client: &Client, color: &ColorInfo, args: &PerfArgs) -> Result<u64, Stop> {
    let wanted = args.records.min(args.max_bytes / args.size as u64);
    let cluster = Cluster::new(client.clone(), args.common.builder(CONNECT_TIMEOUT)?);
    let Some(free) = spare_bytes(&cluster, color).await else {
        note("no replica reported its free space, so only the options limit this run");
        return Ok(wanted);
    };
    let fitting = free / 4 / (args.size as u64 + RECORD_OVERHEAD_BYTES);
    if fitting == 0 {
        return Err(Stop::Failed("a replica has too little free space to measure: see `flexlog status`".to_owned()));
    }
    if fitting < wanted {
        note(&format!("appending at most {fitting} records, to stay within a quarter of the free space"));
    }
    Ok(wanted.min(fitting))
}

/// Whether a rate limit delays the color's appends. The question itself does not wait for it.
async fn is_over_limit(client: &Client, color: &ColorInfo) -> bool {
    let Ok(log) = client.log(color) else { return false };
    let answer = tokio::time::timeout(CLOSE_TIMEOUT, log.quota(QuotaRequest::Peek)).await;
    matches!(answer, Ok(Err(error)) if error.access_refusal() == Some(AccessRefusal::OverLimit))
}

/// Deletes the colors. A new signal ends the wait for an unreachable cluster.
async fn delete(client: &Client, names: &[String], has_failed: bool, is_limited: bool) -> Result<(), String> {
    let interrupted = shutdown_signal().map_err(|error| error.to_string())?;
    let deadline = Instant::now() + OVER_LIMIT_TIMEOUT;
    let deleted = Cell::new(0);
    let delete = async |name: &String| {
        loop {
            match client.delete_color(name).await {
                Err(error)
                    if error.is_retryable()
                        && (is_limited || error.access_refusal().is_some())
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(OVER_LIMIT_PAUSE).await
                }
                outcome => return outcome.map(|_| deleted.set(deleted.get() + 1)).map_err(|error| error.to_string()),
            }
        }
    };
    let deletion = stream::iter(names).map(delete).buffer_unordered(COLORS_AT_ONCE).try_collect();
    // A cluster that is deleting many colors is waited for.
    let stalls_for = async |time| loop {
        let before = deleted.get();
        tokio::time::sleep(time).await;
        if deleted.get() == before {
            return;
        }
    };
    let abandoned = async {
        interrupted.await;
        // Ctrl-C is often pressed twice, and a healthy cluster needs only a moment.
        stalls_for(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        deleted = deletion => deleted,
        () = stalls_for(CLEANUP_TIMEOUT), if has_failed => Err("the cluster did not answer".to_owned()),
        () = abandoned => Err("its deletion was interrupted".to_owned()),
    }
}

fn print(color: &str, phases: &[Measurement; 3], args: &PerfArgs) -> Result<(), Stop> {
    let [appends, ..] = phases;
    let in_flight = appends.records.min(args.concurrency as u64);
    let mut object = json!({
        "color": color, "record_bytes": args.size, "concurrency": args.concurrency,
        "colors": args.colors, "tags": args.tags, "conditional": args.conditional, "rate": args.rate,
    });
    let mut load = format!("{}-byte records, {in_flight} in flight", args.size);
    for (count, what) in
        [(args.colors as u64, "colors"), (args.tags, "tags"), (args.rate.unwrap_or(0).into(), "due a second")]
    {
        if count > u64::from(what == "colors") {
            load += &format!(", {count} {what}");
        }
    }
    if args.conditional {
        load += ", each with a new tag and a condition";
    }
    let mut lines = vec![format!("{load}, one client; all records verified"), String::new(), meter::heading()];
    for phase in phases {
        object[phase.name] = phase.to_json(args.size);
        lines.push(phase.to_row(args.size));
    }
    for (option, limit) in [("--records", args.records), ("--max-bytes", args.max_bytes / args.size as u64)] {
        if appends.records == limit {
            let secs = appends.elapsed.as_secs_f64();
            lines.push(String::new());
            lines.push(format!("the appends reached {option} after {secs:.2} s: raise it for a longer run"));
        }
    }
    if args.rate.is_some_and(|rate| appends.rate() < 0.95 * f64::from(rate)) {
        lines.push(String::new());
        lines.push("the appends fell behind --rate: lower it, or raise --concurrency".to_owned());
    }
    if appends.records * (args.size as u64) < FIRST_MOVE_BYTES {
        lines.push(String::new());
        lines.push("a run this small may move nothing to SSD files: for a sustained rate, append gigabytes".to_owned());
    }
    args.common.output().result(&object, lines)
}
