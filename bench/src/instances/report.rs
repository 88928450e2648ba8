//! The figures of one part for one system. Each is also printed at once, so that an interrupted run leaves them behind.

#![expect(clippy::print_stderr, reason = "a run takes minutes, so it shows its progress")]

use std::fmt::Debug;
use std::ops::RangeBounds;

use serde::Serialize;

use super::{Part, System};
use crate::measure::columns;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) part: Part,
    pub(super) system: System,
    figures: Vec<Figure>,
    pub(super) misses: Vec<String>,
    pub(super) error: Option<String>,
}

#[derive(Serialize)]
struct Figure {
    name: String,
    value: f64,
}

fn rounded(value: f64) -> String {
    if value.fract() == 0.0 || value >= 1000.0 { format!("{value:.0}") } else { format!("{value:.2}") }
}

impl Report {
    pub(super) fn new(part: Part, system: System) -> Self {
        Self { part, system, figures: Vec::new(), misses: Vec::new(), error: None }
    }

    fn title(&self) -> String {
        format!("{:?}, {:?}", self.part, self.system)
    }

    pub(super) fn add(&mut self, name: &str, value: f64) {
        eprintln!("{}: {name}: {}", self.title(), rounded(value));
        self.figures.push(Figure { name: name.to_owned(), value });
    }

    /// Adds a count for which FlexLog has a target.
    pub(super) fn judge(&mut self, name: &str, value: f64, target: impl RangeBounds<f64> + Debug) {
        self.add(name, value);
        if self.system == System::Flexlog && !target.contains(&value) {
            self.misses.push(format!("{}: {name}: {} is not in {target:?}", self.title(), rounded(value)));
        }
    }

    pub(super) fn fail(&mut self, error: &str) {
        let error = format!("{}: {error}", self.title());
        eprintln!("FAILED: {error}");
        self.error = Some(error);
    }
}

pub(super) fn print(reports: &[Report]) {
    for report in reports {
        let title = report.title();
        columns(report.figures.iter().map(|it| [(title.as_str(), it.name.clone()), ("value", rounded(it.value))]));
    }
    columns(reports.iter().flat_map(|report| &report.misses).map(|miss| [("MISSED", miss.clone())]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flexlog_misses_a_target_and_also_by_an_undefined_figure() {
        for (system, misses) in [(System::Flexlog, 2), (System::Nats, 0)] {
            let mut report = Report::new(Part::Writers, system);
            for value in [32.0, 32.1, f64::NAN] {
                report.judge("kB", value, ..=32.0);
            }
            assert_eq!(report.misses.len(), misses);
        }
    }
}
