//! Sustained appends on a disk, with each system's own batching.
//!
//! All systems get the same log lines, with as many in flight, and keep them all. A turn lasts until its records are
//! acknowledged, FlexLog has moved as many to SSD files, and the page cache is written out. So no system leaves work to
//! the next turn. Each layout has new clusters.

use std::fs::File;
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use clap::ValueEnum;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde_json::json;

use super::lineup::{Kind, Lineup};
use super::load::with_all_replicas;
use super::network::Network;
use super::systems::{BatchWriter, System};
use super::{ConsensusArgs, Plan, times_flexlog};
use crate::Outcome;
use crate::lines::Lines;
use crate::measure::{Spread, columns, in_warm_turns};

/// The most operations that a transaction of etcd has by default.
const BATCH_RECORDS: usize = 128;
const BATCHES_IN_FLIGHT: usize = 16;

/// How records are spread. Consecutive records go to different tags or logs.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Layout {
    OneLog,
    /// FlexLog's tags, NATS's subjects of one stream, and etcd's key prefixes.
    Tags,
    /// FlexLog's colors, NATS's streams, and etcd's key prefixes.
    Logs,
}

impl Layout {
    /// The number of tags or logs.
    pub(super) fn keys(self) -> usize {
        match self {
            Self::OneLog => 1,
            Self::Tags => 1000,
            Self::Logs => 200,
        }
    }

    fn text(self) -> String {
        match self {
            Self::OneLog => "one log".to_owned(),
            Self::Tags => format!("{} tags", self.keys()),
            Self::Logs => format!("{} logs", self.keys()),
        }
    }
}

/// A record, and the index of its tag or log.
pub(super) struct Keyed {
    pub(super) key: usize,
    pub(super) payload: Bytes,
}

#[derive(Serialize)]
struct Row {
    layout: Layout,
    name: &'static str,
    records_per_s: Spread,
    flexlog_is_times_faster: Option<Spread>,
}

/// A system with its writer, and the number of records that it has acknowledged.
struct Target<'a> {
    system: &'a dyn System,
    writer: Box<dyn BatchWriter + 'a>,
    sent: usize,
}

struct Workload<'a> {
    layout: Layout,
    lines: &'a Lines,
    folder: &'a str,
    turn_records: usize,
}

pub(super) fn run(args: &ConsensusArgs, megabytes: usize) -> Outcome<()> {
    let folder = args.disk().ok_or("--sustained measures on a disk: give --disk DIR, without --no-disk")?;
    let lineup = Lineup::find(if args.systems.is_empty() { &Kind::PLAIN } else { &args.systems });
    let lines = Lines::synthetic(Some(args.size))?;
    let turn_records = (megabytes * 1_000_000).div_ceil(args.size.max(1));
    let mut rows = Vec::new();
    for &layout in Layout::value_variants() {
        rows.extend(Workload { layout, lines: &lines, folder, turn_records }.measure(&Plan::new(args)?, &lineup)?);
    }
    let object = json!({
        "folder": folder, "size": args.size, "megabytes": megabytes, "batch_records": BATCH_RECORDS,
        "batches_in_flight": BATCHES_IN_FLIGHT, "sustained": rows,
    });
    args.output.tell(&object, || {
        columns(rows.iter().map(|row| {
            [
                ("sustained appends to", row.layout.text()),
                ("in", row.name.to_owned()),
                ("records/s", row.records_per_s.text(0)),
                ("FlexLog is times faster", row.flexlog_is_times_faster.map_or_else(String::new, |it| it.text(2))),
            ]
        }));
    })
}

impl Workload<'_> {
    fn measure(&self, plan: &Plan, lineup: &Lineup) -> Outcome<Vec<Row>> {
        let started = plan.runtime.block_on(lineup.start(&Kind::PLAIN, self.folder, &Network::Direct))?;
        let systems: Vec<&dyn System> = started.iter().map(Box::as_ref).collect();
        let mut targets = Vec::new();
        for &system in &systems {
            targets.push(plan.runtime.block_on(self.warm_up(system, plan.is_quick))?);
        }
        let rates = in_warm_turns(plan.runs, &mut targets, |target| {
            plan.runtime.block_on(with_all_replicas(target.system, async || self.turn(target, self.turn_records).await))
        })?;
        for Target { system, writer, sent } in &targets {
            let stored = plan.runtime.block_on(writer.count())?;
            if stored != *sent as u64 {
                return Err(format!("{} acknowledged {sent} records, and has {stored}", system.name()).into());
            }
        }
        let row = |nth: usize| Row {
            layout: self.layout,
            name: systems[nth].name(),
            records_per_s: Spread::of(rates[nth].iter().copied()),
            flexlog_is_times_faster: times_flexlog(&systems, &rates, nth, |rate| 1.0 / rate),
        };
        Ok((0..systems.len()).map(row).collect())
    }

    /// Writes until the system is in its steady state, or only once for a quick run.
    async fn warm_up<'a>(&self, system: &'a dyn System, is_quick: bool) -> Outcome<Target<'a>> {
        let mut target = Target { system, writer: system.batch_writer(self.layout).await?, sent: 0 };
        loop {
            self.turn(&mut target, self.turn_records.div_ceil(4)).await?;
            if is_quick || target.writer.is_steady().await? {
                return Ok(target);
            }
        }
    }

    /// Returns the rate in records a second.
    async fn turn(&self, target: &mut Target<'_>, records: usize) -> Outcome<f64> {
        let (begin, end) = (Instant::now(), target.sent + records);
        let starts = (target.sent..end).step_by(BATCH_RECORDS);
        let appends = starts.map(|start| target.writer.append(self.batch(start..end.min(start + BATCH_RECORDS))));
        stream::iter(appends).buffer_unordered(BATCHES_IN_FLIGHT).try_collect::<()>().await?;
        target.sent = end;
        target.writer.finish_background_work().await?;
        rustix::fs::syncfs(File::open(self.folder)?)?;
        Ok(records as f64 / begin.elapsed().as_secs_f64())
    }

    fn batch(&self, records: Range<usize>) -> Vec<Keyed> {
        let keyed = |nth| Keyed { key: nth % self.layout.keys(), payload: self.lines.get(nth).payload().clone() };
        records.map(keyed).collect()
    }
}
