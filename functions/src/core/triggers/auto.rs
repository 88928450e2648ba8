//! Mode `auto`: switches a table to the mode that logs its rarer operation.
//!
//! Once a heartbeat the task compares the operations that the current mode has logged with those that the other mode
//! would have logged. [`Judge`] decides from these samples alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::cursor::{Halt, Trigger};
use super::definition::{self, Definition, Setting, prefix};
use super::{MAX_NAME_BYTES, invalid};
use crate::core::calling::CallError;
use crate::core::engine::Engine;
use crate::core::modes::Mode;

/// A switch has to save this share of the operations, so a table is left alone between 40 % and 60 % reads.
const MARGIN: f64 = 0.2;
/// The appends that the other mode must have saved beyond the margin. Random noise at 50 % stays far below it.
const MIN_SAVING: f64 = 100.0;
/// The bounds of [`Judge::patience`], in samples. One burst can fall into two samples.
const MIN_PATIENCE: u32 = 3;
const MAX_PATIENCE: u32 = MIN_PATIENCE << 8;

/// The definition of mode `auto`, which has no options.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Auto {}

#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    switches: u64,
    last_switch: Option<u64>,
}

/// A table's mode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TableInfo {
    /// Its name.
    pub table: String,
    /// Its mode, or the mode that it is switching to.
    pub mode: Mode,
    /// Whether a switch is in progress, during which both reads and writes are logged.
    pub switching: bool,
    /// Whether it switches automatically.
    pub auto: bool,
    /// The reads counted for mode `auto`, at all workers. The count may restart from 0.
    pub reads: u64,
    /// The writes, likewise.
    pub writes: u64,
    /// Its automatic switches since it got mode `auto`.
    pub switches: u64,
    /// When the last of them began, in milliseconds since 1970.
    pub last_switch: Option<u64>,
}

impl Definition for Auto {
    const KIND: &'static str = "auto";
    const PLURAL: &'static str = "tables in mode auto";
    /// Heartbeats carry their counts.
    const MAX: usize = 256;
    type Progress = Progress;

    fn run(trigger: &mut Trigger<Self>) -> BoxFuture<'_, Result<!, Halt>> {
        run(trigger).boxed()
    }
}

/// Decides when to leave the current mode.
///
/// It wants two kinds of evidence: enough saved appends (a cumulative sum, which noise cannot reach), and enough
/// samples (which a single burst cannot supply). It asks for twice the samples after a switch that did not pay off, so
/// a load that alternates faster than switches can follow ends up in one mode.
struct Judge {
    /// By how many samples those in favour of a switch must outnumber those against it.
    patience: u32,
    /// By how many they do, since the evidence was last discarded.
    lead: u32,
    /// The appends that the other mode would have saved in those samples, beyond the margin.
    saving: f64,
    /// The appends that the last switch has saved, beyond the margin. `None` before the first.
    payoff: Option<f64>,
}

impl Judge {
    fn new() -> Self {
        Self { patience: MIN_PATIENCE, lead: 0, saving: 0.0, payoff: None }
    }

    /// Takes a sample of the operations that were logged and those that were not. Returns whether to switch.
    fn observe(&mut self, logged: u64, unlogged: u64) -> bool {
        if logged == 0 && unlogged == 0 {
            return false;
        }
        let difference = logged as f64 - unlogged as f64;
        let margin = MARGIN * (logged as f64 + unlogged as f64);
        let favours_switch = difference > margin;
        self.payoff = self.payoff.map(|payoff| payoff - difference - margin);
        self.saving += difference - margin;
        self.lead = if favours_switch { self.lead.saturating_add(1) } else { self.lead.saturating_sub(1) };
        if self.lead == 0 || self.saving <= 0.0 {
            self.lead = 0;
            self.saving = 0.0;
        }
        if !favours_switch || self.lead < self.patience || self.saving < MIN_SAVING {
            return false;
        }
        let has_paid_off = self.payoff.is_none_or(|payoff| payoff > 0.0);
        let patience = if has_paid_off { self.patience / 2 } else { self.patience * 2 };
        *self = Self { patience: patience.clamp(MIN_PATIENCE, MAX_PATIENCE), payoff: Some(0.0), ..Self::new() };
        true
    }
}

async fn run(trigger: &mut Trigger<Auto>) -> Result<!, Halt> {
    let engine = Arc::clone(&trigger.triggers.engine);
    let table = trigger.name().to_owned();
    let mut judge = Judge::new();
    loop {
        let (reads_before, writes_before) = engine.table_usage(&table);
        engine.host.sleep(engine.timing.heartbeat).await;
        let (reads, writes) = engine.table_usage(&table);
        let current = engine.with_index(|index| index.modes().1.of(&table));
        // The totals restart when the index is rebuilt.
        let sample = reads.checked_sub(reads_before).zip(writes.checked_sub(writes_before));
        let Some((reads, writes)) = sample.filter(|_| !current.is_switching) else { continue };
        let (is_due, other) = match current.mode {
            Mode::LogWrites => (judge.observe(writes, reads), Mode::LogReads),
            Mode::LogReads => (judge.observe(reads, writes), Mode::LogWrites),
        };
        if is_due {
            let progress = Progress { switches: trigger.progress().switches + 1, last_switch: Some(engine.host.now()) };
            trigger.commit(progress, Vec::new()).await?;
            tracing::info!(table, mode = ?other, reads, writes, "a table switches its mode automatically");
            engine.switch_while(&table, other, || engine.is_auto(&table)).await?;
        }
    }
}

