//! `CreateTopics`, `CreatePartitions`, `DeleteTopics` and `DeleteRecords`.

use std::cell::Cell;
use std::collections::HashMap;

use flexlog_protocol::labels::KAFKA_PARTITIONS;
use flexlog_protocol::topic::Definition;
use uuid::Uuid;

use super::configs::{source_of, topic_config};
use super::{each_partition, unique};
use crate::Right;
use crate::config::TopicConfig;
use crate::error::{Code, Result};
use crate::session::Session;
use crate::topics::{Topic, charge, check_count, check_name, define};
use crate::wire::{Decoded, Reader, Writer};

/// Stands for the default number of partitions or replicas, and for the end offset.
const DEFAULT: i32 = -1;

/// Fails for a name that a request has more than once.
fn named_once<'a>(names: impl Iterator<Item = &'a String>) -> impl Fn(&str) -> Result<()> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    names.for_each(|name| *counts.entry(name).or_default() += 1);
    move |name| match counts.get(name) {
        Some(1) => Ok(()),
        _ => Err(Code::INVALID_REQUEST.because(format_args!("the request names the topic '{name}' twice"))),
    }
}

struct NewTopic {
    name: String,
    partitions: i32,
    replicas: i16,
    /// The index and the number of brokers of each assigned partition. The log places replicas itself.
    assigned: Vec<(i32, usize)>,
    configs: Vec<(String, Option<String>)>,
}

impl NewTopic {
    fn partitions(&self, default: u32) -> Result<u32> {
        if self.assigned.is_empty() {
            if self.replicas < 1 && i32::from(self.replicas) != DEFAULT {
                return Err(Code::INVALID_REPLICATION_FACTOR.because("give a replication factor from 1 on, or -1"));
            }
            return if self.partitions == DEFAULT { Ok(default) } else { check_count(self.partitions) };
        }
        let mut indexes = Vec::from_iter(self.assigned.iter().map(|(index, _)| *index));
        indexes.sort_unstable();
        if self.partitions != DEFAULT || !indexes.iter().copied().eq(0..indexes.len() as i32) {
            let why = "give either a number of partitions, or an assignment for each partition from 0 on";
            return Err(Code::INVALID_REPLICA_ASSIGNMENT.because(why));
        }
        check_count(indexes.len() as i32)
    }

    fn replication_factor(&self) -> u64 {
        let assigned = self.assigned.iter().map(|(_, brokers)| *brokers as u64);
        assigned.chain(u64::try_from(self.replicas).ok()).max().unwrap_or(1)
    }

    async fn create(&self, session: &Session, only_validates: bool) -> Result<(Uuid, u32, TopicConfig)> {
        let (name, gateway) = (&self.name, &session.gateway);
        session.authorize(Right::Append, "kafka-create", name)?;
        check_name(name)?;
        let exists = || Code::TOPIC_ALREADY_EXISTS.because(format_args!("the topic '{name}' exists already"));
        match gateway.topics.read(name).await {
            Err(error) if error.is_unknown_topic() => {}
            found => return Err(found.err().unwrap_or_else(exists)),
        }
        let (count, config) = (self.partitions(gateway.config.partitions)?, topic_config(&self.configs)?);
        let definition = define(count, &config)?;
        gateway.topics.copies.check_factor(self.replication_factor()).await?;
        gateway.topics.copies.check_setting(config.min_in_sync()).await?;
        if definition.labels.contains_key(flexlog_protocol::compaction::POLICY_LABEL) {
            session.authorize(Right::Trim, "kafka-trim", name)?;
        }
        if only_validates {
            return Ok((Uuid::nil(), count, config));
        }
        charge(session.caller()?.client().await?, name).await?;
        match gateway.topics.create(name, definition).await {
            Ok((topic, true)) => Ok((topic.id(), count, config)),
            Ok((_, false)) => Err(exists()),
            // Only an older program's deletion is not finished by a creation.
            Err(error) if error.is_unknown_topic() => {
                let why = format_args!("the topic '{name}' is being deleted: if that was interrupted, delete it again");
                Err(Code::TOPIC_ALREADY_EXISTS.because(why))
            }
            Err(error) => Err(error),
        }
    }
}

