//! Topics as colors. Partition 0 of the topic `t` is the color `t`, and partition `n` is `t/n`.
//!
//! The number of partitions is a label of `t`, so a color without labels is a topic with one. That label is written
//! after the other colors exist, and replaced before they are deleted. So clients see a topic whole or not at all, and
//! an interrupted change can be repeated.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_client::{Client, ColorInfo, ColorSpec, Labels, Log};
use flexlog_protocol::labels::{KAFKA_PARTITIONS as PARTITIONS, MAX_KAFKA_PARTITIONS as MAX_PARTITIONS};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use crate::Node;
use crate::config::TopicConfig;
use crate::error::{Code, Result};
use crate::internal;
use crate::partition::Partition;

/// Replaces that label while the partitions are being deleted.
const DELETING: &str = "kafka.deleting";
/// The label with a random id, by which a creator recognizes its own topic.
const ID: &str = "kafka.id";
/// The label of a further partition, which is not a topic itself.
const PARTITION: &str = "kafka.partition";
/// Kafka's limit. It leaves room for the suffix of a partition.
const MAX_NAME_BYTES: usize = 249;
/// How long a cached configuration is used, and how long an unused topic stays cached.
const REFRESH_AFTER: Duration = Duration::from_secs(30);
const EVICT_AFTER: Duration = Duration::from_secs(3600);
/// The most colors that one request changes at once. The metadata takes changes one by one, so more would only wait.
const CHANGES_AT_ONCE: usize = 4;
/// How often the change of one color is tried while the log is unavailable.
const ATTEMPTS: usize = 3;
/// How long a list of all topics waits for the metadata. Another node is asked in this time too.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

fn color_of(topic: &str, index: u32) -> String {
    if index == 0 { topic.to_owned() } else { format!("{topic}/{index}") }
}

fn count_in(labels: &Labels, label: &str) -> u32 {
    labels.get(label).and_then(|count| count.parse().ok()).unwrap_or(1).clamp(1, MAX_PARTITIONS)
}

/// Fails for a color that is not the first of a topic. A partition that is restored under another name is one.
fn check_first(name: &str, labels: &Labels) -> Result<()> {
    let is_partition =
        name.rsplit_once('/').is_some_and(|(_, index)| labels.get(PARTITION).is_some_and(|it| it == index));
    if is_partition || internal::is_internal(labels) {
        return Err(
            Code::INVALID_TOPIC.because(format_args!("the color '{name}' is part of another topic, or internal"))
        );
    }
    Ok(())
}

/// The number of partitions of the topic whose first color has this name and these labels.
fn partitions_of(name: &str, labels: &Labels) -> Result<u32> {
    check_first(name, labels)?;
    if labels.contains_key(DELETING) {
        return Err(Code::UNKNOWN_TOPIC_OR_PARTITION.because(format_args!("the topic '{name}' is being deleted")));
    }
    Ok(count_in(labels, PARTITIONS))
}

/// Changes the partitions with these indexes. `change` must be safe to repeat.
async fn change_each(indexes: Range<u32>, change: impl AsyncFn(u32) -> Result<()>) -> Result<()> {
    let with_retries = async |index| {
        for _ in 1..ATTEMPTS {
            match change(index).await {
                Err(error) if error.is_unavailable() => {}
                outcome => return outcome,
            }
        }
        change(index).await
    };
    stream::iter(indexes).map(with_retries).buffer_unordered(CHANGES_AT_ONCE).try_collect().await
}

/// Checks the name of a new topic. Existing colors may have any name.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte);
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_legal) || matches!(name, "." | "..") {
        let why = format_args!("'{name}' cannot name a topic: use 1 to {MAX_NAME_BYTES} letters, digits and ._-/");
        return Err(Code::INVALID_TOPIC.because(why));
    }
    if [internal::BROKERS, internal::GROUPS, internal::UNSAVED_OFFSETS].contains(&name) {
        return Err(Code::INVALID_TOPIC.because(format_args!("the name '{name}' is reserved: choose another")));
    }
    Ok(())
}

pub(crate) fn check_count(count: i32) -> Result<u32> {
    u32::try_from(count).ok().filter(|count| (1..=MAX_PARTITIONS).contains(count)).ok_or_else(|| {
        Code::INVALID_PARTITIONS
            .because(format_args!("a topic cannot have {count} partitions: give 1 to {MAX_PARTITIONS}"))
    })
}

pub(crate) struct Topic {
    pub name: String,
    root: Log,
    count: Cell<u32>,
    config: RefCell<TopicConfig>,
    max_batch_bytes: Cell<u64>,
    refreshed: Cell<Instant>,
    open: RefCell<HashMap<u32, Rc<Partition>>>,
}

