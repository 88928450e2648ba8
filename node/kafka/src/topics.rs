//! The gateway's cache of topics, and their changes. Each change is one operation, which the log makes atomic.

mod copies;
mod store;
mod topic;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flexlog_admin::control::Control;
use flexlog_client::{Client, Retention};
use flexlog_protocol::labels::KAFKA_PARTITIONS;
pub(crate) use flexlog_protocol::topic::color_of;
use flexlog_protocol::topic::{Definition, Description, ID_LABEL, TopicPage, TopicRecord};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use self::copies::Copies;
use self::store::Store;
pub(crate) use self::topic::{Topic, check_count, check_name};
use crate::Node;
use crate::config::{TopicConfig, check_retention};
use crate::error::{Code, Error, Result};
use crate::partition::Partition;

/// The ages of a cached topic at which its use refreshes it, at which its use waits for that, and at which it goes.
const REFRESH_AFTER: Duration = Duration::from_millis(500);
const EXPIRE_AFTER: Duration = Duration::from_secs(30);
const EVICT_AFTER: Duration = Duration::from_secs(3600);
/// How long the first use of a plain color waits for its id to be stored.
const STORE_ID_TIMEOUT: Duration = Duration::from_millis(500);
/// After a search of all topics has not found an id, no other begins for this long.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_millis(10);

fn unknown(name: &str) -> Error {
    Code::UNKNOWN_TOPIC_OR_PARTITION.because(format_args!("there is no topic '{name}': create it"))
}

fn unknown_id(id: Uuid) -> Error {
    Code::UNKNOWN_TOPIC_ID.because(format_args!("no topic has the id {id}: look its name up again"))
}

/// Counts a change as one request against the caller's limits. The gateway's own client makes the change.
pub(crate) async fn charge(caller: &Client, name: &str) -> Result<()> {
    match caller.color_info(name).await {
        Err(error) if !error.is_no_such_color() => Err(error.into()),
        _ => Ok(()),
    }
}

/// The definition of a new topic, with a random id.
pub(crate) fn define(count: u32, config: &TopicConfig) -> Result<Definition> {
    let mut definition = Definition::default();
    definition.labels.insert(KAFKA_PARTITIONS.to_owned(), count.to_string());
    definition.labels.insert(ID_LABEL.to_owned(), Uuid::new_v4().simple().to_string());
    config.save_in(&mut definition)?;
    Ok(definition)
}

pub(crate) struct Topics {
    pub copies: Copies,
    store: Store,
    cached: RefCell<HashMap<String, Rc<Topic>>>,
    /// The names of the cached topics, and of those that were listed lately.
    names: RefCell<HashMap<Uuid, String>>,
    /// Locked during a search by id.
    failed_search: Mutex<Option<Instant>>,
    last_serial: Cell<u64>,
}

impl Topics {
    pub fn new(client: Client, node: Arc<dyn Node>) -> Rc<Self> {
        let (cached, names, failed_search, last_serial) = Default::default();
        Rc::new(Self {
            copies: Copies::new(client.clone()),
            store: Store::new(client, node),
            cached,
            names,
            failed_search,
            last_serial,
        })
    }

