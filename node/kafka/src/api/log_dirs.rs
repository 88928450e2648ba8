//! `DescribeLogDirs`: the sizes of the partitions of which this node has a replica. Clients ask every broker.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::metadata::{named, visible_topics};
use super::{each, each_partition};
use crate::Right;
use crate::error::{Code, Result};
use crate::session::Session;
use crate::topics::Topic;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// Partitions have no folders of their own, and not every caller may know the node's.
const LOG_DIR: &str = "/flexlog";
const UNKNOWN_BYTES: i64 = -1;

/// As in Kafka, what does not exist for the caller is left out. A temporary failure must not look like that.
fn if_present<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.is_unavailable() => Err(error.retried_as(Code::KAFKA_STORAGE_ERROR)),
        outcome => Ok(outcome.ok()),
    }
}

async fn size(session: &Session, topic: &Topic, index: u32) -> Result<(u32, u64)> {
    let partition = session.gateway.topics.open(topic, index).await?;
    Ok((index, partition.observe(partition.log.stats().await)?.bytes))
}

/// `asked` has the indexes for each topic, unless all are wanted.
async fn sizes(
    session: &Session,
    topics: Vec<Result<Rc<Topic>>>,
    asked: &BTreeMap<String, BTreeSet<i32>>,
) -> Result<ByTopic<(u32, u64)>> {
    let (brokers, principal) = (session.brokers(), session.principal());
    let mut wanted: ByTopic<(Rc<Topic>, u32)> = Vec::new();
    for topic in topics {
        let Some(topic) = if_present(topic)? else { continue };
        // The log tells a color's statistics only to its readers.
        if principal.as_ref().is_some_and(|it| !it.may(Right::Read, Some(&topic.name))) {
            continue;
        }
        let is_wanted = |index: &u32| {
            let assigned = session.assignment(&brokers, &topic, *index);
            let is_here = assigned.leader == brokers.own.id || assigned.replicas.contains(&brokers.own.id);
            is_here && asked.get(&topic.name).is_none_or(|indexes| indexes.contains(&(*index as i32)))
        };
        let partitions = (0..topic.partitions()).filter(is_wanted).map(|index| (Rc::clone(&topic), index));
        wanted.push((topic.name.clone(), partitions.collect()));
    }
    let measured = each_partition(wanted, |_| (), async |_, (), (topic, index)| size(session, &topic, index).await);
    let mut all = Vec::new();
    for (name, outcomes) in measured.await {
        let sizes = outcomes.into_iter().filter_map(|size| if_present(size).transpose()).collect::<Result<Vec<_>>>()?;
        if !sizes.is_empty() {
            all.push((name, sizes));
        }
    }
    Ok(all)
}

pub(super) async fn describe(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let mut asked: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    let topics: Vec<Result<Rc<Topic>>> = match r.nullable_array(|r| Ok((r.string()?, r.values(Reader::i32)?)))? {
        Some(wanted) => {
            for (name, indexes) in wanted {
                asked.entry(name).or_default().extend(indexes);
            }
            each(asked.keys().cloned(), async |name: String| named(session, &name, false).await).await
        }
        None => visible_topics(session).await?.into_iter().map(Ok).collect(),
    };
    let sizes = sizes(session, topics, &asked).await;
    w.throttle(0).since(3, |w| w.i16(Code::NONE.0)).array([sizes], |w, sizes| {
        w.code(&sizes).string(LOG_DIR);
        // No lag, and no move to another folder.
        w.topics(sizes.unwrap_or_default(), |w, (index, bytes)| {
            w.i32(index as i32).i64(bytes as i64).i64(0).bool(false)
        });
        w.since(4, |w| w.i64(UNKNOWN_BYTES).i64(UNKNOWN_BYTES))
    });
    Ok(())
}
