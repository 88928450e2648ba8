//! `edge`: functions near their users, under workloads modelled on the Radical paper's, under contention, and beside workerd.
//!
//! The log, the primary and the edges are processes; the functions are those of `bench/edge`, whose work is a pause. The command
//! fails if a call does, or if counters differ from the additions that were answered. A target that is missed does not make it fail.

mod applications;
mod contention;
mod http;
mod load;
mod peer;
mod rig;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::json;

use self::rig::Rig;
use crate::Outcome;
use crate::cache::{at_least, positive};
use crate::measure::{Output, runtime};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// A social network, a forum and a hotel's site, at five sites.
    Applications,
    /// More and more writes, and one hot key, over four round trips.
    Contention,
    /// A read, a read-modify-write and one with work, beside a Durable Object.
    Workerd,
}

/// Arguments of `bench edge`.
#[derive(Args)]
pub(crate) struct EdgeArgs {
    /// What is run [default: all]
    #[arg(long, value_enum, value_name = "PART", value_delimiter = ',')]
    only: Vec<Part>,
    /// The program `flexlog` [default: beside this one]
    #[arg(long, value_name = "PATH")]
    flexlog: Option<PathBuf>,
    /// The program `flexlog-edge` [default: beside this one]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The program `workerd`, of the npm package @cloudflare/workerd-linux-64. Without it, that part has our figures only.
    #[arg(long, value_name = "PATH")]
    workerd: Option<PathBuf>,
    /// Calls for each figure of `applications`.
    #[arg(long, default_value_t = 10_000, value_parser = at_least(1))]
    calls: usize,
    /// Clients at each site of `applications`.
    #[arg(long, default_value_t = 50, value_parser = clap::builder::RangedU64ValueParser::<usize>::from(1..=100))]
    clients: usize,
    /// For how long each other figure is measured.
    #[arg(long, default_value_t = 2.0, value_parser = positive)]
    seconds: f64,
    /// Where the log and workerd keep their data.
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    dir: PathBuf,
    #[command(flatten)]
    output: Output,
}

impl EdgeArgs {
    fn time(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

pub(crate) fn run(args: &EdgeArgs) -> Outcome<()> {
    crate::servers::raise_open_files()?;
    let (runtime, rig) = (runtime()?, Rig::start(args)?);
    let has = |part| args.only.is_empty() || args.only.contains(&part);
    let (mut applications, mut contention, mut peer) = Default::default();
    if has(Part::Applications) {
        applications = runtime.block_on(applications::run(args, &rig))?;
    }
    if has(Part::Contention) {
        contention = runtime.block_on(contention::run(args, &rig))?;
    }
    if has(Part::Workerd) {
        peer = runtime.block_on(peer::run(args, &rig))?;
    }
    let settings = json!({ "calls": args.calls, "clients": args.clients, "seconds": args.seconds });
    let all = json!({ "settings": settings, "applications": applications, "contention": contention, "workerd": peer });
    args.output.tell(&all, || {
        applications::print(&applications);
        contention::print(&contention);
        peer::print(&peer);
    })
}
