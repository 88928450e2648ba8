//! The mode of each table, and switches between modes.
//!
//! A call has the modes as of its anchor. A switch first logs both reads and writes. It ends once no call has older
//! modes, and the floor has passed all their writes. So no table ever has unlogged reads and unlogged writes at the
//! same time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::SeqNum;
use serde::{Deserialize, Serialize};

use super::calling::CallError;
use super::collect::Collector;
use super::engine::Engine;
use super::outside::{Last, NotAppended};
use super::record::{Entry, Event, Id, tags};

/// Which of a table's operations go through the log. The others cost no append.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// A write is one append, and the log can restore the store. The default.
    #[default]
    LogWrites,
    /// A write goes to the store alone: for tables that are written far more often than read.
    LogReads,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TableMode {
    pub mode: Mode,
    /// Both reads and writes are logged, until the switch to `mode` ends.
    pub is_switching: bool,
    /// Reads ignore records below this number: the store has their values, or newer ones.
    pub from: u64,
}

impl TableMode {
    pub fn logs(self, what: Mode) -> bool {
        self.is_switching || self.mode == what
    }
}

/// The modes of the tables that were ever switched.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Modes(pub BTreeMap<String, TableMode>);

impl Modes {
    pub fn of(&self, table: &str) -> TableMode {
        self.0.get(table).copied().unwrap_or_default()
    }

    pub fn is_switching(&self) -> bool {
        self.0.values().any(|table| table.is_switching)
    }
}

impl Engine {
    /// Ends the table's mode `auto`, and returns once it has this mode. If this worker stops first, another one
    /// finishes the switch.
    pub async fn switch(self: &Arc<Self>, table: &str, mode: Mode) -> Result<(), CallError> {
        self.end_auto(table).await?;
        self.switch_while(table, mode, || true).await
    }

    /// Like [`Engine::switch`], but returns instead of beginning a switch that is no longer wanted. `is_wanted` is
    /// asked after the modes were read, so a change to its answer, followed by [`Engine::fence_switches`], stops the
    /// switch.
    pub(super) async fn switch_while(
        self: &Arc<Self>,
        table: &str,
        mode: Mode,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), CallError> {
        let mut collector = Collector::new(Arc::clone(self));
        let mut pause = Duration::from_millis(2);
        self.catch_up().await?;
        loop {
            self.check_running()?;
            let (number, modes) = self.with_index(|index| index.modes());
            let now = modes.of(table);
            if now.is_switching {
                collector.step().await;
                self.end_switch().await;
            } else if now.mode == mode || !is_wanted() {
                return Ok(());
            } else {
                let mut after = Modes::clone(&modes);
                after.0.insert(table.to_owned(), TableMode { mode, is_switching: true, ..now });
                self.set_modes(number, &modes, after).await?;
            }
            self.host.sleep(pause).await;
            pause = (pause * 9 / 8).min(self.timing.flush);
        }
    }

    /// Appends the current modes again. A switch is conditional on the last such record, so this fails the append of a
    /// paused worker that was about to begin one. If another record comes first, that has the same effect.
    pub(super) async fn fence_switches(&self) -> Result<(), CallError> {
        let (number, modes) = self.with_index(|index| index.modes());
        self.set_modes(number, &modes, Modes::clone(&modes)).await
    }

    /// Ends the switches in progress, if they are ready.
    pub(super) async fn end_switch(&self) {
        let floor = self.tables.floor();
        let Some(((number, modes), quiet)) = self.with_whole_index(|index| (index.modes(), index.quiet_since())) else {
            return;
        };
        if quiet.is_some_and(|quiet| quiet <= floor) {
            let mut after = Modes::clone(&modes);
            for table in after.0.values_mut().filter(|table| table.is_switching) {
                table.is_switching = false;
                table.from = floor.to_raw();
            }
            if let Err(error) = self.set_modes(number, &modes, after).await {
                tracing::warn!(%error, "could not finish a switch of modes");
            }
        }
    }

    /// Does nothing if the modes have changed since the record `last`.
    async fn set_modes(&self, last: Option<SeqNum>, before: &Modes, after: Modes) -> Result<(), CallError> {
        let entry = [Entry { at: self.host.now(), id: Id(0), event: Event::Mode { before: before.clone(), after } }];
        let mut appended = self.append(&entry, Some((tags::modes(), last)), false).await;
        // The runtime never has this tag forgotten, but `flexlog forget` may.
        if appended.is_err() && matches!(self.log.last(&tags::modes(), SeqNum::MAX).await, Last::Trimmed(_)) {
            appended = self.append(&entry, Some((tags::modes(), None)), false).await;
        }
        if let Err(NotAppended::Refused(why)) = appended { Err(CallError::Refused(why)) } else { Ok(()) }
    }
}
