//! `Metadata`, `DescribeTopicPartitions`, `DescribeCluster` and `FindCoordinator`: the brokers, and which to ask.

use std::rc::Rc;

use uuid::Uuid;

use super::operations::{self, NOT_ASKED};
use super::{each, unique};
use crate::Right;
use crate::brokers::{Broker, View};
use crate::error::{Code, Malformed, Result};
use crate::session::Session;
use crate::topics::{Topic, check_name};
use crate::wire::{Decoded, Reader, Writer};

/// The epoch of every record and offset. No change of leaders truncates a partition, so clients validate nothing.
pub(super) const NO_LEADER_EPOCH: i32 = -1;
/// Kafka's default of `max.request.partition.size.limit`.
const MAX_PAGE_PARTITIONS: i32 = 2000;
const BROKER_ENDPOINTS: i8 = 1;

/// A topic in a response. One that was not found has only the name or the id of the request.
struct Described {
    name: Option<String>,
    id: Uuid,
    topic: Result<Rc<Topic>>,
}

impl Described {
    fn of(topic: Rc<Topic>) -> Self {
        Self { name: Some(topic.name.clone()), id: topic.id(), topic: Ok(topic) }
    }

    async fn find(session: &Session, id: Uuid, name: Option<String>, may_create: bool) -> Self {
        let name = name.filter(|name| !name.is_empty() || id.is_nil());
        let found = match &name {
            Some(name) => named(session, name, may_create).await,
            None => with_id(session, id).await,
        };
        match found {
            Ok(topic) => Self { name: name.or_else(|| Some(topic.name.clone())), id: topic.id(), topic: Ok(topic) },
            Err(error) => Self { name, id, topic: Err(error.retried_as(Code::LEADER_NOT_AVAILABLE)) },
        }
    }
}

pub(super) async fn named(session: &Session, name: &str, may_create: bool) -> Result<Rc<Topic>> {
    session.authorize(Right::Describe, "kafka-describe", name)?;
    let gateway = &session.gateway;
    match gateway.topics.load(name).await {
        Err(error) if error.is_unknown_topic() => {
            check_name(name)?;
            if !may_create || session.principal().is_some_and(|it| !it.may(Right::Append, Some(name))) {
                return Err(error);
            }
            session.authorize(Right::Append, "kafka-create", name)?;
            let client = session.caller()?.client().await?;
            let created = session.promptly(Box::pin(gateway.topics.ensure(client, name, gateway.config.partitions)));
            created.await.unwrap_or_else(|| {
                // The client asks again, on a connection that is not late.
                session.fence.refuse();
                Err(Code::LEADER_NOT_AVAILABLE.into())
            })
        }
        topic => topic,
    }
}

async fn with_id(session: &Session, id: Uuid) -> Result<Rc<Topic>> {
    // The cached topic may have been deleted since.
    let cached = session.gateway.topics.by_id(id).await?;
    match named(session, &cached.name, false).await {
        Ok(topic) if topic.id() == id => Ok(topic),
        Err(error) if !error.is_unknown_topic() => Err(error),
        _ => Err(Code::UNKNOWN_TOPIC_ID.into()),
    }
}

/// The topics that the caller may describe.
pub(super) async fn visible_topics(session: &Session) -> Decoded<Vec<Rc<Topic>>> {
    // A response without topics would tell subscribers that theirs were deleted.
    let all = session.gateway.topics.all().await;
    let mut all = all.map_err(|_| Malformed("the topics cannot be listed now: see `flexlog status`"))?;
    let is_visible = session.visible();
    all.retain(|topic| is_visible(&topic.name));
    Ok(all)
}

async fn living_brokers(session: &Session) -> Rc<View> {
    if let Some(brokers) = &session.gateway.brokers {
        brokers.drop_dead().await;
    }
    session.brokers()
}

fn endpoint<'a>(w: &'a mut Writer, broker: Option<&Broker>) -> &'a mut Writer {
    match broker {
        Some(broker) => w.i32(broker.id).string(&broker.host).i32(broker.port.into()),
        None => w.i32(-1).string("").i32(-1),
    }
}

pub(super) async fn metadata(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let wanted = r.nullable_array(|r| Ok((r.since(10, Reader::uuid)?.unwrap_or_default(), r.nullable_string()?)))?;
    let may_create = r.since(4, Reader::bool)?.unwrap_or(true) && session.gateway.config.creates_topics;
    let has_cluster_operations = (8..=10).contains(&r.version);
    let wants_cluster_operations = has_cluster_operations && r.bool()?;
    let wants_operations = r.since(8, Reader::bool)?.unwrap_or(false);
    let topics: Vec<Described> = match wanted.filter(|wanted| r.version > 0 || !wanted.is_empty()) {
        Some(wanted) => {
            each(unique(wanted), async |(id, name)| Described::find(session, id, name, may_create).await).await
        }
        None => visible_topics(session).await?.into_iter().map(Described::of).collect(),
    };
    let brokers = living_brokers(session).await;
    let epoch = brokers.epoch.unwrap_or(NO_LEADER_EPOCH);
    w.throttle(3).array(&brokers.all, |w, broker| endpoint(w, Some(broker)).since(1, |w| w.nullable_string(None)));
    w.since(2, |w| w.string(&session.gateway.client.cluster().to_string()));
    w.since(1, |w| w.i32(brokers.controller().id));
    w.array(topics, |w, Described { name, id, topic }| {
        let name = name.as_deref().or((w.version < 12).then_some(""));
        w.code(&topic).nullable_string(name).since(10, |w| w.uuid(id)).since(1, |w| w.bool(false));
        let Ok(topic) = topic else { return w.length(Some(0)).since(8, |w| w.i32(NOT_ASKED)) };
        w.array(0..topic.partitions(), |w, index| {
            let assigned = session.assignment(&brokers, &topic, index);
            w.i16(Code::NONE.0).i32(index as i32).i32(assigned.leader).since(7, |w| w.i32(epoch));
            w.values(assigned.replicas, Writer::i32).values(assigned.in_sync, Writer::i32);
            w.since(5, |w| w.values(assigned.offline, Writer::i32))
        });
        w.since(8, |w| w.i32(if wants_operations { operations::on_topic(session, &topic.name) } else { NOT_ASKED }))
    });
    if has_cluster_operations {
        w.i32(if wants_cluster_operations { operations::on_cluster(session) } else { NOT_ASKED });
    }
    Ok(())
}

