//! `CreateTopics`, `CreatePartitions`, `DeleteTopics` and `DeleteRecords`.

use std::collections::HashMap;

use super::configs::{source_of, topic_config};
use super::{each_partition, unique};
use crate::Right;
use crate::config::TopicConfig;
use crate::error::{Code, Result};
use crate::session::Session;
use crate::topics::{check_count, check_name};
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
    /// The indexes of partitions that are assigned to brokers. The log places replicas itself.
    assigned: Vec<i32>,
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
        let mut indexes = self.assigned.clone();
        indexes.sort_unstable();
        if self.partitions != DEFAULT || !indexes.iter().copied().eq(0..indexes.len() as i32) {
            let why = "give either a number of partitions, or an assignment for each partition from 0 on";
            return Err(Code::INVALID_REPLICA_ASSIGNMENT.because(why));
        }
        check_count(indexes.len() as i32)
    }

    async fn create(&self, session: &Session, only_validates: bool) -> Result<(u32, TopicConfig)> {
        let (name, gateway) = (&self.name, &session.gateway);
        session.authorize(Right::Append, "kafka-create", name)?;
        check_name(name)?;
        let exists = || Code::TOPIC_ALREADY_EXISTS.because(format_args!("the topic '{name}' exists already"));
        match gateway.topics.load(name).await {
            Err(error) if error.is_unknown_topic() => {}
            found => return Err(found.err().unwrap_or_else(exists)),
        }
        let (count, config) = (self.partitions(gateway.config.partitions)?, topic_config(&self.configs)?);
        if only_validates || gateway.topics.create(session.caller()?.client().await?, name, count, &config).await? {
            Ok((count, config))
        } else if gateway.topics.load(name).await.is_err_and(|error| error.is_unknown_topic()) {
            let why = format_args!("the topic '{name}' is being deleted: if that was interrupted, delete it again");
            Err(Code::TOPIC_ALREADY_EXISTS.because(why))
        } else {
            Err(exists())
        }
    }
}

pub(super) async fn create(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let topics = r.array(|r| {
        Ok(NewTopic {
            name: r.string()?,
            partitions: r.i32()?,
            replicas: r.i16()?,
            assigned: r.array(|r| Ok((r.i32()?, r.values(Reader::i32)?).0))?,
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
        w.string(name).code(&outcome).since(1, |w| w.message(&outcome));
        w.since(5, |w| match outcome {
            Ok((count, config)) => w.i32(count as i32).i16(1).array(config.settings(), |w, setting| {
                w.string(setting.name).string(&setting.value).bool(false).i8(source_of(&setting)).bool(false)
            }),
            Err(_) => w.i32(-1).i16(-1).length(None),
        })
    });
    Ok(())
}

async fn grow(session: &Session, name: &str, count: i32, only_validates: bool) -> Result<()> {
    session.authorize(Right::Manage, "kafka-configure", name)?;
    let topics = &session.gateway.topics;
    let (topic, count) = (topics.load(name).await?, check_count(count)?);
    if count <= topic.partitions() {
        let why = format_args!("the topic '{name}' has {} partitions already: ask for more", topic.partitions());
        return Err(Code::INVALID_PARTITIONS.because(why));
    }
    if only_validates { Ok(()) } else { topics.grow(session.caller()?.client().await?, &topic, count).await }
}

pub(super) async fn create_partitions(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let topics = r.array(|r| {
        let (name, count, _assignments) = (r.string()?, r.i32()?, r.array(|r| r.values(Reader::i32))?);
        Ok((name, count))
    })?;
    let (_timeout, only_validates) = (r.i32()?, r.bool()?);
    let once = named_once(topics.iter().map(|(name, _)| name));
    let mut outcomes = Vec::new();
    for (name, count) in &topics {
        let grown = async {
            once(name)?;
            grow(session, name, *count, only_validates).await
        };
        outcomes.push((name, grown.await.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(0).array(outcomes, |w, (name, outcome)| w.string(name).code(&outcome).message(&outcome));
    Ok(())
}

async fn delete_topic(session: &Session, name: &str) -> Result<()> {
    session.authorize(Right::Manage, "kafka-delete", name)?;
    let gateway = &session.gateway;
    let deleted = gateway.topics.delete(session.caller()?.client().await?, name).await;
    // Also for a missing topic, since this may be the retry of a deletion that got no further.
    if deleted.as_ref().err().is_none_or(|error| error.is_unknown_topic()) {
        gateway.groups.store.forget_topic(name).await?;
    }
    deleted
}

pub(super) async fn delete(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let mut outcomes = Vec::new();
    for name in unique(r.values(Reader::string)?) {
        let deleted = delete_topic(session, &name).await;
        outcomes.push((name, deleted.map_err(|error| error.retried_as(Code::REQUEST_TIMED_OUT))));
    }
    w.throttle(1)
        .array(outcomes, |w, (name, outcome)| w.string(&name).code(&outcome).since(5, |w| w.message(&outcome)));
    Ok(())
}

/// Trims the records below an offset, and returns the new first offset.
async fn trim(session: &Session, topic: &str, index: i32, offset: i64) -> Result<i64> {
    let partition = session.gateway.topics.partition(topic, index).await?;
    let bounds = partition.bounds().await?;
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
