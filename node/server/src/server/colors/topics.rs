//! Executes the Kafka gateway's operations on topics. The gateway has checked its caller's rights.

mod finisher;
mod names;

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::slice;
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::compaction::POLICY_LABEL;
use flexlog_protocol::topic::{Definition, Description, TopicPage, TopicRecord, is_partition, partitions};
use flexlog_protocol::{Color, Labels, labels};
use flexlog_tree_config::operations::topics::{self, First, Unfinished};
use flexlog_tree_config::{ColorName, ColorRecord, Revision, access, operations};
use tokio::time::sleep;

use self::finisher::{Finisher, names_of};
use self::names::Names;
use super::catalog::Catalog;
use super::creation::Creator;
use super::deletion::Deleter;
use super::finder::Query;
use super::labels::check_change;
use super::operations::failure;
use super::settings::SettingsKeeper;
use crate::server::clients::fence::Fence;

/// How long a lookup waits for an unfinished change. After that, the partitions that exist are served.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay of a list from the node's own copy. This node may be cut off, and the client asks another in this time.
const STALE_LIST_DELAY: Duration = Duration::from_millis(1500);

fn topic_of(first: &ColorRecord) -> TopicRecord {
    TopicRecord { name: first.name.to_string(), color: first.color, definition: first.definition() }
}

pub(crate) struct Topics {
    finisher: Rc<Finisher>,
    names: Names,
    catalog: Rc<Catalog>,
    creator: Rc<Creator>,
    deleter: Rc<Deleter>,
    settings: Rc<SettingsKeeper>,
}

impl Topics {
    pub(crate) fn new(
        catalog: &Rc<Catalog>,
        creator: &Rc<Creator>,
        deleter: &Rc<Deleter>,
        settings: &Rc<SettingsKeeper>,
    ) -> Self {
        Self {
            finisher: Rc::new(Finisher::new(catalog, creator, deleter, settings)),
            names: Names(Rc::clone(catalog)),
            catalog: Rc::clone(catalog),
            creator: Rc::clone(creator),
            deleter: Rc::clone(deleter),
            settings: Rc::clone(settings),
        }
    }

    /// Passes a change of a color on to the other partitions, if it is the first of a topic.
    pub(crate) async fn finish(&self, color: Color) -> Result<(), Failure> {
        Box::pin(self.finisher.finish(color)).await
    }

    pub(crate) async fn get(&self, name: ColorName) -> Result<Option<TopicRecord>, Failure> {
        if !self.names.catch_up().await.unwrap_or(false) {
            return Ok(self.catalog.find(Query::Name(name)).await?.as_ref().map(topic_of));
        }
        let Some(first) = self.names.get(&name).await? else { return Ok(None) };
        if first.unfinished().is_some() {
            self.finisher.help(&first, FINISH_TIMEOUT).await;
            self.names.catch_up().await?;
        }
        Ok(Some(topic_of(&first)))
    }

    pub(crate) async fn peek(&self, name: ColorName) -> Result<Option<TopicRecord>, Failure> {
        let is_current = self.names.catch_up().await.unwrap_or(false);
        let Some(first) = self.names.get(&name).await? else { return self.get(name).await };
        if is_current {
            self.finisher.help(&first, Duration::ZERO).await;
        }
        Ok(Some(topic_of(&first)))
    }

    pub(crate) async fn list(&self, after: Option<ColorName>) -> Result<TopicPage, Failure> {
        let is_current = self.names.catch_up().await?;
        if !is_current && after.is_none() {
            sleep(STALE_LIST_DELAY).await;
        }
        let colors = self.names.page(after.as_ref(), TopicPage::MAX_COLORS).await?;
        let next = colors.get(TopicPage::MAX_COLORS - 1).map(|last| last.name.to_string());
        let mut topics = Vec::new();
        for record in colors.iter().filter(|it| !it.is_tombstone() && !is_partition(it.name.as_str(), &it.labels())) {
            if is_current {
                self.finisher.help(record, Duration::ZERO).await;
            }
            topics.push(topic_of(record));
        }
        Ok(TopicPage { topics, next })
    }

    pub(crate) async fn describe(&self, topic: &TopicRecord) -> Result<Description, Failure> {
        self.names.catch_up().await?;
        let first = &topic.definition;
        let (mut definition, mut differing) = (first.clone(), Vec::new());
        for (index, name) in (1..).zip(names_of(&topic.name, 1..partitions(&first.labels))?) {
            let Some(own) = self.names.get(&name).await?.map(|record| record.definition()) else { continue };
            let policy = own.labels.get(POLICY_LABEL);
            if (own.retention, policy) != (first.retention, first.labels.get(POLICY_LABEL)) {
                differing.push(index);
            }
            if let Some(policy) = policy {
                definition.labels.entry(POLICY_LABEL.to_owned()).or_insert_with(|| policy.clone());
            }
            let shortest = &mut definition.retention;
            shortest.max_age_secs = shortest.max_age_secs.into_iter().chain(own.retention.max_age_secs).min();
            shortest.max_bytes = shortest.max_bytes.into_iter().chain(own.retention.max_bytes).min();
        }
        Ok(Description { definition, differing })
    }

