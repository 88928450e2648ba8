//! A process's own copy of the colors in the metadata, which all its threads share.
//!
//! It is read when the process starts, and follows a watch. It may be arbitrarily old, so it shows only that a color
//! once existed, and never that one is missing. `server/finder.rs` decides when it is used. Operations on
//! topics first wait until it is current.

#[cfg(feature = "kafka")]
mod placement;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::Color;
use flexlog_tree_config::metadata::MAX_PAGE;
use flexlog_tree_config::operations::OperationError;
use flexlog_tree_config::{Changes, ColorName, ColorRecord, Event, Key, Kind, Metadata, Revision, Value};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::logging;
use crate::server::revision;

/// The metadata is *late* from a read that takes longer than this until one that does not.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(500);
/// Delay before a watch that ended is restarted.
const RETRY_AFTER: Duration = Duration::from_millis(200);

#[derive(Default)]
struct Colors {
    /// No record is older than this revision. It is 0 until they are loaded.
    revision: Revision,
    /// Boxed, because ascending ids leave the nodes of the map half empty.
    records: BTreeMap<Color, Box<ColorRecord>>,
    names: BTreeMap<ColorName, Color>,
    #[cfg(feature = "kafka")]
    placement: placement::Placement,
}

impl Colors {
    fn set(&mut self, key: Key, value: Option<Value>) {
        #[cfg(feature = "kafka")]
        self.placement.set(&key, value.as_ref());
        match (key, value) {
            (Key::Color(color), Some(Value::Color(record))) => _ = self.records.insert(color, Box::new(record)),
            (Key::Color(color), None) => _ = self.records.remove(&color),
            (Key::ColorName(name), Some(Value::ColorName(color))) => _ = self.names.insert(name, color),
            (Key::ColorName(name), None) => _ = self.names.remove(&name),
            _ => {}
        }
    }

    fn apply(&mut self, changes: &Changes) {
        for change in &changes.changes {
            self.set(change.key.clone(), change.value.clone());
        }
        self.revision = changes.revision;
    }

    fn live(&self, color: Color) -> Option<&ColorRecord> {
        self.records.get(&color).map(|record| &**record).filter(|record| !record.is_tombstone())
    }
}

/// The copy. It stays empty in a single-process cluster, whose metadata is always at hand.
#[derive(Default)]
pub(crate) struct Mirror {
    colors: RwLock<Colors>,
    changed: watch::Sender<()>,
    is_late: watch::Sender<bool>,
}

impl Mirror {
    /// Reads all colors anew. Returns the tombstones among them.
    pub(crate) async fn load(&self, metadata: &dyn Metadata) -> Result<Vec<ColorRecord>, OperationError> {
        let mut colors = Colors { revision: revision(metadata).await?, ..Colors::default() };
        for kind in [Kind::Position, Kind::Shard, Kind::Replica, Kind::Color, Kind::ColorName] {
            let mut after = None;
            loop {
                let page = metadata.list(kind, after.as_ref(), MAX_PAGE).await?;
                let Some((last, _)) = page.entries.last() else { break };
                after = Some(last.clone());
                for (key, found) in page.entries {
                    colors.set(key, Some(found.value));
                }
            }
        }
        let tombstones = colors.records.values().filter(|it| it.is_tombstone()).map(|it| (**it).clone()).collect();
        // The old records are freed after the lock is released.
        std::mem::swap(&mut *self.colors.write(), &mut colors);
        self.changed.send_replace(());
        Ok(tombstones)
    }

    /// Follows the metadata for the lifetime of the process. Other tasks log that it is unreachable.
    pub(crate) async fn follow(self: Arc<Self>, metadata: Arc<dyn Metadata>) {
        tokio::join!(self.keep_current(&*metadata), self.probe_while_late(&*metadata));
    }

    async fn keep_current(&self, metadata: &dyn Metadata) {
        loop {
            let Err(error) = self.watch(metadata).await;
            logging::debug!(%error, "cannot watch the colors; keeping the last known ones and retrying");
            sleep(RETRY_AFTER).await;
        }
    }

    async fn watch(&self, metadata: &dyn Metadata) -> Result<Infallible, OperationError> {
        loop {
            let mut watch = metadata.watch(self.revision()).await?;
            while let Event::Changes(changes) = watch.next().await? {
                self.colors.write().apply(&changes);
                self.changed.send_replace(());
            }
            self.load(metadata).await?;
        }
    }

    /// A quick failure also ends the lateness: clients must see why the metadata is refused.
    async fn probe_while_late(&self, metadata: &dyn Metadata) {
        let mut is_late = self.is_late.subscribe();
        while is_late.wait_for(|is_late| *is_late).await.is_ok() {
            let begun = Instant::now();
            let _ = revision(metadata).await;
            if begun.elapsed() < LATE_AFTER {
                self.is_late.send_replace(false);
            }
        }
    }

    pub(crate) fn is_late(&self) -> bool {
        *self.is_late.borrow()
    }

    pub(crate) fn mark_late(&self) {
        self.is_late.send_replace(true);
    }

    /// Completes when the metadata is not late.
    pub(crate) async fn on_time(&self) {
        // The sender lives in `self`.
        let _ = self.is_late.subscribe().wait_for(|is_late| !is_late).await;
    }

    /// The revision up to which the copy has all changes.
    pub(crate) fn revision(&self) -> Revision {
        self.colors.read().revision
    }

    /// Completes when the copy has all changes up to `revision`.
    pub(crate) async fn wait_for(&self, revision: Revision) {
        let mut changes = self.changed.subscribe();
        while self.revision() < revision {
            // The sender lives in `self`.
            let _ = changes.changed().await;
        }
    }

    /// The color of this id, or its tombstone.
    pub(crate) fn color(&self, color: Color) -> Option<ColorRecord> {
        self.colors.read().records.get(&color).map(|record| (**record).clone())
    }

    /// The color that an id refers to, following moves; a tombstone if that was deleted.
    pub(crate) fn locate(&self, color: Color) -> Option<ColorRecord> {
        let mut record = self.color(color)?;
        while let Some(next) = record.moved_to() {
            record = self.color(next)?;
        }
        Some(record)
    }

    /// The color of this name, in any Unicode normalization form.
    pub(crate) fn named(&self, name: &ColorName) -> Option<ColorRecord> {
        let colors = self.colors.read();
        let color = name.forms().iter().find_map(|form| colors.names.get(form).copied())?;
        colors.live(color).cloned()
    }

    /// Up to `limit` colors after a name, ordered by name.
    pub(crate) fn page(&self, after: Option<&ColorName>, limit: usize) -> Vec<ColorRecord> {
        let colors = self.colors.read();
        let names =
            colors.names.range::<ColorName, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        names.filter_map(|(_, color)| colors.live(*color)).take(limit).cloned().collect()
    }
}
