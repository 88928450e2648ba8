//! `Metadata`, `DescribeCluster` and `FindCoordinator`: which brokers exist, and which one to ask.

use super::{NO_OPERATIONS, each, unique};
use crate::Right;
use crate::batch::no_transactions;
use crate::config::TopicConfig;
use crate::error::{Code, Malformed, Result};
use crate::session::Session;
use crate::topics::check_name;
use crate::wire::{Decoded, Reader, Writer};

/// Tells clients not to validate leaders, since any gateway serves any partition.
pub(super) const NO_LEADER_EPOCH: i32 = -1;

pub(super) async fn metadata(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let name = |r: &mut Reader| {
        let _topic_id = (r.since(10, Reader::i64)?, r.since(10, Reader::i64)?);
        r.string()
    };
    let names = r.nullable_array(name)?.filter(|names| r.version > 0 || !names.is_empty());
    let may_create = r.since(4, Reader::bool)?.unwrap_or(true) && session.gateway.config.creates_topics;
    let topics: Vec<(String, Result<u32>)> = match names {
        Some(names) => {
            let count = async |name: String| {
                let count = partitions(session, &name, may_create).await;
                (name, count.map_err(|error| error.retried_as(Code::LEADER_NOT_AVAILABLE)))
            };
            each(unique(names), count).await
        }
        None => {
            // A response without topics would tell subscribers that theirs were deleted.
            let all = session.gateway.topics.list_or_last_known(&*session.gateway.config.node).await;
            let all = all.map_err(|_| Malformed("the topics cannot be listed now: see `flexlog status`"))?;
            let is_visible = session.visible();
            all.into_iter().filter(|(name, _)| is_visible(name)).map(|(name, count)| (name, Ok(count))).collect()
        }
    };
    let brokers = session.brokers();
    w.throttle(3).array(&brokers.all, |w, broker| {
        w.i32(broker.id).string(&broker.host).i32(broker.port.into()).since(1, |w| w.nullable_string(None))
    });
    w.since(2, |w| w.string(&session.gateway.client.cluster().to_string()))
        .since(1, |w| w.i32(brokers.controller().id));
    w.array(topics, |w, (name, count)| {
        // The id of all zeros says that topics have none.
        w.code(&count).string(&name).since(10, |w| w.i64(0).i64(0)).since(1, |w| w.bool(false));
        w.array(0..count.unwrap_or(0), |w, index| {
            let leader = brokers.leader(&name, index).id;
            w.i16(Code::NONE.0).i32(index as i32).i32(leader).since(7, |w| w.i32(NO_LEADER_EPOCH));
            w.values([leader], Writer::i32).values([leader], Writer::i32).since(5, |w| w.length(Some(0)))
        });
        w.since(8, |w| w.i32(NO_OPERATIONS))
    });
    if (8..=10).contains(&r.version) {
        w.i32(NO_OPERATIONS);
    }
    Ok(())
}

pub(super) fn describe_cluster(session: &Session, w: &mut Writer) {
    let brokers = session.brokers();
    w.throttle(0).i16(Code::NONE.0).nullable_string(None);
    w.string(&session.gateway.client.cluster().to_string()).i32(brokers.controller().id);
    w.array(&brokers.all, |w, broker| {
        w.i32(broker.id).string(&broker.host).i32(broker.port.into()).nullable_string(None)
    });
    w.i32(NO_OPERATIONS);
}

/// The number of a topic's partitions.
async fn partitions(session: &Session, name: &str, may_create: bool) -> Result<u32> {
    session.authorize(Right::Describe, "kafka-describe", name)?;
    let gateway = &session.gateway;
    match gateway.topics.load(name).await {
        Err(error) if error.is_unknown_topic() => {
            check_name(name)?;
            if !may_create || session.principal().is_some_and(|it| !it.may(Right::Append, Some(name))) {
                return Err(error);
            }
            let client = session.caller()?.client().await?;
            gateway.topics.create(client, name, gateway.config.partitions, &TopicConfig::default()).await?;
            Ok(gateway.topics.load(name).await?.partitions())
        }
        topic => Ok(topic?.partitions()),
    }
}

pub(super) fn find_coordinator(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let brokers = session.brokers();
    let broker = match (r.string()?, r.since(1, Reader::i8)?.unwrap_or(0)) {
        (group, 0) => Ok(brokers.coordinator(&group)),
        (_, 1) => Err(no_transactions()),
        _ => Err(Code::INVALID_REQUEST.because("share groups are not supported: use a consumer group")),
    };
    w.throttle(1).code(&broker).since(1, |w| w.message(&broker));
    match broker {
        Ok(broker) => w.i32(broker.id).string(&broker.host).i32(broker.port.into()),
        Err(_) => w.i32(-1).string("").i32(-1),
    };
    Ok(())
}
