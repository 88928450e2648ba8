//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, HashSet};
use std::time::Instant;

use uuid::Uuid;

use super::membership::identity;
use super::{each, each_partition};
use crate::Right;
use crate::error::{Code, Result};
use crate::group::coordinator::{Access, Live};
use crate::group::membership::Identity;
use crate::group::state::{Change, Committed, OffsetChange};
use crate::session::Session;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// Kafka's default of `offset.metadata.max.bytes`.
const MAX_METADATA_BYTES: usize = 4096;
const NO_GENERATION: i32 = -1;
const NO_LEADER_EPOCH: i32 = -1;
const NO_OFFSET: i64 = -1;

/// For each partition: the offset to store, `None` to delete it, or why neither is done.
type Checked = ByTopic<(i32, Result<Option<Committed>>)>;

/// By topic and partition.
type Offsets = BTreeMap<String, BTreeMap<i32, Committed>>;

/// Stores the valid changes, if `is_allowed` holds when they are appended.
async fn store(session: &Session, live: &Live, checked: &Checked, is_allowed: impl Fn() -> Result<()>) -> Result<()> {
    let mut changes: Vec<OffsetChange> = Vec::new();
    for (topic, partitions) in checked {
        let valid = partitions.iter().filter_map(|(index, change)| Some((*index, change.clone().ok()?)));
        changes.extend(valid.map(|(index, change)| ((topic.clone(), index), change)));
    }
    if changes.is_empty() {
        return is_allowed();
    }
    live.write(&session.gateway, || is_allowed().map(|()| Change::Offsets(changes.clone()))).await
}

/// Writes each partition's own failure, or else that of the whole request.
fn write_outcomes(w: &mut Writer, checked: Checked, stored: &Result<()>) {
    w.topics(checked, |w, (index, change)| w.i32(index).code(&change.and(stored.clone())));
}

pub(super) async fn commit(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, generation) = (r.string()?, r.since(1, Reader::i32)?.unwrap_or(NO_GENERATION));
    let identity: Identity = r.since(1, |r| identity(r, 7))?.unwrap_or_default();
    if (2..=4).contains(&r.version) {
        let _retention = r.i64()?;
    }
    let wanted = r.topics(|r| {
        let (index, offset, leader_epoch) = (r.i32()?, r.i64()?, r.since(6, Reader::i32)?);
        if r.version == 1 {
            let _timestamp = r.i64()?;
        }
        let committed = Committed::new(offset, r.nullable_string()?.unwrap_or_default());
        Ok((index, Committed { leader_epoch: leader_epoch.unwrap_or(NO_LEADER_EPOCH), ..committed }))
    })?;
    let live = session.group(&name, Access::Use).await;
    let checked = each(wanted, async |(name, partitions): (String, Vec<(i32, Committed)>)| {
        // Not from the cache: a commit under the id of a deleted topic would be lost.
        let topic = match live.clone().and_then(|_| session.authorize(Right::Read, "kafka-commit", &name)) {
            Ok(()) => session.gateway.topics.current(&name).await,
            Err(error) => Err(error),
        };
        let check = |index: i32, committed: Committed| -> Result<Option<Committed>> {
            let topic = topic.clone().map_err(|error| error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS))?;
            topic.check_index(index)?;
            if committed.metadata.len() > MAX_METADATA_BYTES {
                let why = format_args!("keep an offset's metadata within {MAX_METADATA_BYTES} bytes");
                return Err(Code::OFFSET_METADATA_TOO_LARGE.because(why));
            }
            Ok(Some(Committed { topic: topic.stored_id().unwrap_or_default(), ..committed }))
        };
        let checked: Vec<_> = partitions.into_iter().map(|(index, it)| (index, check(index, it))).collect();
        (name, checked)
    })
    .await;
    let stored = match &live {
        Ok(live) => {
            let is_member = || live.change(|group| group.check_commit(&identity, generation, Instant::now()));
            store(session, live, &checked, is_member).await
        }
        Err(_) => Ok(()),
    };
    write_outcomes(w.throttle(3), checked, &stored);
    Ok(())
}

/// The id of the topic that has this name now, or nil. `committed` has the ids in a group's offsets.
async fn current_id(session: &Session, name: &str, committed: &HashSet<Uuid>) -> Result<Uuid> {
    let topics = &session.gateway.topics;
    let topic = match topics.current(name).await {
        // This node's copy may be stale, and must not hide an offset.
        Ok(topic) if !committed.contains(&topic.id()) => topics.read(name).await,
        topic => topic,
    };
    match topic {
        Ok(topic) => Ok(topic.id()),
        Err(error) if error.is_unknown_topic() || error.code == Code::INVALID_TOPIC => Ok(Uuid::nil()),
        Err(error) => Err(error.retried_as(Code::COORDINATOR_LOAD_IN_PROGRESS)),
    }
}

