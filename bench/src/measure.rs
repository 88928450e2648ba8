//! What all measurements share: runs, medians, folders, and human-readable tables.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;

use crate::Outcome;

/// A runtime on the calling thread, as our servers have.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// A folder that goes with its handle.
pub(crate) fn folder_in(parent: impl AsRef<Path>) -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix("flexlog-bench-").tempdir_in(parent)
}

/// A path as an argument of a process.
pub(crate) fn utf8(path: &Path) -> Outcome<&str> {
    Ok(path.to_str().ok_or("the folder's name is not UTF-8")?)
}

/// What came of so many runs. One more comes first to warm everything up, and does not count.
pub(crate) fn counted<T>(runs: usize, mut run: impl FnMut() -> Outcome<T>) -> Outcome<Vec<T>> {
    run()?;
    (0..runs).map(|_| run()).collect()
}

/// As [`counted`], for things that take turns within each run: what came of the runs of each.
pub(crate) fn in_turns<S, T>(
    runs: usize,
    things: &mut [S],
    mut turn: impl FnMut(&mut S) -> Outcome<T>,
) -> Outcome<Vec<Vec<T>>> {
    in_warm_turns(1, things, &mut turn)?;
    in_warm_turns(runs, things, turn)
}

/// As [`in_turns`], for things that are warmed up already: every run counts.
pub(crate) fn in_warm_turns<S, T>(
    runs: usize,
    things: &mut [S],
    mut turn: impl FnMut(&mut S) -> Outcome<T>,
) -> Outcome<Vec<Vec<T>>> {
    let mut of_each: Vec<Vec<T>> = things.iter().map(|_| Vec::new()).collect();
    for _ in 0..runs {
        let run = things.iter_mut().map(&mut turn).collect::<Outcome<Vec<T>>>()?;
        of_each.iter_mut().zip(run).for_each(|(turns, turn)| turns.push(turn));
    }
    Ok(of_each)
}

/// Goes on for so long from now.
pub(crate) fn during(time: Duration) -> impl Iterator<Item = ()> {
    let begin = Instant::now();
    std::iter::from_fn(move || (begin.elapsed() < time).then_some(()))
}

/// The middle one of some figures, and how far they are apart.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(crate) struct Spread {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// The median, then the lowest and the highest.
    pub(crate) fn text(self, digits: usize) -> String {
        format!("{:.digits$} ({:.digits$}–{:.digits$})", self.median, self.min, self.max)
    }

    /// Of one figure of each run.
    pub(crate) fn over<T>(runs: &[T], figure: impl Fn(&T) -> f64) -> Self {
        Self::of(runs.iter().map(figure))
    }

    /// Of at least one figure.
    pub(crate) fn of(figures: impl IntoIterator<Item = f64>) -> Self {
        let mut figures: Vec<f64> = figures.into_iter().collect();
        figures.sort_by(f64::total_cmp);
        let at = |i: usize| figures.get(i).copied().unwrap_or(f64::NAN);
        Self { min: at(0), median: at(figures.len() / 2), max: at(figures.len().saturating_sub(1)) }
    }
}

/// Latencies of one run.
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> Self {
        // From a nanosecond to a minute, three digits: the bounds that this constructor can refuse are far away.
        Self(
            Histogram::new_with_bounds(1, 60_000_000_000, 3)
                .unwrap_or_else(|_| unreachable!("these bounds are allowed")),
        )
    }

    pub(crate) fn add(&mut self, time: Duration) {
        self.0.saturating_record(time.as_nanos() as u64);
    }

    pub(crate) fn time<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = work();
        self.add(start.elapsed());
        result
    }

    /// In microseconds.
    pub(crate) fn quantile(&self, q: f64) -> f64 {
        self.0.value_at_quantile(q) as f64 / 1000.0
    }
}

/// Prints a table: its columns are as wide as they need to be.
#[expect(clippy::print_stdout, reason = "this is what the program is for")]
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) {
    let widths: Vec<usize> = (0..head.len())
        .map(|column| {
            rows.iter().map(|row| row[column].chars().count()).chain([head[column].chars().count()]).max().unwrap_or(0)
        })
        .collect();
    let line = |cells: &[String]| {
        let cells: Vec<String> = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}")).collect();
        println!("| {} |", cells.join(" | "));
    };
    line(&head.iter().map(|cell| (*cell).to_owned()).collect::<Vec<_>>());
    line(&widths.iter().map(|width| "-".repeat(*width)).collect::<Vec<_>>());
    rows.iter().for_each(|row| line(row));
}

/// Prints a table of at least one row, whose cells each come with the head of their column.
pub(crate) fn columns<'a, const N: usize>(rows: impl IntoIterator<Item = [(&'a str, String); N]>) {
    let split = |row: [(&'a str, String); N]| -> (Vec<&str>, Vec<String>) { row.into_iter().unzip() };
    let (heads, rows): (Vec<_>, Vec<_>) = rows.into_iter().map(split).unzip();
    if let Some(head) = heads.first() {
        table(head, &rows);
    }
}

/// How a benchmark tells its figures.
#[derive(Args, Clone)]
pub(crate) struct Output {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
    /// Write that object to this file too.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
}

impl Output {
    /// Writes and prints the object, as asked; `people` prints the tables instead where no JSON was asked for.
    #[expect(clippy::print_stdout, reason = "this is what the program is for")]
    pub(crate) fn tell(&self, value: &serde_json::Value, people: impl FnOnce()) -> Outcome<()> {
        if let Some(path) = &self.out {
            let text = format!("{value:#}\n");
            std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        }
        if self.json {
            println!("{value}");
        } else {
            people();
        }
        Ok(())
    }
}