impl Topic {
    pub fn partitions(&self) -> u32 {
        self.count.get()
    }

    pub fn config(&self) -> TopicConfig {
        self.config.borrow().clone()
    }

    pub fn max_batch_bytes(&self) -> u64 {
        self.max_batch_bytes.get()
    }

    fn has_deleted(&self, index: u32) -> bool {
        self.open.borrow().get(&index).is_some_and(|partition| partition.is_deleted())
    }
}

/// The topics that this gateway has used lately.
pub(crate) struct Topics {
    /// The gateway's own client.
    client: Client,
    cached: RefCell<HashMap<String, Rc<Topic>>>,
    last_serial: Cell<u64>,
}

impl Topics {
    pub fn new(client: Client) -> Self {
        Self { client, cached: RefCell::default(), last_serial: Cell::default() }
    }

    /// All topics with their numbers of partitions.
    pub async fn list(&self) -> Result<Vec<(String, u32)>> {
        let (colors, labels, none) = (self.client.colors().await?, self.client.labels().await?, Labels::new());
        let topic = |info: ColorInfo| {
            let count = partitions_of(&info.name, labels.get(&info.color).unwrap_or(&none)).ok()?;
            Some((info.name, count))
        };
        Ok(colors.into_iter().filter_map(topic).collect())
    }

    /// Like [`Topics::list`], but falls back on the node's copy: some clients cannot start without the list.
    pub async fn list_or_last_known(&self, node: &dyn Node) -> Result<Vec<(String, u32)>> {
        let mut listing = pin!(self.list());
        if let Ok(listed) = timeout(LIST_TIMEOUT, &mut listing).await {
            return listed;
        }
        let Some(colors) = node.last_known_colors() else { return listing.await };
        let topic = |(name, labels): (String, Labels)| partitions_of(&name, &labels).ok().map(|count| (name, count));
        Ok(colors.into_iter().filter_map(topic).collect())
    }

    /// Reads a topic from the metadata. While that is unavailable, the cached one will do.
    pub async fn load(&self, name: &str) -> Result<Rc<Topic>> {
        let outcome = self.read(name).await;
        let mut cached = self.cached.borrow_mut();
        match (outcome, cached.get(name)) {
            (Err(error), Some(topic)) if error.is_unavailable() => {
                topic.refreshed.set(Instant::now());
                Ok(Rc::clone(topic))
            }
            (Err(error), _) => {
                cached.remove(name);
                Err(error)
            }
            (Ok(read), Some(topic)) if topic.root.color() == read.root.color() => {
                topic.count.set(read.partitions());
                topic.max_batch_bytes.set(read.max_batch_bytes());
                topic.config.swap(&read.config);
                topic.refreshed.set(Instant::now());
                topic.open.borrow_mut().retain(|_, partition| !partition.is_deleted());
                Ok(Rc::clone(topic))
            }
            (Ok(read), _) => {
                let topic = Rc::new(read);
                cached.insert(name.to_owned(), Rc::clone(&topic));
                Ok(topic)
            }
        }
    }

    async fn read(&self, name: &str) -> Result<Topic> {
        let info = self.client.color_info(name).await?;
        let root = self.client.log(&info)?;
        let labels = root.labels().await?;
        let config = TopicConfig::of(&labels, info.retention);
        Ok(Topic {
            name: name.to_owned(),
            root,
            count: partitions_of(name, &labels)?.into(),
            max_batch_bytes: config.max_batch_bytes().into(),
            config: config.into(),
            refreshed: Instant::now().into(),
            open: RefCell::default(),
        })
    }

    /// The topic that has this partition, from the cache if possible.
    pub async fn with_partition(&self, name: &str, index: i32) -> Result<Rc<Topic>> {
        let has_index = |topic: &Rc<Topic>| (index as u32) < topic.partitions();
        let is_valid =
            |topic: &Rc<Topic>| !topic.has_deleted(index as u32) && topic.refreshed.get().elapsed() < REFRESH_AFTER;
        let cached = self.cached.borrow().get(name).cloned();
        let topic = match cached.filter(has_index).filter(is_valid) {
            Some(topic) => topic,
            None => self.load(name).await?,
        };
        Some(topic).filter(has_index).ok_or_else(|| {
            Code::UNKNOWN_TOPIC_OR_PARTITION.because(format_args!("the topic '{name}' has no partition {index}"))
        })
    }

    pub async fn partition(&self, name: &str, index: i32) -> Result<Rc<Partition>> {
        self.open(&*self.with_partition(name, index).await?, index as u32).await
    }

