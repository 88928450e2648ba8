//! Latency and throughput of appends: closed loops with one and with many outstanding, then open loops at fixed rates.

use serde::Serialize;

use super::load::{Load, OUTSTANDING, Turn};
use super::systems::System;
use super::{Plan, times_flexlog};
use crate::Outcome;
use crate::measure::{Spread, columns, in_turns, in_warm_turns};

/// What was measured of a system.
#[derive(Serialize)]
pub(super) struct Row {
    pub(super) name: &'static str,
    /// With one append outstanding.
    p50_us: Spread,
    p99_us: Spread,
    server_cpu_us_an_append: Spread,
    /// With many.
    appends_per_s: Spread,
    /// `None` if FlexLog by TCP does not take part.
    flexlog_tcp_is_times_better: Option<Ratios>,
    /// At percentages of `appends_per_s`.
    sweep: Vec<Point>,
    /// At those absolute rates that `appends_per_s` reaches.
    rates: Vec<Point>,
}

/// Of the turns of the same run.
#[derive(Serialize)]
struct Ratios {
    p50: Spread,
    p99: Spread,
    server_cpu: Spread,
    appends_per_s: Spread,
}

/// What came of one offered rate.
#[derive(Serialize)]
struct Point {
    percent: u8,
    offered_per_s: f64,
    appends_per_s: Spread,
    p50_us: Spread,
    p99_us: Spread,
}

impl Row {
    /// The row of the system at index `nth`. A run is a turn with one append outstanding and a turn with many.
    fn new(systems: &[&dyn System], closed: &[Vec<[Turn; 2]>], nth: usize) -> Self {
        let runs = &closed[nth];
        let ratio = |of: fn(&[Turn; 2]) -> f64| times_flexlog(systems, closed, nth, of);
        let ratios = || {
            Some(Ratios {
                p50: ratio(|[alone, _]| alone.p50)?,
                p99: ratio(|[alone, _]| alone.p99)?,
                server_cpu: ratio(|[alone, _]| alone.cpu)?,
                appends_per_s: ratio(|[_, many]| 1.0 / many.per_s)?,
            })
        };
        Self {
            name: systems[nth].name(),
            p50_us: Spread::over(runs, |[alone, _]| alone.p50),
            p99_us: Spread::over(runs, |[alone, _]| alone.p99),
            server_cpu_us_an_append: Spread::over(runs, |[alone, _]| alone.cpu),
            appends_per_s: Spread::over(runs, |[_, many]| many.per_s),
            flexlog_tcp_is_times_better: ratios(),
            sweep: Vec::new(),
            rates: Vec::new(),
        }
    }

    /// The p50 of the sweep against thousands of appends offered a second.
    pub(super) fn curve(&self) -> Vec<(f64, Spread)> {
        self.sweep.iter().map(|point| (point.offered_per_s / 1e3, point.p50_us)).collect()
    }
}

pub(super) fn measure(plan: &Plan, systems: &[&dyn System]) -> Outcome<Vec<Row>> {
    let closed = in_turns(plan.runs, &mut systems.to_vec(), |system| {
        Ok([plan.turn(*system, Load::Outstanding(1))?, plan.turn(*system, Load::Outstanding(OUTSTANDING))?])
    })?;
    let mut rows: Vec<Row> = (0..systems.len()).map(|nth| Row::new(systems, &closed, nth)).collect();
    for &percent in &plan.loads {
        for (nth, point) in offer(plan, systems, &rows, |most| most * (f64::from(percent) / 100.0))? {
            rows[nth].sweep.push(point);
        }
    }
    for &rate in &plan.rates {
        for (nth, point) in offer(plan, systems, &rows, |_| f64::from(rate))? {
            rows[nth].rates.push(point);
        }
    }
    Ok(rows)
}

/// Offers each system the rate that follows from its highest, unless that is more. Each point has its system's index.
fn offer(
    plan: &Plan,
    systems: &[&dyn System],
    rows: &[Row],
    rate_from_most: impl Fn(f64) -> f64,
) -> Outcome<Vec<(usize, Point)>> {
    let most = |nth: usize| rows[nth].appends_per_s.median;
    let rate = |nth: usize| rate_from_most(most(nth));
    let mut able: Vec<usize> = (0..rows.len()).filter(|&nth| rate(nth) <= most(nth)).collect();
    let open = in_warm_turns(plan.runs, &mut able, |&mut nth| plan.turn(systems[nth], Load::PerSecond(rate(nth))))?;
    let point = |nth: usize, turns: &[Turn]| Point {
        percent: (100.0 * rate(nth) / most(nth)).round() as u8,
        offered_per_s: rate(nth),
        appends_per_s: Spread::over(turns, |turn| turn.per_s),
        p50_us: Spread::over(turns, |turn| turn.p50),
        p99_us: Spread::over(turns, |turn| turn.p99),
    };
    Ok(able.into_iter().zip(open).map(|(nth, turns)| (nth, point(nth, &turns))).collect())
}

pub(super) fn tables(head: &str, rows: &[Row]) {
    let many = format!("{OUTSTANDING} outstanding, appends/s");
    columns(rows.iter().map(|row| {
        [
            (head, row.name.to_owned()),
            ("one outstanding, p50 µs", row.p50_us.text(0)),
            ("p99 µs", row.p99_us.text(0)),
            ("server CPU µs an append", row.server_cpu_us_an_append.text(0)),
            (many.as_str(), row.appends_per_s.text(0)),
        ]
    }));
    columns(rows.iter().skip(1).filter_map(|row| {
        let times = row.flexlog_tcp_is_times_better.as_ref()?;
        Some([
            ("FlexLog by TCP is times better than", row.name.to_owned()),
            ("p50", times.p50.text(2)),
            ("p99", times.p99.text(2)),
            ("server CPU", times.server_cpu.text(2)),
            ("appends/s", times.appends_per_s.text(2)),
        ])
    }));
    points_table("at a share of its most", rows, |row| &row.sweep);
    points_table("at a fixed rate", rows, |row| &row.rates);
}

fn points_table(head: &str, rows: &[Row], points: fn(&Row) -> &[Point]) {
    columns(rows.iter().flat_map(|row| points(row).iter().map(|point| (row.name, point))).map(|(name, point)| {
        [
            (head, name.to_owned()),
            ("% of its most", point.percent.to_string()),
            ("offered/s", format!("{:.0}", point.offered_per_s)),
            ("appends/s", point.appends_per_s.text(0)),
            ("p50 µs", point.p50_us.text(0)),
            ("p99 µs", point.p99_us.text(0)),
        ]
    }));
}
