//! Runs seeds of the cache's simulator, and prints a one-line summary.
#![expect(clippy::print_stdout, reason = "the report is the program's output")]

use std::process::ExitCode;

use clap::Parser;
use flexlog_cache_sim::{Plant, run};
use flexlog_testkit::simulation::{SeedArgs, Totals};

/// Runs seeds of the cache's simulator. Fails if one breaks an invariant.
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Plants the naive version of this execution, 1 to 42.
    #[arg(long, value_parser = plant)]
    plant: Option<Plant>,
}

fn plant(text: &str) -> Result<Plant, &'static str> {
    let plant = text.parse().ok().and_then(Plant::numbered).ok_or("give a number from 1 to 42")?;
    if plant.switch().is_some() {
        flexlog_planted::check_build()?;
    }
    Ok(plant)
}

fn main() -> ExitCode {
    let Arguments { seeds: chosen, plant } = Arguments::parse();
    let SeedArgs { seeds, from, verbose } = chosen;
    let mut totals = Totals::start();
    let mut failed = 0u64;
    for seed in chosen.range() {
        let outcome = run(seed, plant, verbose);
        outcome.trace.iter().for_each(|line| println!("{line}"));
        totals.add(outcome.counts);
        if let Some(violation) = outcome.violation {
            println!("seed {seed} breaks {violation}");
            failed += 1;
        }
    }
    let rate = totals.seeds_per_second() * 60.0;
    println!("{seeds} seeds from {from}, {failed} failed, {rate:.0} a minute: {totals}");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
