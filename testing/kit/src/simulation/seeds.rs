//! A simulator's command line, and its totals over many seeds.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Instant;

use clap::Args;

/// The options that choose the seeds.
#[derive(Args)]
pub struct SeedArgs {
    /// How many seeds to run.
    #[arg(long, default_value_t = 1000)]
    pub seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    pub from: u64,
    /// Prints what happens in each seed.
    #[arg(long)]
    pub verbose: bool,
}

impl SeedArgs {
    /// The chosen seeds.
    pub fn range(&self) -> Range<u64> {
        self.from..self.from.saturating_add(self.seeds)
    }
}

/// How often each kind of event happened in the seeds so far. It is displayed as one line.
pub struct Totals {
    start: Instant,
    seeds: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Totals {
    /// Starts the clock, and warns if the simulator was built without its assertions.
    pub fn start() -> Self {
        if !cfg!(debug_assertions) {
            eprintln!("warning: this build has no assertions, so it finds fewer bugs: build with `--profile checked`");
        }
        Self { start: Instant::now(), seeds: 0, counts: BTreeMap::new() }
    }

    /// Adds the counts of one seed.
    pub fn add(&mut self, counts: BTreeMap<&'static str, u64>) {
        self.seeds += 1;
        for (kind, count) in counts {
            *self.counts.entry(kind).or_default() += count;
        }
    }

    /// The rate since the start.
    pub fn seeds_per_second(&self) -> f64 {
        self.seeds as f64 / self.start.elapsed().as_secs_f64()
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<String> = self.counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        f.write_str(&counts.join(", "))
    }
}