/// A group's offsets in the `wanted` topics or in all, except those in earlier topics of the same names.
async fn offsets_of(session: &Session, group: &str, wanted: Option<&ByTopic<i32>>) -> Result<Offsets> {
    let store = &session.gateway.groups.store;
    session.group(group, Access::Describe).await?;
    store.catch_up().await?;
    let wanted: Option<HashSet<&String>> = wanted.map(|topics| topics.iter().map(|(name, _)| name).collect());
    let mut offsets = Offsets::new();
    if let Some(stored) = store.state().get(group) {
        for ((topic, index), committed) in &stored.offsets {
            if wanted.as_ref().is_none_or(|wanted| wanted.contains(topic)) {
                offsets.entry(topic.clone()).or_default().insert(*index, committed.clone());
            }
        }
    }
    let is_visible = session.visible();
    offsets.retain(|topic, _| is_visible(topic));
    let current = each(offsets, async |(topic, mut partitions): (String, BTreeMap<i32, Committed>)| -> Result<_> {
        let ids: HashSet<Uuid> = partitions.values().map(|it| it.topic).filter(|id| !id.is_nil()).collect();
        if !ids.is_empty() {
            let id = current_id(session, &topic, &ids).await?;
            partitions.retain(|_, committed| committed.belongs_to(id));
        }
        Ok((topic, partitions))
    });
    current.await.into_iter().collect()
}

/// Writes one group's offsets and its outcome.
async fn fetch_group(session: &Session, w: &mut Writer, group: &str, wanted: Option<ByTopic<i32>>) {
    let (offsets, found) = match offsets_of(session, group, wanted.as_ref()).await {
        Ok(offsets) => (offsets, Ok(())),
        Err(error) => (Offsets::new(), Err(error)),
    };
    let wanted = wanted.unwrap_or_else(|| {
        let topics = offsets.iter().filter(|(_, partitions)| !partitions.is_empty());
        topics.map(|(topic, partitions)| (topic.clone(), partitions.keys().copied().collect())).collect()
    });
    // Java's consumer ignores leaders below a commit's epoch, which may come from another cluster or clock.
    let current_epoch = session.brokers().epoch;
    let known = |epoch: i32| if Some(epoch) <= current_epoch { epoch } else { NO_LEADER_EPOCH };
    let none = Committed::new(NO_OFFSET, String::new());
    w.array(wanted, |w, (topic, indexes)| {
        let allowed = found.clone().and_then(|()| session.authorize(Right::Describe, "kafka-describe", &topic));
        w.string(&topic).array(indexes, |w, index| {
            let committed = offsets.get(&topic).and_then(|partitions| partitions.get(&index)).unwrap_or(&none);
            w.i32(index).i64(committed.offset).since(5, |w| w.i32(known(committed.leader_epoch)));
            w.string(&committed.metadata).code(&allowed)
        })
    });
    w.since(2, |w| w.code(&found));
}

pub(super) async fn fetch(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let group = |r: &mut Reader| -> Decoded<(String, Option<ByTopic<i32>>)> {
        let (name, _member, _epoch) = (r.string()?, r.since(9, Reader::nullable_string)?, r.since(9, Reader::i32)?);
        Ok((name, r.nullable_array(|r| Ok((r.string()?, r.values(Reader::i32)?)))?))
    };
    w.throttle(3);
    if r.version < 8 {
        let (name, wanted) = group(r)?;
        fetch_group(session, w, &name, wanted).await;
        return Ok(());
    }
    let groups = r.array(group)?;
    let mut seen = HashSet::new();
    w.length(Some(groups.len()));
    for (name, wanted) in groups {
        w.string(&name);
        if seen.insert(name.clone()) {
            fetch_group(session, w, &name, wanted).await;
        } else {
            // Repeated names would multiply the work.
            let why = format_args!("the request names the group '{name}' twice: name it once");
            w.length(Some(0)).code::<()>(&Err(Code::INVALID_REQUEST.because(why)));
        }
        w.tagged_fields();
    }
    Ok(())
}

pub(super) async fn delete(session: &Session, r: &mut Reader, w: &mut Writer) -> Decoded<()> {
    let (name, wanted) = (r.string()?, r.topics(Reader::i32)?);
    let deleted = async {
        let live = session.existing_group(&name).await?;
        let subscribed = live.change(|group| group.subscribed_topics())?;
        let authorize = |topic: &str| {
            session.authorize(Right::Read, "kafka-commit", topic)?;
            if subscribed.contains(topic) { Err(Code::GROUP_SUBSCRIBED_TO_TOPIC.into()) } else { Ok(None) }
        };
        let checked = each_partition(wanted, authorize, async |_, allowed, index| (index, allowed.clone())).await;
        store(session, &live, &checked, || Ok(())).await.map(|()| checked)
    };
    let deleted = deleted.await;
    write_outcomes(w.code(&deleted).throttle(0), deleted.unwrap_or_default(), &Ok(()));
    Ok(())
}
