//! Turns a server's counters into the recent means and rates that its node reports to the others.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use flexlog_tree_config::nodes::vitals::{ColorRate, SlowReplica, Vitals};

use super::{Monitoring, Report};
use crate::engine::Engine;

/// The shortest time that a mean or rate covers.
const WINDOW: Duration = Duration::from_secs(2);
/// How long a mean is shown without a new sample.
const KEEP_FOR: Duration = Duration::from_secs(10);
/// The most colors that a node reports.
const MAX_BUSIEST: usize = 10;
/// No client waits for the acknowledgements that members hold back for up to this long, in microseconds.
const PIGGYBACK_MICROS: u64 = 5_000;

/// The mean of the samples since the last update.
#[derive(Default)]
struct Mean {
    count: u64,
    micros: u64,
    latest: Option<(u64, Instant)>,
}

impl Mean {
    /// Takes the totals, which start over with each leader.
    fn update(&mut self, now: Instant, count: u64, micros: u64) -> Option<u64> {
        if let Some(mean) = micros.saturating_sub(self.micros).checked_div(count.saturating_sub(self.count)) {
            self.latest = Some((mean, now));
        }
        self.count = count;
        self.micros = micros;
        self.latest.filter(|(_, at)| now < *at + KEEP_FOR).map(|(mean, _)| mean)
    }

    fn update_from(&mut self, now: Instant, seconds: &prometheus::Histogram) -> Option<u64> {
        self.update(now, seconds.get_sample_count(), (seconds.get_sample_sum() * 1e6) as u64)
    }
}

/// Computes the vitals of one server, which has at most one replica.
pub(crate) struct VitalsMeter {
    since: Instant,
    appends: Mean,
    commits: Mean,
    syncs: Mean,
}

impl VitalsMeter {
    pub(crate) fn new() -> Self {
        Self { since: Instant::now(), appends: Mean::default(), commits: Mean::default(), syncs: Mean::default() }
    }

    pub(crate) fn update(&mut self, report: &Report, engine: &mut Engine) {
        let now = Instant::now();
        let elapsed = now - self.since;
        if elapsed < WINDOW {
            return;
        }
        self.since = now;
        let traffic = engine.take_traffic();
        let leader = report.shard.and_then(|shard| engine.leader(shard));
        let (commits, commit_micros) = leader.map(|leader| leader.commit_times()).unwrap_or_default();
        let commit = self.commits.update(now, commits, commit_micros).map(|it| it.saturating_sub(PIGGYBACK_MICROS));
        let is_member = engine.replicas().any(|replica| !replica.is_outside());
        let append = self.appends.update_from(now, &report.append_seconds);

        let per_second = |total: u64| (total as f64 / elapsed.as_secs_f64()).ceil() as u64;
        let mut busiest = Vec::new();
        if leader.is_some() {
            for (color, written) in traffic {
                busiest.push(ColorRate {
                    color,
                    records: per_second(written.records),
                    bytes: per_second(written.bytes),
                });
            }
        }
        keep_busiest(&mut busiest);
        *report.vitals.lock() = Vitals {
            append_micros: if is_member { append.max(commit) } else { commit },
            sync_micros: report.sync_seconds.first().and_then(|(_, seconds)| self.syncs.update_from(now, seconds)),
            busiest,
            ..Vitals::default()
        };
    }
}

fn keep_busiest(rates: &mut Vec<ColorRate>) {
    rates.sort_unstable_by_key(|rate| (Reverse(rate.bytes), rate.color));
    rates.truncate(MAX_BUSIEST);
}

impl Monitoring {
    /// The vitals of all servers together.
    #[cfg_attr(not(feature = "raft"), expect(dead_code, reason = "only nodes report them"))]
    pub(crate) fn vitals(&self) -> Vitals {
        let mut all = Vitals::default();
        for report in self.reports() {
            for slow in report.snapshot().shards.iter().filter_map(|shard| shard.slow) {
                let (replica, micros, others_micros) = (slow.replica, slow.micros, slow.others_micros);
                all.slow_replicas.push(SlowReplica { replica, micros, others_micros });
            }
            let own = report.vitals.lock();
            all.append_micros = all.append_micros.max(own.append_micros);
            all.sync_micros = all.sync_micros.max(own.sync_micros);
            all.busiest.extend(&own.busiest);
        }
        keep_busiest(&mut all.busiest);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mean_covers_only_new_samples_and_expires() {
        let now = Instant::now();
        let mut mean = Mean::default();
        assert_eq!(mean.update(now, 0, 0), None);
        assert_eq!(mean.update(now, 10, 1_000), Some(100));
        assert_eq!(mean.update(now, 12, 2_000), Some(500));
        assert_eq!(mean.update(now + WINDOW, 12, 2_000), Some(500));
        assert_eq!(mean.update(now + KEEP_FOR, 0, 0), None);
    }
}
