//! `/metrics/recent`: the last minutes' history of a few counters, so that the web page can show rates as soon as it
//! opens.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::routing::get;
use axum::{Json, Router};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::auth::require_role;
use super::{Monitoring, View};

const INTERVAL: Duration = Duration::from_secs(2);
/// Enough samples for five minutes of rates.
const MAX_SAMPLES: usize = 151;

/// Sums over the servers of the process.
#[derive(Clone, Copy, Default, Serialize)]
struct Sample {
    /// Seconds between the sample and the response.
    age: f64,
    records: u64,
    bytes: u64,
    /// Reads, and records that were sent to subscribers.
    reads: u64,
    /// The number of timed appends, and their total duration.
    timed: u64,
    timed_seconds: f64,
}

#[derive(Default)]
struct Recent {
    /// The shards that the process has a replica of.
    shards: BTreeSet<u32>,
    /// Oldest first.
    samples: VecDeque<(Instant, Sample)>,
}

/// The route. Spawns a task that takes samples for the lifetime of the current runtime.
pub(crate) fn router(monitoring: Monitoring) -> Router {
    let recent = Arc::new(Mutex::new(Recent::default()));
    let sampled = Arc::clone(&recent);
    let cluster = monitoring.clone();
    tokio::spawn(async move {
        loop {
            sampled.lock().record(&cluster.view());
            sleep(INTERVAL).await;
        }
    });
    require_role(Router::new().route("/metrics/recent", get(async move || Json(recent.lock().to_json()))), monitoring)
}

impl Recent {
    fn record(&mut self, view: &View) {
        let mut sample = Sample::default();
        self.shards.clear();
        for (report, _) in &view.servers {
            let counts = &report.counts;
            // Each replica of a shard counts all of its records.
            if report.shard.is_some_and(|shard| self.shards.insert(shard.0)) {
                sample.records += counts.records.get();
                sample.bytes += counts.bytes.get();
            }
            sample.reads += counts.reads.get() + counts.delivered.get();
            sample.timed += report.append_seconds.get_sample_count();
            sample.timed_seconds += report.append_seconds.get_sample_sum();
        }
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((view.now, sample));
    }

    fn to_json(&self) -> Value {
        let samples =
            self.samples.iter().map(|(taken, sample)| Sample { age: taken.elapsed().as_secs_f64(), ..*sample });
        json!({ "shards": self.shards, "samples": samples.collect::<Vec<_>>() })
    }
}