pub(super) async fn create(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let topics = r.array(|r| {
        Ok(NewTopic {
            name: r.string()?,
            partitions: r.i32()?,
            replicas: r.i16()?,
            assigned: r.array(|r| Ok((r.i32()?, r.values(Reader::i32)?.len())))?,
            configs: r.array(|r| Ok((r.string()?, r.nullable_string()?)))?,
        })
    })?;
    let (_timeout, only_validates) = (r.i32()?, r.since(1, Reader::bool)?.unwrap_or(false));
    let once = named_once(topics.iter().map(|topic| &topic.name));
    let mut outcomes = Vec::new();
    for topic in &topics {
        let created = async {
            once(&topic.name)?;
            topic.create(session, only_validates).await
        };
        outcomes.push((&topic.name, created.await.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(2).array(outcomes, |w, (name, outcome)| {
        w.string(name).since(7, |w| w.uuid(outcome.as_ref().map_or(Uuid::nil(), |(id, ..)| *id)));
        w.code(&outcome).since(1, |w| w.message(&outcome));
        let replicas = session.gateway.config.node.replicas(name).map_or(1, |replicas| replicas.len() as i16);
        w.since(5, |w| match outcome {
            Ok((_, count, config)) => w.i32(count as i32).i16(replicas).array(config.settings(), |w, setting| {
                w.string(setting.name).string(&setting.value).bool(false).i8(source_of(&setting)).bool(false)
            }),
            Err(_) => w.i32(-1).i16(-1).length(None),
        })
    });
    Ok(())
}

async fn grow(session: &Session, name: &str, count: i32, factor: u64, only_validates: bool) -> Result<()> {
    session.authorize(Right::Manage, "kafka-configure", name)?;
    charge(session.caller()?.client().await?, name).await?;
    session.gateway.topics.copies.check_factor(factor).await?;
    let is_retry = Cell::new(false);
    let edit = |topic: &Topic, definition: &mut Definition| {
        let (count, present) = (check_count(count)?, topic.partitions());
        // A change that was sent twice can conflict with itself.
        if is_retry.replace(true) && count == present {
            return Ok(false);
        }
        if count <= present {
            let why = format_args!("the topic '{name}' has {present} partitions already: ask for more");
            return Err(Code::INVALID_PARTITIONS.because(why));
        }
        definition.labels.insert(KAFKA_PARTITIONS.to_owned(), count.to_string());
        Ok(!only_validates)
    };
    session.gateway.topics.change(name, edit).await
}

pub(super) async fn create_partitions(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let topics = r.array(|r| {
        let (name, count, assignments) = (r.string()?, r.i32()?, r.array(|r| r.values(Reader::i32))?);
        Ok((name, count, assignments.iter().map(Vec::len).max().unwrap_or(1) as u64))
    })?;
    let (_timeout, only_validates) = (r.i32()?, r.bool()?);
    let once = named_once(topics.iter().map(|(name, ..)| name));
    let mut outcomes = Vec::new();
    for (name, count, factor) in &topics {
        let grown = async {
            once(name)?;
            grow(session, name, *count, *factor, only_validates).await
        };
        outcomes.push((name, grown.await.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(0).array(outcomes, |w, (name, outcome)| w.string(name).code(&outcome).message(&outcome));
    Ok(())
}

/// A topic to delete, by its name or its id. The response has both, as far as the caller may know them.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Deletion {
    name: Option<String>,
    id: Uuid,
}

impl Deletion {
    async fn run(&mut self, session: &Session) -> Result<()> {
        let gateway = &session.gateway;
        let id = (!self.id.is_nil()).then_some(self.id);
        let name = match (&self.name, id) {
            (Some(name), None) => name.clone(),
            (None, Some(id)) => gateway.topics.name_of(id).await?,
            _ => return Err(Code::INVALID_REQUEST.because("give either the name of a topic or its id")),
        };
        let allowed = session.authorize(Right::Manage, "kafka-delete", &name);
        if id.is_some() && !session.visible()(&name) {
            return Err(Code::TOPIC_AUTHORIZATION_FAILED.because("deleting a topic needs the role admin on its name"));
        }
        self.name = Some(name.clone());
        allowed?;
        charge(session.caller()?.client().await?, &name).await?;
        let deleted = gateway.topics.delete(&name, id).await;
        // Also for a missing topic, since this may be the retry of a deletion that got no further.
        if deleted.as_ref().err().is_none_or(|error| error.is_unknown_topic()) {
            gateway.groups.store.forget_topic(&name, deleted.clone().unwrap_or_default()).await?;
        }
        self.id = deleted?;
        Ok(())
    }
}

pub(super) async fn delete(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let deletions = match r.version {
        6.. => r.array(|r| Ok(Deletion { name: r.nullable_string()?, id: r.uuid()? }))?,
        _ => r.values(|r| Ok(Deletion { name: Some(r.string()?), id: Uuid::nil() }))?,
    };
    let mut outcomes = Vec::new();
    for mut deletion in unique(deletions) {
        let deleted = deletion.run(session).await;
        outcomes.push((deletion, deleted.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(1).array(outcomes, |w, (Deletion { name, id }, outcome)| {
        w.nullable_string(name.as_deref()).since(6, |w| w.uuid(id)).code(&outcome).since(5, |w| w.message(&outcome))
    });
    Ok(())
}

/// Trims the records below an offset, and returns the new first offset.
async fn trim(session: &Session, topic: &str, index: i32, offset: i64) -> Result<i64> {
    let topics = &session.gateway.topics;
    let (bounds, partition) = topics.query(topic, index, |it| async move { Ok((it.bounds().await?, it)) }).await?;
    let offset = if offset == i64::from(DEFAULT) { bounds.end } else { offset };
    if !(0..=bounds.end).contains(&offset) {
        return Err(Code::OFFSET_OUT_OF_RANGE.into());
    }
    if let Some(last) = partition.last_below(offset, &bounds) {
        partition.observe(session.caller()?.appender(&partition).await?.log.trim(last).await)?;
        partition.note_start(offset);
    }
    Ok(offset.max(bounds.start))
}

pub(super) async fn delete_records(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let wanted = r.topics(|r| Ok((r.i32()?, r.i64()?)))?;
    let authorize = |topic: &str| session.authorize(Right::Trim, "kafka-trim", topic);
    let trimmed = each_partition(wanted, authorize, async |topic, allowed, (index, offset)| {
        let start = async {
            allowed.clone()?;
            trim(session, topic, index, offset).await
        };
        (index, start.await)
    });
    w.throttle(0)
        .topics(trimmed.await, |w, (index, start)| w.i32(index).i64(*start.as_ref().unwrap_or(&-1)).code(&start));
    Ok(())
}
