//! Deletion of colors: writing the tombstone to the metadata, and a server's reaction to one.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use flexlog_engine::jobs::reaper;
use flexlog_protocol::Color;
use flexlog_protocol::api::Failure;
use flexlog_tree_config::operations::DeletedColors;
use flexlog_tree_config::operations::topics::BATCH;
use flexlog_tree_config::{ColorRecord, CommitError, Key, Revision};

use super::batcher::Batcher;
use super::catalog::{Catalog, NotServed, metadata_failure};
use super::predecessor::check_shards_refuse;
use crate::server::driver::Driver;
use crate::server::mode::Mode;

/// A color's tombstones, and the revision of their batch.
type Deleted = (Vec<ColorRecord>, Revision);

/// The colors that wait for their deletion. Clients ask each color's shard, so all servers of a process share one queue.
pub(crate) struct DeletionQueue(Batcher<Color, Option<Deleted>, Failure>);

impl Default for DeletionQueue {
    fn default() -> Self {
        Self(Batcher::pausing(BATCH))
    }
}

/// Applies tombstones to the catalog, the engine and the jobs together.
pub(crate) struct Deleter {
    queue: Arc<DeletionQueue>,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl Deleter {
    pub(crate) fn new(queue: &Arc<DeletionQueue>, driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self { queue: Arc::clone(queue), driver: Rc::clone(driver), catalog: Rc::clone(catalog), mode: Rc::clone(mode) }
    }

    /// Deletes a color and its cursors. If the outcome is in doubt, they are served until it is known. Fails with a
    /// retryable error while a shard may still serve the color.
    pub(crate) async fn delete_color(&self, color: Color) -> Result<(), Failure> {
        let (tombstones, revision) = loop {
            let outcome = self.queue.0.submit(color, async |colors| self.delete_all(colors).await).await?;
            if let Some(deleted) = outcome.flatten() {
                break deleted;
            }
        };
        // Another server may have run the batch, or found the tombstones in a later revision.
        tombstones.iter().for_each(|tombstone| self.color_deleted(tombstone));
        self.catalog.wait_for(&self.mode, revision).await?;
        let tombstone = tombstones.into_iter().next().ok_or_else(|| NotServed::NoSuchColor.failure(color))?;
        check_shards_refuse(&self.catalog, &self.mode, &[tombstone]).await
    }

    /// One attempt to delete colors in one transaction. Returns the tombstones of each, or none after a conflict.
    async fn delete_all(&self, colors: Vec<Color>) -> Result<Vec<Option<Deleted>>, Failure> {
        let _guard = self.catalog.lock_changes().await;
        let (version, cluster) = self.catalog.current_cluster(&self.mode, metadata_failure).await?;
        // The local copy may lack a change of a color's settings, which leaves the cluster's record alone.
        for source in [self.catalog.local(), self.catalog.metadata()] {
            let mut batch = DeletedColors::after(version, cluster.clone());
            let mut outcomes = Vec::new();
            for color in &colors {
                outcomes.push(batch.add(source, *color).await.map_err(metadata_failure)?);
            }
            let revision = match batch.commit(self.catalog.metadata()).await {
                Err(CommitError::Conflict { key: Key::Cluster }) => break,
                Err(CommitError::Conflict { .. }) => continue,
                committed => committed.map_err(|error| metadata_failure(error.into()))?,
            };
            outcomes.iter().flatten().flatten().for_each(|tombstone| self.color_deleted(tombstone));
            return Ok(outcomes.into_iter().map(|tombstones| Some((tombstones?, revision))).collect());
        }
        Ok(Vec::new())
    }

    /// Refuses a color from now on, and schedules the reclamation of its space. Returns whether the deletion is new to
    /// this server's replicas.
    pub(crate) fn note_deleted(&self, tombstone: &ColorRecord) -> bool {
        let is_new = self.catalog.mark_deleted(tombstone) && self.driver.engine().has_members();
        if is_new {
            self.driver.jobs().settings.borrow_mut().on_deleted(tombstone.color);
            self.driver.jobs().wake(reaper::NAME);
        }
        is_new
    }

    /// Like [`Deleter::note_deleted`], for a running server: also ends the color's readers.
    pub(crate) fn color_deleted(&self, tombstone: &ColorRecord) {
        if self.note_deleted(tombstone) {
            self.driver.step(|engine| engine.color_deleted(tombstone.color));
        }
    }

    /// Handles the removal of a tombstone.
    pub(crate) fn color_forgotten(&self, color: Color) {
        self.catalog.forget(color);
        self.driver.jobs().settings.borrow_mut().on_forgotten(color);
    }

    /// Replaces all known tombstones, after the metadata watch has missed changes.
    pub(crate) fn replace_tombstones(&self, tombstones: &[ColorRecord]) {
        let mut removed: BTreeSet<Color> = self.catalog.tombstones().colors().collect();
        for tombstone in tombstones {
            removed.remove(&tombstone.color);
            self.color_deleted(tombstone);
        }
        removed.into_iter().for_each(|color| self.color_forgotten(color));
        // A color may have been both deleted and forgotten meanwhile.
        self.catalog.evict_served(|_| true);
    }
}
