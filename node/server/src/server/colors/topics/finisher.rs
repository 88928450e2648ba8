//! Brings a topic's further colors in line with its first. Several servers may do so at once, and any may stop.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::Color;
use flexlog_protocol::api::{Failure, cursors_of};
use flexlog_protocol::topic::{color_of, is_partition, partitions};
use flexlog_tree_config::operations::Placement;
use flexlog_tree_config::operations::topics::{BATCH, First, Unchanged, Unfinished, as_partition};
use flexlog_tree_config::{ColorName, ColorRecord, Revision};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::names::Names;
use crate::logging;
use crate::server::clients::fence::Fence;
use crate::server::colors::catalog::{Catalog, color_name};
use crate::server::colors::creation::Creator;
use crate::server::colors::deletion::Deleter;
use crate::server::colors::operations::failure;
use crate::server::colors::settings::SettingsKeeper;

/// The most topics that are finished at once.
const LANES: usize = 32;

/// The composed names of a topic's colors with these indexes.
pub(super) fn names_of(topic: &str, indexes: Range<u32>) -> Result<Vec<ColorName>, Failure> {
    indexes.map(|index| Ok(color_name(&color_of(topic, index))?.composed())).collect()
}

pub(super) struct Finisher {
    /// Keeps this server's requests about one topic from conflicting with each other.
    lanes: [Arc<Mutex<()>>; LANES],
    names: Names,
    catalog: Rc<Catalog>,
    creator: Rc<Creator>,
    deleter: Rc<Deleter>,
    settings: Rc<SettingsKeeper>,
}

impl Finisher {
    pub(super) fn new(
        catalog: &Rc<Catalog>,
        creator: &Rc<Creator>,
        deleter: &Rc<Deleter>,
        settings: &Rc<SettingsKeeper>,
    ) -> Self {
        Self {
            lanes: Default::default(),
            names: Names(Rc::clone(catalog)),
            catalog: Rc::clone(catalog),
            creator: Rc::clone(creator),
            deleter: Rc::clone(deleter),
            settings: Rc::clone(settings),
        }
    }

    fn lane(&self, color: Color) -> Arc<Mutex<()>> {
        Arc::clone(&self.lanes[color.serial() as usize % LANES])
    }

    /// Finishes the changes of the topic with this first color.
    pub(super) async fn finish(&self, color: Color) -> Result<(), Failure> {
        let _turn = self.lane(color).lock_owned().await;
        self.finish_in_turn(color).await
    }

    /// Finishes a change that a reader has met, and waits for that for at most `wait`.
    pub(super) async fn help(self: &Rc<Self>, first: &ColorRecord, wait: Duration) {
        if first.unfinished().is_none() {
            return;
        }
        let (finisher, color, name) = (Rc::clone(self), first.color, first.name.clone());
        let finishing = async {
            let turn = self.lane(color).lock_owned().await;
            // In a task of its own, because a commit must be applied here even if the reader has left.
            let task = spawn_local(async move {
                if let Err(why) = finisher.finish_in_turn(color).await {
                    logging::warn!(%name, %why, "cannot finish the change of a Kafka topic; retrying at its next use");
                }
                drop(turn);
            });
            let _ = task.await;
        };
        let _ = timeout(wait, finishing).await;
    }

    /// Each round ends early at a conflict.
    async fn finish_in_turn(&self, color: Color) -> Result<(), Failure> {
        while let Some(first) = First::read(self.catalog.metadata(), color).await.map_err(failure)? {
            let Some(unfinished) = first.record.unfinished() else { break };
            let names = names_of(first.record.name.as_str(), 1..partitions(&first.record.labels()))?;
            match unfinished {
                Unfinished::Change { new_from, unchanged } => self.change(&first, names, new_from, unchanged).await?,
                Unfinished::Deletion => self.delete(&first, &names).await?,
            }
        }
        Ok(())
    }

    async fn change(
        &self,
        first: &First,
        names: Vec<ColorName>,
        new_from: u32,
        unchanged: Unchanged,
    ) -> Result<(), Failure> {
        let store = self.catalog.metadata();
        let (version, _) = self.catalog.versioned_cluster().await.map_err(failure)?;
        self.names.wait_for(version.max(first.version)).await?;

        let topic = first.record.definition();
        let mut outdated = Vec::new();
        let mut missing = BTreeMap::<_, Vec<(u32, ColorName)>>::new();
        for (index, name) in (1_u32..).zip(names) {
            // A new name was free when the change was decided, so it is the topic's whoever has created it since.
            let is_new = index >= new_from;
            if let Some(record) = self.names.get(&name).await? {
                let belongs = is_new || is_partition(name.as_str(), &record.labels());
                if belongs && as_partition(record.clone(), &topic, unchanged, index) != record {
                    outdated.push((index, record.color));
                }
            } else if is_new {
                let Placement { owner, shards } = self.creator.place(&name, &Default::default()).await?;
                missing.entry((owner, shards)).or_default().push((index, name));
            }
        }

        // Settings come first, so that a shard that is down delays only new partitions.
        for batch in outdated.chunks(BATCH) {
            let updated = first.try_update_partitions(store, batch, unchanged).await.map_err(failure)?;
            if updated.is_empty() {
                return Ok(());
            }
            self.settings.on_records(&updated);
        }
        for ((owner, shards), colors) in missing {
            let placement = Placement { owner, shards };
            for batch in colors.chunks(BATCH) {
                let names: Vec<ColorName> = batch.iter().map(|(_, name)| name.clone()).collect();
                let attempt = async |deletions| first.try_create_partitions(store, batch, &placement, deletions).await;
                // The version of the first color fences this.
                let fence = Fence::at(&self.catalog, Revision(u64::MAX));
                let created = self.creator.create(&fence, &names, &placement, failure, attempt).await?;
                if created.is_empty() {
                    return Ok(());
                }
                self.settings.on_records(&created);
            }
        }
        first.try_finish(store).await.map(drop).map_err(failure)
    }

    async fn delete(&self, first: &First, names: &[ColorName]) -> Result<(), Failure> {
        let mut rest = names;
        while !rest.is_empty() {
            let _guard = self.catalog.lock_changes().await;
            let cluster = self.catalog.versioned_cluster().await.map_err(failure)?;
            self.names.wait_for(cluster.0).await?;
            let mut batch = Vec::new();
            while let Some((name, later)) = rest.split_first() {
                let mut colors = self.with_cursors(name).await?;
                // A color that only has a partition's name may be another principal's.
                if colors.first().is_some_and(|record| !is_partition(name.as_str(), &record.labels())) {
                    colors.clear();
                }
                if batch.len() + colors.len() > BATCH {
                    break;
                }
                batch.extend(colors);
                rest = later;
            }
            if batch.is_empty() {
                break;
            }
            let tombstones = first.try_delete_colors(self.catalog.metadata(), cluster, batch).await.map_err(failure)?;
            if tombstones.is_empty() {
                return Ok(());
            }
            for tombstone in &tombstones {
                self.deleter.color_deleted(tombstone);
            }
        }
        self.creator.check_gone(names).await?;
        self.deleter.delete_color(first.record.color).await
    }

    /// A color, its cursors, theirs and so on. Each name is longer than the last, so they fit into a batch.
    async fn with_cursors(&self, name: &ColorName) -> Result<Vec<ColorRecord>, Failure> {
        let mut colors = Vec::new();
        let mut next = Some(name.clone());
        while let Some(name) = next.take()
            && let Some(record) = self.names.get(&name).await?
        {
            next = ColorName::new(cursors_of(record.name.as_str())).ok();
            colors.push(record);
        }
        Ok(colors)
    }
}
