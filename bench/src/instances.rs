//! `instances`: what thousands of short-lived function instances cost three `flexlog serve` nodes, beside NATS JetStream.
//!
//! Each part has clusters of its own, so that its failure leaves the others' figures intact.

mod arrivals;
mod client;
mod cold_start;
pub(crate) mod nats;
mod report;
mod rig;
mod tags;
pub(crate) mod writers;

use std::panic::{AssertUnwindSafe, catch_unwind};

use clap::{Args, ValueEnum, value_parser};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::report::Report;
use crate::Outcome;
use crate::measure::{Output, runtime};
use crate::servers::{find_program, raise_open_files};

const MB: f64 = 1e6;

/// Arguments of `bench instances`.
#[derive(Args)]
pub(crate) struct InstancesArgs {
    /// The parts to run, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "writers,vanishing,cold-start,tags,producers")]
    parts: Vec<Part>,
    /// The systems to measure. NATS has no tags and no producers.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "flexlog,nats")]
    systems: Vec<System>,
    /// Use sizes that suit an unoptimized build, unless an option gives another.
    #[arg(long)]
    small: bool,
    /// Connected writers.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "10000", default_value_if("small", "true", "1200"))]
    writers: u32,
    /// Clients that vanish. NATS gets those of the first minute.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "300000", default_value_if("small", "true", "1500"))]
    clients: u32,
    /// How many of those start each second.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), default_value = "500")]
    client_rate: u32,
    /// Cold starts.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "200", default_value_if("small", "true", "50"))]
    cold_starts: u32,
    /// Distinct tags, rounded up to a multiple of 1,000.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "10000000", default_value_if("small", "true", "1100000"))]
    tags: u32,
    /// MB of the appends that follow the tags. As many come before them, to move the tagged records out of the area.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "400", default_value_if("small", "true", "100"))]
    later_megabytes: u32,
    /// Starts of idempotent Kafka producers.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value = "30000", default_value_if("small", "true", "500"))]
    producers: u32,
    /// How many of those start each second.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), default_value = "500")]
    producer_rate: u32,
    /// Fail if a count misses its target. Times and rates are not judged.
    #[arg(long)]
    check: bool,
    /// A folder on the disk to measure. It is created if necessary.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: String,
    #[command(flatten)]
    output: Output,
    /// Further options of `flexlog serve`.
    #[arg(last = true)]
    serve_options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Part {
    /// The memory of connected writers, and a lone append beside them.
    Writers,
    /// Clients that connect, append once and vanish.
    Vanishing,
    /// The time, round trips and syncs of connecting, appending once and closing.
    ColdStart,
    /// The memory, pauses, writes and restart of a shard with many distinct tags.
    Tags,
    /// Idempotent Kafka producers that start and produce once.
    Producers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum System {
    Flexlog,
    Nats,
}

#[expect(clippy::print_stderr, reason = "a run takes minutes, so it shows its progress")]
pub(crate) fn run(args: &InstancesArgs) -> Outcome<()> {
    raise_open_files()?;
    std::fs::create_dir_all(&args.disk).map_err(|error| format!("cannot create {}: {error}", args.disk))?;
    let mut systems = args.systems.clone();
    if systems.contains(&System::Nats) && find_program(nats::PROGRAM).is_none() {
        eprintln!("SKIPPED: {}", nats::MISSING);
        systems.retain(|system| *system != System::Nats);
    }
    let mut reports = Vec::new();
    for &part in &args.parts {
        for &system in &systems {
            if system == System::Nats && matches!(part, Part::Tags | Part::Producers) {
                continue;
            }
            let mut report = Report::new(part, system);
            let outcome = catch_unwind(AssertUnwindSafe(|| runtime()?.block_on(measure(args, &mut report))));
            if let Err(error) = outcome.unwrap_or_else(|_| Err("it has panicked; see above".into())) {
                report.fail(&error.to_string());
            }
            reports.push(report);
        }
    }
    args.output.tell(&json!({ "parts": reports }), || report::print(&reports))?;
    let mut failures = Vec::from_iter(reports.iter().filter_map(|report| report.error.clone()));
    if args.check {
        failures.extend(reports.into_iter().flat_map(|report| report.misses));
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

async fn measure(args: &InstancesArgs, report: &mut Report) -> Outcome<()> {
    match report.part {
        Part::Writers => writers::measure(args, report).await,
        Part::Vanishing => arrivals::vanishing(args, report).await,
        Part::ColdStart => cold_start::measure(args, report).await,
        Part::Tags => tags::measure(args, report).await,
        Part::Producers => arrivals::producers(args, report).await,
    }
}
