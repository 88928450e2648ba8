//! Clients that each make one call after another, and the figures of their calls.

use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, TryStreamExt};
use serde::Serialize;

use super::http::Connection;
use crate::Outcome;
use crate::chance::Chance;
use crate::measure::Latencies;

/// Where some clients call.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) address: &'a str,
    /// The round trip to there, which they wait before each call.
    pub(super) trip: Duration,
    pub(super) clients: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Until {
    /// Each client has made so many calls.
    Calls(usize),
    /// No call begins after so long.
    Time(Duration),
}

struct Sample {
    site: usize,
    time: Duration,
    is_valid: bool,
}

pub(super) struct Calls {
    samples: Vec<Sample>,
    took: Duration,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Figures {
    pub(super) calls: usize,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) mean_ms: f64,
    pub(super) calls_per_s: f64,
    pub(super) valid_percent: f64,
}

/// `path` gives the next call of the client with this number. With the same seed, each client makes the same calls.
pub(super) async fn load(
    sites: &[Site<'_>],
    until: Until,
    seed: u64,
    path: impl Fn(usize, &mut Chance) -> String,
) -> Outcome<Calls> {
    let mut clients = Vec::new();
    for (at, site) in sites.iter().enumerate() {
        for _ in 0..site.clients {
            clients.push((at, Connection::open(site.address).await?));
        }
    }
    let start = Instant::now();
    let client = async |(number, (site, mut connection)): (usize, (usize, Connection))| {
        let (mut chance, mut samples) = (Chance(seed << 32 | number as u64), Vec::new());
        if let Until::Calls(_) = until {
            // Clients whose calls take equally long would stay in step.
            tokio::time::sleep(Duration::from_millis(200).mul_f64(chance.fraction())).await;
        }
        while match until {
            Until::Calls(calls) => samples.len() < calls,
            Until::Time(time) => start.elapsed() < time,
        } {
            let (path, sent) = (path(number, &mut chance), Instant::now());
            if !sites[site].trip.is_zero() {
                tokio::time::sleep(sites[site].trip).await;
            }
            let is_valid = connection.post(&path, "").await?.is_valid;
            samples.push(Sample { site, time: sent.elapsed(), is_valid });
        }
        Outcome::Ok(samples)
    };
    let samples = clients.into_iter().enumerate().map(&client).collect::<FuturesUnordered<_>>().try_concat().await?;
    Ok(Calls { samples, took: start.elapsed() })
}

impl Calls {
    pub(super) fn all(&self) -> Figures {
        self.figures(|_| true)
    }

    pub(super) fn at(&self, site: usize) -> Figures {
        self.figures(|sample| sample.site == site)
    }

    fn figures(&self, counts: impl Fn(&&Sample) -> bool) -> Figures {
        let (mut latencies, mut sum, mut calls, mut valid) = (Latencies::new(), Duration::ZERO, 0, 0);
        for sample in self.samples.iter().filter(counts) {
            latencies.add(sample.time);
            sum += sample.time;
            calls += 1;
            valid += usize::from(sample.is_valid);
        }
        Figures {
            calls,
            p50_ms: latencies.quantile(0.5) / 1e3,
            p99_ms: latencies.quantile(0.99) / 1e3,
            mean_ms: sum.as_secs_f64() * 1e3 / calls as f64,
            calls_per_s: calls as f64 / self.took.as_secs_f64(),
            valid_percent: 100.0 * valid as f64 / calls as f64,
        }
    }
}

impl Figures {
    /// p50 and p99.
    pub(super) fn times(&self) -> String {
        let digits = if self.p50_ms < 10.0 { 2 } else { 0 };
        format!("{:.digits$}, {:.digits$}", self.p50_ms, self.p99_ms)
    }
}
