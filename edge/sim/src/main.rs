//! Runs seeds of the simulator of edges and primaries, and prints a summary.
#![expect(clippy::print_stdout, reason = "the report is the program's output")]

use std::process::ExitCode;

use clap::Parser;
use flexlog_edge_sim::{Bug, Planted, run_planted};
use flexlog_testkit::simulation::{SeedArgs, Totals};

/// Runs seeds of the simulator of edges and primaries, up to the first that breaks an invariant.
#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Plants the naive version of this execution, 1 to 38.
    #[arg(long, value_parser = bug)]
    plant: Option<Planted>,
}

fn bug(text: &str) -> Result<Planted, &'static str> {
    let mut numbered = (1..).zip(Planted::all());
    let (_, bug) = numbered.find(|(number, _)| text.parse() == Ok(*number)).ok_or("give a number from 1 to 38")?;
    if bug.core().is_some_and(Bug::has_switch) {
        flexlog_planted::check_build()?;
    }
    Ok(bug)
}

fn main() -> ExitCode {
    let Arguments { seeds: chosen, plant } = Arguments::parse();
    let SeedArgs { seeds, from, verbose } = chosen;
    let mut totals = Totals::start();
    for seed in chosen.range() {
        let report = run_planted(seed, plant, verbose);
        report.trace.iter().for_each(|line| println!("{line}"));
        totals.add(report.counts);
        if let Some(violation) = report.violation {
            println!("seed {seed} breaks {violation}");
            return ExitCode::FAILURE;
        }
    }
    let rate = totals.seeds_per_second();
    println!("{seeds} seeds from {from} passed, {rate:.0} a second: {totals}");
    ExitCode::SUCCESS
}