    /// Checks that these partitions can be created. Returns the version of the cluster's record for which that holds.
    async fn check_new(&self, topic: &str, indexes: Range<u32>) -> Result<Revision, Failure> {
        let names = names_of(topic, indexes)?;
        let (version, cluster) = self.catalog.versioned_cluster().await.map_err(failure)?;
        topics::check_available(&cluster, &names, self.catalog.deleted()).map_err(failure)?;
        self.names.wait_for(version).await?;
        for name in &names {
            let Some(labels) = self.names.get(name).await?.map(|record| record.labels()) else { continue };
            // An older program leaves unused partitions behind if it is interrupted.
            if !is_partition(name.as_str(), &labels) || labels.contains_key(labels::KAFKA_OFFSETS) {
                return Err(Failure::Placement(format!(
                    "a partition needs the name of the color '{name}': delete that, or choose another topic name"
                )));
            }
        }
        self.check_ungranted(topic, &names).await?;
        Ok(version)
    }

    /// A role on a topic reaches its partitions, so none may take a name that is granted by itself.
    async fn check_ungranted(&self, topic: &str, names: &[ColorName]) -> Result<(), Failure> {
        if names.iter().all(|name| name.as_str() == topic) {
            return Ok(());
        }
        let policy = access::policy(self.catalog.metadata()).await.map_err(failure)?;
        let scopes = policy.grants.values().flat_map(|grants| grants.keys());
        let granted: BTreeSet<&str> = scopes.filter(|scope| scope.is_exact()).map(access::Scope::text).collect();
        let topic = access::composed(topic);
        match names.iter().find(|name| name.as_str() != topic && granted.contains(name.as_str())) {
            Some(name) if granted.contains(topic.as_str()) => Err(Failure::Placement(format!(
                "a partition needs the name '{name}', on which a role is granted: revoke that, or choose another topic \
                 name"
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn create(
        &self,
        fence: &Fence,
        name: &ColorName,
        definition: &Definition,
    ) -> Result<TopicRecord, Failure> {
        labels::check(&definition.labels)?;
        check_change(&Labels::new(), &definition.labels)?;
        let store = self.catalog.metadata();
        let placement = self.creator.place(name, &Default::default()).await?;
        loop {
            let attempt = async |deletions| {
                if let Err(why) = self.check_new(name.as_str(), 0..partitions(&definition.labels)).await {
                    return operations::find_color(store, name).await.map(|found| Some(found.ok_or(why)));
                }
                topics::try_create(fence, name, &placement, deletions, definition).await.map(|first| first.map(Ok))
            };
            let first: ColorRecord =
                self.creator.create(fence, slice::from_ref(name), &placement, failure, attempt).await??;
            self.apply(&first).await?;
            if first.unfinished() != Some(Unfinished::Deletion) {
                return Ok(topic_of(&first));
            }
        }
    }

    pub(crate) async fn change(
        &self,
        fence: &Fence,
        expected: &TopicRecord,
        definition: &Definition,
    ) -> Result<bool, Failure> {
        labels::check(&definition.labels)?;
        check_change(&expected.definition.labels, &definition.labels)?;
        let store = self.catalog.metadata();
        let new = partitions(&expected.definition.labels)..partitions(&definition.labels);
        while let Some(first) = First::read(store, expected.color).await.map_err(failure)? {
            let current = first.record.definition();
            if current != expected.definition {
                // An earlier attempt may have succeeded.
                return self.apply(&first.record).await.map(|()| current == *definition);
            }
            let checked = if new.is_empty() { None } else { Some(self.check_new(&expected.name, new.clone()).await?) };
            if let Some(changed) = first.try_change(fence, definition, checked).await.map_err(failure)? {
                return self.apply(&changed).await.map(|()| true);
            }
        }
        Ok(false)
    }

    async fn apply(&self, first: &ColorRecord) -> Result<(), Failure> {
        self.settings.on_records(slice::from_ref(first));
        if first.unfinished().is_some() {
            self.finish(first.color).await?;
        }
        // The gateway finds the replicas of new partitions in the mirror.
        self.names.catch_up().await.map(drop)
    }

    pub(crate) async fn delete(&self, color: Color) -> Result<(), Failure> {
        let store = self.catalog.metadata();
        while let Some(first) = First::read(store, color).await.map_err(failure)? {
            if first.try_delete(store).await.map_err(failure)? {
                self.finish(color).await?;
            }
        }
        // Whoever has written the last tombstone, its shard must confirm it.
        self.deleter.delete_color(color).await
    }
}
