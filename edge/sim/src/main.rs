//! Runs seeds of the simulator of edges and primaries, and says in one line what happened in them.
#![expect(clippy::print_stdout, reason = "the report is the program's output")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use flexlog_edge_sim::{Bug, run};

/// Runs seeds of the simulator of edges and primaries, up to the first that breaks an invariant.
#[derive(Parser)]
struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Plants the naive version of this execution, 1 to 29.
    #[arg(long, value_parser = bug)]
    plant: Option<Bug>,
    /// Prints what happens in each seed.
    #[arg(long)]
    verbose: bool,
}

fn bug(text: &str) -> Result<Bug, &'static str> {
    let bug = Bug::ALL.into_iter().find(|bug| text.parse() == Ok(*bug as u8)).ok_or("give a number from 1 to 29")?;
    if bug.has_switch() {
        flexlog_planted::check_build()?;
    }
    Ok(bug)
}

fn main() -> ExitCode {
    let Arguments { seeds, from, plant, verbose } = Arguments::parse();
    let (start, mut counts) = (Instant::now(), BTreeMap::<&str, u64>::new());
    for seed in from..from.saturating_add(seeds) {
        let report = run(seed, plant, verbose);
        report.trace.iter().for_each(|line| println!("{line}"));
        report.counts.into_iter().for_each(|(what, count)| *counts.entry(what).or_default() += count);
        if let Some(violation) = report.violation {
            println!("seed {seed} breaks {violation}");
            return ExitCode::FAILURE;
        }
    }
    let rate = seeds as f64 / start.elapsed().as_secs_f64();
    let counts: Vec<String> = counts.iter().map(|(what, count)| format!("{count} {what}")).collect();
    println!("{seeds} seeds from {from} passed, {rate:.0} a second: {}", counts.join(", "));
    ExitCode::SUCCESS
}