    /// Lists all topics, without caching them.
    pub async fn all(&self) -> Result<Vec<Rc<Topic>>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page: TopicPage = self.store.send("", Control::ListTopics { after }).await?;
            for topic in page.topics.into_iter().flat_map(|record| self.decode(record)) {
                if !topic.is_deleted() {
                    self.names.borrow_mut().insert(topic.id(), topic.name.clone());
                    all.push(Rc::new(topic));
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    fn decode(&self, record: TopicRecord) -> Result<Topic> {
        Topic::new(record, self.store.client.cluster())
    }

    fn cached(&self, name: &str) -> Option<Rc<Topic>> {
        self.cached.borrow().get(name).cloned()
    }

    /// Replaces the cached topic with what the metadata has.
    fn install(&self, name: &str, record: Option<TopicRecord>) -> Result<Rc<Topic>> {
        let before = self.cached.borrow_mut().remove(name);
        let mut topic = self.decode(record.ok_or_else(|| unknown(name))?)?;
        if topic.is_deleted() {
            return Err(unknown(name));
        }
        if let Some(before) = before.filter(|before| before.id() == topic.id()) {
            topic.shared = Rc::clone(&before.shared);
            topic.shared.refreshed.set(Instant::now());
            // A restore keeps the id, but replaces the colors.
            let has_same_color = topic.record.color == before.record.color;
            topic.shared.open.borrow_mut().retain(|_, partition| has_same_color && !partition.is_deleted());
        }
        // The client may use another Unicode form.
        name.clone_into(&mut topic.name);
        let topic = Rc::new(topic);
        self.names.borrow_mut().insert(topic.id(), name.to_owned());
        self.cached.borrow_mut().insert(name.to_owned(), Rc::clone(&topic));
        Ok(topic)
    }

    /// Looks a topic up, without falling back on the cache.
    pub async fn read(&self, name: &str) -> Result<Rc<Topic>> {
        self.install(name, self.store.send(name, Control::GetTopic(name.to_owned())).await?)
    }

    /// Looks a topic up. While the metadata is unavailable, the last known version will do.
    pub async fn load(self: &Rc<Self>, name: &str) -> Result<Rc<Topic>> {
        self.look_up(name, Control::GetTopic(name.to_owned())).await
    }

    /// Like [`Topics::load`], for frequent requests: it does not wait for metadata that is late.
    pub async fn current(self: &Rc<Self>, name: &str) -> Result<Rc<Topic>> {
        self.look_up(name, Control::PeekTopic(name.to_owned())).await
    }

    async fn look_up(self: &Rc<Self>, name: &str, operation: Control) -> Result<Rc<Topic>> {
        let topic = match Box::pin(self.store.send(name, operation)).await {
            Err(error) if error.is_unavailable() => {
                let topic = self.cached(name).ok_or(error)?;
                topic.shared.refreshed.set(Instant::now());
                return Ok(topic);
            }
            record => self.install(name, record?)?,
        };
        if topic.labels_with_id().is_none() || topic.shared.is_storing_id.replace(true) {
            return Ok(topic);
        }
        let (topics, plain) = (Rc::clone(self), Rc::clone(&topic));
        let task = spawn_local(async move { plain.shared.is_storing_id.set(topics.store_id(&plain).await) });
        let _ = timeout(STORE_ID_TIMEOUT, task).await;
        Ok(self.cached(name).unwrap_or(topic))
    }

    /// Stores the id of a plain color. Returns `false` if that is worth trying again.
    async fn store_id(&self, topic: &Topic) -> bool {
        let edit = |current: &Topic, definition: &mut Definition| {
            let Some(labels) = current.labels_with_id() else { return Ok(false) };
            definition.labels = labels;
            Ok(current.id() == topic.id())
        };
        let Err(error) = self.change(&topic.name, edit).await else { return true };
        if !error.is_unknown_topic() {
            tracing::warn!(topic = topic.name, error = error.message, "cannot store the id of a Kafka topic");
        }
        !error.is_unavailable()
    }

    /// The cached topic if it is recent and `is_usable`, or else the current one.
    async fn recent(self: &Rc<Self>, name: &str, is_usable: impl Fn(&Topic) -> bool) -> Result<Rc<Topic>> {
        let Some(topic) = self.cached(name).filter(|topic| is_usable(topic)) else { return self.load(name).await };
        let age = topic.shared.refreshed.get().elapsed();
        if age >= EXPIRE_AFTER {
            return self.current(name).await;
        }
        if age >= REFRESH_AFTER && !topic.shared.is_refreshing.replace(true) {
            let (topics, topic) = (Rc::clone(self), Rc::clone(&topic));
            spawn_local(async move {
                // The next request meets a failure itself.
                let _ = topics.current(&topic.name).await;
                topic.shared.is_refreshing.set(false);
            });
        }
        Ok(topic)
    }

    /// The name that the topic with this id has or had.
    pub async fn name_of(&self, id: Uuid) -> Result<String> {
        let known = || self.names.borrow().get(&id).cloned();
        if let Some(name) = known() {
            return Ok(name);
        }
        let mut failed = self.failed_search.lock().await;
        if known().is_none() && failed.is_none_or(|at| at.elapsed() >= SEARCH_PAUSE) {
            self.all().await?;
            *failed = known().is_none().then(Instant::now);
        }
        known().ok_or_else(|| unknown_id(id))
    }

    /// The topic with this id, from the cache if possible.
    pub async fn by_id(self: &Rc<Self>, id: Uuid) -> Result<Rc<Topic>> {
        match self.recent(&self.name_of(id).await?, |topic| topic.id() == id).await {
            Ok(topic) if topic.id() == id => Ok(topic),
            Err(error) if error.is_unavailable() => Err(error),
            _ => Err(unknown_id(id)),
        }
    }

    /// The topic that has this partition, from the cache if possible.
    pub async fn with_partition(self: &Rc<Self>, name: &str, index: i32) -> Result<Rc<Topic>> {
        let has_partition = |topic: &Topic| (index as u32) < topic.partitions() && !topic.has_deleted(index as u32);
        let topic = self.recent(name, has_partition).await?;
        topic.check_index(index)?;
        Ok(topic)
    }

    pub async fn partition(self: &Rc<Self>, name: &str, index: i32) -> Result<Rc<Partition>> {
        self.open(&*self.with_partition(name, index).await?, index as u32).await
    }

    /// Runs `query` on a partition, and again if the cached one was deleted: a new topic may have its name.
    pub async fn query<T, F: Future<Output = Result<T>>>(
        self: &Rc<Self>,
        name: &str,
        index: i32,
        query: impl Fn(Rc<Partition>) -> F,
    ) -> Result<T> {
        match query(self.partition(name, index).await?).await {
            Err(error) if error.is_unknown_topic() => query(self.partition(name, index).await?).await,
            outcome => outcome,
        }
    }

    pub async fn open(&self, topic: &Topic, index: u32) -> Result<Rc<Partition>> {
        topic.check_index(index as i32)?;
        if let Some(partition) = topic.shared.open.borrow().get(&index) {
            return Ok(Rc::clone(partition));
        }
        let log = self.store.client.existing_color(&color_of(&topic.name, index)).await?.verbatim();
        // The name may have passed to a new topic, whose records must not be served under the old id.
        if log.color() != topic.record.color {
            let current = self.store.send(&topic.name, Control::PeekTopic(topic.name.clone())).await?;
            if self.install(&topic.name, current)?.id() != topic.id() {
                return Err(Error::unavailable(format_args!("the topic '{}' was recreated: retry", topic.name)));
            }
        }
        let new = || {
            self.last_serial.set(self.last_serial.get() + 1);
            Partition::new(self.last_serial.get(), log, self.store.client.clone())
        };
        Ok(Rc::clone(topic.shared.open.borrow_mut().entry(index).or_insert_with(new)))
    }

    pub fn evict_unused(&self) {
        let mut cached = self.cached.borrow_mut();
        cached.retain(|_, topic| {
            let is_read = topic.shared.open.borrow().values().any(|partition| Rc::strong_count(partition) > 1);
            is_read || topic.shared.refreshed.get().elapsed() < EVICT_AFTER
        });
        self.names.borrow_mut().retain(|id, name| cached.get(name.as_str()).is_some_and(|topic| topic.id() == *id));
    }

    pub async fn describe(&self, topic: &Topic) -> Result<Description> {
        if topic.partitions() == 1 {
            return Ok(Description { definition: topic.record.definition.clone(), differing: Vec::new() });
        }
        self.store.send(&topic.name, Control::DescribeTopic(topic.record.clone())).await
    }

    /// Returns the topic of this name, and whether it is new.
    pub async fn create(&self, name: &str, definition: Definition) -> Result<(Rc<Topic>, bool)> {
        check_retention(name, Retention::default(), definition.retention)?;
        let origin = definition.labels.get(ID_LABEL).cloned();
        let record = self.store.send(name, Control::CreateTopic { name: name.to_owned(), definition }).await?;
        let topic = self.install(name, Some(record))?;
        let is_new = origin.as_ref() == Some(&topic.origin);
        Ok((topic, is_new))
    }

    /// Creates a topic without a retention, unless it exists.
    pub async fn ensure(&self, caller: &Client, name: &str, count: u32) -> Result<Rc<Topic>> {
        charge(caller, name).await?;
        Ok(self.create(name, define(count, &TopicConfig::implicit())?).await?.0)
    }

    /// Applies `edit` to the current definition, and again after a conflict. It returns whether to store the result.
    pub async fn change(&self, name: &str, edit: impl Fn(&Topic, &mut Definition) -> Result<bool>) -> Result<()> {
        loop {
            let topic = self.read(name).await?;
            let mut definition = topic.record.definition.clone();
            if !edit(&topic, &mut definition)? {
                return Ok(());
            }
            let changed = TopicRecord { definition: definition.clone(), ..topic.record.clone() };
            if self
                .store
                .send::<bool>(name, Control::ChangeTopic { expected: topic.record.clone(), definition })
                .await?
            {
                return self.install(name, Some(changed)).map(drop);
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Deletes a topic, or the rest of a deleted one, and returns its id. It must have `id`, if that is given.
    pub async fn delete(&self, name: &str, id: Option<Uuid>) -> Result<Uuid> {
        let record: Option<TopicRecord> = self.store.send(name, Control::GetTopic(name.to_owned())).await?;
        let topic = record.map(|record| self.decode(record)).transpose()?;
        let Some(topic) = topic.filter(|topic| id.is_none_or(|id| id == topic.id())) else {
            return Err(id.map_or_else(|| unknown(name), unknown_id));
        };
        let deleted = self.store.send::<()>(name, Control::DeleteTopic(topic.record.color)).await;
        self.cached.borrow_mut().remove(name);
        deleted.map(|()| topic.id())
    }
}