/// Describes topics in the order of their names, a page of partitions at a time.
pub(super) async fn describe_partitions(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let names = unique(r.array(Reader::string)?);
    let mut space = r.i32()?.clamp(1, MAX_PAGE_PARTITIONS) as u32;
    let (first_name, first_index) = if r.i8()? < 0 { (None, 0) } else { (Some(r.string()?), r.i32()?.max(0) as u32) };
    let mut topics: Vec<Described> = if names.is_empty() {
        visible_topics(session).await?.into_iter().map(Described::of).collect()
    } else {
        each(names, async |name| Described::find(session, Uuid::nil(), Some(name), false).await).await
    };
    topics.retain(|topic| topic.name >= first_name);
    topics.sort_by(|a, b| a.name.cmp(&b.name));

    let (mut page, mut cursor) = (Vec::new(), None);
    for described in &topics {
        let count = described.topic.as_ref().map_or(0, |topic| topic.partitions());
        let start = if described.name == first_name { first_index.min(count) } else { 0 };
        let end = count.min(start + space);
        if space > 0 || end == count {
            page.push((described, start..end));
        }
        if end < count {
            cursor = described.name.as_deref().map(|name| (name, end));
            break;
        }
        space -= end - start;
    }

    let brokers = living_brokers(session).await;
    w.throttle(0).array(page, |w, (Described { name, id, topic }, indexes)| {
        w.code(topic).nullable_string(name.as_deref()).uuid(*id).bool(false);
        let Ok(topic) = topic else { return w.length(Some(0)).i32(NOT_ASKED) };
        w.array(indexes, |w, index| {
            let assigned = session.assignment(&brokers, topic, index);
            w.i16(Code::NONE.0).i32(index as i32).i32(assigned.leader).i32(brokers.epoch.unwrap_or(NO_LEADER_EPOCH));
            w.values(assigned.replicas, Writer::i32).values(assigned.in_sync, Writer::i32);
            // No further eligible leaders, now or earlier.
            w.length(Some(0)).length(Some(0)).values(assigned.offline, Writer::i32)
        });
        w.i32(operations::on_topic(session, &topic.name))
    });
    match cursor {
        Some((name, index)) => w.i8(1).string(name).i32(index as i32).tagged_fields(),
        None => w.i8(-1),
    };
    Ok(())
}

pub(super) async fn describe_cluster(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let wants_operations = r.bool()?;
    let outcome = match r.since(1, Reader::i8)? {
        None | Some(BROKER_ENDPOINTS) => Ok(()),
        Some(_) => Err(Code::MISMATCHED_ENDPOINT_TYPE.because("there are only brokers: use bootstrap.servers")),
    };
    let brokers = living_brokers(session).await;
    w.throttle(0).code(&outcome).message(&outcome).since(1, |w| w.i8(BROKER_ENDPOINTS));
    w.string(&session.gateway.client.cluster().to_string()).i32(brokers.controller().id);
    w.array(&brokers.all, |w, broker| endpoint(w, Some(broker)).nullable_string(None));
    w.i32(if wants_operations { operations::on_cluster(session) } else { NOT_ASKED });
    Ok(())
}

pub(super) async fn find_coordinator(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let only_key = if r.version < 4 { Some(r.string()?) } else { None };
    let kind = r.since(1, Reader::i8)?.unwrap_or(0);
    let brokers = living_brokers(session).await;
    let check = |key: &str| match kind {
        0 => Ok(()),
        1 => session.admit_id(key),
        _ => Err(Code::INVALID_REQUEST.because("share groups are not supported: use a consumer group")),
    };
    w.throttle(1);
    if let Some(key) = only_key {
        let outcome = check(&key);
        w.code(&outcome).since(1, |w| w.message(&outcome));
        endpoint(w, outcome.is_ok().then(|| brokers.coordinator(&key)));
        return Ok(());
    }
    let checked = each(r.values(Reader::string)?, async |key| (check(&key), key)).await;
    w.array(checked, |w, (outcome, key)| {
        let broker = outcome.is_ok().then(|| brokers.coordinator(&key));
        endpoint(w.string(&key), broker).code(&outcome).message(&outcome)
    });
    Ok(())
}