    pub async fn open(&self, topic: &Topic, index: u32) -> Result<Rc<Partition>> {
        if let Some(partition) = topic.open.borrow().get(&index) {
            return Ok(Rc::clone(partition));
        }
        let log = match index {
            0 => topic.root.clone(),
            _ => self.client.existing_color(&color_of(&topic.name, index)).await?,
        };
        let new = || {
            self.last_serial.set(self.last_serial.get() + 1);
            Partition::new(self.last_serial.get(), log, self.client.clone())
        };
        Ok(Rc::clone(topic.open.borrow_mut().entry(index).or_insert_with(new)))
    }

    pub fn evict_unused(&self) {
        self.cached.borrow_mut().retain(|_, topic| {
            let is_read = topic.open.borrow().values().any(|partition| Rc::strong_count(partition) > 1);
            is_read || topic.refreshed.get().elapsed() < EVICT_AFTER
        });
    }

    /// Creates a topic through a caller's client. Returns whether it is new.
    pub async fn create(&self, caller: &Client, name: &str, count: u32, config: &TopicConfig) -> Result<bool> {
        match self.client.color_info(name).await {
            Err(error) if error.is_no_such_color() => {}
            found => return Ok(found.map(|_| false)?),
        }
        self.create_partitions(caller, name, 1..count, config).await?;
        let id = uuid::Uuid::new_v4().simple().to_string();
        let mut spec = ColorSpec::new(name).label(PARTITIONS, count.to_string()).label(ID, &id);
        config.save_in(&mut spec.labels);
        let log = caller.log(&caller.ensure_color(spec).await?)?;
        let is_new = log.labels().await?.get(ID) == Some(&id);
        if is_new {
            // The role `append` may create a color, but not set its retention.
            self.client.set_retention(name, config.retention()).await?;
        }
        Ok(is_new)
    }

    async fn create_partitions(
        &self,
        caller: &Client,
        topic: &str,
        indexes: Range<u32>,
        config: &TopicConfig,
    ) -> Result<()> {
        let create = async |index: u32| {
            let name = color_of(topic, index);
            let info = caller.ensure_color(ColorSpec::new(&name).label(PARTITION, index.to_string())).await?;
            if !caller.log(&info)?.labels().await?.contains_key(PARTITION) {
                let why =
                    format_args!("partition {index} needs the name of the color '{name}': choose another topic name");
                return Err(Code::POLICY_VIOLATION.because(why));
            }
            // It may be left from an interrupted creation, or belong to a concurrent creator's topic.
            let differs = config.retention().apply(info.retention) != info.retention;
            if differs && self.read(topic).await.ok().is_none_or(|it| it.partitions() <= index) {
                self.client.set_retention(&name, config.retention()).await?;
            }
            Ok(())
        };
        change_each(indexes, create).await
    }

    /// Raises the number of partitions.
    pub async fn grow(&self, caller: &Client, topic: &Topic, count: u32) -> Result<()> {
        self.create_partitions(caller, &topic.name, topic.partitions()..count, &topic.config()).await?;
        let raise = |labels: &mut Labels| {
            labels.insert(PARTITIONS.to_owned(), count_in(labels, PARTITIONS).max(count).to_string());
        };
        caller.existing_color(&topic.name).await?.update_labels(raise).await?;
        self.load(&topic.name).await.map(drop)
    }

    pub async fn configure(&self, caller: &Client, topic: &Topic, config: &TopicConfig) -> Result<()> {
        caller.existing_color(&topic.name).await?.update_labels(|labels| config.save_in(labels)).await?;
        let retain = async |index| {
            Ok(caller.set_retention(&color_of(&topic.name, index), config.retention()).await.map(drop)?)
        };
        change_each(0..topic.partitions(), retain).await?;
        self.load(&topic.name).await.map(drop)
    }

    /// Deletes a topic, or the rest of one whose deletion was interrupted.
    pub async fn delete(&self, caller: &Client, name: &str) -> Result<()> {
        let root = caller.existing_color(name).await?;
        check_first(name, &root.labels().await?)?;
        let hide = |labels: &mut Labels| {
            let count = count_in(labels, PARTITIONS).max(count_in(labels, DELETING));
            if count > 1 {
                labels.remove(PARTITIONS);
                labels.insert(DELETING.to_owned(), count.to_string());
            }
        };
        let count = count_in(&root.update_labels(hide).await?, DELETING);
        self.cached.borrow_mut().remove(name);
        let delete = async |index| Ok(caller.delete_color(&color_of(name, index)).await.map(drop)?);
        change_each(1..count, delete).await?;
        change_each(0..1, delete).await?;
        self.cached.borrow_mut().remove(name);
        Ok(())
    }
}
