//! One turn of a system: a closed loop, or an open one at a fixed rate.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flexlog_testkit::timer::Timer;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::systems::System;
use crate::Outcome;
use crate::measure::{Latencies, during};
use crate::servers::cpu_s;

/// The most appends that are outstanding.
pub(super) const OUTSTANDING: usize = 256;
/// The least time between two ticks of an open loop. At higher rates several appends are due at each, so that the timer
/// does not take the processor from the servers.
const LEAST_TICK: Duration = Duration::from_micros(100);
/// How long a turn may go on beyond its time.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// After a turn, for the servers to finish what they do in the background.
const REST: Duration = Duration::from_millis(50);
/// How often a turn is tried if the replicas change during it.
const ATTEMPTS: usize = 3;

#[derive(Clone, Copy)]
pub(super) enum Load {
    /// A closed loop: each acknowledgement is followed by the next append.
    Outstanding(usize),
    /// An open loop: appends are due at fixed times, whatever became of the earlier ones.
    PerSecond(f64),
}

/// What came of a turn; times are in microseconds.
pub(super) struct Turn {
    pub(super) p50: f64,
    pub(super) p99: f64,
    pub(super) per_s: f64,
    /// Processor time of all servers for an append.
    pub(super) cpu: f64,
}

/// The number that an append was given, and its latency.
type Ack = (u64, Duration);

/// Appends for so long, checks the acknowledgements, and has the system forget the records.
pub(super) async fn turn(system: &dyn System, payload: &Bytes, load: Load, time: Duration) -> Outcome<Turn> {
    with_all_replicas(system, async || attempt(system, payload, load, time).await).await
}

/// The result of a turn throughout which the system had all of its replicas, since two would be faster than three.
/// Errors name the system.
#[expect(clippy::print_stderr, reason = "a discarded turn is reported at once, and with --json too")]
pub(super) async fn with_all_replicas<T>(system: &dyn System, mut turn: impl AsyncFnMut() -> Outcome<T>) -> Outcome<T> {
    let name = system.name();
    let named = |error| format!("{name}: {error}");
    for _ in 0..ATTEMPTS {
        let before = system.configuration().await.map_err(named)?;
        let result = turn().await;
        if system.configuration().await.map_err(named)? == before {
            return Ok(result.map_err(named)?);
        }
        eprintln!("DISCARDED: a turn of {name}, as its shard's view or leader changed");
    }
    Err(format!("{name}: the shard's view or leader changed in {ATTEMPTS} turns in a row: use a quieter machine")
        .into())
}

/// Like [`turn`], whatever happens to the replicas.
pub(super) async fn attempt(system: &dyn System, payload: &Bytes, load: Load, time: Duration) -> Outcome<Turn> {
    let append = |since: Instant| async move { Outcome::Ok((system.append(payload).await?, since.elapsed())) };
    let (before, begin) = (cpu_s(system.servers())?, Instant::now());
    let acks = timeout(time + PATIENCE, async {
        match load {
            Load::Outstanding(most) => closed(append, most, time).await,
            Load::PerSecond(rate) => open(append, rate, time).await,
        }
    });
    let acks = acks.await.map_err(|_| format!("appends got no answer within {} s", PATIENCE.as_secs()))??;
    let (took, used) = (begin.elapsed(), cpu_s(system.servers())? - before);
    let mut latencies = Latencies::new();
    acks.iter().for_each(|(_, latency)| latencies.add(*latency));
    system.forget(highest(&acks)?).await?;
    sleep(REST).await;
    let count = acks.len() as f64;
    let (p50, p99) = (latencies.quantile(0.5), latencies.quantile(0.99));
    Ok(Turn { p50, p99, per_s: count / took.as_secs_f64(), cpu: used * 1e6 / count })
}

/// The highest number. Nobody else appends, so the numbers must be neighbours: else an append was lost or made twice.
pub(super) fn highest(acks: &[Ack]) -> Outcome<u64> {
    let mut numbers: Vec<u64> = acks.iter().map(|(number, _)| *number).collect();
    numbers.sort_unstable();
    if let Some([one, next]) = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(format!("appends were acknowledged as {one} and {next}, which are not neighbours").into());
    }
    Ok(numbers.pop().ok_or("a turn was too short for one append")?)
}

pub(super) async fn closed<F>(append: impl Fn(Instant) -> F, most: usize, time: Duration) -> Outcome<Vec<Ack>>
where
    F: Future<Output = Outcome<Ack>>,
{
    let (mut acks, mut open, mut clock) = (Vec::new(), FuturesUnordered::new(), during(time));
    loop {
        while open.len() < most && clock.next().is_some() {
            open.push(append(Instant::now()));
        }
        let Some(ack) = open.next().await else { return Ok(acks) };
        acks.push(ack?);
    }
}

/// A latency counts from when the append was due, also where it had to wait for room: a stall shows in all the appends
/// that it held up.
pub(super) async fn open<F>(append: impl Fn(Instant) -> F, rate: f64, time: Duration) -> Outcome<Vec<Ack>>
where
    F: Future<Output = Outcome<Ack>>,
{
    let each_tick = (rate * LEAST_TICK.as_secs_f64()).ceil() as usize;
    let tick = Duration::from_secs_f64(each_tick as f64 / rate);
    let total = time.div_duration_f64(tick).ceil() as usize * each_tick;
    let mut timer = Timer::new()?;
    let begin = Instant::now();
    timer.set(tick, tick)?;
    let (mut acks, mut open, mut due) = (Vec::with_capacity(total), FuturesUnordered::new(), 0);
    while acks.len() < total {
        for nth in acks.len() + open.len()..due.min(acks.len() + OUTSTANDING) {
            open.push(append(begin + tick * (nth / each_tick + 1) as u32));
        }
        tokio::select! {
            biased;
            ticks = timer.ticks(), if due < total => due = total.min(due + ticks? * each_tick),
            Some(ack) = open.next() => acks.push(ack?),
        }
    }
    Ok(acks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::runtime;

    #[test]
    fn numbers_must_be_neighbours() {
        let of = |numbers: &[u64]| highest(&numbers.iter().map(|n| (*n, Duration::ZERO)).collect::<Vec<_>>()).ok();
        assert_eq!(of(&[8, 7, 9]), Some(9));
        assert_eq!([of(&[7, 7, 8]), of(&[7, 9]), of(&[])], [None; 3]);
    }

    #[test]
    fn a_stall_counts_for_the_appends_that_waited_for_room() {
        let (time, stall) = (Duration::from_millis(20), Duration::from_millis(100));
        let acks = runtime().unwrap().block_on(async {
            let over = tokio::time::Instant::now() + stall;
            let append = |since: Instant| async move {
                tokio::time::sleep_until(over).await;
                Ok((0, since.elapsed()))
            };
            open(append, 50_000.0, time).await.unwrap()
        });
        assert!((1000..1020).contains(&acks.len()), "{}", acks.len());
        assert!(acks.iter().all(|(_, latency)| *latency > stall / 2));
    }
}
