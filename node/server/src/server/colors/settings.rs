//! Keeps the jobs' copy of the colors' settings current, and changes a color's retention.

use std::rc::Rc;

use flexlog_engine::jobs::{ColorSettings, Settings, retention};
use flexlog_protocol::api::{Failure, RetentionChange};
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::labels::KEY_LIFETIME;
use flexlog_protocol::{Color, Labels, ShardId};
use flexlog_tree_config::operations::{self, OperationError};
use flexlog_tree_config::{ColorRecord, Metadata};
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use super::catalog::metadata_failure;
use crate::server::clients::fence::Fence;
use crate::server::driver::Driver;
use crate::server::mode::Mode;

/// The settings of those of a shard's colors that have any; empty without a shard.
pub(crate) async fn settings_of(
    metadata: &dyn Metadata,
    shard: Option<ShardId>,
) -> Result<Vec<(Color, ColorSettings)>, OperationError> {
    let Some(shard) = shard else { return Ok(Vec::new()) };
    let records = operations::with_retention_or_label(metadata, &[KEY_LIFETIME, POLICY_LABEL]).await?;
    let own = records.iter().filter(|record| record.shards.contains(&shard));
    Ok(own.map(|record| (record.color, ColorSettings::of(record))).collect())
}

/// Passes changes of the metadata to the jobs.
pub(crate) struct SettingsKeeper {
    /// Serializes retention changes, so that the last one committed is the one enforced.
    changing: Mutex<()>,
    driver: Rc<Driver>,
    mode: Rc<Mode>,
}

impl SettingsKeeper {
    pub(crate) fn new(driver: &Rc<Driver>, mode: &Rc<Mode>) -> Self {
        Self { changing: Mutex::new(()), driver: Rc::clone(driver), mode: Rc::clone(mode) }
    }

    /// Replaces the settings of all colors.
    pub(crate) fn set_all(&self, settings: Vec<(Color, ColorSettings)>) {
        self.driver.jobs().settings.borrow_mut().set_all(settings);
        self.driver.jobs().wake(retention::NAME);
    }

    /// Changes the settings of one of this server's colors.
    pub(crate) fn change(&self, color: Color, change: impl FnOnce(&ColorSettings) -> ColorSettings) {
        let jobs = self.driver.jobs();
        let settings: &mut Settings = &mut jobs.settings.borrow_mut();
        let new = change(settings.get(color));
        if settings.get(color).bounds != new.bounds {
            jobs.timeline.borrow_mut().uncounted.remove(&color);
        }
        if settings.set(color, new) {
            jobs.wake(retention::NAME);
        }
    }

    /// Adopts the settings in a reply about labels, if this is the only server.
    pub(crate) fn on_labels(&self, colors: &[(Color, Labels)]) {
        if self.mode.is_only_server() {
            for (color, labels) in colors {
                self.change(*color, |old| ColorSettings::new(old.bounds, labels));
            }
        }
    }

    /// Adopts the settings of colors that this server has written, if it is the only one.
    pub(crate) fn on_records(&self, records: &[ColorRecord]) {
        if self.mode.is_only_server() {
            for record in records {
                self.change(record.color, |_| ColorSettings::of(record));
            }
        }
    }

    /// Changes a color's retention in the metadata. If the outcome is in doubt, the old one is enforced until the
    /// change is repeated.
    pub(crate) async fn set_retention(
        self: &Rc<Self>,
        fence: &Fence,
        color: Color,
        change: RetentionChange,
    ) -> Result<ColorRecord, Failure> {
        let keeper = Rc::clone(self);
        let fence = fence.clone();
        // In its own task, because the change must be enforced even if the client disconnects meanwhile.
        let decided = spawn_local(async move {
            let _guard = keeper.changing.lock().await;
            let record = operations::set_retention(&fence, color, change).await?;
            // With several servers, each learns of the change from its metadata watch.
            if keeper.mode.is_only_server() {
                keeper.change(color, |old| ColorSettings { bounds: record.retention, ..old.clone() });
            }
            Ok(record)
        });
        let record = decided.await.map_err(|error| Failure::NotReady(error.to_string()))?.map_err(metadata_failure)?;
        if record.is_tombstone() { Err(Failure::deleted(color)) } else { Ok(record) }
    }
}