impl Engine {
    fn is_auto(&self, table: &str) -> bool {
        let setting = prefix::<Auto>() + table;
        self.settings(&setting).iter().any(|(name, _)| *name == setting)
    }

    /// Gives a table mode `auto`.
    pub async fn switch_automatically(&self, table: &str) -> Result<(), CallError> {
        if table.is_empty() || table.len() > MAX_NAME_BYTES || table.starts_with("flexlog.") {
            return Err(invalid(format!(
                "invalid table name '{table:.40}': use 1 to {MAX_NAME_BYTES} bytes, not beginning with 'flexlog.'"
            )));
        }
        let update =
            |current: Option<_>| Ok(current.unwrap_or_else(|| Setting::new(self, Auto {}, Progress::default())));
        definition::define(self, table, update).await
    }

    /// Ends mode `auto` for a table, if it has that. No worker begins an automatic switch afterwards.
    pub(in crate::core) async fn end_auto(&self, table: &str) -> Result<(), CallError> {
        self.catch_up().await?;
        if self.is_auto(table) {
            definition::remove::<Auto>(self, table).await?;
            self.fence_switches().await?;
        }
        Ok(())
    }

    /// The tables that have mode `auto` or were ever switched. All others log their writes.
    pub async fn tables(&self) -> Result<Vec<TableInfo>, CallError> {
        self.catch_up().await?;
        let automatic = definition::list::<Auto>(self, None).await?;
        let (_, modes) = self.with_index(|index| index.modes());
        let mut tables: BTreeMap<_, _> = modes.0.keys().map(|table| (table.clone(), None)).collect();
        tables.extend(automatic.into_iter().map(|listed| (listed.name, Some(listed.cursor.progress))));
        let info = |(table, auto): (String, Option<Progress>)| {
            let current = modes.of(&table);
            let (reads, writes) = if auto.is_some() { self.table_usage(&table) } else { (0, 0) };
            let Progress { switches, last_switch } = auto.unwrap_or_default();
            let switching = current.is_switching;
            TableInfo {
                table,
                mode: current.mode,
                switching,
                auto: auto.is_some(),
                reads,
                writes,
                switches,
                last_switch,
            }
        };
        Ok(tables.into_iter().map(info).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::sim::World;

    /// The positions of the samples, each of reads and writes, after which a table switches.
    fn switches(samples: impl Iterator<Item = (u64, u64)>) -> Vec<usize> {
        let mut judge = Judge::new();
        let mut switches = Vec::new();
        for (at, (reads, writes)) in samples.enumerate() {
            let (logged, unlogged) = if switches.len() % 2 == 0 { (writes, reads) } else { (reads, writes) };
            switches.extend(judge.observe(logged, unlogged).then_some(at));
        }
        switches
    }

    /// Many samples, each of `calls` calls that either read or write `clump` times.
    fn random(percent_reads: u64, calls: u64, clump: u64) -> impl Iterator<Item = (u64, u64)> {
        let world = World::new(calls);
        (0..100_000 / calls.max(4)).map(move |_| {
            let reading = (0..calls).filter(|_| world.random_below(100) < percent_reads).count() as u64;
            (reading * clump, (calls - reading) * clump)
        })
    }

    #[test]
    fn an_even_load_an_idle_table_and_a_burst_cause_no_switch() {
        for calls in [1, 10, 1000] {
            assert_eq!(switches(random(50, calls, 1)), [0; 0], "{calls} calls a sample");
        }
        assert_eq!(switches(std::iter::repeat_n((0, 0), 1000)), [0; 0]);
        let burst = [(0, 50_000), (0, 50_000)].into_iter().chain(std::iter::repeat_n((9, 1), 1000));
        assert_eq!(switches(burst), [0; 0]);
    }

    #[test]
    fn a_load_that_alternates_too_fast_ends_up_in_one_mode() {
        let alternating = switches((0..100_000).map(|at| if at / 4 % 2 == 0 { (100, 900) } else { (900, 100) }));
        assert_eq!(alternating, [2, 6]);
        let clumped = switches(random(50, 1, 500));
        assert!(clumped.len() <= 30, "{clumped:?}");
    }

    #[test]
    fn phases_are_followed_after_three_samples_and_a_trickle_after_enough_operations() {
        let phases = (0..80).map(|at| if at / 20 % 2 == 0 { (10, 90) } else { (90, 10) });
        assert_eq!(switches(phases), [2, 22, 42, 62]);
        let trickle = switches(random(10, 1, 1));
        assert!(matches!(trickle[..], [100..300]), "{trickle:?}");
    }
}
