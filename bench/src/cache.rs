//! `cache`: the causal cache under the workloads of the SwiftCloud paper (section 6) and YCSB, each figure beside its target.
//!
//! Sites, their logs and all caches are real, and run in this process; proxies on loopback delay their streams. Every workload ends
//! by comparing what each site has with what was written, and the command fails if they differ. A target that is missed does not
//! make it fail.

mod audit;
mod client;
mod direct;
mod failover;
mod load;
mod report;
mod responsiveness;
mod rig;
mod social;
mod staleness;
#[cfg(test)]
mod tests;
mod tpcw;
mod ycsb;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_json::json;

use self::report::Section;
use crate::Outcome;
use crate::measure::{Output, runtime};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Workload {
    /// SwiftSocial: latency with warm caches, beside caches at the site.
    Social,
    /// SwiftSocial under rising load, with one to three sites.
    Load,
    /// TPC-W's browsing mix, with checkout by a call.
    Tpcw,
    /// How many reads are stale.
    Staleness,
    /// The caches' site is changed twice.
    Failover,
    /// YCSB A and B at several hit ratios.
    Ycsb,
    /// Without delays: from a commit to the event in another cache, and what one site takes.
    Direct,
}

/// Arguments of `bench cache`.
#[derive(Args, Serialize)]
pub(crate) struct CacheArgs {
    /// What is run; all, if none is named.
    #[arg(value_enum)]
    workloads: Vec<Workload>,
    /// For how long each figure is measured; in `staleness` twice as long. `load` and `failover` have their own.
    #[arg(long, default_value_t = 3.0, value_parser = positive)]
    seconds: f64,
    /// Users of SwiftSocial.
    #[arg(long, default_value_t = 25_000, value_parser = at_least(50))]
    users: usize,
    /// Caches in `social`, `tpcw` and `failover`.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    caches: usize,
    /// Objects that a cache keeps; `ycsb` has its own.
    #[arg(long, default_value_t = 512)]
    capacity: usize,
    /// The mean pause before a transaction in `social`, `tpcw` and `failover`.
    #[arg(long, default_value_t = 20)]
    think_ms: u64,
    /// The numbers of clients in `load`.
    #[arg(long, default_value = "64,256,1024", value_delimiter = ',', value_parser = at_least(1))]
    load_clients: Vec<usize>,
    /// The numbers of sites in `load`.
    #[arg(long, default_value = "1,2,3", value_delimiter = ',', value_parser = RangedU64ValueParser::<usize>::from(1..=3))]
    load_sites: Vec<usize>,
    /// For how long each step of `load` is measured.
    #[arg(long, default_value_t = 1.0, value_parser = positive)]
    load_seconds: f64,
    /// Items in `tpcw`, and records in `ycsb`.
    #[arg(long, default_value_t = 10_000, value_parser = at_least(100))]
    items: usize,
    /// The exponent of the Zipf distribution by which those are chosen. The default is YCSB's.
    #[arg(long, default_value_t = 0.99, value_parser = positive)]
    skew: f64,
    /// Caches in `staleness`.
    #[arg(long, default_value_t = 950, value_parser = at_least(1))]
    stale_caches: usize,
    /// Users in `staleness`.
    #[arg(long, default_value_t = 2500, value_parser = at_least(50))]
    stale_users: usize,
    /// The mean pauses before a transaction in `staleness`.
    #[arg(long, default_value = "1000,300,100", value_delimiter = ',')]
    stale_think_ms: Vec<u64>,
    /// Multiplies the times of `failover`: changes at 33 s and 64 s, the end at 70 s.
    #[arg(long, default_value_t = 1.0, value_parser = positive)]
    failover_scale: f64,
    /// Caches in `ycsb`.
    #[arg(long, default_value_t = 16, value_parser = at_least(1))]
    ycsb_caches: usize,
    /// Where the sites' logs are.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    tmpfs: PathBuf,
    /// Where the caches with a disk have it. The default is the folder for temporary files.
    #[arg(long, value_name = "DIR")]
    disk: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    output: Output,
}

pub(crate) fn at_least(least: u64) -> RangedU64ValueParser<usize> {
    (least..=10_000_000).into()
}

pub(crate) fn positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|number| *number > 0.0 && *number <= 3600.0).ok_or("give a number above 0, up to 3600")
}

impl CacheArgs {
    fn time(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    fn think(&self) -> Duration {
        Duration::from_millis(self.think_ms)
    }
}

pub(crate) fn run(args: &CacheArgs) -> Outcome<()> {
    // A cache takes five files: its proxy's listener, and both ends of two connections.
    crate::servers::raise_open_files()?;
    let chosen = if args.workloads.is_empty() { Workload::value_variants() } else { &args.workloads };
    let sections = chosen.iter().map(|workload| measure(args, *workload)).collect::<Outcome<Vec<_>>>()?;
    args.output.tell(&json!({ "settings": args, "workloads": sections }), || sections.iter().for_each(Section::print))
}

fn measure(args: &CacheArgs, workload: Workload) -> Outcome<Section> {
    let began = std::time::Instant::now();
    let measured = runtime()?.block_on(async {
        match workload {
            Workload::Social => responsiveness::run(args).await,
            Workload::Load => load::run(args).await,
            Workload::Tpcw => tpcw::run(args).await,
            Workload::Staleness => staleness::run(args).await,
            Workload::Failover => failover::run(args).await,
            Workload::Ycsb => ycsb::run(args).await,
            Workload::Direct => direct::run(args).await,
        }
    });
    let findings = measured.map_err(|error| format!("{}: {error}", json!(workload)))?;
    Ok(Section { workload, seconds: began.elapsed().as_secs_f64(), findings })
}
