//! Latency at a fixed rate on a disk while records move to SSD files, beside NATS without syncs.
//!
//! Both systems get the same log lines and keep them all. Moves have their default size, but a low high mark starts
//! them early. FlexLog's turn is extended until it has had one.

use std::cell::Cell;
use std::fs::File;
use std::time::{Duration, Instant};

use serde_json::json;

use super::latency::{self, Quantiles};
use super::lineup::{Kind, Lineup};
use super::load::{self, OUTSTANDING};
use super::network::Network;
use super::systems::{FlexLog, System};
use super::{ConsensusArgs, Plan};
use crate::Outcome;
use crate::cluster::Transport;
use crate::lines::Lines;
use crate::measure::{Latencies, Spread, columns, in_warm_turns};

/// Six segments of the default area: more than one move takes.
const OPTIONS: &[&str] = &["--high-mark", "2"];
/// What each system gets before it is measured, so that the area has stopped growing.
const FILL_BYTES: usize = 200 << 20;
const FILL_STEP: Duration = Duration::from_millis(100);

pub(super) fn run(args: &ConsensusArgs, seconds: u64) -> Outcome<()> {
    let folder = args.disk().ok_or("--moves measures on a disk: give --disk DIR, without --no-disk")?;
    let [rate] = args.rates[..] else { return Err("--moves measures one rate: give one to --rates".into()) };
    let (plan, lines, next_line) = (Plan::new(args)?, Lines::synthetic(Some(args.size))?, Cell::new(0));
    let nats = plan.runtime.block_on(Lineup::find(&[Kind::Nats]).start_peer(Kind::Nats, folder, &Network::Direct))?;
    let flexlog = plan.runtime.block_on(FlexLog::start_with(folder, Transport::Tcp, &Network::Direct, OPTIONS))?;
    let mut systems: [&dyn System; 2] = [&flexlog, nats.as_ref()];
    let append = async |system: &dyn System, since: Instant| {
        let payload = lines.get(next_line.replace(next_line.get() + 1)).payload();
        Ok((system.append(payload).await?, since.elapsed()))
    };
    for system in systems {
        next_line.set(0);
        while next_line.get() * args.size.max(1) < FILL_BYTES {
            plan.runtime.block_on(load::closed(|since| append(system, since), OUTSTANDING, FILL_STEP))?;
        }
    }

    let mut moved = Vec::new();
    let turns = in_warm_turns(plan.runs, &mut systems, |&mut system| {
        // What NATS has left in the page cache must not be written during FlexLog's turn.
        rustix::fs::syncfs(File::open(folder)?)?;
        let is_ours = system.name() == flexlog.name();
        let turn = async || {
            let (before, mut acks) = (flexlog.moved_records().await?, Vec::new());
            while acks.len() * args.size.max(1) < FILL_BYTES {
                acks.extend(
                    load::open(|since| append(system, since), rate.into(), Duration::from_secs(seconds)).await?,
                );
                let records = flexlog.moved_records().await?.saturating_sub(before);
                if records > 0 || !is_ours {
                    return Ok((acks, records));
                }
            }
            Err(format!("no record moved during {} appends: unset FLEXLOG_AREA_LIMIT and FLEXLOG_SSD", acks.len())
                .into())
        };
        let (acks, records) = plan.runtime.block_on(load::with_all_replicas(system, turn))?;
        if is_ours {
            moved.push(records as f64);
        }
        load::highest(&acks)?;
        let mut latencies = Latencies::new();
        for (_, latency) in acks {
            latencies.add(latency);
        }
        Ok(Quantiles::of(&latencies))
    })?;

    let (rows, moved) = (latency::rows(&systems, &turns), Spread::of(moved));
    let ratio = Spread::of(turns[0].iter().zip(&turns[1]).map(|(ours, theirs)| ours.p99 / theirs.p99));
    let object = json!({
        "folder": folder, "size": args.size, "offered_per_s": rate, "seconds": seconds,
        "systems": rows, "moved_records": moved, "p99_to_nats": ratio,
    });
    args.output.tell(&object, || {
        latency::table(&format!("{rate} appends a second with moves, in {folder}"), &rows);
        columns([[("p99 against NATS", ratio.text(2)), ("records moved in a turn", moved.text(0))]]);
    })
}
