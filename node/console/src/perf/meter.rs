//! The progress, rate and latency of one phase of `flexlog perf`.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::Stop;

const QUANTILES: [(&str, f64); 5] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p999", 0.999), ("max", 1.0)];
/// An hour, far above the client's timeouts.
const MAX_LATENCY_NANOS: u64 = 3_600_000_000_000;
const DRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A running phase. Dropping it clears its progress bar.
pub(super) struct Meter {
    measurement: Measurement,
    started: Instant,
    max_records: u64,
    max_time: Duration,
    bar: ProgressBar,
    next_draw: Duration,
}

impl Meter {
    /// Starts a phase that ends at either limit. The bar hides itself unless standard error is a terminal.
    pub(super) fn start(name: &'static str, max_records: u64, max_time: Duration, has_bar: bool) -> Result<Self, Stop> {
        let bar = if has_bar { ProgressBar::new(100) } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("{prefix:6} [{bar:30}] {percent:>3}% {elapsed:>3}  {msg}")?;
        bar.set_style(style.progress_chars("=> "));
        bar.set_prefix(name);
        // The clock keeps running while the cluster does not answer.
        bar.enable_steady_tick(DRAW_INTERVAL);
        let latency_nanos = Histogram::new_with_max(MAX_LATENCY_NANOS, 3)?;
        let measurement = Measurement { name, records: 0, elapsed: Duration::ZERO, latency_nanos };
        Ok(Self { measurement, started: Instant::now(), max_records, max_time, bar, next_draw: DRAW_INTERVAL })
    }

    /// Counts one record. A streamed record has no latency.
    pub(super) fn record(&mut self, latency: Option<Duration>) {
        let measurement = &mut self.measurement;
        measurement.records += 1;
        measurement.elapsed = self.started.elapsed();
        if let Some(latency) = latency {
            measurement.latency_nanos.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
        }
        if measurement.elapsed >= self.next_draw {
            self.next_draw = measurement.elapsed + DRAW_INTERVAL;
            let by_records = measurement.records as f64 / self.max_records as f64;
            let by_time = measurement.elapsed.div_duration_f64(self.max_time);
            self.bar.set_position((100.0 * by_records.max(by_time)) as u64);
            self.bar.set_message(format!("{} records/s", HumanCount(measurement.rate() as u64)));
        }
    }

    pub(super) fn finish(self) -> Measurement {
        self.measurement
    }
}

/// The result of a phase.
pub(super) struct Measurement {
    pub(super) name: &'static str,
    pub(super) records: u64,
    pub(super) elapsed: Duration,
    latency_nanos: Histogram<u64>,
}

/// The heading above [`Measurement::to_row`].
pub(super) fn heading() -> String {
    let latencies = QUANTILES.map(|(name, _)| format!(" {name:>5} ms")).concat();
    format!("phase     records records/s   MiB/s{latencies}")
}

impl Measurement {
    pub(super) fn rate(&self) -> f64 {
        self.records as f64 / self.elapsed.max(Duration::from_nanos(1)).as_secs_f64()
    }

    fn latency_ms(&self) -> Option<[(&'static str, f64); 5]> {
        if self.latency_nanos.is_empty() {
            return None;
        }
        Some(QUANTILES.map(|(name, quantile)| (name, self.latency_nanos.value_at_quantile(quantile) as f64 / 1e6)))
    }

    pub(super) fn to_json(&self, record_bytes: usize) -> Value {
        json!({
            "records": self.records,
            "secs": self.elapsed.as_secs_f64(),
            "records_per_s": self.rate(),
            "bytes_per_s": self.rate() * record_bytes as f64,
            "latency_ms": self.latency_ms().map(Value::from_iter),
        })
    }

    pub(super) fn to_row(&self, record_bytes: usize) -> String {
        let records = HumanCount(self.records).to_string();
        let rate = HumanCount(self.rate().round() as u64).to_string();
        let mebibytes = self.rate() * record_bytes as f64 / 1_048_576.0;
        let mut row = format!("{:<6} {records:>10} {rate:>9} {mebibytes:>7.2}", self.name);
        for (_, millis) in self.latency_ms().into_iter().flatten() {
            row += &format!(" {millis:>8.3}");
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_percentiles_have_the_stated_units() {
        let mut meter = Meter::start("read", 1000, Duration::MAX, false).unwrap();
        for millis in 1..=1000 {
            meter.record(Some(Duration::from_millis(millis)));
        }
        let object = Measurement { elapsed: Duration::from_secs(2), ..meter.finish() }.to_json(10);
        assert_eq!(object["records_per_s"], 500.0);
        assert_eq!(object["bytes_per_s"], 5000.0);
        for (name, expected) in [("p50", 500.0), ("p90", 900.0), ("p99", 990.0), ("max", 1000.0)] {
            assert!((object["latency_ms"][name].as_f64().unwrap() - expected).abs() < 2.0, "{object}");
        }
    }
}
