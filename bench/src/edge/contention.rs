//! Two sites read and add to the same counters, with 20 ms of work a call.

use std::cell::Cell;

use serde::Serialize;

use super::EdgeArgs;
use super::http::Connection;
use super::load::{Figures, Until, load};
use super::rig::{Rig, near, warm};
use crate::Outcome;
use crate::chance::{Chance, Zipf};
use crate::measure::columns;

const DOMAIN: &str = "contention";
const TRIPS_MS: [u64; 4] = [1, 10, 35, 70];
const COUNTERS: usize = 1000;
/// How many counters are used, by Zipf 0.99, and the percent of calls that write.
const LOADS: [(usize, usize); 5] = [(COUNTERS, 0), (COUNTERS, 10), (COUNTERS, 25), (COUNTERS, 50), (1, 50)];
/// At each site.
const CLIENTS: usize = 8;
const WORK_MS: u64 = 20;

#[derive(Serialize)]
pub(super) struct Row {
    trip_ms: u64,
    counters: usize,
    write_percent: usize,
    ours: Figures,
    at_primary: Figures,
}

pub(super) async fn run(args: &EdgeArgs, rig: &Rig) -> Outcome<Vec<Row>> {
    let values = Vec::from_iter((0..COUNTERS).map(|counter| (format!("counter/{counter}"), "0".to_owned())));
    rig.deploy(DOMAIN, &values).await?;
    let (added, until, mut rows) = (Cell::new(0), Until::Time(args.time()), Vec::new());
    for trip_ms in TRIPS_MS {
        let edges = [rig.edge(trip_ms)?, rig.edge(trip_ms)?];
        for (counters, write_percent) in LOADS {
            let zipf = Zipf::new(counters, 0.99);
            let path = |_, chance: &mut Chance| {
                let writes = chance.below(100) < write_percent;
                added.set(added.get() + u64::from(writes));
                format!("/{DOMAIN}/{}/{}/{WORK_MS}", if writes { "add" } else { "read" }, zipf.draw(chance))
            };
            warm(&edges, DOMAIN, &values[..counters]).await?;
            let ours = load(&edges.each_ref().map(|edge| near(edge, CLIENTS)), until, 1, path).await?.all();
            warm([&rig.beside], DOMAIN, &values[..counters]).await?;
            let at_primary = load(&[rig.afar(trip_ms, 2 * CLIENTS)], until, 1, path).await?.all();
            rows.push(Row { trip_ms, counters, write_percent, ours, at_primary });
        }
    }
    check(rig.beside.address(), DOMAIN, COUNTERS, added.get()).await?;
    Ok(rows)
}

/// Fails unless the first so many counters sum up to what was added.
pub(super) async fn check(address: &str, domain: &str, counters: usize, added: u64) -> Outcome<()> {
    let (mut connection, mut sum) = (Connection::open(address).await?, 0);
    for counter in 0..counters {
        sum += serde_json::from_slice::<u64>(&connection.post(&format!("/{domain}/read/{counter}/0"), "").await?.body)?;
    }
    if sum == added { Ok(()) } else { Err(format!("the counters of {domain} sum up to {sum}, not {added}").into()) }
}

pub(super) fn print(rows: &[Row]) {
    columns(rows.iter().map(|row| {
        [
            ("trip, ms", row.trip_ms.to_string()),
            ("counters", row.counters.to_string()),
            ("% writes", row.write_percent.to_string()),
            ("ours: p50, p99 ms", row.ours.times()),
            ("calls/s", format!("{:.0}", row.ours.calls_per_s)),
            ("% valid", format!("{:.1}", row.ours.valid_percent)),
            ("at the primary: p50, p99 ms", row.at_primary.times()),
            ("calls/s", format!("{:.0}", row.at_primary.calls_per_s)),
        ]
    }));
}
