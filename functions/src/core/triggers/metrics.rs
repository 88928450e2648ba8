//! The metrics of triggers. They mirror the listings, so every worker reports the same totals of the application.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, Opts, Registry};

use super::Triggers;
use super::auto::{Auto, TableInfo};
use super::consumer::{Consumer, ConsumerInfo};
use super::definition::{Definition, prefix};
use super::schedule::{Schedule, ScheduleInfo};
use crate::core::calling::CallError;
use crate::core::modes::Mode;

/// The pause between two refreshes. It grows with the number of triggers and partitions, since each costs a few reads.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_PER_TRIGGER: Duration = Duration::from_millis(20);

/// A metric's name, its help, and its value for one trigger. A name that ends with `_total` is that of a counter.
type Column<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const SCHEDULES: &[Column<ScheduleInfo>] = &[
    ("calls_total", "Calls that the schedule has started.", |info| Some(info.calls as f64)),
    ("skipped_ticks_total", "Missed ticks that it has skipped.", |info| Some(info.skipped as f64)),
    ("calls_in_flight", "Its unfinished calls.", |info| Some(info.in_flight as f64)),
    ("last_tick_timestamp_seconds", "The last tick that started a call.", |info| info.last_tick.map(seconds)),
    ("next_tick_timestamp_seconds", "Its next tick; in the past while it is behind.", |info| {
        info.next_tick.map(seconds)
    }),
    ("problem", "1 if its listing shows a problem.", |info| Some(info.problem.is_some().into())),
];

const CONSUMERS: &[Column<ConsumerInfo>] = &[
    ("records_total", "Records for which the consumer has started calls.", |info| Some(info.records as f64)),
    ("calls_total", "Calls that it has started.", |info| Some(info.calls as f64)),
    ("omitted_payloads_total", "Records that were too large for an input.", |info| Some(info.omitted as f64)),
    ("gaps_total", "Times that it continued after records may have been lost.", |info| Some(info.gaps as f64)),
    ("calls_in_flight", "Its unfinished calls.", |info| Some(info.in_flight as f64)),
    ("lag_records", "Records that have no call yet, at most.", |info| info.lag_records.map(|lag| lag as f64)),
    ("lag_seconds", "The age of the oldest record that has no call yet.", |info| info.lag_seconds),
    ("problem", "1 if its listing shows a problem.", |info| Some(info.problem.is_some().into())),
];

const TABLES: &[Column<TableInfo>] = &[
    ("logs_reads", "1 if the table has mode log-reads.", |info| Some((info.mode == Mode::LogReads).into())),
    ("switching", "1 while it switches its mode.", |info| Some(info.switching.into())),
    ("auto", "1 if it has mode auto.", |info| Some(info.auto.into())),
    ("switches_total", "Its automatic switches.", |info| info.auto.then_some(info.switches as f64)),
    ("reads_total", "Its reads, if it has mode auto.", |info| info.auto.then_some(info.reads as f64)),
    ("writes_total", "Its writes, if it has mode auto.", |info| info.auto.then_some(info.writes as f64)),
];

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1000.0
}

/// The metrics `LABEL_NAME{LABEL="…"}` for each column.
fn families<T>(label: &str, columns: &[Column<T>], rows: &[(&str, &T)]) -> prometheus::Result<Vec<MetricFamily>> {
    let mut families = Vec::new();
    for (name, help, value_of) in columns {
        let options = Opts::new(format!("{label}_{name}"), *help);
        let values = rows.iter().filter_map(|(name, row)| Some((*name, value_of(row)?)));
        if name.ends_with("_total") {
            let counters = CounterVec::new(options, &[label])?;
            values.for_each(|(name, value)| counters.with_label_values(&[name]).inc_by(value));
            families.extend(counters.collect());
        } else {
            let gauges = GaugeVec::new(options, &[label])?;
            values.for_each(|(name, value)| gauges.with_label_values(&[name]).set(value));
            families.extend(gauges.collect());
        }
    }
    Ok(families)
}

/// The last snapshot. It is replaced as a whole, so removed triggers vanish and a scrape never sees half of it.
#[derive(Clone)]
pub(super) struct Metrics {
    /// Identifies the collector in the registry.
    description: Desc,
    snapshot: Arc<Mutex<Vec<MetricFamily>>>,
}

impl Collector for Metrics {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.description]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.snapshot.lock().clone()
    }
}

impl Metrics {
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "Schedules, consumers and table modes.".to_owned();
        let description = Desc::new("triggers".to_owned(), help, Vec::new(), Default::default())?;
        let metrics = Self { description, snapshot: Arc::default() };
        registry.register(Box::new(metrics.clone()))?;
        Ok(metrics)
    }

    pub async fn refresh(self, triggers: Triggers) {
        let mut further_partitions = 0;
        loop {
            let count = triggers.count::<Schedule>() + triggers.count::<Consumer>() + triggers.count::<Auto>();
            triggers.engine.host.sleep(PAUSE + PAUSE_PER_TRIGGER * (count as u32 + further_partitions)).await;
            let snapshot = snapshot(&triggers, &mut further_partitions).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "the metrics of schedules, consumers and tables are missing");
                Vec::new()
            });
            *self.snapshot.lock() = snapshot;
        }
    }
}

impl Triggers {
    fn count<D: Definition>(&self) -> usize {
        self.engine.settings(&prefix::<D>()).len()
    }
}

async fn snapshot(triggers: &Triggers, further_partitions: &mut u32) -> Result<Vec<MetricFamily>, CallError> {
    let schedules = triggers.schedules(None).await?;
    let consumers = triggers.consumers(None).await?;
    *further_partitions = consumers.iter().filter_map(|info| info.partitions).map(|count| count - 1).sum();
    let tables = triggers.engine.tables().await?;
    let all = [
        families("schedule", SCHEDULES, &schedules.iter().map(|info| (&*info.name, info)).collect::<Vec<_>>()),
        families("consumer", CONSUMERS, &consumers.iter().map(|info| (&*info.name, info)).collect::<Vec<_>>()),
        families("table", TABLES, &tables.iter().map(|info| (&*info.table, info)).collect::<Vec<_>>()),
    ];
    let all: prometheus::Result<Vec<_>> = all.into_iter().collect();
    Ok(all.map_err(|error| CallError::Unavailable(error.to_string()))?.concat())
}
