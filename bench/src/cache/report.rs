//! What a workload has found: figures, each with its target if it has one, and how they are printed.

use std::time::Duration;

use serde::Serialize;

use super::Workload;
use crate::measure;

/// One figure. It is NaN, and misses its target, where nothing of its kind has happened.
#[derive(Serialize)]
pub(super) struct Row {
    what: String,
    value: f64,
    unit: &'static str,
    target: Option<String>,
    met: Option<bool>,
    /// Figures that belong to it, human-readable.
    beside: String,
}

impl Row {
    pub(super) fn new(what: impl Into<String>, value: f64, unit: &'static str) -> Self {
        Self { what: what.into(), value, unit, target: None, met: None, beside: String::new() }
    }

    /// The median of times in milliseconds, with their tail beside it.
    pub(super) fn times(what: &str, times: &Figures) -> Self {
        Self::new(format!("{what}, p50"), times.quantile(0.5), "ms").beside(times.tail())
    }

    /// The median of times that were each divided by the delay injected for `count` round trips. The proxies' timers add up to a
    /// millisecond each way, hence the margin.
    pub(super) fn trips(what: &str, ratios: &Figures, count: &str) -> Self {
        Self::new(format!("{what}, p50"), ratios.quantile(0.5), "×")
            .target(format!("{count}: 1 to 1.2"), |ratio| (1.0..=1.2).contains(&ratio))
            .beside(ratios.tail())
    }

    pub(super) fn target(self, target: impl Into<String>, is_met: impl FnOnce(f64) -> bool) -> Self {
        Self { target: Some(target.into()), met: Some(is_met(self.value)), ..self }
    }

    pub(super) fn beside(self, beside: String) -> Self {
        Self { beside, ..self }
    }
}

/// Samples of one kind.
#[derive(Default)]
pub(super) struct Figures(Vec<f64>);

impl Figures {
    pub(super) fn millis(times: impl IntoIterator<Item = Duration>) -> Self {
        times.into_iter().map(|time| time.as_secs_f64() * 1e3).collect()
    }

    pub(super) fn quantile(&self, q: f64) -> f64 {
        let rank = (self.0.len() as f64 * q).ceil() as usize;
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    }

    pub(super) fn percent_below(&self, limit: f64) -> f64 {
        percent(self.0.partition_point(|figure| *figure < limit), self.0.len())
    }

    pub(super) fn tail(&self) -> String {
        format!("p99 {:.3}, max {:.3}, of {}", self.quantile(0.99), self.quantile(1.0), self.0.len())
    }
}

impl FromIterator<f64> for Figures {
    fn from_iter<I: IntoIterator<Item = f64>>(figures: I) -> Self {
        let mut figures = Vec::from_iter(figures);
        figures.sort_by(f64::total_cmp);
        Self(figures)
    }
}

pub(super) fn percent(part: usize, all: usize) -> f64 {
    100.0 * part as f64 / all as f64
}

#[derive(Serialize)]
pub(super) struct Findings {
    /// What was run, human-readable.
    pub(super) setting: String,
    pub(super) rows: Vec<Row>,
    /// The writes that each site was found to have exactly once.
    pub(super) writes_checked: u64,
}

#[derive(Serialize)]
pub(super) struct Section {
    pub(super) workload: Workload,
    /// How long it took, with loading and checking.
    pub(super) seconds: f64,
    #[serde(flatten)]
    pub(super) findings: Findings,
}

impl Section {
    #[expect(clippy::print_stdout, reason = "this is what the program is for")]
    pub(super) fn print(&self) {
        let Findings { setting, rows, writes_checked } = &self.findings;
        println!("{setting}\n");
        measure::columns(rows.iter().map(|row| {
            let digits = match row.unit {
                "" | "/s" => 0,
                "ms" => 3,
                _ => 2,
            };
            [
                ("figure", row.what.clone()),
                ("measured", format!("{:.digits$} {}", row.value, row.unit).trim_end().to_owned()),
                ("target", row.target.clone().unwrap_or_default()),
                ("met", row.met.map_or("", |met| if met { "yes" } else { "NO" }).to_owned()),
                ("beside it", row.beside.clone()),
            ]
        }));
        println!("\nEach site has each of {writes_checked} writes once. This took {:.0} s.\n", self.seconds);
    }
}
