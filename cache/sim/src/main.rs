//! Runs seeds of the cache's simulator, and says in one line what happened in them.
#![expect(clippy::print_stdout, reason = "the report is the program's output")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use flexlog_cache_sim::{Plant, run};

/// Runs seeds of the cache's simulator. Fails if one breaks an invariant.
#[derive(Parser)]
struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Plants the naive version of this execution, 1 to 33.
    #[arg(long, value_parser = plant)]
    plant: Option<Plant>,
    /// Prints what happens in each seed.
    #[arg(long)]
    verbose: bool,
}

fn plant(text: &str) -> Result<Plant, &'static str> {
    let plant = text.parse().ok().and_then(Plant::numbered).ok_or("give a number from 1 to 33")?;
    if plant.switch().is_some() {
        flexlog_planted::check_build()?;
    }
    Ok(plant)
}

fn main() -> ExitCode {
    let Arguments { seeds, from, plant, verbose } = Arguments::parse();
    let (start, mut counts, mut failed) = (Instant::now(), BTreeMap::<&str, u64>::new(), 0u64);
    for seed in from..from.saturating_add(seeds) {
        let outcome = run(seed, plant, verbose);
        outcome.trace.iter().for_each(|line| println!("{line}"));
        outcome.counts.into_iter().for_each(|(what, count)| *counts.entry(what).or_default() += count);
        if let Some(violation) = outcome.violation {
            println!("seed {seed} breaks {violation}");
            failed += 1;
        }
    }
    let rate = seeds as f64 * 60.0 / start.elapsed().as_secs_f64();
    let counts: Vec<String> = counts.iter().map(|(what, count)| format!("{count} {what}")).collect();
    println!("{seeds} seeds from {from}, {failed} failed, {rate:.0} a minute: {}", counts.join(", "));
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
