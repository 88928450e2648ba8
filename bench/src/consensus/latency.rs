//! Latencies with one append at a time, in two more settings: until a subscriber has the record, and with a delay
//! between all parties.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::time::timeout;

use super::lineup::{Kind, Lineup};
use super::load::{self, Load, PATIENCE};
use super::network::Network;
use super::systems::{Subscriber, System};
use super::{Plan, times_flexlog};
use crate::Outcome;
use crate::echo::Echo;
use crate::measure::{Latencies, Spread, columns, counted, during, in_turns};

/// The round trip that is injected between every two parties.
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// Round trips of the echo in one run.
const ECHOES: usize = 50;

/// The latency of a system.
#[derive(Serialize)]
pub(super) struct Row {
    name: &'static str,
    p50_us: Spread,
    p99_us: Spread,
    /// In p50, of the turns of the same run. `None` if FlexLog by TCP does not take part.
    flexlog_tcp_is_times_better: Option<Spread>,
}

/// The latencies of one turn, in microseconds.
pub(super) struct Quantiles {
    pub(super) p50: f64,
    pub(super) p99: f64,
}

impl Quantiles {
    pub(super) fn of(latencies: &Latencies) -> Self {
        Self { p50: latencies.quantile(0.5), p99: latencies.quantile(0.99) }
    }
}

pub(super) fn rows(systems: &[&dyn System], turns: &[Vec<Quantiles>]) -> Vec<Row> {
    let row = |(nth, system): (usize, &&dyn System)| Row {
        name: system.name(),
        p50_us: Spread::over(&turns[nth], |turn| turn.p50),
        p99_us: Spread::over(&turns[nth], |turn| turn.p99),
        flexlog_tcp_is_times_better: times_flexlog(systems, turns, nth, |turn| turn.p50),
    };
    systems.iter().enumerate().map(row).collect()
}

/// The time from the start of an append until a second client has the record. The records stay in the systems.
pub(super) fn to_subscriber(plan: &Plan, systems: &[&dyn System]) -> Outcome<Vec<Row>> {
    let mut subscribed = Vec::new();
    for &system in systems {
        let subscriber = plan.runtime.block_on(system.subscribe());
        subscribed.push((system, subscriber.map_err(|error| format!("{}: {error}", system.name()))?));
    }
    let turns = in_turns(plan.runs, &mut subscribed, |(system, subscriber)| {
        subscriber_turn(plan, *system, subscriber.as_mut())
    })?;
    Ok(rows(systems, &turns))
}

pub(super) fn subscriber_turn(plan: &Plan, system: &dyn System, subscriber: &mut dyn Subscriber) -> Outcome<Quantiles> {
    let turn = async || {
        let turn = timeout(plan.slice + PATIENCE, deliveries(plan, system, subscriber)).await;
        turn.map_err(|_| format!("the subscriber got no record within {} s", PATIENCE.as_secs()))?
    };
    plan.runtime.block_on(load::with_all_replicas(system, turn))
}

/// Each append starts when the one before it is both acknowledged and delivered.
async fn deliveries(plan: &Plan, system: &dyn System, subscriber: &mut dyn Subscriber) -> Outcome<Quantiles> {
    let mut latencies = Latencies::new();
    for () in during(plan.slice) {
        let begin = Instant::now();
        let delivery = async {
            let number = subscriber.receive().await?;
            latencies.add(begin.elapsed());
            Outcome::Ok(number)
        };
        let (appended, delivered) = tokio::try_join!(system.append(&plan.payload), delivery)?;
        if appended != delivered {
            return Err(format!("record {appended} was appended, but the subscriber got {delivered}").into());
        }
    }
    Ok(Quantiles::of(&latencies))
}

/// Lone appends with a delay between all parties, where the number of hops decides.
#[derive(Serialize)]
pub(super) struct RoundTrip {
    injected_us: u128,
    /// The real round trip: that of an echo of a record through the same kind of proxy, on the same thread.
    echo_p50_us: Spread,
    systems: Vec<Row>,
}

impl RoundTrip {
    /// Starts the systems anew behind proxies, with their files in `parent`.
    pub(super) fn measure(plan: &Plan, lineup: &Lineup, parent: &str) -> Outcome<Self> {
        let network = Network::delayed(ROUND_TRIP)?;
        let started = plan.runtime.block_on(lineup.start(&Kind::PLAIN, parent, &network))?;
        let mut systems: Vec<&dyn System> = started.iter().map(Box::as_ref).collect();
        let turns = in_turns(plan.runs, &mut systems, |system| {
            let turn = plan.turn(*system, Load::Outstanding(1))?;
            Ok(Quantiles { p50: turn.p50, p99: turn.p99 })
        })?;
        let mut echo = Echo::behind(plan.payload.len().max(1), |address| network.route_to(address))?;
        let echoes = counted(plan.runs, || {
            let mut latencies = Latencies::new();
            echo.measure(ECHOES, &mut latencies)?;
            Ok(latencies.quantile(0.5))
        })?;
        Ok(Self {
            injected_us: ROUND_TRIP.as_micros(),
            echo_p50_us: Spread::of(echoes),
            systems: rows(&systems, &turns),
        })
    }

    pub(super) fn table(&self) {
        let head = format!("{} µs of round trip; an echo takes {}", self.injected_us, self.echo_p50_us.text(0));
        table(&head, &self.systems);
    }
}

pub(super) fn table(head: &str, rows: &[Row]) {
    columns(rows.iter().map(|row| {
        let times = row.flexlog_tcp_is_times_better.map_or_else(|| "-".to_owned(), |times| times.text(2));
        [
            (head, row.name.to_owned()),
            ("p50 µs", row.p50_us.text(0)),
            ("p99 µs", row.p99_us.text(0)),
            ("FlexLog by TCP is times better, p50", times),
        ]
    }));
}
