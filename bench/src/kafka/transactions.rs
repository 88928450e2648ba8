//! Transactions on three nodes, each figure as a ratio to the same work of an idempotent producer in the same turn.

use std::thread;

use super::parts::{Figures, open};
use super::rig::{Load, Rig};
use crate::Outcome;
use crate::clients::trim_all;
use crate::measure::runtime;

const IDEMPOTENT: &str = "enable.idempotence=true";
const TRANSACTIONAL: &str = "transactional.id=bench";
const LONE_IDEMPOTENT: &str = "enable.idempotence=true linger.ms=0";
/// One for each of the producers that run at once.
const LONE_TRANSACTIONAL: [&str; 4] = [
    "transactional.id=bench-0 linger.ms=0",
    "transactional.id=bench-1 linger.ms=0",
    "transactional.id=bench-2 linger.ms=0",
    "transactional.id=bench-3 linger.ms=0",
];
/// The rounds after which memory and tag slots are read. The first is the reference.
const ROUNDS: usize = 10;

/// A producer that commits every 100 ms.
pub(super) fn rate(rig: &Rig, load: Load) -> Outcome<Figures> {
    let rate = |setting| {
        let seconds = rig.run("produce", Load { setting, ..load })?.seconds;
        let runtime = runtime()?;
        runtime.block_on(async { trim_all(&open(rig).await?).await })?;
        Outcome::Ok(load.records as f64 / seconds / 1e3)
    };
    // The first producer of a topic is slower.
    rate(IDEMPOTENT)?;
    let (before, transactional, after) = (rate(IDEMPOTENT)?, rate(TRANSACTIONAL)?, rate(IDEMPOTENT)?);
    let idempotent = before.midpoint(after);
    Ok(vec![("thousand records/s", transactional), ("of the idempotent rate", transactional / idempotent)])
}

/// A transaction of one record in each partition.
pub(super) fn lone(rig: &Rig, load: Load) -> Outcome<Figures> {
    let produce = rig.run("lone", Load { setting: LONE_IDEMPOTENT, ..load })?.seconds;
    let transaction = rig.run("lone", Load { setting: LONE_TRANSACTIONAL[0], ..load })?.seconds;
    Ok(vec![("p50 µs", transaction * 1e6), ("in lone produces", transaction / produce)])
}

/// A producer on the first partition, beside one that writes to all every 100 ms: without and with transactions.
pub(super) fn neighbour(rig: &Rig, load: Load) -> Outcome<Figures> {
    let p99 = |setting| {
        let mut seconds = 0.0;
        rig.run_around("paced", Load { setting, ..load }, || {
            let own = Load { partitions: 1, records: 10 * load.records, setting: LONE_IDEMPOTENT, ..load };
            seconds = rig.run("p99", own)?.seconds;
            Ok(())
        })?;
        Outcome::Ok(seconds)
    };
    let (plain, beside) = (p99(LONE_IDEMPOTENT)?, p99(LONE_TRANSACTIONAL[0])?);
    Ok(vec![("p99 µs", beside * 1e6), ("of that beside an idempotent producer", beside / plain)])
}

/// The nodes' memory and the shard's tag slots, after a tenth of `load.records` transactions and after all.
pub(super) fn growth(rig: &Rig, load: Load) -> Outcome<Figures> {
    let runtime = runtime()?;
    let log = runtime.block_on(open(rig))?;
    let records = load.records.div_ceil(ROUNDS * LONE_TRANSACTIONAL.len());
    let mut readings = Vec::new();
    for _ in 0..ROUNDS {
        let commands = LONE_TRANSACTIONAL.map(|setting| rig.command("repeat", Load { records, setting, ..load }));
        thread::scope(|scope| {
            let producers = commands.map(|command| scope.spawn(|| flexlog_testkit::outcome(command, "")));
            producers
                .into_iter()
                .try_for_each(|it| it.join().unwrap_or(Err("a producer has panicked".into())).map(drop))
        })?;
        readings.push((anonymous_mib(rig)?, runtime.block_on(log.tags_in_use())? as f64));
        runtime.block_on(trim_all(&log))?;
    }
    let (first, middle, last) = (readings[0], readings[ROUNDS / 2 - 1], readings[ROUNDS - 1]);
    Ok(vec![
        ("MiB of the nodes after a tenth", first.0),
        ("after half", middle.0),
        ("after all", last.0),
        ("tag slots after a tenth", first.1),
        ("after all", last.1),
    ])
}

fn anonymous_mib(rig: &Rig) -> Outcome<f64> {
    let mut total = 0.0;
    for pid in rig.nodes.group.pids() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_pid()))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        total += kib.ok_or("/proc does not tell a process's RssAnon")?.parse::<f64>()? / 1024.0;
    }
    Ok(total)
}
